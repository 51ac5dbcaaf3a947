"""The Rust worker loads LibTorch's CUDA library, and moves a step in one transfer each way.

Without Python, the stub's kernels compute nothing, so this shows no values.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import stub_library
from support import rust_programs

pytestmark = pytest.mark.full

BATCH_SIZE = 20
SCHEMA = """dim = 4
weight = "weight"
key = [
    {{ columns = {keys} }},
    {{ column = "tags", pool = "mean" }},
    {{ column = "seen", pool = "padded", max_len = 3 }},
]
number = [{{ column = "price" }}]
label = [{{ column = "click" }}, {{ column = "seconds", objective = "regression" }}]
"""


def count_calls(cluster, directory: Path, tables: int, steps: int) -> dict[str, int]:
    random = np.random.default_rng(0)
    rows = steps * BATCH_SIZE
    keys = [f"key{index}" for index in range(tables)]
    columns = {key: random.integers(9, size=rows) for key in keys}
    columns |= {name: random.integers(9, size=(rows, 2)).tolist() for name in ("tags", "seen")}
    columns |= {name: random.random(rows) for name in ("price", "seconds", "weight")}
    pq.write_table(pa.table(columns | {"click": np.arange(rows) % 2}), directory / "train.parquet")
    (directory / "schema.toml").write_text(SCHEMA.format(keys=keys))

    command = [rust_programs() / "downpour-worker", "train", f"--coordinators={cluster.address}"]
    command += [f"--job=stub-{tables}-{steps}", "--device=cuda", "--model=deepfm"]
    command += ["--schema=schema.toml", "--train=train.parquet", f"--batch-size={BATCH_SIZE}"]
    command += ["--set", "job.shards=2", "model.hidden=[8]", "model.norm=batch", "model.l2=0.01"]
    environment = {
        "LD_PRELOAD": str(stub_library.build()),
        "STUB_CUDA_REPORT": "calls.json",
        # The worker finds the library as it does in its image.
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
    }
    result = subprocess.run(
        command, cwd=directory, env=os.environ | environment, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert "waiting for the device" in result.stderr
    return json.loads((directory / "calls.json").read_text())


@pytest.mark.parametrize("tables", [1, 12])
def test_a_step_takes_one_pinned_transfer_each_way(cluster, tmp_path, tables):
    if reason := stub_library.unmet_requirement():
        pytest.skip(reason)
    short = count_calls(cluster, tmp_path, tables, steps=3)
    long = count_calls(cluster, tmp_path, tables, steps=8)
    per_step = {name: (long[name] - short[name]) / 5 for name in long}
    assert [per_step[name] for name in ("uploads", "downloads", "pageable")] == [1, 1, 0]
    assert (long["hazards"], long["races"]) == (0, 0)
