#!/usr/bin/env python3
"""Compares the servers' cost of many tables with that of one table that has the same keys.

    cargo xtask bench tables --tables 200 -o json

Rows have 16 floats and Adagrad, batches have 1,024 samples, and compression is off. With 64 shards,
a step has about ten rows per table and shard. The same batches are trained twice, and only the
second pass is measured, so no row is new.

cpu_ms      The CPU time of all servers per step.
row_bytes   The resident memory of the servers per row and replica.

Targets: 26 or 200 tables take at most 1.15 times the CPU time and 1.1 times the memory of one. An
unused disk adds at most 3% of CPU time.

Requires Linux and the `downpour` package.
"""

import re
from pathlib import Path

import common
import numpy as np
import torch

import downpour

BATCH_SIZE = 1024
DIM = 16


def zipf(random, size, values=10**6, exponent=1.05):
    """Draws ranks below `values` from a continuous approximation of Zipf's law."""
    power = 1 - exponent
    low, high = 0.5**power, (values + 0.5) ** power
    ranks = (low + random.random(size) * (high - low)) ** (1 / power) - 0.5
    return np.minimum(ranks, values - 1).astype(np.int64)


def cpu_seconds(pids):
    threads = [task for pid in pids for task in Path(f"/proc/{pid}/task").iterdir()]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in threads) / 1e9


def resident_bytes(pids):
    texts = [Path(f"/proc/{pid}/status").read_text() for pid in pids]
    return 1024 * sum(int(re.search(r"RssAnon:\s*(\d+)", text)[1]) for text in texts)


def measure(args, **sharing):
    steps = 100 if args.tables < 100 else 30
    random = np.random.default_rng(0)
    columns = [f"c{index}" for index in range(args.tables)]
    data = {name: np.tile(zipf(random, BATCH_SIZE * steps), 2) for name in columns}
    rows = sum(len(np.unique(ids)) for ids in data.values())
    data["click"] = data["c0"] % 2
    key = {"columns": columns, **sharing}
    schema = downpour.Schema(common.click_schema(DIM) | {"key": [key]})
    tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
    gradient = torch.randn(BATCH_SIZE, tables.output_dim) * 1e-4
    with (
        common.local_cluster(f"--servers={args.replicas}") as (address, pids),
        downpour.connect(address) as cluster,
        cluster.job("tables", shards=args.shards, replicas=args.replicas, compression="off") as job,
    ):
        empty_bytes = resident_bytes(pids)
        optimizer = job.optimizer(tables, sparse=downpour.optim.Adagrad(lr=0.05))
        loader = job.loader(data, schema, BATCH_SIZE, shuffle=False, pipeline_depth=1)
        for step, batch in enumerate(loader):
            if step == steps:
                start_seconds = cpu_seconds(pids)
            optimizer.zero_grad()
            tables(batch.sparse).values().backward(gradient[: len(batch)])
            optimizer.step()
        return {
            "cpu_ms": 1000 * (cpu_seconds(pids) - start_seconds) / steps,
            "row_bytes": (resident_bytes(pids) - empty_bytes) / rows / args.replicas,
        }


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--tables", type=int, default=26)
    parser.add_argument("--replicas", type=int, default=2)
    parser.add_argument("--shards", type=int, default=64)
    args = parser.parse_args()
    many = measure(args)
    one = measure(args, table="all", salt="{column}")
    ratio = {name: many[name] / one[name] for name in many}
    common.print_report({"many": many, "one": one, "ratio": ratio}, args.output)


if __name__ == "__main__":
    main()
