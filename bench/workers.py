#!/usr/bin/env python3
"""Measures what asynchronous workers gain on uneven machines.

    cargo xtask bench workers -o json

Worker processes train DeepFM on 1 million generated clicks. 16 workers sleep 100 ms in each step,
and two of them 400 ms. `time_to_auc_ratio` is the time that DistributedDataParallel takes to reach
the AUC of one worker after 80% of the data, divided by Downpour's time. The rates of
DistributedDataParallel are the best of a grid. If it does not reach the AUC in three epochs, the
ratio is a lower bound.
"""

import itertools
import math
import multiprocessing
import os
import statistics
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

import deepfm
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import script
import staleness
import torch
import torch.distributed as dist
import torch.nn.functional as F

import downpour

BATCH_SIZE = 256
HIDDEN = [64, 32]
DIM = 10
TEST_ROWS = 50_000
COLUMNS = [f"c{index}" for index in range(len(staleness.CARDINALITIES))]
CLICK_SCHEMA = {
    "dim": 1 + DIM,
    "key": [{"columns": COLUMNS, "table": "ids", "raw": True}],
    "label": [{"column": "click"}],
}
RATE = 0.1
#: The time that each of the uneven workers sleeps in a step, in seconds.
SLEEPS = [0.1] * 14 + [0.4] * 2
EPOCHS_MAX = 3

# The workers are forked from one process, so that PyTorch is loaded only once.
processes = multiprocessing.get_context("forkserver")
processes.set_forkserver_preload(["torch._dynamo", "downpour.nn", "pyarrow.parquet"])


@dataclass(frozen=True)
class Run:
    data: Path
    epochs: int = 1
    workers: int = 1
    seed: int = 0
    is_uneven: bool = False
    steps: int | None = None


def build_model():
    """Returns DeepFM with the baseline's MLP."""
    model = downpour.models.DeepFM(CLICK_SCHEMA, dim=DIM)
    model.deep = deepfm.DeepFM(1, len(COLUMNS), DIM, HIDDEN).deep
    model.number_weights.requires_grad_(False)
    return model


def generate(directory, rows):
    labels, keys = staleness.clicks(rows + TEST_ROWS)
    offsets = np.cumsum([0, *staleness.CARDINALITIES[:-1]])
    columns = dict(zip(COLUMNS, np.stack(keys) + offsets[:, None], strict=True))
    table = pa.table({"click": labels.astype(np.float32), **columns})
    pq.write_table(table[:rows], directory / "train.parquet")
    pq.write_table(table[rows:], directory / "test.parquet")


def start_process(start_barrier, stop_event):
    global ready, stop
    ready = start_barrier
    stop = stop_event
    torch.set_num_threads(1)


@contextmanager
def started(function, count, *arguments):
    """Runs `function(index, *arguments)` in processes, and yields their futures once all train."""
    ready = processes.Barrier(count + 1, timeout=300)
    stop = processes.Event()
    with ProcessPoolExecutor(count, processes, start_process, (ready, stop)) as pool:
        futures = [pool.submit(function, index, *arguments) for index in range(count)]
        try:
            while ready.n_waiting < count:
                for future in filter(lambda future: future.done(), futures):
                    future.result()
                time.sleep(0.05)
            ready.wait()
        except BaseException:
            ready.abort()
            raise
        try:
            yield futures
        finally:
            stop.set()


def descend(logits, labels, *optimizers):
    for optimizer in optimizers:
        optimizer.zero_grad()
    F.binary_cross_entropy_with_logits(logits, labels).backward()
    for optimizer in optimizers:
        optimizer.step()


def work(index, address, run):
    """Trains as one of the job's workers, and returns its staleness."""
    torch.manual_seed(run.seed)
    with downpour.connect(address) as cluster:
        job = cluster.job("clicks", shards=4, seed=run.seed, worker=index)
        model = build_model()
        optimizer = job.optimizer(model, sparse=downpour.optim.Adagrad(lr=RATE))
        options = {"epochs": run.epochs, "seed": run.seed, "progress": False}
        loader = job.loader(run.data / "train.parquet", CLICK_SCHEMA, BATCH_SIZE, **options)
        ready.wait()
        for batch in itertools.islice(loader, run.steps):
            if run.is_uneven:
                time.sleep(SLEEPS[index])
            descend(model(batch), batch.labels, optimizer)
            if stop.is_set():
                break
        return job.staleness


def scorer(cluster, run):
    """Returns a function that computes the test AUC of the job as it is at that time."""
    job = cluster.open("clicks")
    model = build_model().eval()
    job.attach(model)
    batches = list(downpour.Dataset(run.data / "test.parquet", CLICK_SCHEMA, batch_size=TEST_ROWS))
    labels = torch.cat([batch.labels for batch in batches])

    @torch.no_grad()
    def score():
        job.refresh()
        return downpour.metrics.auc(torch.cat([model(batch) for batch in batches]), labels)

    return score


def final_auc(run):
    with downpour.connect() as cluster, started(work, run.workers, cluster.address, run) as futures:
        missed = statistics.mean(future.result() for future in futures)
        auc = scorer(cluster, run)()
    settings = f"{run.workers} workers, seed {run.seed}"
    print(f"{settings}: AUC {auc:.4f}, staleness {missed:.1f}", file=sys.stderr)
    return auc


def downpour_seconds(run, target):
    run = replace(run, workers=len(SLEEPS), is_uneven=True, epochs=EPOCHS_MAX)
    with downpour.connect() as cluster, started(work, run.workers, cluster.address, run) as futures:
        start = time.monotonic()
        score = scorer(cluster, run)
        while score() < target:
            if all(future.done() for future in futures):
                sys.exit(f"Downpour did not reach AUC {target:.4f}: {futures[0].exception()}")
            time.sleep(1)
        return time.monotonic() - start


def read(path):
    table = pq.read_table(path)
    ids = np.stack([table[column].to_numpy() for column in COLUMNS], 1)
    return torch.from_numpy(ids), torch.tensor(table["click"].to_numpy())


def synchronous_steps(run, target, rates, rank=None, steps_max=None):
    """Trains in plain PyTorch until the target AUC. Returns the steps taken, and the last AUC.

    Without a rank, one process takes the batches of all workers, which gives the same updates.
    """
    torch.manual_seed(run.seed)
    ids, labels = read(run.data / "train.parquet")
    test_ids, test_labels = read(run.data / "test.parquet")
    module = deepfm.DeepFM(sum(staleness.CARDINALITIES), len(COLUMNS), DIM, HIDDEN)
    module.numbers.requires_grad = False
    table_optimizer = torch.optim.Adagrad(module.table.parameters(), lr=rates[0])
    dense_optimizer = torch.optim.Adam(module.deep.parameters(), lr=rates[1])
    order = torch.cat([torch.randperm(len(ids)) for _ in range(EPOCHS_MAX)])
    model = module
    if rank is not None:
        model = torch.nn.parallel.DistributedDataParallel(module)
        ready.wait()
    auc = torch.zeros(1)
    for step, rows in enumerate(order.split(BATCH_SIZE * len(SLEEPS))[:steps_max], 1):
        is_scored = step % 20 == 0
        # The first worker scores while it would wait for the slow ones.
        if is_scored and not rank:
            with torch.no_grad():
                auc[0] = downpour.metrics.auc(module(test_ids), test_labels)
        if rank is not None:
            rows = rows[rank :: len(SLEEPS)]
            time.sleep(SLEEPS[rank])
            if is_scored:
                dist.broadcast(auc, 0)
        if auc >= target:
            break
        descend(model(ids[rows]), labels[rows], table_optimizer, dense_optimizer)
    return step, auc.item()


def work_synchronously(rank, run, target, rates):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    store = dist.FileStore(str(run.data / f"store-{run.seed}"), len(SLEEPS))
    dist.init_process_group("gloo", store=store, rank=rank, world_size=len(SLEEPS))
    try:
        return synchronous_steps(run, target, rates, rank)
    finally:
        dist.destroy_process_group()


def tuned_rates(run, target):
    """Returns the table rate and the dense rate that reach the target in the fewest steps."""
    results = []
    for rates in itertools.product([0.2, 0.1, 0.4], [0.01, 0.003, 0.03]):
        fewest = min(results)[0] if results else None
        steps, auc = synchronous_steps(run, target, rates, steps_max=fewest)
        results.append((steps, -auc, rates))
    return min(results)[2]


def time_to_auc_ratio(run, rows, seeds):
    ratios = []
    rates = None
    for seed in seeds:
        run = replace(run, seed=seed)
        target = final_auc(replace(run, steps=math.ceil(0.8 * rows / BATCH_SIZE)))
        own = downpour_seconds(run, target)
        rates = rates or tuned_rates(run, target)
        with started(work_synchronously, len(SLEEPS), run, target, rates) as futures:
            start = time.monotonic()
            steps, auc = futures[0].result()
            seconds = time.monotonic() - start
        print(
            f"AUC {target:.4f}: Downpour {own:.0f} s, DistributedDataParallel {seconds:.0f} s "
            f"({steps} steps at rates {rates}, AUC {auc:.4f})",
            file=sys.stderr,
        )
        ratios.append(seconds / own)
    return statistics.mean(ratios)


def main():
    parser = script.parser(__doc__, bin_dir=False)
    parser.add_argument("--quick", action="store_true", help="200,000 rows and one seed")
    parser.add_argument("--seeds", type=int, default=3, help="default: 3")
    args = parser.parse_args()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    torch.set_num_threads(1)
    rows = 200_000 if args.quick else 1_000_000
    seeds = range(1 if args.quick else args.seeds)
    with tempfile.TemporaryDirectory() as temporary:
        run = Run(Path(temporary))
        generate(run.data, rows)
        ratio = time_to_auc_ratio(run, rows, seeds)
    script.print_report({"time_to_auc_ratio": ratio}, args.output)


if __name__ == "__main__":
    main()
