apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - service-accounts.yaml
  - coordinator.yaml
  - ps.yaml
  - worker.yaml
  - checkpoints.yaml
  - network.yaml

# kustomize appends a content hash to these names, so a changed setting restarts only the pods that
# read it. Do not reuse the name of another object: the hash would also be appended to that name in
# a Role's resourceNames.
configMapGenerator:
  - name: downpour-addresses
    literals:
      - coordinators=downpour-coordinator-0.downpour-coordinator:7070,downpour-coordinator-1.downpour-coordinator:7070,downpour-coordinator-2.downpour-coordinator:7070
  - name: downpour-coordinator-config
    files:
      - config/coordinator.toml
  - name: downpour-ps-config
    files:
      - config/ps.toml
  - name: downpour-worker-config
    files:
      - config/worker.toml

# Selectors are immutable, so they are written by hand and use only `name` and `component`.
labels:
  - pairs:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/instance: downpour
      app.kubernetes.io/part-of: downpour
      app.kubernetes.io/managed-by: kustomize
    includeSelectors: false
    includeTemplates: true
  # `includeTemplates` would also label volumeClaimTemplates. Those are immutable, so the next
  # version could not be applied.
  - pairs:
      app.kubernetes.io/version: 0.1.0
    fields:
      - kind: StatefulSet
        path: spec/template/metadata/labels
        create: true
      - kind: Job
        path: spec/template/metadata/labels
        create: true
