"""Workers share what one of them has learned about the files of a large dataset."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import pytest

import downpour

SCHEMA = {"dim": 2, "key": [{"columns": ["user", "item"]}], "label": [{"column": "click"}]}
FILES = 140
ROWS = pd.DataFrame({"user": [1, 2], "item": [3, 4], "click": [0, 1]})


@pytest.fixture
def folder(tmp_path):
    for number in range(FILES - 2):
        ROWS.to_csv(tmp_path / f"{number}.csv", index=False)
    ROWS.to_parquet(tmp_path / "a.parquet")
    ROWS.to_json(tmp_path / "b.jsonl", orient="records", lines=True)
    return tmp_path


def train(job, folder, ready=None, steps=None):
    """Returns the number of trained samples."""
    model = downpour.models.DLRM(SCHEMA, hidden=[2])
    optimizer = job.optimizer(model)
    if ready:
        ready.wait()
    sizes = []
    for batch in job.loader(folder, SCHEMA, batch_size=32):
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
        sizes.append(len(batch))
        if len(sizes) == steps:
            break
    return sum(sizes)


def test_workers_that_start_together_train_each_row_once(cluster, job, folder, caplog):
    ready = threading.Barrier(3, timeout=60)

    def work(index):
        with cluster.job(job.name, worker=index) as own:
            return train(own, folder, ready)

    with ThreadPoolExecutor(3) as pool:
        assert sum(pool.map(work, [1, 2, 3])) == 2 * FILES
    assert "by itself" not in caplog.text


def test_a_joining_worker_leaves_out_a_new_file(cluster, job, folder):
    with cluster.job(job.name, worker=1) as first:
        before = train(first, folder, steps=1)
    ROWS.to_csv(folder / "new.csv", index=False)
    assert before + train(job, folder) == 2 * FILES


def test_a_replaced_file_of_the_same_size_and_time_is_new(cluster, job, folder):
    with cluster.job(job.name, worker=1) as first:
        train(first, folder)
    path = folder / "7.csv"
    old = path.stat()
    ROWS.assign(user=5).to_csv(path, index=False)
    os.utime(path, ns=(old.st_atime_ns, old.st_mtime_ns))
    assert train(job, folder) == 2 * FILES
