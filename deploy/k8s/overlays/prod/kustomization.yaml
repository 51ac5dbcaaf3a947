# A production cluster on several nodes in three zones. Run deploy/k8s/setup.sh first.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour

resources:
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

patches:
  - path: coordinator.yaml
  - path: ps.yaml
  - path: psctl.yaml
