{{/* The labels that tell the pods of a group from all other pods of the release. Takes its name. */}}
{{- define "downpour.groupLabels" -}}
app.kubernetes.io/component: model-group
downpour/group: {{ quote . }}
{{- end }}

{{/*
The pod template of model servers. Takes the root context, the values of `serving` or of a group,
and the pods' own labels. The values of a group also have `peers`.
*/}}
{{- define "downpour.servePod" }}
{{- $serving := index . 1 }}
{{- $labels := index . 2 }}
{{- with first . }}
  template:
    metadata:
      annotations:
        checksum/config: {{ include "downpour.file" (list . "serve.toml") | sha256sum }}
        kubectl.kubernetes.io/default-container: serve
      labels:
        {{- include "downpour.labels" . | nindent 8 }}
        {{- $labels | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-serve
      automountServiceAccountToken: false
      # Covers drain_ms and shutdown_ms.
      terminationGracePeriodSeconds: 40
      {{- include "downpour.pod" (list . $serving) | nindent 6 }}
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "downpour.selector" . | nindent 14 }}
              {{- $labels | nindent 14 }}
      containers:
        - name: serve
          image: {{ include "downpour.image" . }}
          command: [downpour-serve]
          args:
            - --config=/etc/downpour/serve.toml
            - --token-file=/etc/downpour-token/token
            {{- if $serving.tlsSecret }}
            - --tls-cert=/etc/downpour-serve-tls/tls.crt
            - --tls-key=/etc/downpour-serve-tls/tls.key
            {{- if $serving.peers }}
            - --tls-peer-ca=/etc/downpour-serve-tls/ca.crt
            {{- end }}
            {{- end }}
            {{- if $serving.peers }}
            - --token-file=/etc/downpour-peer-token/token
            - --peers={{ join "," $serving.peers }}
            - --member=$(POD_INDEX)
            - --copies={{ $serving.copies }}
            {{- end }}
            {{- range $serving.args }}
            - {{ quote . }}
            {{- end }}
          {{- if $serving.peers }}
          env:
            - name: POD_INDEX
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['apps.kubernetes.io/pod-index']
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # A group can have resources of its own. Keep this equal to the CPU request.
            - name: DOWNPOUR_THREADS
              value: {{ include "downpour.threads" $serving.resources.requests.cpu | quote }}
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
            {{- toYaml $serving.resources | nindent 12 }}
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: config
              mountPath: /etc/downpour
              readOnly: true
            - name: token
              mountPath: /etc/downpour-token
              readOnly: true
            {{- if $serving.peers }}
            - name: peer-token
              mountPath: /etc/downpour-peer-token
              readOnly: true
            {{- end }}
            {{- if $serving.tlsSecret }}
            - name: tls
              mountPath: /etc/downpour-serve-tls
              readOnly: true
            {{- end }}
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
        {{- if $serving.peers }}
        # This token reads raw rows, so it is not in the Secret that clients get.
        - name: peer-token
          secret:
            secretName: {{ .Release.Name }}-serve-peer-token
            defaultMode: 0440
        {{- end }}
        {{- with $serving.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 0440
        {{- end }}
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        # Needs room for three copies of the weights that this server holds.
        - name: tmp
          emptyDir:
            sizeLimit: {{ $serving.scratchSize }}
{{- end }}
{{- end }}
