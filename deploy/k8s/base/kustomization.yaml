apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - service-accounts.yaml
  - environment.yaml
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

# These also label the immutable volumeClaimTemplates, so they must not include the version.
labels:
  - pairs:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/instance: downpour
      app.kubernetes.io/part-of: downpour
      app.kubernetes.io/managed-by: kustomize
    includeSelectors: false
    includeTemplates: true
