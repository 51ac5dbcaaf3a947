#!/usr/bin/env python3
"""Measures the CPU time of a training step without a dense model, beside a peer and a floor.

    cargo xtask bench step
    python bench/step.py [--tables 26] [--dim 32] [--batch 4096] [--epoch 2] [--peer-python PATH]

product  `job.loader` over Parquet, with all defaults: the worker and its local cluster.
peer     One process, in which pyarrow reads and FBGEMM's fused kernel trains. It neither hashes,
         shuffles nor creates rows. Needs fbgemm-gpu-cpu.
floor    step_floor.rs, plus pyarrow's time to read the files. It hashes, creates rows and uses TCP
         between two processes. It does not shuffle, log or watch the data. Needs rustc on x86-64.

The IDs follow a power law over 10 to 10 million values. Only the last epoch is timed: the first
creates a fifth of each step's rows, and the second none. The three run in turn, and the figures are
medians of CPU milliseconds per step.

Targets for `worker_to_floor`: 1.5, also with `--tables 8 --dim 128 --batch 8192`, and 2.5 with
`--tables 60 --dim 16 --batch 512`. Others: a `cluster_to_floor` of 1.5, and a `to_peer` of 0.75.
"""

import argparse
import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import common
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

LOOKUPS = 31_200_000
NUMBERS = common.NUMBER_COLUMNS
Times = dict[str, float]


def key_columns(shape: argparse.Namespace) -> list[str]:
    return [f"c{index}" for index in range(shape.tables)]


def file_rows(shape: argparse.Namespace) -> int:
    return int(LOOKUPS * 32 // max(shape.dim, 32) // shape.tables // 4 // shape.batch * shape.batch)


def warm_up_steps(shape: argparse.Namespace) -> int:
    return int(30 + (shape.epoch - 1) * 4 * file_rows(shape) // shape.batch)


def generate(folder: Path, shape: argparse.Namespace) -> None:
    random = np.random.default_rng(shape.seed)
    rows = file_rows(shape)
    (folder / "log").mkdir()
    for part in range(4):
        columns = {"click": random.integers(0, 2, rows, dtype=np.int8)}
        for name, size in zip(key_columns(shape), np.logspace(1, 7, shape.tables), strict=True):
            columns[name] = (size ** random.random(rows)).astype(np.int64) * 2654435761 % 2**32
        columns |= {name: random.random(rows, dtype=np.float32) for name in NUMBERS}
        pq.write_table(pa.table(columns), folder / f"log/part-{part}.parquet")
    ids = read_ids(folder, shape)
    ids.reshape(shape.tables, -1, shape.batch).transpose(1, 0, 2).copy().tofile(folder / "ids")


def read_ids(folder: Path, shape: argparse.Namespace) -> np.ndarray:
    columns = pq.read_table(folder / "log", columns=key_columns(shape)).columns
    return np.tile(np.stack(columns), shape.epoch)


def read_batches(folder: Path, shape: argparse.Namespace) -> Iterator[int]:
    for path in sorted((folder / "log").iterdir()) * shape.epoch:
        yield from map(len, pq.ParquetFile(path).iter_batches(shape.batch, use_threads=False))


def cpu_ms() -> Counter[str]:
    """Returns the CPU time of this process, its main thread and its descendants."""
    times: Counter[str] = Counter(main_thread=1000 * time.thread_time())
    for pid in common.process_family():
        with suppress(OSError):
            ms = common.process_cpu_ns(pid) / 1e6
            times.update({"all": ms, "worker" if pid == os.getpid() else "cluster": ms})
    return times


def time_steps(steps: Iterator[int], shape: argparse.Namespace) -> Times:
    for _ in range(warm_up_steps(shape)):
        next(steps)
    start = cpu_ms()
    batches = sum(steps) / shape.batch
    return {name: ms / batches for name, ms in (cpu_ms() - start).items()}


def run_product(folder: Path, shape: argparse.Namespace) -> Times:
    import torch

    import downpour

    schema = common.click_schema(shape.dim, key_columns(shape), NUMBERS)
    tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
    gradient = torch.randn(shape.batch, tables.output_dim) * 1e-4

    def steps(job: downpour.Job) -> Iterator[int]:
        optimizer = job.optimizer(tables, sparse=downpour.optim.Adagrad(lr=0.02))
        loader = job.loader(folder / "log", schema, shape.batch, epochs=shape.epoch, progress=False)
        for batch in loader:
            pooled = tables(batch.sparse).values()
            optimizer.zero_grad()
            pooled.backward(gradient[: len(batch)])
            optimizer.step()
            yield len(batch)

    if not shape.replicated:
        with downpour.connect() as cluster:
            return time_steps(steps(cluster.job("step")), shape)
    with (
        common.local_cluster("--servers=2", "--tls") as (address, _),
        downpour.connect(address) as cluster,
    ):
        return time_steps(steps(cluster.job("step", replicas=2, compression="on")), shape)


def run_peer(folder: Path, shape: argparse.Namespace) -> Times:
    import torch
    from fbgemm_gpu import split_table_batched_embeddings_ops_training as fbgemm

    rows = np.stack([np.unique(ids, return_inverse=True)[1] for ids in read_ids(folder, shape)])
    place = (fbgemm.EmbeddingLocation.HOST, fbgemm.ComputeDevice.CPU)
    tables = fbgemm.SplitTableBatchedEmbeddingBagsCodegen(
        [(int(count), shape.dim, *place) for count in rows.max(1) + 1],
        optimizer=fbgemm.OptimType.EXACT_ADAGRAD,
        learning_rate=0.02,
    )
    gradient = torch.randn(shape.batch, shape.tables * shape.dim) * 1e-4

    def steps() -> Iterator[int]:
        start = 0
        for size in read_batches(folder, shape):
            ids = torch.from_numpy(rows[:, start : start + size].ravel())
            start += size
            tables(ids, torch.arange(len(ids) + 1)).backward(gradient[:size])
            yield size

    return time_steps(steps(), shape)


def build_floor(folder: Path, shape: argparse.Namespace) -> None:
    sizes = {"TABLES": shape.tables, "BATCH": shape.batch, "DIM": shape.dim}
    sizes["WARM_UP_STEPS"] = warm_up_steps(shape)
    source = Path(__file__).resolve().with_name("step_floor.rs")
    command = ["rustc", "--edition=2024", "-O", "-Ctarget-cpu=native", str(source), "-o", "floor"]
    environment = os.environ | {name: str(size) for name, size in sizes.items()}
    subprocess.run(command, cwd=folder, env=environment, check=True)


def run_floor(folder: Path, shape: argparse.Namespace) -> Times:
    stages = {"read": time_steps(read_batches(folder, shape), shape)["all"]}
    for line in subprocess.check_output([folder / "floor", folder / "ids"]).splitlines():
        stages |= {name[:-3]: ms for name, ms in json.loads(line).items() if name.endswith("_ms")}
    return {"all": sum(stages.values()), **stages}


RUNS = {"product": run_product, "peer": run_peer, "floor": run_floor}


def main() -> None:
    parser = common.parser(__doc__)
    defaults = {"tables": 26, "dim": 32, "batch": 4096, "epoch": 2, "seed": 1}
    for name, default in defaults.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--quick", action="store_true", help="one round, not three")
    parser.add_argument(
        "--replicated", action="store_true", help="two servers, two replicas, TLS and compression"
    )
    parser.add_argument("--peer-python", default=sys.executable, help="a Python that has FBGEMM")
    parser.add_argument("--run", nargs=2, help=argparse.SUPPRESS)
    shape = parser.parse_args()
    if shape.run:
        return print(json.dumps(RUNS[shape.run[0]](Path(shape.run[1]), shape)))
    os.environ["OMP_NUM_THREADS"] = "1"
    rounds: dict[str, list[Times]] = {name: [] for name in RUNS}
    with common.sandbox() as folder:
        generate(folder, shape)
        build_floor(folder, shape)
        for name in [*RUNS] * (1 if shape.quick else 3):
            python = shape.peer_python if name == "peer" else sys.executable
            rounds[name].append(common.run_json(python, *sys.argv, "--run", name, folder))
    medians = {name: common.summarize(runs) for name, runs in rounds.items()}
    product = medians["product"]["all"]
    ratios = {f"to_{name}": round(product / medians[name]["all"], 2) for name in ("peer", "floor")}
    server = sum(ms for stage, ms in medians["floor"].items() if stage.startswith("server"))
    for side, floor in {"worker": medians["floor"]["all"] - server, "cluster": server}.items():
        ratios[f"{side}_to_floor"] = round(medians["product"][side] / floor, 2)
    common.print_report(medians | ratios, shape.output)


if __name__ == "__main__":
    main()
