"""Trains both retrievers on a stream through faults, and on the same rows as files."""

import multiprocessing
import time

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import JOB, NEVER, Cluster, wait_until

import downpour

WORKERS = 4
LIST = {"column": "seen", "table": "item", "pool": "padded", "max_len": 4, "keep": "last"}
PAIRS = {"dim": 16, "key": [{"columns": ["user", "item"]}]}
MODELS = {
    "TwoTower": lambda: downpour.models.TwoTower(PAIRS, "item"),
    "SASRec": lambda: downpour.models.SASRec({"dim": 16, "key": [LIST]}, layers=1),
}
processes = multiprocessing.get_context("spawn")


def clicks(rows, new_hits, seed):
    """Each of four groups of users has 200 items. New ones replace the most popular."""
    random = np.random.default_rng(seed)
    users = random.integers(200, size=rows)
    shares = 1 / np.arange(1, 201)
    ranks = random.choice(200, (rows, 3), p=shares / shares.sum())
    items = users[:, None] % 4 * 1000 + ranks + 500 * (ranks < new_hits)
    return pd.DataFrame({"user": users, "item": items[:, -1], "seen": list(items)})


def work(address, index, name, root, steps, ready):
    def count(*_):
        time.sleep(0.1)
        steps[index] += 1

    options = {"worker": index, "checkpoints": root / "saved", "checkpoint_every": NEVER}
    with downpour.connect(address) as cluster, cluster.job(JOB, **options) as job:
        job.optimizer(model := MODELS[name]()).register_step_pre_hook(count)
        ready.wait()
        job.fit(model, downpour.Stream(root / "today", follow=False), batch_size=256)


def start_workers(cluster, name, root):
    steps = processes.RawArray("i", WORKERS)
    ready = processes.Barrier(WORKERS + 1, timeout=300)
    workers = []
    for index in range(WORKERS):
        arguments = (cluster.address, index, name, root, steps, ready)
        workers.append(processes.Process(target=work, args=arguments))
        workers[-1].start()
        cluster.callback(workers[-1].kill)
    ready.wait()
    return workers, steps


@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", MODELS)
def test_a_stream_reaches_the_recall_of_its_files(job, tmp_path, name):
    (tmp_path / "today").mkdir()
    for hour in range(12):
        clicks(8000, 5, hour).to_parquet(tmp_path / f"today/{hour:02}.parquet")
    history = clicks(30_000, 0, 100)
    test = clicks(4000, 5, 101)
    job.fit(model := MODELS[name](), history, batch_size=256)
    job.fit(model, tmp_path / "today", batch_size=256)
    expected = job.evaluate(test)["recall@10"]
    with Cluster(tmp_path) as cluster:
        torch.manual_seed(0)
        with cluster.job(tmp_path / "saved") as first:
            first.fit(MODELS[name](), history, batch_size=256)
        workers, steps = start_workers(cluster, name, tmp_path)
        wait_until(lambda: sum(steps) > 60, 300)
        workers[np.argmax(steps)].kill()
        wait_until(lambda: sum(steps) > 100)
        with cluster.connection.open(JOB) as running:
            checkpoint = running.save(tmp_path / "saved")
        for worker in workers:
            worker.kill()
        cluster.restore(tmp_path / "saved", checkpoint)
        workers, later = start_workers(cluster, name, tmp_path)
        for worker in workers:
            worker.join()
        assert not any(worker.exitcode for worker in workers) and sum(later) > 50
        with cluster.connection.open(JOB) as trained:
            trained.attach(MODELS[name]())
            recall = trained.evaluate(test)["recall@10"]
    print(f"{name}: {recall} of {expected}, in steps of {list(steps)} and {list(later)}")
    assert expected > 0.45 and recall >= 0.9 * expected
