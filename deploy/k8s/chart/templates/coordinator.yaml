# Headless Service for the coordinators. Names must resolve before the pods are ready, because
# readiness requires an elected leader.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-coordinator
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "downpour.selector" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
  ports:
    - name: grpc
      port: 7070
      targetPort: grpc
    - name: http
      port: 9070
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-coordinator
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-coordinator
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: coordinator
spec:
  serviceName: {{ .Release.Name }}-coordinator
  # Coordinators are addressed by name, and DNS caches hide a new pod for up to 30 s. With three,
  # the other two keep the cluster available meanwhile.
  replicas: 3
  # Start all pods together: bootstrapping the Raft group needs every member.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  template:
    metadata:
      annotations:
        checksum/config: {{ include "downpour.file" (list . "coordinator.toml") | cat (toJson .Values.env) | sha256sum }}
        kubectl.kubernetes.io/default-container: coordinator
      labels:
        {{- include "downpour.labels" . | nindent 8 }}
        app.kubernetes.io/component: coordinator
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      # Covers the leadership transfer, shutdown_ms (10 s) and 2 s to close connections.
      terminationGracePeriodSeconds: 30
      {{- include "downpour.pod" (list . .Values.coordinator) | nindent 6 }}
      {{- include "downpour.spread" (list . "coordinator") | nindent 6 }}
      initContainers:
        {{- include "downpour.waitForDns" . | nindent 8 }}
      containers:
        - name: coordinator
          image: {{ include "downpour.image" . }}
          command: [downpour-coordinator]
          args: [--config, /etc/downpour/coordinator.toml]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DOWNPOUR_ADVERTISE
              value: $(POD_NAME).{{ .Release.Name }}-coordinator:7070
            {{- include "downpour.env" .Values.coordinator.env }}
          envFrom:
            - configMapRef:
                name: {{ .Release.Name }}-environment
            # Credentials for checkpoints in a bucket. Coordinators write the manifests.
            - secretRef:
                name: {{ .Release.Name }}-store
                optional: true
          ports:
            - name: grpc
              containerPort: 7070
            - name: http
              containerPort: 9070
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.coordinator.resources | nindent 12 }}
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/downpour
              readOnly: true
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
            - name: data
              mountPath: /var/lib/downpour
            {{- if not .Values.storage.bucket }}
            - name: checkpoints
              mountPath: /checkpoints
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ .Release.Name }}-coordinator-config
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        - name: tls
          secret:
            secretName: {{ .Release.Name }}-tls-coordinator
            defaultMode: 0440
        {{- include "downpour.startupVolume" . | nindent 8 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 2Gi
