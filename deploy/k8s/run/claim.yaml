# The checkpoints of the run. The claim is not in job.yaml, so that deleting the run keeps it.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-run
spec:
  # Every pod writes to the volume. On a single node, such as kind's, use ReadWriteOnce.
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 10Gi
