# Workers that train from a Kafka topic on the cluster of `dev`, until the Job is deleted. Describe
# your broker in worker.toml and your events in schema.toml.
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
      - schema.toml

patches:
  - path: worker.yaml
