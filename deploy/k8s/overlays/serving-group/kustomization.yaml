# A group of model servers that follows the job on the cluster of `dev`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../../serving-group

images:
  - name: downpour
    newName: downpour
    newTag: "0.1.0"
