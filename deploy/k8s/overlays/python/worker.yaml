# Trains DCN-v2 on the Census-Income data in the image. The SDK takes the worker's index from
# JOB_COMPLETION_INDEX, and the cluster's address and the certificate from the variables in
# base/environment.yaml.
apiVersion: batch/v1
kind: Job
metadata:
  name: downpour-worker
spec:
  # These pods are replaced without counting against backoffLimit: stopped by SIGTERM (143), evicted
  # with psctl (76), or disrupted (node loss, preemption, eviction).
  podFailurePolicy:
    rules:
      - action: Ignore
        onExitCodes:
          containerName: worker
          operator: In
          values: [76, 143]
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    spec:
      initContainers:
        - name: data
          $patch: delete
      containers:
        - name: worker
          image: downpour-python
          command: [python, python/examples/dcn.py]
          args:
            - --job=census
            - --checkpoints=file:///checkpoints
          env:
            # Keep it equal to `completions`. Only fixed shares of the data depend on it, such as
            # those of downpour.Dataset.
            - name: DOWNPOUR_WORKERS
              value: "2"
            # Makes fresh=True an error, because every replaced pod would repeat it.
            - name: DOWNPOUR_RESUMES
              value: "1"
            - name: DOWNPOUR_REPLICAS
              value: "2"
            # Keep it equal to the CPU request. PyTorch would otherwise use every core of the node.
            - name: OMP_NUM_THREADS
              value: "1"
          resources:
            requests:
              memory: 1Gi
            limits:
              memory: 2Gi
          volumeMounts:
            - name: tmp
              mountPath: /tmp
            - name: checkpoints
              mountPath: /checkpoints
              readOnly: true
      volumes:
        # `job.export` reads the checkpoint that the servers write for it. Without an export,
        # remove this volume, which lets the script read the checkpoints of every job.
        - name: checkpoints
          persistentVolumeClaim:
            claimName: downpour-checkpoints
        # PyTorch creates a cache directory when the first optimizer is built, and a shuffle
        # keeps about 20 row groups of a bucket here.
        - name: tmp
          emptyDir:
            sizeLimit: 16Gi
