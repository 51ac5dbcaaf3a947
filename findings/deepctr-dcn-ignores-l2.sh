#!/usr/bin/env bash
# DeepCTR-Torch 0.3.0: DCN and DCNMix penalize their linear tables even with l2_reg_linear=0.
#
# Their constructors do not pass the option to the base class, whose default is 1e-5.
# docs/guides/model-libraries.md clears `regularization_weight` instead.
#
# Output seen:
#   DeepFM 0, DCN 1e-05, DCNMix 1e-05
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" torch==2.11.0 deepctr-torch==0.3.0 requests packaging

PYTHONPATH=$dir python3 - <<'PYTHON'
from unittest.mock import patch

# The import starts an online version check.
with patch("threading.Thread.start"):
    from deepctr_torch.inputs import SparseFeat
    from deepctr_torch.models import DCN, DCNMix, DeepFM

features = [SparseFeat("item", 2)]
penalties = {}
for kind in (DeepFM, DCN, DCNMix):
    model = kind(features, features, l2_reg_linear=0)
    table = model.linear_model.embedding_dict["item"].weight
    for weights, _, l2 in model.regularization_weight:
        if any(weight is table for weight in weights):
            penalties[kind.__name__] = l2
print(", ".join(f"{name} {l2}" for name, l2 in penalties.items()))
assert list(penalties.values()) == [0, 1e-5, 1e-5], "the behavior has changed"
PYTHON
