#!/usr/bin/env python3
"""Measures the training and the evaluation of retrievers.

    cargo xtask bench retrieval -o json
    cargo xtask bench retrieval --cases ranking --baseline OLD_ENVIRONMENT/bin/python

`lists` trains SASRec on MovieLens 100K with histories of 50 that have each event once, `events`
with one history per event, and `rectools` trains the SASRec of RecTools. They report the CPU
seconds of training and the recall@10 of each user's last film. `ranking` evaluates TwoTower for
1,000 users over a million items, and reports the CPU seconds and the worker's additional memory.
CPU times include the servers. `--baseline` runs the cases in another version of Downpour too.
"""

import argparse
import contextlib
import json
import multiprocessing
import os
import re
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd
import script
import torch

LENGTH = 50
BATCH_SIZE = 128
HISTORY = {"column": "history", "table": "item", "pool": "padded", "max_len": LENGTH}
SEQUENCES = {"dim": 64, "user": "user", "key": [{"column": "item"}, HISTORY | {"keep": "last"}]}
PAIRS = {"dim": 64, "user": "user", "key": [{"columns": ["user", "item"]}]}
ITEMS = 1_000_000
USERS = 1000


def cpu_seconds(cluster):
    """Returns the CPU time of this process and of a local cluster."""
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            if cluster.address.encode() in (process / "cmdline").read_bytes():
                ticks += sum(map(int, (process / "stat").read_text().split(")")[-1].split()[11:13]))
    return time.process_time() + ticks / os.sysconf("SC_CLK_TCK")


def mebibytes(field):
    return int(re.search(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def write_films(directory):
    import tasks

    from downpour.interactions import prepare

    log = tasks.movielens()[0]
    log = log.assign(time=range(len(log)))
    prepare(log, directory / "lists", "sequences", history=LENGTH)
    prepare(log, directory / "events", "pairs", history=LENGTH)


def sasrec(data, epochs, rounds):
    import downpour

    model = downpour.models.SASRec(SEQUENCES)
    seen = [data.parent / f"lists/{part}.parquet" for part in ("train", "validation")]
    seconds = 0
    curve = []
    with downpour.connect() as cluster, cluster.job("films", shards=2) as job:
        job.optimizer(model)
        for _ in range(rounds):
            seconds -= cpu_seconds(cluster)
            job.fit(model, data / "train.parquet", epochs=epochs, batch_size=BATCH_SIZE)
            seconds += cpu_seconds(cluster)
            report = job.evaluate(data / "test.parquet", items=seen, exclude=seen)
            curve.append([round(seconds, 1), round(report["recall@10"], 4)])
    return {"seconds_and_recall": curve}


def rectools(data):
    from rectools.dataset import Dataset
    from rectools.models import SASRecModel

    def read(*parts):
        frame = pd.concat(pd.read_parquet(data / f"{part}.parquet") for part in parts)
        columns = {"user_id": frame.user, "item_id": frame["item"], "weight": 1}
        return pd.DataFrame(columns | {"datetime": pd.to_datetime(frame.time, unit="s")})

    options = {"session_max_len": LENGTH, "batch_size": BATCH_SIZE, "epochs": 100}
    model = SASRecModel(n_factors=64, n_heads=1, **options)
    started = time.process_time()
    model.fit(Dataset.construct(read("train")))
    seconds = time.process_time() - started
    test = read("test")
    known = Dataset.construct(read("train", "validation"))
    hits = model.recommend(test.user_id, known, k=10, filter_viewed=True).merge(test)
    return {"seconds_and_recall": [[round(seconds, 1), round(len(hits) / len(test), 4)]]}


def ranking(directory):
    import downpour

    items = np.random.default_rng(0).permutation(ITEMS)
    train = pd.DataFrame({"user": items % 100_000, "item": items})
    train.to_parquet(directory / "pairs.parquet")
    train.drop_duplicates("user")[:USERS].to_parquet(directory / "test.parquet")
    with downpour.connect() as cluster, cluster.job("catalog", shards=2) as job:
        job.fit(downpour.models.TwoTower(PAIRS, "item"), directory / "pairs.parquet", batch_size=512)
        # The memory that training has freed would hide what the evaluation needs.
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return pool.submit(evaluate, cluster.address, directory / "test.parquet").result()


def evaluate(address, path):
    import downpour

    with downpour.connect(address) as cluster, cluster.open("catalog") as job:
        job.attach(downpour.models.TwoTower(PAIRS, "item"))
        job.evaluate(path, items=path)
        before = mebibytes("VmRSS")
        times = []
        for _ in range(3):
            started = cpu_seconds(cluster)
            report = job.evaluate(path)
            times.append(cpu_seconds(cluster) - started)
    assert report["items"] == ITEMS
    memory = {"mebibytes_before": before, "more_mebibytes": mebibytes("VmHWM") - before}
    return {"seconds": np.median(times), **memory, "recall@10": report["recall@10"]}


CASES = {
    "lists": lambda directory: sasrec(directory / "lists", epochs=2, rounds=20),
    "events": lambda directory: sasrec(directory / "events", epochs=1, rounds=3),
    "rectools": lambda directory: rectools(directory / "events"),
    "ranking": ranking,
}


def main():
    parser = script.parser(__doc__, bin_dir=False)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--baseline", help="a Python that has another version of Downpour")
    parser.add_argument("--peer", default=sys.executable, help="a Python that has RecTools")
    parser.add_argument("--run-in", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    os.environ["OMP_NUM_THREADS"] = "1"
    if args.run_in:
        torch.manual_seed(0)
        print(json.dumps(CASES[args.cases[0]](args.run_in)))
        return
    report = {}
    with tempfile.TemporaryDirectory() as directory:
        write_films(Path(directory))
        for case in args.cases:
            pythons = {case: args.peer if case == "rectools" else sys.executable}
            if args.baseline and case != "rectools":
                pythons[f"{case}, baseline"] = args.baseline
            for name, python in pythons.items():
                command = [python, __file__, "--cases", case, "--run-in", directory]
                report[name] = json.loads(subprocess.check_output(command).splitlines()[-1])
    lines = (f"{name}: {result}" for name, result in report.items())
    print(json.dumps(report) if args.output == "json" else "\n".join(lines))


if __name__ == "__main__":
    main()
