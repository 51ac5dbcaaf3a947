{{- if not .Values.storage.bucket }}
# Checkpoint storage, shared by servers (shard files) and coordinators (manifests). ReadWriteOnce
# works on a single node only. With several nodes, use ReadWriteMany or a bucket.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-checkpoints
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [{{ .Values.storage.accessMode }}]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage.checkpoints }}
{{- end }}
---
# Output of the workers, and exported models. It is a separate volume, so that workers can neither
# modify the checkpoints nor fill their volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ .Release.Name }}-results
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [{{ .Values.storage.accessMode }}]
  {{- with .Values.storage.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .Values.storage.results }}
