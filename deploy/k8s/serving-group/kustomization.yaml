# A group of four model servers that hold one model together. Use this directory instead of `serving`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - ../serving
  - group.yaml

labels:
  - pairs:
      app.kubernetes.io/managed-by: kustomize
    includeSelectors: false
    includeTemplates: true

patches:
  # Sends the requests to the group.
  - patch: |-
      apiVersion: v1
      kind: Service
      metadata:
        name: downpour-serve
      spec:
        selector:
          app.kubernetes.io/component: model-group
          downpour/group: a
  # Removes the servers that each hold the whole model.
  - target:
      kind: Deployment|HorizontalPodAutoscaler|PodDisruptionBudget
      name: downpour-serve
    patch: |-
      $patch: delete
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: downpour-serve
