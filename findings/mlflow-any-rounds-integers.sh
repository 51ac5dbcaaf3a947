#!/usr/bin/env bash
# mlflow 3.18.2: a signature column of type `any` changes the values that it passes to the model.
#
# The documentation of AnyType says that it does no validation at all. Schema enforcement
# nevertheless rebuilds the column from a list, so pandas infers a new dtype. Exact Python integers
# beside a None become floats, and 2^53 + 1 reaches the model as 2^53, without a warning. The same
# model without a signature gets the exact value. Downpour therefore refuses float keys that large.
#
# Output seen:
#   without a signature: 9007199254740993 (object)
#   with the type any: 9007199254740992 (float64)
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" mlflow-skinny==3.18.2 pandas==3.1.2

cd "$dir"
cat > identity.py <<'PYTHON'
class Identity:
    def predict(self, frame):
        return frame


def _load_pyfunc(path):
    return Identity()
PYTHON

MLFLOW_DISABLE_TELEMETRY=true PYTHONPATH=$dir python3 - <<'PYTHON'
import mlflow.pyfunc
import pandas as pd
from mlflow.models import ModelSignature
from mlflow.types.schema import AnyType, ColSpec, Schema

frame = pd.DataFrame({"id": pd.Series([2**53 + 1, None], dtype=object)})
for name, signature, seen in [
    ("without a signature", None, 2**53 + 1),
    ("with the type any", ModelSignature(Schema([ColSpec(AnyType(), "id")])), 2**53),
]:
    mlflow.pyfunc.save_model(
        name, loader_module="identity", signature=signature, pip_requirements=[]
    )
    ids = mlflow.pyfunc.load_model(name).predict(frame)["id"]
    print(f"{name}: {int(ids[0])} ({ids.dtype})")
    assert int(ids[0]) == seen, "the behavior has changed"
PYTHON
