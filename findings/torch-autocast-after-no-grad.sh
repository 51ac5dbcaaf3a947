#!/usr/bin/env bash
# torch 2.10.0: a pass under no_grad takes the gradients from the next pass in one autocast block.
#
# Autocast keeps its half-precision copy of a weight until the block ends. A copy that was made
# under no_grad is not connected to the weight, and the next pass uses it too. If an embedding
# still has a gradient, backward() succeeds, so the step trains the table and no dense layer, and
# gives no warning. With torch 2.11.0, the layer gets its gradient. Downpour therefore clears the
# copies after an evaluation.
#
# Output seen:
#   copies kept: gradient of the table True, of the layer False
#   copies cleared: gradient of the table True, of the layer True
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" torch==2.10.0 numpy==2.4.6

PYTHONPATH=$dir python3 - <<'PYTHON'
import torch

ids = torch.arange(4)
for copies, seen in [("kept", [True, False]), ("cleared", [True, True])]:
    model = torch.nn.Sequential(torch.nn.Embedding(4, 2), torch.nn.Linear(2, 1))
    with torch.autocast("cpu", torch.bfloat16):
        with torch.no_grad():
            model(ids)
        if copies == "cleared":
            torch.clear_autocast_cache()
        loss = model(ids).float().sum()
    loss.backward()
    found = [module.weight.grad is not None for module in model]
    print(f"copies {copies}: gradient of the table {found[0]}, of the layer {found[1]}")
    assert found == seen, "the behavior has changed"
PYTHON
