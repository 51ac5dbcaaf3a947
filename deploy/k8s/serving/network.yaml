# Allows requests and scraping from labeled namespaces. No policy opens the admin port.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: downpour-serve
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/component: model-server
  policyTypes: [Ingress]
  ingress:
    - from:
        - namespaceSelector:
            matchLabels:
              downpour/calls-models: "true"
      ports:
        - port: inference
    - from:
        - namespaceSelector:
            matchLabels:
              downpour/collects-metrics: "true"
      ports:
        - port: http
