{{/* Selectors are immutable, so they use only these labels and the component. */}}
{{- define "downpour.selector" -}}
app.kubernetes.io/name: downpour
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{- define "downpour.labels" -}}
{{ include "downpour.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion }}
app.kubernetes.io/part-of: downpour
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{- define "downpour.image" -}}
{{ .Values.image | default (print "downpour:" .Chart.AppVersion) }}
{{- end }}

{{- define "downpour.checkpoints" -}}
{{ .Values.storage.bucket | default "file:///checkpoints" }}
{{- end }}

{{/* Renders a file of files/. Takes the root context and the file's name. */}}
{{- define "downpour.file" -}}
{{ tpl ((first .).Files.Get (print "files/" (last .))) (first .) | trim }}
{{- end }}

{{/* The whole cores in a CPU request, and at least one. */}}
{{- define "downpour.threads" -}}
{{- $cpu := toString . -}}
{{ divf (trimSuffix "m" $cpu) (hasSuffix "m" $cpu | ternary 1000 1) | floor | max 1 }}
{{- end }}

{{/* 90% of a server's memory, in bytes. The rest is for socket buffers and the page cache. */}}
{{- define "downpour.memoryLimit" -}}
{{- if not (regexMatch "^[1-9][0-9]*[MG]i$" (toString .)) }}
{{- fail (printf "server.memory is %v; use a whole number of Mi or Gi, such as 16Gi" .) }}
{{- end -}}
{{ div (mul (regexFind "[0-9]+" .) (hasSuffix "Gi" . | ternary 1024 1) 1048576 9) 10 }}
{{- end }}

{{/* 90% of a server's volume for rows, in bytes. The rest is for the file system. */}}
{{- define "downpour.diskLimit" -}}
{{- if not (regexMatch "^[1-9][0-9]*[GT]i$" (toString .)) }}
{{- fail (printf "server.disk is %v; use a whole number of Gi or Ti, such as 500Gi" .) }}
{{- end -}}
{{ div (mul (regexFind "[0-9]+" .) (hasSuffix "Ti" . | ternary 1024 1) 1073741824 9) 10 }}
{{- end }}

{{/* The text of a variable. Helm would print a large number in scientific notation. */}}
{{- define "downpour.text" -}}
{{ kindIs "string" . | ternary . (toJson .) | quote }}
{{- end }}

{{/* Continues a container's `env` with the variables of a map. */}}
{{- define "downpour.env" }}
{{- range $name, $value := . }}
            - name: {{ $name }}
              value: {{ include "downpour.text" $value }}
{{- end }}
{{- end }}

{{/* The fields that all pods share. Takes the root context and the component's values. */}}
{{- define "downpour.pod" -}}
{{- $values := (first .).Values -}}
{{- $component := last . -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile:
    type: RuntimeDefault
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with get $component $key | default (get $values $key) }}
{{ $key }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}

{{- define "downpour.containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end }}

{{/* Prefers a node for each pod of a component. Takes the root context and the component. */}}
{{- define "downpour.spread" -}}
affinity:
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "downpour.selector" (first .) | nindent 14 }}
              app.kubernetes.io/component: {{ last . }}
{{- end }}

{{- define "downpour.waitForDns" -}}
# Only this container has a token for the API server.
- name: wait-for-dns
  image: {{ include "downpour.image" . }}
  command: [sh, /startup/startup.sh, wait-for-dns]
  envFrom:
    - configMapRef:
        name: {{ .Release.Name }}-environment
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      memory: 64Mi
  {{- include "downpour.containerSecurity" . | nindent 2 }}
  volumeMounts:
    - name: startup
      mountPath: /startup
      readOnly: true
{{- end }}

{{- define "downpour.startupVolume" -}}
- name: startup
  projected:
    sources:
      - configMap:
          name: {{ .Release.Name }}-startup
      - configMap:
          name: kube-root-ca.crt
      - serviceAccountToken:
          path: token
          expirationSeconds: 600
      - downwardAPI:
          items:
            - path: namespace
              fieldRef:
                fieldPath: metadata.namespace
{{- end }}
