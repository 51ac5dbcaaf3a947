{{- $groups := dict }}
{{- range $name, $group := .Values.serving.groups }}
{{- /* With `--reuse-values`, null does not remove a key, so a group is removed by having no servers. */}}
{{- if $group.servers }}
{{- $_ := set $groups $name (mergeOverwrite (dict "copies" 2) (deepCopy $.Values.serving) $group) }}
{{- end }}
{{- end }}
{{- $active := .Values.serving.activeGroup }}
{{- if and $active (not (hasKey $groups $active)) }}
{{- fail (printf "serving.activeGroup is %s, but serving.groups has no such group; add it, or activate another one first" $active) }}
{{- end }}
{{- if and $groups (not .Values.serving.job) }}
{{- fail "serving.groups needs serving.job; set it to the job that the groups follow" }}
{{- end }}
{{- if $groups }}
{{- $peersService := print .Release.Name "-serve-peers" }}
# Gives each server of a group its name. A server becomes ready only after its peers have reached it.
apiVersion: v1
kind: Service
metadata:
  name: {{ $peersService }}
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
    app.kubernetes.io/component: model-group
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "downpour.selector" . | nindent 4 }}
    app.kubernetes.io/component: model-group
  ports:
    - name: inference
      port: 8080
      targetPort: inference
{{- range $name, $group := $groups }}
{{- $fullName := print $.Release.Name "-serve-" $name }}
{{- $servers := int $group.servers }}
{{- $copies := int $group.copies }}
{{- if gt (len $fullName) 52 }}
{{- fail (printf "the name %s has more than 52 characters; shorten the name of the group" $fullName) }}
{{- end }}
{{- if or (lt $copies 2) (gt $copies $servers) }}
{{- fail (printf "group %s has %d copies on %d servers; use at least 2 copies, so that a pod can restart, and no more copies than servers" $name $copies $servers) }}
{{- end }}
{{- $layout := printf "%d-servers-%d-copies" $servers $copies }}
{{- $running := lookup "apps/v1" "StatefulSet" $.Release.Namespace $fullName }}
{{- if ne (dig "spec" "selector" "matchLabels" "downpour/layout" $layout $running) $layout }}
{{- fail (printf "group %s cannot change its servers or copies; add a group with another name, and activate it once it is ready" $name) }}
{{- end }}
{{- $service := lookup "v1" "Service" $.Release.Namespace (print $.Release.Name "-serve") }}
{{- $isActivated := and $service (eq $name $active) (ne $name (dig "spec" "selector" "downpour/group" "" $service)) }}
{{- $ready := dig "status" "readyReplicas" 0 $running | int }}
{{- if and $isActivated (lt $ready $servers) }}
{{- fail (printf "group %s has %d of %d servers ready; add it first, and set serving.activeGroup after `kubectl rollout status statefulset/%s`" $name $ready $servers $fullName) }}
{{- end }}
{{- $peers := list }}
{{- range until $servers }}
{{- $peers = append $peers (printf "%s-%d.%s.$(POD_NAMESPACE).svc:8080" $fullName . $peersService) }}
{{- end }}
{{- $labels := include "downpour.groupLabels" $name }}
---
# Peers call the same port as clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "downpour.labels" $ | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" $ | nindent 6 }}
      {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "downpour.selector" $ | nindent 14 }}
              {{- $labels | nindent 14 }}
      ports:
        - port: inference
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "downpour.labels" $ | nindent 4 }}
    {{- $labels | nindent 4 }}
spec:
  # One less than the copies, so that every slice keeps a holder whichever pods are evicted.
  maxUnavailable: {{ sub $copies 1 }}
  selector:
    matchLabels:
      {{- include "downpour.selector" $ | nindent 6 }}
      {{- $labels | nindent 6 }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $fullName }}
  labels:
    {{- include "downpour.labels" $ | nindent 4 }}
    {{- $labels | nindent 4 }}
spec:
  serviceName: {{ $peersService }}
  # Do not scale it. The number of servers decides which rows each of them holds.
  replicas: {{ $servers }}
  # No server is ready before every slice has a holder. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "downpour.selector" $ | nindent 6 }}
      {{- $labels = printf "%s\ndownpour/layout: %s" $labels $layout }}
      # A selector is immutable, so Kubernetes refuses a manifest that resizes the group.
      {{- $labels | nindent 6 }}
  {{- include "downpour.servePod" (list $ (set $group "peers" $peers) $labels) }}
{{- end }}
{{- end }}
