# A small cluster for trying Downpour on a single node. Run deploy/k8s/setup.sh first.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../../base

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
