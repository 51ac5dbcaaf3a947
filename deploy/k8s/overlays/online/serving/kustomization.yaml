# Model servers that follow the job of ../training, and recommend the items of items.csv.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - ../../serving

configMapGenerator:
  - name: downpour-serve-config
    behavior: merge
    files:
      - items.csv

patches:
  - target:
      kind: Deployment
    patch: |-
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --job=shop}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --catalog=/etc/downpour/items.csv}
