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
---
# Output of the workers, and exported models. Workers do not mount the checkpoints, so they can
# neither modify them nor fill their volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-results
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 5Gi
