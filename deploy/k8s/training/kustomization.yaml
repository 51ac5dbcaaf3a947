# A training run. It is not part of `base`, because the pod template of a Job is immutable: the
# cluster could not be upgraded while the Job exists.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - worker.yaml

# The settings are fixed for a run, like its pod template. The name has no hash, so that
# `kubectl delete -k` still finds the ConfigMap after worker.toml was edited.
configMapGenerator:
  - name: downpour-worker-config
    files:
      - worker.toml
    options:
      disableNameSuffixHash: true
      immutable: true

labels:
  - pairs:
      app.kubernetes.io/name: downpour
      app.kubernetes.io/instance: downpour
      app.kubernetes.io/version: 0.1.0
      app.kubernetes.io/component: worker
      app.kubernetes.io/part-of: downpour
      app.kubernetes.io/managed-by: kustomize
    includeSelectors: false
    includeTemplates: true
