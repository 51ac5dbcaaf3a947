# A single-node cluster for trying Downpour. It has one coordinator, because three on the same node
# would fail together.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - namespace.yaml
  - ../../base

images:
  - name: downpour
    newName: downpour
    newTag: "0.1.0"

configMapGenerator:
  - name: downpour-addresses
    behavior: replace
    literals:
      - coordinators=downpour-coordinator-0.downpour-coordinator:7070
  - name: downpour-coordinator-config
    behavior: replace
    files:
      - config/coordinator.toml
  - name: downpour-ps-config
    behavior: replace
    files:
      - config/ps.toml
  - name: downpour-worker-config
    behavior: replace
    files:
      - config/worker.toml

patches:
  - path: coordinator.yaml
  - path: ps.yaml
  - path: worker.yaml
