#!/usr/bin/env python3
"""Measures how fast one Python worker can feed an accelerator.

    cargo xtask bench feed -o json

The model has 26 tables of 32 floats and no dense part, so a step costs only reading, pulling,
pooling and pushing. The data has the shape of the Criteo logs: 1.2 million rows in 4 Parquet files,
with IDs from a power law over vocabularies of 10 to 10 million. All options are the defaults.

samples_s     The throughput without any other computation.
cpu_ms        The CPU time of worker and cluster per step of 4,096 samples.
int8_cpu_ms   The same with compression, which is off by default on one machine.
busy_share    The share of the time in which a device that needs 30 ms per step would work. A sleep
              stands for it, which leaves the CPU free as a GPU does.

Each figure is a median. Requires Linux, the `downpour` package and pyarrow.

Targets: a `busy_share` of 65%. A server with an unused disk adds at most 3% to `cpu_ms`, or stays
within the spread of the runs.
"""

import argparse
import json
import sys
import time
from pathlib import Path

import common
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from common import NUMBER_COLUMNS

FILE_ROWS = 300_000
BATCH_SIZE = 4096
DIM = 32
WARM_UP_STEPS = 30
DEVICE_MS = 30
SCHEMA = common.click_schema(DIM, numbers=NUMBER_COLUMNS)


def generate(folder, files):
    random = np.random.default_rng(1)
    for part in range(files):
        columns = {"click": random.integers(0, 2, FILE_ROWS, dtype=np.int8)}
        for name, ranks in common.power_law_ids(random, FILE_ROWS).items():
            columns[name] = ranks * 2654435761 % 2**32
        columns |= {name: random.random(FILE_ROWS, dtype=np.float32) for name in NUMBER_COLUMNS}
        pq.write_table(pa.table(columns), folder / f"part-{part}.parquet")


def cpu_seconds():
    """Returns the CPU time of this process and its descendants."""
    return sum(map(common.process_cpu_ns, common.process_family())) / 1e9


def time_steps(steps):
    """Runs `steps`, which yields the size of each. Returns the times per full batch."""
    for _ in range(WARM_UP_STEPS):
        next(steps)
    start = np.array([time.monotonic(), cpu_seconds()])
    batches = sum(steps) / BATCH_SIZE
    step_ms, cpu_ms = 1000 * ([time.monotonic(), cpu_seconds()] - start) / batches
    return {"step_ms": step_ms, "cpu_ms": cpu_ms}


def run_downpour(data, device_ms, compression):
    import downpour

    tables = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA)
    gradient = torch.randn(BATCH_SIZE, tables.output_dim) * 1e-4

    def steps(job):
        optimizer = job.optimizer(tables, sparse=downpour.optim.Adagrad(lr=0.02))
        for batch in job.loader(data, SCHEMA, BATCH_SIZE, progress=False):
            pooled = tables(batch.sparse).values()
            time.sleep(device_ms / 1000)
            optimizer.zero_grad()
            pooled.backward(gradient[: len(batch)])
            optimizer.step()
            yield len(batch)

    with downpour.connect() as cluster:
        return time_steps(steps(cluster.job("feed", compression=compression)))


def measure(data):
    def run(kind):
        return common.run_json(sys.executable, __file__, f"--data={data}", f"--work={kind}")

    alone = run("alone")
    result = {
        "samples_s": 1000 * BATCH_SIZE / alone["step_ms"],
        "cpu_ms": alone["cpu_ms"],
        "int8_cpu_ms": run("compressed")["cpu_ms"],
        "busy_share": DEVICE_MS / run("device")["step_ms"],
    }
    common.print_progress("round", result)
    return result


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="one round on one file, not five on 4")
    parser.add_argument("--data", type=Path, help=argparse.SUPPRESS)
    parser.add_argument("--work", help=argparse.SUPPRESS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    if args.work:
        device_ms = DEVICE_MS if args.work == "device" else 0
        compression = "on" if args.work == "compressed" else "auto"
        return print(json.dumps(run_downpour(args.data, device_ms, compression)))
    with common.sandbox() as data:
        generate(data, 1 if args.quick else 4)
        rounds = [measure(data) for _ in range(1 if args.quick else 5)]
    common.print_report(common.summarize(rounds), args.output)


if __name__ == "__main__":
    main()
