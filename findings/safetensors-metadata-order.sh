#!/usr/bin/env bash
# safetensors 0.8.0: saving the same tensors and metadata twice gives different bytes.
#
# The writer orders tensor entries deterministically, but writes the keys of `__metadata__` in
# hash order, which changes from call to call. Files with one metadata key are reproducible.
# Checksums and content-addressed stores therefore treat identical checkpoints as different, which
# is why Downpour writes its own headers.
#
# Output seen:
#   1 metadata key: 1 distinct file in 20 saves
#   6 metadata keys: more than 1 distinct file in 20 saves, all with equal contents
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore \
    --target "$dir" safetensors==0.8.0 numpy==2.4.6

PYTHONPATH=$dir python3 - <<'PYTHON'
import json

import numpy as np
from safetensors.numpy import save

tensors = {"keys": np.arange(4, dtype=np.uint64), "rows": np.ones((4, 2), dtype=np.float32)}


def distinct_files(keys):
    metadata = {f"key{index}": str(index) for index in range(keys)}
    return {save(tensors, metadata=metadata) for _ in range(20)}


def contents(file):
    end = 8 + int.from_bytes(file[:8], "little")
    return json.dumps(json.loads(file[8:end]), sort_keys=True), file[end:]


assert len(distinct_files(1)) == 1
print("1 metadata key: 1 distinct file in 20 saves")
files = distinct_files(6)
assert len(files) > 1, "the metadata order is now deterministic"
assert len({contents(file) for file in files}) == 1
print("6 metadata keys: more than 1 distinct file in 20 saves, all with equal contents")
PYTHON
