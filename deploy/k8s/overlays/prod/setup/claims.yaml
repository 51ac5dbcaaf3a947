# ReadWriteMany, because pods on several nodes write to these volumes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-checkpoints
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 400Gi
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: downpour-results
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests:
      storage: 100Gi
