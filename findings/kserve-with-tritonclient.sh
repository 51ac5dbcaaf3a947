#!/usr/bin/env bash
# kserve 0.21.0 and tritonclient 2.75.0: one process cannot import both gRPC clients.
#
# Each package ships its own generated copy of the Open Inference Protocol, and registers it under
# the protobuf package `inference`. The second import fails, in either order. The tests of the model
# server therefore run each client in a process of its own.
#
# Output seen:
#   import kserve, tritonclient.grpc: duplicate symbol 'inference.ServerLiveRequest'
#   import tritonclient.grpc, kserve: duplicate symbol 'inference.ServerLiveRequest'
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --no-warn-conflicts --target "$dir" kserve==0.21.0 'tritonclient[grpc]==2.75.0' protobuf==6.33.6

cd "$dir"
python3 -c 'import kserve'
python3 -c 'import tritonclient.grpc'
for modules in 'kserve, tritonclient.grpc' 'tritonclient.grpc, kserve'; do
    error=$(python3 -c "import $modules" 2>&1 || true)
    cause=$(grep -o "duplicate symbol '.*'" <<< "$error")
    echo "import $modules: $cause"
done
