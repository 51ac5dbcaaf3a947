{{- /* A StatefulSet cannot create pods if its name has more than 52 characters. */}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
{{- fail (printf "the release name %s cannot start a host name; use at most 40 letters, digits and hyphens, with a letter first" .Release.Name) }}
{{- end }}
{{- $name := print .Release.Name "-coordinator" }}
# Environment variables of coordinators, servers, workers and psctl. Pods read them when they start.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Release.Name }}-environment
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
data:
  DOWNPOUR_COORDINATORS: {{ $name }}-0.{{ $name }}:7070,{{ $name }}-1.{{ $name }}:7070,{{ $name }}-2.{{ $name }}:7070
  # Each pod mounts the Secret of its own role here.
  DOWNPOUR_TLS_DIR: /etc/downpour-tls
  {{- range $key, $value := .Values.env }}
  {{ $key }}: {{ include "downpour.text" $value }}
  {{- end }}
