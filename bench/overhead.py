#!/usr/bin/env python3
"""Measures what a cluster costs apart from its rows: its shards, and its idle time.

    cargo xtask bench overhead [--seed N] [--steps 300]

MODEL   `job.fit` of a new job with batches of 128, on 4 and on 64 shards. The figures are CPU
        milliseconds per step in all processes, as medians of three alternating runs.
idle    The CPU milliseconds per second of a local cluster that has one trained job.

Targets: a `ratio` of 1.15, and an idle cluster below 0.5% of a core.

Requires Linux and the `downpour` package.
"""

import os
import statistics
import time
from contextlib import suppress
from functools import partial

import common
import numpy as np
import torch

import downpour

BATCH_SIZE = 128
IDLE_SECONDS = 20
PAIRS = {"dim": 64, "key": [{"columns": ["user", "item"]}]}
MODELS = {
    "TwoTower": partial(downpour.models.TwoTower, PAIRS, "item"),
    "DeepFM": partial(downpour.models.DeepFM, PAIRS | {"label": [{"column": "click"}]}),
}


def cpu_ms(pids: set[int]) -> float:
    total = 0.0
    for pid in pids:
        with suppress(OSError):
            total += common.process_cpu_ns(pid) / 1e6
    return total


def compare(cluster: downpour.Cluster, kind: str, steps: int, seed: int) -> dict[str, float]:
    random = np.random.default_rng(seed)
    rows = steps * BATCH_SIZE
    data = {name: (5000 * random.random(rows) ** 3).astype(np.int64) for name in ("user", "item")}
    data["click"] = data["item"] % 2
    runs: dict[int, list[float]] = {4: [], 64: []}
    for shards in [*runs] * 4:
        with cluster.job("overhead", shards=shards, fresh=True) as job:
            family = common.process_family()
            start = cpu_ms(family)
            job.fit(MODELS[kind](), data, batch_size=BATCH_SIZE, progress=False)
            runs[shards].append((cpu_ms(family) - start) / steps)
    # The first runs also import modules.
    few, many = (statistics.median(times[1:]) for times in runs.values())
    return {"4_shards_ms": few, "64_shards_ms": many, "ratio": many / few}


def idle() -> dict[str, float]:
    time.sleep(5)
    children = common.process_family() - {os.getpid()}
    start = cpu_ms(children)
    time.sleep(IDLE_SECONDS)
    return {"ms_per_s": (cpu_ms(children) - start) / IDLE_SECONDS}


def main() -> None:
    parser = common.parser(__doc__)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--steps", type=int, default=300)
    args = parser.parse_args()
    torch.set_num_threads(1)
    with common.sandbox(), downpour.connect() as cluster:
        report = {kind: compare(cluster, kind, args.steps, args.seed) for kind in MODELS}
        common.print_report(report | {"idle": idle()}, args.output)


if __name__ == "__main__":
    main()
