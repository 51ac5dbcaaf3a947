"""The ready models on data in the shape of the Criteo logs. bench/device.py uses them too."""

import numpy as np
import pyarrow as pa
import torch

import downpour

NAMES = ["DLRM", "DeepFM", "DCNv2", "MMoE", "DIN", "TwoTower", "SASRec"]
#: The first steps create state, such as pinned buffers and the signature of the model.
WARM_UP_STEPS = 4

_NUMBERS = [f"x{index}" for index in range(13)]
_HISTORY = {"column": "seen", "table": "c3", "pool": "padded", "max_len": 50, "keep": "last"}


def create(name: str, rows: int, tables: int) -> tuple[torch.nn.Module, pa.Table]:
    """Returns a model and its data. DIN also reads a history, and SASRec reads only that."""
    random = np.random.default_rng(1)
    sizes = {f"c{index}": size for index, size in enumerate(np.logspace(1, 7, tables))}
    columns = {key: (size ** random.random(rows)).astype(int) for key, size in sizes.items()}
    columns |= {key: random.random(rows, dtype=np.float32) for key in _NUMBERS}
    columns["click"] = (random.random(rows) < 0.2 + 0.5 * (columns["c0"] % 2)).astype(int)
    offsets = np.append(0, random.integers(2, _HISTORY["max_len"] + 1, rows).cumsum())
    seen = (sizes["c3"] ** random.random(offsets[-1])).astype(int)
    columns["seen"] = pa.ListArray.from_arrays(offsets, seen)

    schema = {
        "dim": 16,
        "key": [{"columns": list(sizes)}],
        "number": [{"columns": _NUMBERS}],
        "label": [{"column": "click"}],
    }
    if name == "DIN":
        schema["key"].append(_HISTORY)
    if name == "SASRec":
        schema = {"dim": 16, "key": [_HISTORY]}
    options = {"item": ["c3", "c1", "c2", "x0"]} if name == "TwoTower" else {}
    torch.manual_seed(0)
    return getattr(downpour.models, name)(schema, **options), pa.table(columns)


def record_fit(stub, job: downpour.Job, name: str, steps: int, batch_size: int, tables: int):
    """Trains a model on the stub. Returns the activity of `steps` steps after the warm-up."""
    # The last step has no later one to overlap with.
    model, data = create(name, (WARM_UP_STEPS + steps + 1) * batch_size, tables)
    activities = stub.record_steps(job.optimizer(model.cuda()))
    job.fit(model, data, batch_size=batch_size, pipeline_depth=2, progress=False)
    return activities[WARM_UP_STEPS : WARM_UP_STEPS + steps]
