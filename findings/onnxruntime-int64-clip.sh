#!/usr/bin/env bash
# onnxruntime 1.23.2 on x86-64: Clip, Max, Min and Sign are wrong for some int64 values.
#
# They take 2**31 + 5 for a negative number, so a clamped ID selects the row of another ID. Version
# 1.32.0 is right, but Python 3.10 cannot install it. Downpour's exports therefore compute these
# operators with Where.
#
# Output seen:
#   Clip(x, three): expected 2147483653, got 3
#   Max(x, three): expected 2147483653, got 3
#   Min(x, three): expected 3, got 2147483653
#   Sign(x): expected 1, got -1
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" onnx==1.23.2 onnxruntime==1.23.2 numpy==2.2.6

ORT_DISABLE_TELEMETRY=1 PYTHONPATH=$dir python3 - <<'PYTHON'
import numpy as np
import onnx.parser
import onnxruntime

large = 2**31 + 5
for call, expected in [
    ("Clip(x, three)", large),
    ("Max(x, three)", large),
    ("Min(x, three)", 3),
    ("Sign(x)", 1),
]:
    model = onnx.parser.parse_model(
        '<ir_version: 9, opset_import: ["": 18]> '
        f"case (int64[8] x, int64 three) => (int64[8] y) {{ y = {call} }}"
    )
    session = onnxruntime.InferenceSession(model.SerializeToString())
    [result] = session.run(None, {"x": np.full(8, large), "three": np.array(3)})
    print(f"{call}: expected {expected}, got {result[0]}")
    assert result[0] != expected, "the behavior has changed"
PYTHON
