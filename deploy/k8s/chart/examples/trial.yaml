# A small cluster for trying Downpour on a single node.
coordinator:
  resources:
    requests:
      cpu: 50m
      memory: 64Mi

server:
  cpu: 100m
  memory: 512Mi

workers:
  resources:
    requests:
      cpu: 100m

serving:
  minReplicas: 1
  resources:
    requests:
      cpu: 100m
      memory: 256Mi
