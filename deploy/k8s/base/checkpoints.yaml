# Checkpoint storage, shared by servers (shard files) and coordinators (manifests). ReadWriteOnce
# works on a single node only. With several nodes, use ReadWriteMany or a bucket.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-checkpoints
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 10Gi
