# A training run on the cluster of `prod`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour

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
