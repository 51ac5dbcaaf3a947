# Denies all ingress except what the policies below allow. They are a second line of defense behind
# mutual TLS, and have no effect unless the network plugin enforces NetworkPolicy.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-default-deny
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
  policyTypes: [Ingress]
---
# Raft traffic, server heartbeats, and requests from workers and psctl.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-coordinator
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: coordinator
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "downpour.selector" . | nindent 14 }}
            matchExpressions:
              - key: app.kubernetes.io/component
                operator: In
                values: [coordinator, parameter-server, worker, psctl]
      ports:
        - port: grpc
---
# Replication, pushes and pulls from workers and psctl, and probes from coordinators. A coordinator
# treats a refused connection as a sign that the server is dead, so no policy may block its probes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-ps
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
      app.kubernetes.io/component: parameter-server
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "downpour.selector" . | nindent 14 }}
            matchExpressions:
              - key: app.kubernetes.io/component
                operator: In
                values: [coordinator, parameter-server, worker, psctl]
      ports:
        - port: data
---
# Allows scraping from labeled namespaces. Kubelet probes come from the pod's own node, which
# NetworkPolicy always allows.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-metrics
  labels:
    {{- include "downpour.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "downpour.selector" . | nindent 6 }}
    matchExpressions:
      - key: app.kubernetes.io/component
        operator: In
        values: [coordinator, parameter-server]
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              downpour/collects-metrics: "true"
      ports:
        - port: http
