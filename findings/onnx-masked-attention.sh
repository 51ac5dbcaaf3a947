#!/usr/bin/env bash
# torch 2.11.0 with onnxscript 0.7.2: exported attention is wrong if all keys are masked.
#
# scaled_dot_product_attention returns zeros for a query that may attend to no key, such as a user
# with an empty history. The exported graph returns NaN if the mask holds -inf, and the mean of the
# masked values if it is boolean. The exporter gives no warning, and a comparison on ordinary
# samples passes. Downpour therefore decomposes attention before it exports.
#
# Output seen:
#   boolean mask: PyTorch 0.0, ONNX Runtime 2.0
#   float mask: PyTorch 0.0, ONNX Runtime nan
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" torch==2.11.0 onnx==1.24.0 onnxscript==0.7.2 onnxruntime==1.32.0 numpy==2.4.6

ORT_DISABLE_TELEMETRY=1 PYTHONPATH=$dir python3 - <<'PYTHON'
import onnxruntime
import torch


class Attention(torch.nn.Module):
    def forward(self, values, mask):
        return torch.nn.functional.scaled_dot_product_attention(values, values, values, mask)


values = torch.tensor([1.0, 3.0]).view(1, 1, 2, 1)
for name, mask, seen in [
    ("boolean", torch.zeros(2, 2, dtype=torch.bool), "2.0"),
    ("float", torch.full((2, 2), -torch.inf), "nan"),
]:
    model = Attention().eval()
    proto = torch.onnx.export(model, (values, mask), verbose=False).model_proto
    session = onnxruntime.InferenceSession(proto.SerializeToString())
    [exported] = session.run(None, {"values": values.numpy(), "mask": mask.numpy()})
    expected, actual = model(values, mask).max().item(), exported.max().item()
    print(f"{name} mask: PyTorch {expected}, ONNX Runtime {actual}")
    assert (expected, str(actual)) == (0.0, seen), "the behavior has changed"
PYTHON
