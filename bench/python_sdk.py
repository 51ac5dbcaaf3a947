#!/usr/bin/env python3
"""Compares the Python SDK with one PyTorch process on the click benchmark in docs/benchmarks.md.

    cargo xtask bench python -o json

Each round runs three programs in turn on the same model and data: pytorch_clicks.py on two threads,
two workers with `job.loader`, and two workers with a `DataLoader`. The workers have one thread each
and share one server. The loader shuffles a Parquet file, and the other two have batches in memory.
A ratio is the median over the rounds, and `auc` is the median of the loader's runs.

With `--slices`, each round instead evaluates that file twice, without slices and with 20 of them.
It compares the CPU time of the worker and the cluster together, and that of the worker alone.

Target: the slices take at most 1.3 times the CPU time.

Requires the `downpour` package and pyarrow.
"""

import argparse
import json
import math
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import click_data
import common
import pyarrow as pa
import pyarrow.parquet as pq
import pytorch_clicks
import torch
import torch.nn.functional as F
from click_data import BATCH_SIZE, EMBEDDING, LAYERS
from torch.utils.data import DataLoader

import downpour

WORKERS = 2
WARM_UP_BATCHES = 10
SLICES = 20
SCHEMA = {
    "dim": EMBEDDING + 1,
    "key": [{"columns": common.KEY_COLUMNS, "table": "ids", "raw": True}],
    "number": [{"columns": common.NUMBER_COLUMNS}],
    "label": [{"column": "click"}],
}


class ClickModel(torch.nn.Module):
    """The model of pytorch_clicks.py, with its table on the servers."""

    def __init__(self, data):
        super().__init__()
        self.embedding = downpour.nn.Embedding("ids", EMBEDDING + 1)
        shapes = [shape for layer in LAYERS for shape in (layer, layer[1:])] + [(1,)]
        chunks = pytorch_clicks.read(data, "mlp_init.f32").split([math.prod(it) for it in shapes])
        self.dense = torch.nn.ParameterList(
            it.view(shape) for it, shape in zip(chunks, shapes, strict=True)
        )

    def forward(self, ids, numbers):
        return pytorch_clicks.logits(self.embedding(ids), numbers, list(self.dense))


def prepare(data, batches):
    """Generates the benchmark's files, and a Parquet copy of the training data."""
    click_data.write(data, batches)
    ids, numbers, labels = map(torch.cat, zip(*pytorch_clicks.batches(data, "train"), strict=True))
    names = [*common.KEY_COLUMNS, *common.NUMBER_COLUMNS, "click"]
    columns = [*ids.T, *numbers.T, labels]
    table = pa.table([column.numpy() for column in columns], names)
    pq.write_table(table, data / "train.parquet")


def ask(message):
    """Sends a line to the driver and waits for its answer."""
    print(json.dumps(message), flush=True)
    if not sys.stdin.readline():
        sys.exit()


def work(data, kind, depth):
    torch.set_num_threads(1)
    with downpour.connect() as cluster:
        job = cluster.job("clicks")
        model = ClickModel(data)
        rules = downpour.optim.Adagrad(lr=0.02), downpour.optim.Adagrad(lr=0.005)
        optimizer = job.optimizer(model, *rules)
        if kind == "loader":
            options = {"pipeline_depth": depth or None, "progress": False}
            loader = job.loader(data / "train.parquet", SCHEMA, BATCH_SIZE, **options)
            batches = ((batch.ids(), batch.numbers, batch.labels) for batch in loader)
        else:
            own = pytorch_clicks.batches(data, "train")[job.worker :: WORKERS]
            batches = DataLoader(own, batch_size=None)
        ask("started")
        samples = 0
        for step, (ids, numbers, labels) in enumerate(batches):
            if step == WARM_UP_BATCHES:
                ask("warm")
                started, samples = time.time(), 0
            loss = F.binary_cross_entropy_with_logits(model(ids, numbers), labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            samples += len(labels)
        ask({"start_s": started, "end_s": time.time(), "samples": samples})
        test = pytorch_clicks.batches(data, "test")
        model.eval()
        with torch.no_grad():
            scores = torch.cat([model(ids, numbers) for ids, numbers, _ in test])
        ask(downpour.metrics.auc(scores, torch.cat([labels for *_, labels in test])))


def measure(data, kind, depth):
    """Returns the samples per second and the test AUC of one epoch on a new cluster."""
    with downpour.connect() as cluster:
        command = [sys.executable, __file__, f"--data={data}", f"--work={kind}", f"--depth={depth}"]
        with ExitStack() as stack:
            workers = []
            for index in range(WORKERS):
                place = {"DOWNPOUR_COORDINATORS": cluster.address, "DOWNPOUR_WORKER": str(index)}
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
                workers.append(subprocess.Popen(command, env=os.environ | place, **pipes))
                stack.enter_context(workers[-1])

            def exchange():
                messages = [json.loads(worker.stdout.readline()) for worker in workers]
                for worker in workers:
                    worker.stdin.write(b"go\n")
                return messages

            _, _, timings, scores = (exchange() for _ in range(4))
    seconds = max(it["end_s"] for it in timings) - min(it["start_s"] for it in timings)
    return sum(it["samples"] for it in timings) / seconds, scores[0]


def compare(data, rounds, depth):
    results = []
    for number in range(rounds):
        pytorch = common.run_json(sys.executable, pytorch_clicks.__file__, data)["samples_s"]
        loader, auc = measure(data, "loader", depth)
        dataloader, dataloader_auc = measure(data, "dataloader", depth)
        results.append(
            {
                "pytorch_samples_s": pytorch,
                "loader_samples_s": loader,
                "dataloader_samples_s": dataloader,
                "loader_ratio": loader / pytorch,
                "dataloader_ratio": dataloader / pytorch,
                "auc": auc,
            }
        )
        figures = results[-1] | {"dataloader_auc": dataloader_auc}
        common.print_progress(f"round {number + 1}", figures)
    return common.summarize(results)


def compare_slices(data, rounds):
    """Returns the CPU time of an evaluation with slices, beside that of a plain one."""
    table = pq.read_table(data / "train.parquet")
    countries = pa.array([f"country {row % SLICES}" for row in range(len(table))])
    path = data / "sliced.parquet"
    pq.write_table(table.append_column("country", countries), path)
    torch.set_num_threads(1)
    with downpour.connect() as cluster:
        job = cluster.job("sliced")
        model = ClickModel(data)
        job.optimizer(model)
        processes = common.process_family()

        def predict(batch):
            return model(batch.ids(), batch.numbers)

        def cpu_ns():
            return sum(map(common.process_cpu_ns, processes)), time.process_time_ns()

        def cpu_seconds(slices):
            before = cpu_ns()
            job.evaluate(path, SCHEMA, predict, outputs="logits", slices=slices, progress=False)
            return [(end - start) / 1e9 for start, end in zip(before, cpu_ns(), strict=True)]

        cpu_seconds(None)
        results = []
        for number in range(rounds):
            plain, plain_worker = cpu_seconds(None)
            sliced, sliced_worker = cpu_seconds("country")
            figures = {"plain_cpu_s": plain, "sliced_cpu_s": sliced, "ratio": sliced / plain}
            results.append(figures | {"worker_ratio": sliced_worker / plain_worker})
            common.print_progress(f"round {number + 1}", results[-1])
    return common.summarize(results)


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="one round of 100 batches")
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--depth", type=int, default=0, help="a fixed pipeline depth")
    parser.add_argument("--slices", action="store_true", help="measure an evaluation with slices")
    parser.add_argument("--data", type=Path, help="keep the generated data in this directory")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.work:
        return work(args.data, args.work, args.depth)
    with common.sandbox() as directory:
        data = args.data or directory
        prepare(data, 100 if args.quick else 500)
        rounds = 1 if args.quick else args.rounds
        report = compare_slices(data, rounds) if args.slices else compare(data, rounds, args.depth)
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
