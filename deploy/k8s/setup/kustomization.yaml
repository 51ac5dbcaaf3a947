# Objects that must outlive a cluster. They are not part of `base`, so that `kubectl delete -k` on
# an overlay cannot delete them. setup.sh applies them.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization

resources:
  - claims.yaml
