# A production cluster on several nodes in three zones.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour

resources:
  - namespace.yaml
  - ../../base

# To use your registry: kustomize edit set image downpour=registry.example/downpour:0.1.0
images:
  - name: downpour
    newName: downpour
    newTag: "0.1.0"

configMapGenerator:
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
  - path: checkpoints.yaml
