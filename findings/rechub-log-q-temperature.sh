#!/usr/bin/env bash
# torch-rechub 0.9.0: YoutubeSBC divides its log-Q correction by the temperature.
#
# Yi et al. (2019) subtract log(q) from a score that is already divided by the temperature.
# YoutubeSBC subtracts first, so at a temperature of 0.05 the correction is 20 times too strong.
# Pass q ** temperature to undo that.
#
# Output seen:
#   halving q raises a logit by 13.863; in the paper by 0.693
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" torch==2.11.0 torch-rechub==0.9.0

PYTHONPATH=$dir python3 - <<'PYTHON'
import math

import torch
from torch_rechub.basic.features import DenseFeature, SparseFeature
from torch_rechub.models.matching import YoutubeSBC

features = [SparseFeature("user", 2, 4)], [SparseFeature("item", 2, 4)], [DenseFeature("q")]
model = YoutubeSBC(*features, {}, {}, batch_size=2, n_neg=1, temperature=0.05)
ids = {"user": torch.arange(2), "item": torch.arange(2)}
common, rare = (model(ids | {"q": torch.full((2,), q)})[0, 0].item() for q in (0.5, 0.25))
print(f"halving q raises a logit by {rare - common:.3f}; in the paper by {math.log(2):.3f}")
assert abs(rare - common - 20 * math.log(2)) < 1e-3, "the behavior has changed"
PYTHON
