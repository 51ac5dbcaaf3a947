# ReadWriteMany, because servers on several nodes write to this volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-checkpoints
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 400Gi
