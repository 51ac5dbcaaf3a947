# Four workers with one GPU each. Only workers use GPUs, so the other pods stay on ordinary nodes.
# Downpour has never run on a real GPU: the tests only validate the objects of this example.
storage:
  accessMode: ReadWriteMany

server:
  cpu: 4
  memory: 16Gi

workers:
  # Build the `python` target with `--build-arg TORCH=torch`, and add your script to that image.
  image: registry.example/train:1
  command: [python, train.py]
  count: 4
  gpu: true
  resources:
    requests:
      cpu: 4
      memory: 16Gi
    limits:
      memory: 16Gi
