"""Models, data and comparisons with plain PyTorch that several test files use."""

import copy
import functools
import itertools
import json
import os
import shutil
import subprocess
import sys
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import devices
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import downpour
from downpour.optim import SGD

#: The number of distinct IDs in test data, and the dimension of their rows.
IDS, DIM = 40, 4
INIT = downpour.init.Normal(std=0.5)

#: The device of `Net`.
DEVICE = torch.device(devices.NAME)

#: The programs of the package. They run the same native module as the tests.
PROGRAMS = Path(sys.executable).parent

#: The schema of `write_clicks`. The only number is the row's index.
SCHEMA = {
    "dim": DIM,
    "key": [{"column": "t", "raw": True}],
    "number": [{"column": "row"}],
    "label": [{"column": "click"}],
}


class Net(nn.Module):
    """The table "t" and an MLP. It takes a `Batch`, or the arguments of an `EmbeddingBag`."""

    def __init__(self, norm: bool = False) -> None:
        super().__init__()
        self.bag = downpour.nn.EmbeddingBag("t", DIM, mode="sum", init=INIT)
        middle = nn.BatchNorm1d(8) if norm else nn.Identity()
        self.mlp = nn.Sequential(nn.Linear(DIM, 8), middle, nn.Tanh(), nn.Linear(8, 1))
        self.to(DEVICE)

    def forward(self, *inputs: Any) -> Tensor:
        if isinstance(inputs[0], downpour.Batch):
            inputs = inputs[0].bags("t")
        return self.mlp(self.bag(*inputs)).squeeze(1)


def batches(count: int, seed: int = 0) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
    """Yields the IDs, offsets and labels of 16 samples. Some bags are empty."""
    random = np.random.default_rng(seed)
    for _ in range(count):
        lengths = random.integers(0, 4, 16)
        arrays = random.integers(0, IDS, lengths.sum()), lengths.cumsum() - lengths
        yield *map(torch.from_numpy, arrays), torch.from_numpy(random.integers(0, 2, 16)).float()


def loss_of(model: Callable[..., Tensor], batch: Any) -> Tensor:
    *inputs, labels = (batch, batch.labels) if isinstance(batch, downpour.Batch) else batch
    logits = model(*inputs).float()
    return F.binary_cross_entropy_with_logits(logits, labels.to(logits.device))


def train(model: Any, optimizer: Any, data: Any = None) -> None:
    for batch in batches(5) if data is None else data:
        loss = loss_of(model, batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()


def twin(job: downpour.Job, model: nn.Module, sparse: bool = False) -> nn.Module:
    """Returns a copy of an attached model in plain PyTorch, with the current rows."""
    copied, weights = copy.deepcopy(model).cpu(), {}
    for name, module in copied.named_children():
        if isinstance(module, downpour.nn.Embedding | downpour.nn.EmbeddingBag):
            is_bag = isinstance(module, downpour.nn.EmbeddingBag)
            kind, options = (
                (nn.EmbeddingBag, {"mode": module.mode}) if is_bag else (nn.Embedding, {})
            )
            rows = torch.from_numpy(job.table(module.name).read(np.arange(IDS)))
            plain = kind.from_pretrained(
                rows, freeze=False, sparse=sparse, padding_idx=module.padding_idx, **options
            )
            plain.weight = weights.setdefault(module.name, plain.weight)
            plain.table = module.name
            setattr(copied, name, plain)
    return copied


def difference(job: downpour.Job, model: nn.Module, reference: nn.Module) -> float:
    """Returns the largest difference in any row, dense weight or buffer."""
    state = {name: value.cpu() for name, value in model.state_dict().items()}
    for name, module in reference.named_children():
        if hasattr(module, "table"):
            state[f"{name}.weight"] = torch.from_numpy(job.table(module.table).read(np.arange(IDS)))
    gaps = [
        (state[name] - expected.cpu()).abs().max()
        for name, expected in reference.state_dict().items()
    ]
    return torch.stack(gaps).max().item()


def assert_follows(
    job: downpour.Job, loop: Callable[[Any, Any], None], model: Any = None, tolerance: float = 1e-5
) -> None:
    """Runs `loop(model, optimizer)` on the cluster and in plain PyTorch, and compares the results.

    The rule is SGD, because an adaptive one would hide a gradient that has the wrong scale.
    """
    model = Net() if model is None else model
    optimizer = job.optimizer(model, SGD(0.5), SGD(0.5))
    reference, before = twin(job, model), twin(job, model)
    loop(model, optimizer)
    loop(reference, torch.optim.SGD(reference.parameters(), 0.5))
    assert difference(job, model, reference) < tolerance
    assert difference(job, model, before) > 1e-3


def stored(job: downpour.Job, table: str = "t") -> list[int]:
    """Returns the keys that have a row on the servers."""
    return job.table(table).to_numpy()[0].tolist()


def write_parquet(path: Path, group: int = 100, **columns: Any) -> Path:
    """Writes a file in which every `group` rows are a split."""
    pq.write_table(pa.table(columns), path, row_group_size=group)
    return path


def write_clicks(path: Path, rows: int = 800, seed: int = 0) -> Path:
    """Writes bags of IDs, and labels that can be learned from them."""
    random = np.random.default_rng(seed)
    bags = [random.integers(0, IDS, length) for length in random.integers(1, 4, rows)]
    clicks = [int(np.mean(bag % 2) + random.normal(0, 0.3) > 0.5) for bag in bags]
    return write_parquet(path, t=bags, click=clicks, row=np.arange(rows))


def samples(data: Any, schema: Any, **options: Any) -> dict[str, list]:
    """Reads data with `Dataset`. Returns each input by name, with one item per sample.

    An item of a feature is a list of keys, or of keys and weights. The first feature sorts the
    samples.
    """
    dataset, columns = downpour.Dataset(data, schema, 4096, **options), defaultdict(list)
    for batch in dataset:
        for name in batch.sparse.keys():  # noqa: SIM118
            keys, offsets, weights = batch.bags(name)
            values = keys.tolist()
            if weights is not None:
                values = list(zip(values, weights.tolist(), strict=True))
            ranges = itertools.pairwise([*offsets.tolist(), len(values)])
            columns[name] += [values[start:end] for start, end in ranges]
        columns["numbers"] += batch.numbers.tolist()
        columns["labels"] += batch.labels.tolist()
    first = next(iter(columns.values()), [])
    order = sorted(range(len(first)), key=first.__getitem__)
    return {name: [column[at] for at in order] for name, column in columns.items()}


def start_spark(patch: pytest.MonkeyPatch) -> Any:
    """Starts a Spark session with two slots, or skips the test."""
    sql = pytest.importorskip("pyspark.sql")
    if not (shutil.which("java") or os.environ.get("JAVA_HOME")):
        pytest.skip("Spark needs Java")
    patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    patch.setenv("PYSPARK_PYTHON", sys.executable)
    builder = sql.SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false")
    return builder.getOrCreate()


def in_two_workers(cluster: downpour.Cluster, job: downpour.Job, work: Callable[..., Any]) -> list:
    """Runs `work(job, barrier)` in two threads, as `job` and as another worker."""
    barrier = threading.Barrier(2, timeout=60)
    with ThreadPoolExecutor(1) as pool, cluster.job(job.name, worker=1, fresh=False) as other:
        second = pool.submit(work, other, barrier)
        return [work(job, barrier), second.result()]


def psctl(cluster: downpour.Cluster, *args: str) -> str:
    command = ["psctl", *args, "--coordinators", cluster.address]
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


@functools.cache
def rust_programs() -> Path:
    """Builds `downpour-worker`, which the package lacks, and returns its directory.

    The `psctl` in that directory finds the worker there.
    """
    root = Path(__file__).resolve().parents[2]
    output = subprocess.check_output(["cargo", "xtask", "programs"], cwd=root, text=True)
    return Path(output.splitlines()[-1])


def train_builtin(directory: Path, schema: str, data: Path, *flags: str) -> dict[str, Any]:
    """Trains the DeepFM job "ctr" with two workers and `directory / "checkpoints"`."""
    (directory / "schema.toml").write_text(schema)
    command = [rust_programs() / "psctl", "local", "--coordinators=1", "--servers=1", "-o", "json"]
    command += ["--", "train", "--job=ctr", "--model=deepfm", *flags]
    command += ["--set", "model.hidden=[8]", "job.shards=2"]
    command += [f"--schema={directory}/schema.toml", f"--train={data}", "--batch-size=50"]
    command += [f"--checkpoints=file://{directory}/checkpoints"]
    return json.loads(subprocess.check_output(command))


def processes(address: str) -> dict[int, list[str]]:
    """Returns the arguments of the live servers and coordinators of a local cluster, by PID."""
    found = {}
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            args = path.read_text(errors="replace").split("\0")
        except OSError:
            continue
        is_server = "downpour-ps" in args or "downpour-coordinator" in args
        if is_server and address in args:
            found[int(path.parent.name)] = args
    return found


def server(cluster: downpour.Cluster) -> tuple[int, list[str]]:
    """Returns the PID and the arguments of the only parameter server."""
    [found] = [
        process for process in processes(cluster.address).items() if "downpour-ps" in process[1]
    ]
    return found


def fnv1a_mixed(text, z=0xCBF29CE484222325):
    for byte in text.encode():
        z = (z ^ byte) * 0x100000001B3 % 2**64
    z = (z ^ z >> 30) * 0xBF58476D1CE4E5B9 % 2**64
    z = (z ^ z >> 27) * 0x94D049BB133111EB % 2**64
    return z ^ z >> 31
