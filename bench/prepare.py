#!/usr/bin/env python3
"""Measures how the CPU time and the memory of `interactions.prepare` grow with the log.

    cargo xtask bench prepare -o json
    cargo xtask bench prepare --tasks pairs --shapes skewed --events 2000000

Each case prepares a Parquet log of `--events` events and one of ten times as many, each in a new
process. Users have 50 events in baskets of about three. In the shape `skewed`, one user has nine
tenths of all. The memory is what the process takes at its peak beyond its imports.

Targets: ten times the events take at most 12 times the CPU time, and stay within `--memory`.
"""

import json
import logging
import sys
import time
from pathlib import Path

import common
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

ITEMS = 100_000


def write_log(path, events, shape):
    random = np.random.default_rng(0)
    baskets = np.sort(random.integers(events // 3, size=events))
    users = random.integers(events // 50, size=events // 3)
    if shape == "skewed":
        users[random.random(len(users)) < 0.9] = 0
    items = (ITEMS ** random.random(events)).astype(np.int64)
    pq.write_table(pa.table({"user": users[baskets], "item": items, "time": baskets}), path)


def status_mib(field):
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


def measure(log, to, task, memory):
    """Runs in a process of its own, and prints its figures."""
    import duckdb  # noqa: F401

    from downpour.interactions import prepare

    logging.getLogger("downpour").setLevel(logging.ERROR)
    before = status_mib("VmRSS")
    # What only the first call loads would flatter the ratio.
    prepare({"user": [1], "item": [1], "time": [1]}, f"{to}-first", task, shares=(1, 0, 0))
    start = time.process_time()
    prepare(log, to, task, shares=(0.8, 0.1, 0.1), keep_repeats=True, memory=memory)
    print(json.dumps([time.process_time() - start, status_mib("VmHWM") - before]))


def main():
    parser = common.parser(__doc__)
    tasks, shapes = ["pairs", "sequences", "clicks"], ["even", "skewed"]
    parser.add_argument("--tasks", nargs="+", choices=tasks, default=tasks)
    parser.add_argument("--shapes", nargs="+", choices=shapes, default=shapes)
    parser.add_argument("--events", type=int, default=500_000, help="default: %(default)s")
    parser.add_argument("--memory", default="512MiB", help="default: %(default)s")
    parser.add_argument("--measure", nargs=3, help="internal: the log, the folder and the task")
    args = parser.parse_args()
    if args.measure:
        measure(*args.measure, args.memory)
        return
    report = {}
    for task, shape in ((task, shape) for task in args.tasks for shape in args.shapes):
        figures = {}
        for size, events in (("small", args.events), ("large", 10 * args.events)):
            with common.sandbox() as directory:
                write_log(directory / "log.parquet", events, shape)
                case = [directory / "log.parquet", directory / "data", task]
                command = [sys.executable, __file__, "--memory", args.memory, "--measure", *case]
                figures[f"{size}_cpu_s"], figures[f"{size}_mib"] = common.run_json(*command)
        figures["cpu_ratio"] = figures["large_cpu_s"] / figures["small_cpu_s"]
        report[f"{task}/{shape}"] = figures
        common.print_progress(f"{task}/{shape}", figures)
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
