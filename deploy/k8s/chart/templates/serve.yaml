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
    app.kubernetes.io/component: model-server
  ports:
    # HTTP and gRPC.
    - name: inference
      port: 8080
      targetPort: inference
    - name: http
      port: 9180
      targetPort: http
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
  template:
    metadata:
      annotations:
        checksum/config: {{ include "downpour.file" (list . "serve.toml") | sha256sum }}
        kubectl.kubernetes.io/default-container: serve
      labels:
        {{- include "downpour.labels" . | nindent 8 }}
        app.kubernetes.io/component: model-server
    spec:
      serviceAccountName: {{ .Release.Name }}-serve
      automountServiceAccountToken: false
      # Covers drain_ms and shutdown_ms.
      terminationGracePeriodSeconds: 40
      {{- include "downpour.pod" (list . .Values.serving) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "downpour.selector" . | nindent 14 }}
              app.kubernetes.io/component: model-server
      containers:
        - name: serve
          image: {{ include "downpour.image" . }}
          command: [downpour-serve]
          args:
            - --config=/etc/downpour/serve.toml
            - --token-file=/etc/downpour-token/token
            {{- range .Values.serving.args }}
            - {{ quote . }}
            {{- end }}
          envFrom:
            # Model servers face clients, so they do not get the credentials that write a bucket.
            - secretRef:
                name: {{ .Release.Name }}-store-read-only
                optional: true
          ports:
            - name: inference
              containerPort: 8080
            - name: http
              containerPort: 9180
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # This route answers while a model is still being downloaded.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # The limit includes the page cache of the tables. Leave room for their frequent rows.
          resources:
            {{- toYaml .Values.serving.resources | nindent 12 }}
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/downpour
              readOnly: true
            - name: token
              mountPath: /etc/downpour-token
              readOnly: true
            {{- if not .Values.storage.bucket }}
            - name: checkpoints
              mountPath: /checkpoints
              readOnly: true
            {{- end }}
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name }}-serve-config
        - name: token
          secret:
            secretName: {{ .Release.Name }}-serve-token
            defaultMode: 0440
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        # Needs room for three copies of the model's weights.
        - name: tmp
          emptyDir:
            sizeLimit: 20Gi
{{- end }}
