# Has cert-manager issue and renew the certificates. Add it to an overlay's setup/kustomization.yaml.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component

resources:
  - ca.yaml
  - certificates.yaml
