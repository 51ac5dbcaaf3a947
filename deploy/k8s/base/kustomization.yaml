apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - service-accounts.yaml
  - coordinator.yaml
  - ps.yaml
  - psctl.yaml
  - network.yaml

# kustomize appends a content hash to these names, so a changed setting restarts only the pods that
# read it. Do not reuse the name of another object: the hash would also be appended to that name in
# a Role's resourceNames.
configMapGenerator:
  - name: downpour-coordinator-config
    files:
      - config/coordinator.toml
  - name: downpour-ps-config
    files:
      - config/ps.toml
  - name: downpour-startup
    files:
      - startup.sh
  # The name has no hash, because training runs refer to it from their own kustomizations.
  - name: downpour-environment
    envs:
      - config/environment.env
    options:
      disableNameSuffixHash: true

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
