# A training run on the cluster of `dev`, with workers that run a Python script.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../dev/training

images:
  - name: downpour-python
    newName: downpour-python
    newTag: "0.1.0"

patches:
  - path: worker.yaml
