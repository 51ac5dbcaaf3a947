"""A run whose servers had no memory for new keys says so in its result."""

import json
import subprocess
import sys

import numpy as np
import pytest
import torch
from clusters import JOB, Cluster
from support import PROGRAMS

import downpour

DIM = 1024
#: With Adam, their rows take more than the servers' smallest memory limit.
IDS = np.arange(12_000)
SCHEMA = {"dim": DIM, "key": [{"column": "key", "table": "t", "raw": True}]}
LIMIT = f"--memory-limit={128 << 20}"


def fit(job, ids):
    model = downpour.nn.Embedding("t", DIM)
    job.optimizer(model, sparse=downpour.optim.Adam(0.1))
    options = {"batch_size": 500, "pipeline_depth": 1, "shuffle": False}
    return job.fit(
        model, {"key": ids}, SCHEMA, loss=lambda batch: model(batch["key"]).mean(), **options
    )


def stored_rows(cluster):
    return json.loads(cluster.psctl("table", "list", JOB, "-o", "json").stdout)[0]["rows"]


def test_every_worker_gets_the_share_of_the_whole_job(tmp_path):
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(shards=3)
        assert fit(job, IDS[:10])["rejected_keys"] is None
        rejected = fit(job, IDS)["rejected_keys"]
        dropped = len(IDS) - stored_rows(cluster)
        assert rejected["dropped_updates"] == dropped > 0
        assert rejected["share"] == dropped / (10 + len(IDS))
        assert "a disk for rows" in rejected["remedy"]
        assert sum(rejected["remedy"] in warning for warning in job.warnings) == 1
        cluster.leave()

        # This worker trains only keys that have rows.
        other = cluster.job(worker=1)
        model = downpour.nn.Embedding("t", DIM)
        optimizer = other.optimizer(model, sparse=downpour.optim.Adam(0.1))
        loader = other.loader({"key": IDS[:5]}, SCHEMA)
        for batch in loader:
            model(batch["key"]).sum().backward()
            optimizer.step()
        assert loader.rejected_keys == rejected | {"share": dropped / (15 + len(IDS))}


@pytest.mark.parametrize("prefetches", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_loop_without_a_loader_reports_the_rejected_keys(tmp_path, caplog, prefetches):
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(shards=3)
        model = downpour.nn.Embedding("t", DIM)
        optimizer = job.optimizer(model, sparse=downpour.optim.Adam(0.1))

        def train(ids):
            batches = torch.as_tensor(ids).split(500)
            for batch in job.prefetch(batches, lambda ids: {"t": ids}) if prefetches else batches:
                optimizer.zero_grad()
                model(batch).mean().backward()
                optimizer.step()

        train(IDS[:10])
        assert job.rejected_keys is None
        train(IDS)
        job.close()
        assert "the servers have rejected new keys" in caplog.text
        dropped = len(IDS) - stored_rows(cluster)
        assert job.rejected_keys["dropped_updates"] == dropped > 0
        assert job.rejected_keys["share"] == dropped / (10 + len(IDS))
        assert cluster.job(worker=1).rejected_keys == job.rejected_keys


@pytest.mark.full
def test_checkpoints_and_reshards_keep_the_counts(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(location, shards=3)
        rejected = fit(job, IDS)["rejected_keys"]
        job.save()
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=None)
        assert fit(job, IDS)["rejected_keys"] == rejected
        dropped = rejected["dropped_updates"]
        for epochs, shards in [(2, 5), (3, 2)]:
            cluster.psctl("job", "reshard", JOB, shards)
            share = dropped / (epochs * len(IDS))
            assert fit(job, IDS)["rejected_keys"] == rejected | {"share": share}


@pytest.mark.full
def test_a_worker_of_psctl_run_reports_the_rejected_keys():
    command = [PROGRAMS / "psctl", "run", "--server-memory=128MiB"]
    done = subprocess.run(
        [*command, "--", sys.executable, __file__], capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["dropped_updates"] > 0
    assert "the servers have rejected new keys" in done.stderr


if __name__ == "__main__":
    torch.set_num_threads(1)
    with downpour.connect() as connection:
        print(json.dumps(fit(connection.job(JOB, shards=3), IDS)["rejected_keys"]))
