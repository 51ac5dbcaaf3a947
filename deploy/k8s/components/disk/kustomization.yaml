# Gives each parameter server a volume for the rows that do not fit into its memory. Add it to the
# `components` of a cluster's overlay.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

patches:
  - path: ps.yaml
