# Keep completions equal to parallelism, and the CPU request equal to `threads` in worker.toml.
apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-worker
spec:
  completions: 4
  parallelism: 4
  template:
    spec:
      containers:
        - name: worker
          resources:
            requests:
              cpu: "4"
              memory: 4Gi
            limits:
              memory: 8Gi
