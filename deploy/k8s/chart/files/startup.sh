# The init containers. Their token, CA certificate and namespace are in this script's directory.
set -eu
cd "$(dirname "$0")"
namespace=$(cat namespace)

# request METHOD PATH [JSON-PATCH] prints the API server's response, with its status line. It uses
# openssl, which comes with ca-certificates, so that the image needs no HTTP client.
request() {
    body=${3:-}
    printf '%s\r\n' "$1 $2 HTTP/1.0" "Authorization: Bearer $(cat token)" \
        "Content-Type: application/json-patch+json" "Content-Length: ${#body}" "" |
        { cat; printf %s "$body"; } |
        timeout 10 openssl s_client -quiet -verify_quiet -verify_return_error -CAfile ca.crt \
            -verify_hostname kubernetes.default.svc -connect kubernetes.default.svc:443 || true
}

case $1 in
# DNS caches remember for 30 s that a name does not exist, and one early lookup delays every pod.
# So ask the API server, not DNS, until all coordinators have addresses. This only saves time, so it
# never fails.
wait-for-dns)
    wanted=$(echo "$DOWNPOUR_COORDINATORS" | tr , '\n' | wc -l)
    slices=/apis/discovery.k8s.io/v1/namespaces/$namespace/endpointslices
    for _ in $(seq 120); do
        response=$(request GET "$slices?labelSelector=kubernetes.io/service-name={{ .Release.Name }}-coordinator")
        case $response in
        # A coordinator is ready, so this is not the first start.
        *'"serving":true'*) exit ;;
        'HTTP/1.0 200 '*) ;;
        *) echo "not waiting, because the endpoints cannot be listed: $response"; exit ;;
        esac
        found=$(echo "$response" | grep -o '"hostname":' | wc -l)
        # The DNS servers watch the same objects, and get this second to catch up.
        sleep 1
        [ "$found" -lt "$wanted" ] || exit 0
    done
    ;;
# A StatefulSet without `replicas` starts with one pod. This sets the number to $2 if it is still
# one. Otherwise the patch's test fails with status 422.
initial-size)
    response=$(request PATCH "/apis/apps/v1/namespaces/$namespace/statefulsets/{{ .Release.Name }}-ps/scale" \
        '[{"op": "test", "path": "/spec/replicas", "value": 1},
          {"op": "replace", "path": "/spec/replicas", "value": '"$2"'}]')
    case $response in
    'HTTP/1.0 200 '* | 'HTTP/1.0 422 '*) ;;
    *) echo "cannot set the number of servers: $response"; exit 1 ;;
    esac
    ;;
esac
