# The namespace and the volumes, which outlive the cluster. deploy/k8s/setup.sh applies them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: downpour-dev

resources:
  - namespace.yaml
  - ../../../setup

# To have cert-manager issue and renew the certificates, uncomment this before running setup.sh.
# components:
#   - ../../../components/cert-manager
