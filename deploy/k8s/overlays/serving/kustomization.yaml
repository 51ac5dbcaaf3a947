# The cluster of `dev`, with model servers that follow its job.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../dev
  - ../../serving

images:
  - name: downpour
    newName: downpour
    newTag: "0.1.0"
