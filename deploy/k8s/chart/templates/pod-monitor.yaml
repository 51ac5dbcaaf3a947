{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Release.Name }}
  labels:
    {{- include "downpour.labels" . | fromYaml | merge dict .Values.podMonitor.labels | toYaml | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [coordinator, parameter-server, model-server, model-group]
  podTargetLabels: [app.kubernetes.io/instance, app.kubernetes.io/component, downpour/group]
  podMetricsEndpoints:
    - port: http
      interval: 15s
{{- end }}
