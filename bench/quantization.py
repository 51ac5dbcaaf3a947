#!/usr/bin/env python3
"""Measures what compression costs in quality, by training each case with and without it.

    cargo xtask bench compression

One worker trains the ready models on MovieLens 100K, as in the benchmark `models`. `adam` is DeepFM
with Adam on its rows, and `pretrained` goes on from the tables of an exact run. `workers` is DeepFM
with 32 workers on Census-Income. The exit status is 1 if the mean over the seeds
changes by more than 0.001 AUC, 1% of the log loss or 0.005 recall.
"""

import itertools
import os
import sys
import tempfile
from pathlib import Path

import models
import pandas as pd
import quality
import script
import tasks
import torch
import torch.nn.functional as F

import downpour

CASES = [*models.CASES, "adam", "pretrained", "workers"]


def log_loss(logits, labels):
    return F.binary_cross_entropy_with_logits(logits, labels).item()


def pretrain(cluster, directory, train, seed):
    """Returns the options of a job that starts with trained tables."""
    build, _, batch_size, _ = models.CASES["DeepFM"]
    location = tempfile.mkdtemp(dir=directory)
    with cluster.job("source", seed=seed, shards=4) as job:
        models.train_downpour(job, directory, build(), train, batch_size, 1)
        job.save(location)
    return {"warm_start": f"{location}/source", "warm_start_variables": models.KEYS}


def one_worker(cluster, directory, frame, case, seed, compression):
    train = frame[frame.later >= 10]
    test = frame[frame.later < 10]
    build, _, *schedule = models.CASES.get(case, models.CASES["DeepFM"])
    torch.manual_seed(seed)
    options = pretrain(cluster, directory, train, seed) if case == "pretrained" else {}
    rule = downpour.optim.Adam(models.DENSE_RATE) if case == "adam" else None
    samples = models.samples_of(case, train)
    with cluster.job("ratings", seed=seed, shards=4, compression=compression, **options) as job:
        predict = models.train_downpour(job, directory, build(), samples, *schedule, rule)
        scores = models.score(predict, train, test)
        if "auc liked" in scores:
            logits = predict(test).reshape(len(test), -1)[:, 0]
            scores["log loss"] = log_loss(logits, torch.tensor(test.liked.to_numpy()))
        return scores


def many_workers(directory, seed, compression):
    case = quality.Case("workers", "census", "DeepFM", 3, 256, 32, seed, compression)
    scores = quality.score_downpour(case, tasks.write(case.task, directory), directory)
    return {"auc": scores["auc"], "log loss": scores["logloss"]}


def tolerance(row):
    if "log loss" in row.name:
        return 0.01 * row.mean_off
    return 0.005 if "recall" in row.name else 0.001


def main():
    parser = script.parser(__doc__, bin_dir=False)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=CASES)
    parser.add_argument("--seeds", type=int, default=3, help="default: 3")
    args = parser.parse_args()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as directory:
        frame = models.read(script.download_movielens(directory))
    runs = []
    for case, seed, compression in itertools.product(args.cases, range(args.seeds), ["off", "on"]):
        with tempfile.TemporaryDirectory() as directory, downpour.connect() as cluster:
            if case == "workers":
                scores = many_workers(Path(directory), seed, compression)
            else:
                scores = one_worker(cluster, directory, frame, case, seed, compression)
        for metric, value in scores.items():
            print(f"{case}, seed {seed}, {compression}: {metric} {value:.4f}", file=sys.stderr)
            runs.append({"case": f"{case} {metric}", "side": compression, "value": value})
    frame = pd.DataFrame(runs)
    table = frame.pivot_table("value", "case", "side", ["mean", "std"], sort=False)
    table.columns = table.columns.map("_".join)
    table["difference"] = table.mean_on - table.mean_off
    print(table.to_json(orient="index") if args.output == "json" else table.round(4).to_string())
    is_close = table.difference.abs() <= table.apply(tolerance, axis=1)
    sys.exit(0 if is_close.all() and frame.value.notna().all() else 1)


if __name__ == "__main__":
    main()
