{{- $files := dict "coordinator-config" "coordinator.toml" "ps-config" "ps.toml" "startup" "startup.sh" }}
{{- if .Values.serving.job }}
{{- $files = set $files "serve-config" "serve.toml" }}
{{- end }}
{{- range $name, $file := $files }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Release.Name }}-{{ $name }}
  labels:
    {{- include "downpour.labels" $ | nindent 4 }}
data:
  {{ $file }}: |
    {{- include "downpour.file" (list $ $file) | nindent 4 }}
{{- end }}
