# Model servers that follow the job on the cluster of `dev`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../../serving

images:
  - name: downpour
    newName: downpour
    newTag: "0.1.0"
