# A training run on the cluster of `dev`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../../../training

images:
  - name: downpour-worker
    newName: downpour-worker
    newTag: "0.1.0"

configMapGenerator:
  - name: downpour-worker-config
    behavior: replace
    files:
      - worker.toml

patches:
  - path: worker.yaml
