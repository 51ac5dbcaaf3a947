# The image of all pods but workers. The default is `downpour` with the chart's version as its tag.
image: ""
imagePullSecrets: []
# `coordinator`, `server`, `workers` and `serving` accept these two keys too, and theirs win.
nodeSelector: {}
tolerations: []
# Environment variables of coordinators, servers, workers and psctl, such as OTEL_*.
env: {}
# Whether cert-manager issues the certificates. Otherwise, run setup.sh before `helm install`.
certManager: false

storage:
  # A location such as s3://bucket/prefix, which replaces the volume for checkpoints.
  bucket: ""
  # ReadWriteOnce works only if all pods run on one node. Otherwise, use ReadWriteMany.
  accessMode: ReadWriteOnce
  className: ""
  checkpoints: 10Gi
  results: 5Gi

coordinator:
  # Settings, as the DOWNPOUR_* variables of `downpour-coordinator --help`.
  env: {}
  resources:
    requests:
      cpu: 250m
      memory: 256Mi
    limits:
      memory: 512Mi

server:
  # The number of servers of a new cluster. Use `psctl scale ps` to change it afterward.
  initialCount: 3
  # The chart derives `data_threads` and `memory_limit` from these.
  cpu: 1
  memory: 1Gi
  # The size of a volume for the rows that do not fit into memory, such as 500Gi. The chart derives
  # `disk_limit` from it. If it is empty, all rows stay in memory.
  disk: ""
  # The storage class of that volume, which should be a local SSD. If it is empty, the volume is an
  # emptyDir on the node's own disk.
  diskClassName: ""
  # Settings, as the DOWNPOUR_* variables of `downpour-ps --help`.
  env: {}

workers:
  # A command such as [python, train.py]. If it is empty, the release has no workers.
  command: []
  # The image that contains the script.
  image: ""
  count: 2
  # Gives each worker an NVIDIA GPU of its own, and lets it run on nodes that are tainted for those.
  gpu: false
  resources:
    requests:
      cpu: 1
      memory: 1Gi
    limits:
      memory: 2Gi

serving:
  # The job that the model servers follow. If it is empty, the release has no model servers.
  job: ""
  # More options of `downpour-serve`.
  args: []
  # The limits of the autoscaler. They do not apply to groups.
  minReplicas: 2
  maxReplicas: 10
  resources:
    requests:
      cpu: "1"
      memory: 1Gi
    limits:
      memory: 2Gi
  # The local disk of each server. It needs room for three copies of the weights that it holds.
  scratchSize: 20Gi
  # A Secret with tls.crt and tls.key, which turns on TLS. Groups also need its ca.crt, and the name
  # *.RELEASE-serve-peers.NAMESPACE.svc in the certificate.
  tlsSecret: ""
  # Groups of servers that hold the model together, such as `{a: {servers: 6}}`. A group has 2
  # `copies` of each slice by default. It can have its own `args`, `resources`, `scratchSize`,
  # `tlsSecret`, `nodeSelector` and `tolerations`. `servers: 0` removes it.
  groups: {}
  # The group that gets the requests. If it is empty, they go to servers that each hold the whole model.
  activeGroup: ""

podMonitor:
  # Needs the Prometheus Operator.
  enabled: false
  # The labels that the `podMonitorSelector` of your Prometheus asks for.
  labels: {}
