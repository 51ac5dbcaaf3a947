# Headless Service that gives each server pod a DNS name, even before the pod is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-ps
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: parameter-server
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "downpour.selector" . | nindent 4 }}
    app.kubernetes.io/component: parameter-server
  ports:
    - name: data
      port: 7170
      targetPort: data
    - name: http
      port: 9170
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Release.Name }}-ps
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: parameter-server
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: parameter-server
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .Release.Name }}-ps
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: parameter-server
spec:
  serviceName: {{ .Release.Name }}-ps
  # `replicas` is left out, so that an upgrade does not undo `psctl scale`. The first value is
  # SERVERS in psctl.yaml.
  # Servers start independently. Rolling updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: parameter-server
  template:
    metadata:
      annotations:
        checksum/config: {{ include "downpour.file" (list . "ps.toml") | cat (toJson .Values.env) | sha256sum }}
        kubectl.kubernetes.io/default-container: ps
      labels:
        {{- include "downpour.labels" . | nindent 8 }}
        app.kubernetes.io/component: parameter-server
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      # Up to 60 s to reach a coordinator, 480 s to drain, 600 s to save last replicas
      # (save_timeout_ms) and 12 s to shut down.
      terminationGracePeriodSeconds: 1200
      {{- include "downpour.pod" (list . .Values.server) | nindent 6 }}
      {{- include "downpour.spread" (list . "parameter-server") | nindent 6 }}
      initContainers:
        {{- include "downpour.waitForDns" . | nindent 8 }}
      containers:
        - name: ps
          image: {{ include "downpour.image" . }}
          command: [downpour-ps]
          args: [--config, /etc/downpour/ps.toml]
          env:
            - name: DOWNPOUR_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            # Peers connect to the pod's IP address. DNS caches keep resolving the pod's name to the
            # previous pod for up to 30 s.
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: DOWNPOUR_ADVERTISE
              value: "[$(POD_IP)]:7170"
            # Kubernetes 1.35 and later copy the node's zone label to the pod. On older versions the
            # value is empty, and replicas are not spread across zones.
            - name: DOWNPOUR_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- if .Values.server.disk }}
            - name: DOWNPOUR_DISK
              value: /rows
            - name: DOWNPOUR_DISK_LIMIT
              value: {{ include "downpour.diskLimit" .Values.server.disk | quote }}
            {{- else if .Values.server.diskClassName }}
            {{- fail "server.diskClassName needs server.disk, the size of the volume" }}
            {{- end }}
            {{- include "downpour.env" .Values.server.env }}
          envFrom:
            - configMapRef:
                name: {{ .Release.Name }}-environment
            # Credentials for checkpoints in a bucket.
            - secretRef:
                name: {{ .Release.Name }}-store
                optional: true
          ports:
            - name: data
              containerPort: 7170
            - name: http
              containerPort: 9170
          # Moves the replicas to other servers while training continues, or hands over the
          # primaries if there is no spare server. The server stops even if the drain fails.
          # --timeout covers an election while coordinators are restarting too.
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    # The coordinators' Service is gone when the whole cluster is being deleted.
                    deleted() { ! getent hosts {{ .Release.Name }}-coordinator > /dev/null; }
                    deleted ||
                      psctl node drain "$DOWNPOUR_NAME" --yes --partial --timeout 60s --deadline 480s ||
                      deleted
          # A server is ready once it is registered, has finished its promotions and holds every
          # under-replicated shard. Until then, rollouts and evictions stop no other server.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Lenient, because a restart discards every replica on the server.
          livenessProbe:
            httpGet:
              path: /healthz
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            requests:
              cpu: {{ quote .Values.server.cpu }}
              memory: {{ .Values.server.memory }}
              {{- if and .Values.server.disk (not .Values.server.diskClassName) }}
              ephemeral-storage: {{ .Values.server.disk }}
              {{- end }}
            limits:
              memory: {{ .Values.server.memory }}
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/downpour
              readOnly: true
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
            {{- if not .Values.storage.bucket }}
            - name: checkpoints
              mountPath: /checkpoints
            {{- end }}
            {{- if .Values.server.disk }}
            - name: rows
              mountPath: /rows
            {{- end }}
      volumes:
        {{- if .Values.server.diskClassName }}
        # The rows are scratch data, so their claim ends with the pod.
        - name: rows
          ephemeral:
            volumeClaimTemplate:
              spec:
                accessModes: [ReadWriteOnce]
                storageClassName: {{ .Values.server.diskClassName }}
                resources:
                  requests:
                    storage: {{ .Values.server.disk }}
        {{- else if .Values.server.disk }}
        - name: rows
          emptyDir:
            sizeLimit: {{ .Values.server.disk }}
        {{- end }}
        - name: config
          configMap:
            name: {{ .Release.Name }}-ps-config
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        - name: tls
          secret:
            secretName: {{ .Release.Name }}-tls-server
            defaultMode: 0440
        {{- include "downpour.startupVolume" . | nindent 8 }}
