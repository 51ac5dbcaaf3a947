{{- if .Values.serving.job }}
# Model servers have an account of their own, so that a cloud identity can give them less access.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-server
automountServiceAccountToken: false
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-server
spec:
  selector:
    {{- include "downpour.selector" . | nindent 4 }}
    {{- with .Values.serving.activeGroup }}
    {{- include "downpour.groupLabels" . | nindent 4 }}
    {{- else }}
    app.kubernetes.io/component: model-server
    {{- end }}
  ports:
    # HTTP and gRPC.
    - name: inference
      port: 8080
      targetPort: inference
    - name: http
      port: 9180
      targetPort: http
{{- if not .Values.serving.activeGroup }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-server
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: model-server
---
# Needs the metrics server.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-server
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {{ .Release.Name }}-serve
  minReplicas: {{ .Values.serving.minReplicas }}
  maxReplicas: {{ .Values.serving.maxReplicas }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target:
          type: Utilization
          averageUtilization: 70
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-serve
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-server
spec:
  # `replicas` is left out, so that an upgrade does not undo the autoscaler's choice.
  strategy:
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: model-server
  {{- include "downpour.servePod" (list . .Values.serving "app.kubernetes.io/component: model-server") }}
{{- end }}
{{- end }}
