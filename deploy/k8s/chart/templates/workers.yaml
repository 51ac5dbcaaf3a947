{{- define "downpour.workerJob" -}}
{{- $workers := deepCopy .Values.workers }}
{{- $limits := $workers.resources.limits | default dict }}
{{- if $workers.gpu }}
{{- $limits = merge $limits (dict "nvidia.com/gpu" 1) }}
{{- $_ := set $workers.resources "limits" $limits }}
{{- $toleration := dict "key" "nvidia.com/gpu" "operator" "Exists" "effect" "NoSchedule" }}
{{- $_ = set $workers "tolerations" (append ($workers.tolerations | default .Values.tolerations | default list) $toleration) }}
{{- end -}}
spec:
  completionMode: Indexed
  completions: {{ .Values.workers.count }}
  parallelism: {{ .Values.workers.count }}
  backoffLimit: 100
  # These pods are replaced without counting against backoffLimit: stopped by SIGTERM (143), evicted
  # with psctl (76), or disrupted (node loss, preemption, eviction).
  podFailurePolicy:
    rules:
      - action: Ignore
        onExitCodes:
          containerName: worker
          operator: In
          values: [76, 143]
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
  template:
    metadata:
      # The version label is left out, so that a new version of the chart does not restart training.
      labels:
        {{- omit (include "downpour.labels" . | fromYaml) "app.kubernetes.io/version" | toYaml | nindent 8 }}
        app.kubernetes.io/component: worker
    spec:
      serviceAccountName: {{ .Release.Name }}
      automountServiceAccountToken: false
      restartPolicy: Never
      terminationGracePeriodSeconds: 60
      {{- include "downpour.pod" (list . $workers) | nindent 6 }}
      containers:
        - name: worker
          image: {{ required "workers.image is empty; set it to the image with your script" .Values.workers.image }}
          command: {{ toStrings .Values.workers.command | toJson }}
          env:
            - name: DOWNPOUR_WORKERS
              value: {{ quote .Values.workers.count }}
            # Makes fresh=True an error, because every replaced pod would repeat it.
            - name: DOWNPOUR_RESUMES
              value: "1"
            - name: DOWNPOUR_REPLICAS
              value: {{ min 2 .Values.server.initialCount | quote }}
            # PyTorch and Downpour would otherwise use every core of the node.
            {{- range list "OMP_NUM_THREADS" "DOWNPOUR_CORES" }}
            - name: {{ . }}
              value: {{ include "downpour.threads" $workers.resources.requests.cpu | quote }}
            {{- end }}
            {{- if not (keys $limits | join " " | contains "nvidia.com/") }}
            # A CUDA image would otherwise see all GPUs of the node, which belong to other pods.
            - name: NVIDIA_VISIBLE_DEVICES
              value: void
            {{- end }}
          envFrom:
            - configMapRef:
                name: {{ .Release.Name }}-environment
            # Credentials for training data and checkpoints in a bucket.
            - secretRef:
                name: {{ .Release.Name }}-store-worker
                optional: true
          resources:
            {{- toYaml $workers.resources | nindent 12 }}
          {{- include "downpour.containerSecurity" . | nindent 10 }}
          volumeMounts:
            - name: tls
              mountPath: /etc/downpour-tls
              readOnly: true
            {{- if not .Values.storage.bucket }}
            # `job.export` reads the checkpoint that the servers write for it.
            - name: checkpoints
              mountPath: /checkpoints
              readOnly: true
            {{- end }}
            - name: results
              mountPath: /results
            - name: tmp
              mountPath: /tmp
            - name: shm
              mountPath: /dev/shm
      volumes:
        - name: tls
          secret:
            secretName: {{ .Release.Name }}-tls-worker
            defaultMode: 0440
        {{- if not .Values.storage.bucket }}
        - name: checkpoints
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-checkpoints
        {{- end }}
        - name: results
          persistentVolumeClaim:
            claimName: {{ .Release.Name }}-results
        # A shuffle keeps about 20 row groups of a bucket here.
        - name: tmp
          emptyDir:
            sizeLimit: 16Gi
        # The processes of a DataLoader need more than the default of 64 MiB.
        - name: shm
          emptyDir:
            medium: Memory
            sizeLimit: 1Gi
{{- end }}

{{- if .Values.workers.command }}
{{- $job := include "downpour.workerJob" . }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod template is immutable. With the hash, an upgrade that changes it replaces the Job.
  name: {{ .Release.Name }}-worker-{{ fromYaml $job | toJson | sha256sum | trunc 8 }}
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: worker
{{ $job }}
{{- end }}
