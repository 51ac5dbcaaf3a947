# Model servers. Add this directory to the `resources` of an overlay, next to `base`.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - serve.yaml
  - network.yaml

configMapGenerator:
  - name: downpour-serve-config
    files:
      - serve.toml

labels:
  - pairs:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/instance: downpour
      app.kubernetes.io/component: model-server
      app.kubernetes.io/part-of: downpour
      app.kubernetes.io/managed-by: kustomize
    includeSelectors: false
    includeTemplates: true
