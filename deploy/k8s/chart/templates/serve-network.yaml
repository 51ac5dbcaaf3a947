{{- if .Values.serving.job }}
# Allows requests and scraping from labeled namespaces.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [model-server, model-group]
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              downpour/calls-models: "true"
      ports:
        - port: inference
    - from:
        - namespaceSelector:
            matchLabels:
              downpour/collects-metrics: "true"
      ports:
        - port: http
{{- end }}
