# An idle pod with the operator's certificate and the volumes, for `kubectl exec` and `kubectl cp`.
# It belongs to a StatefulSet so that its name is always {{ .Release.Name }}-psctl-0.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-psctl
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: psctl
spec:
  serviceName: {{ .Release.Name }}-psctl
  replicas: 1
  # Otherwise a pod that cannot start, for example with a mistyped image, is never replaced.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: psctl
  template:
    metadata:
      annotations:
        checksum/config: {{ toJson .Values.env | sha256sum }}
        kubectl.kubernetes.io/default-container: psctl
      labels:
        {{- include "downpour.labels" . | nindent 8 }}
        app.kubernetes.io/component: psctl
    spec:
      serviceAccountName: {{ .Release.Name }}-psctl
      automountServiceAccountToken: true
      {{- include "downpour.pod" (list . dict) | nindent 6 }}
      initContainers:
        # Sets the number of servers of a new cluster.
        - name: initial-size
          image: {{ include "downpour.image" . }}
          command: [sh, /startup/startup.sh, initial-size, $(SERVERS)]
          env:
            - name: SERVERS
              value: {{ quote .Values.server.initialCount }}
          resources:
            requests:
              cpu: 10m
              memory: 32Mi
            limits:
              memory: 64Mi
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: startup
              mountPath: /startup
              readOnly: true
      containers:
        - name: psctl
          image: {{ include "downpour.image" . }}
          command: [sh, -c, trap "exit 0" TERM; sleep infinity & wait]
          envFrom:
            - configMapRef:
                name: {{ .Release.Name }}-environment
            # Credentials for checkpoints and exports in a bucket.
            - secretRef:
                name: {{ .Release.Name }}-store
                optional: true
          # The limit applies to the commands that you run here, such as `psctl export`.
          resources:
            requests:
              cpu: 10m
              memory: 64Mi
            limits:
              memory: 4Gi
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
            {{- if not .Values.storage.bucket }}
            - name: checkpoints
              mountPath: /checkpoints
            {{- end }}
            - name: results
              mountPath: /results
            - name: tmp
              mountPath: /tmp
      volumes:
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        - name: results
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-results
        - name: tmp
          emptyDir: {}
        - name: tls
          secret:
            secretName: {{ .Release.Name }}-tls-operator
            defaultMode: 0440
        {{- include "downpour.startupVolume" . | nindent 8 }}
