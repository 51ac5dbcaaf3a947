#!/bin/bash
set -euo pipefail

usage() {
    cat <<'EOF'
Usage: deploy/k8s/setup.sh OVERLAY-DIRECTORY [--renew]
       deploy/k8s/setup.sh --release NAME --namespace NAMESPACE --image IMAGE [--renew]

Creates what outlives a Downpour cluster: one TLS Secret for each role, and the tokens of the model
servers. For an overlay, it also creates the namespace and the volume claims in
OVERLAY-DIRECTORY/setup. For a Helm release, the namespace must exist. It is safe to run again.

The certificates come from `psctl certs`, which runs in a temporary pod with the cluster's image.
They are valid for a year. --renew reissues them from the CA in the Secret NAME-ca, and running
pods load them without a restart. The NAME of an overlay is `downpour`.
EOF
}

refuse() {
    echo "error: $1; see deploy/k8s/setup.sh --help" >&2
    exit 2
}
k() { kubectl --namespace "$namespace" "$@"; }

overlay=
release=
namespace=
image=
renew=
setup=
while [ $# -gt 0 ]; do
    case $1 in
    -h | --help) usage; exit ;;
    --renew) renew=yes ;;
    --release | --namespace | --image)
        [ $# -ge 2 ] || refuse "$1 needs a value"
        declare "${1#--}=$2"
        shift
        ;;
    -*) refuse "$1 is not an option" ;;
    *)
        [ -z "$overlay" ] || refuse "$1 is a second overlay"
        overlay=$1
        ;;
    esac
    shift
done
roles=(coordinator server worker operator reader)

if [[ $overlay && ! $release$namespace$image ]]; then
    release=downpour
    manifests=$(kubectl kustomize "$overlay")
    image=$(awk '$1 == "image:" { print $2; exit }' <<< "$manifests")
    namespace=$(awk '/^  namespace:/ { print $2; exit }' <<< "$manifests")
    setup=$(kubectl kustomize "$overlay/setup")
    # --namespace makes this fail if the two kustomizations name different namespaces.
    k apply --filename - <<< "$setup"
elif [[ $overlay || ! $release || ! $namespace || ! $image ]]; then
    refuse "pass either an overlay, or all of --release, --namespace and --image"
fi

# create_token SECRET [PREFIX]. --renew keeps the tokens, because clients hold copies of theirs.
create_token() {
    token=$(k get secret "$1" --ignore-not-found --output name)
    if [ -z "$token" ]; then
        { printf %s "${2:-}"; od -An -N32 -tx1 /dev/urandom | tr -d ' \n'; } |
            k create secret generic "$1" --from-file=token=/dev/stdin
    fi
}
create_token "$release-serve-token"
create_token "$release-serve-peer-token" "peer "

if grep -q '^kind: Certificate$' <<< "$setup"; then
    k wait --for=condition=Ready --timeout=2m certificates.cert-manager.io --all
    exit
fi

ca=$(k get secret "$release-ca" --ignore-not-found --output name)
existing=$(k get secret "${roles[@]/#/$release-tls-}" --ignore-not-found --output name | wc -l)
if [ -z "$renew" ] && [ "$existing" -eq ${#roles[@]} ]; then
    echo "The certificates exist. To reissue them, add --renew."
    exit
elif [ -z "$ca" ] && [ "$existing" -gt 0 ]; then
    echo "error: the $release-tls-* Secrets in $namespace were not created by this script, because" \
        "there is no Secret $release-ca. Manage them with the tool that issued them." >&2
    exit 1
fi

# The keys travel through `kubectl exec`, because a pod's own output would be logged on its node.
pod=$release-certs-$RANDOM
certs=$(mktemp -d)
trap 'rm -rf "$certs"; k delete pod "$pod" --ignore-not-found --now --wait=false > /dev/null' EXIT
k run "$pod" --image="$image" --restart=Never --override-type=strategic --overrides='{"spec": {
    "automountServiceAccountToken": false,
    "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
    "containers": [{"name": "'"$pod"'", "securityContext": {
        "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}]}}' \
    --command -- sleep 600 > /dev/null
if ! k wait --for=condition=Ready --timeout=5m "pod/$pod" > /dev/null; then
    k get pod "$pod" >&2
    echo "error: a pod with the image $image did not start. Push the image, or load it into kind." >&2
    exit 1
fi

if [ -z "$ca" ]; then
    k exec "$pod" -- psctl certs init /tmp/certs > /dev/null
else
    for file in ca.crt ca.key; do
        k get secret "$release-ca" --output "go-template={{index .data \"$file\" | base64decode}}" |
            k exec --stdin "$pod" -- sh -c "mkdir -p /tmp/certs/ca && cat > /tmp/certs/ca/$file"
    done
    for role in "${roles[@]}"; do
        k exec "$pod" -- psctl certs issue /tmp/certs --role "$role" --name "$role" > /dev/null
    done
fi
k exec "$pod" -- tar -C /tmp/certs -c . | tar -C "$certs" -xf -

# The CA comes first, so that an interrupted run can be repeated. No pod mounts it.
if [ -z "$ca" ]; then k create secret generic "$release-ca" --from-file="$certs/ca"; fi
for role in "${roles[@]}"; do
    # Client-side apply would copy the key into an annotation.
    k create secret generic "$release-tls-$role" --type=kubernetes.io/tls --from-file="$certs/$role" \
        --dry-run=client --output yaml | k apply --server-side --force-conflicts --filename -
done
