"""A run whose servers have no memory for new keys stops, unless its table evicts."""

import json
import subprocess
import sys

import numpy as np
import pytest
import torch
from clusters import JOB, Cluster, Counter, counts
from support import PROGRAMS

import downpour

DIM = 1024
#: With Adam, their rows take more than the servers' smallest memory limit.
IDS = np.arange(12_000)
SCHEMA = {"dim": DIM, "key": [{"column": "key", "table": "t", "raw": True}]}
LIMIT = f"--memory-limit={128 << 20}"
NO_MEMORY = 'no memory for new keys of table "t"'


def stored_rows(cluster):
    return json.loads(cluster.psctl("table", "list", JOB, "-o", "json").stdout)[0]["rows"]


@pytest.mark.parametrize("mode", ["async", pytest.param("sync", marks=pytest.mark.full)])
def test_run_stops_and_resumes_on_larger_servers(tmp_path, mode):
    location = tmp_path / "checkpoints"
    # Every other batch has only known keys, and so would fit after one that did not.
    keys = np.stack([np.tile(IDS[:250], 48).reshape(-1, 250), IDS.reshape(-1, 250)], 1).ravel()

    def train(job, counter):
        for batch in job.loader({"key": keys}, SCHEMA, 250, shuffle=False, pipeline_depth=3):
            counter.push(batch["key"])

    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(location, shards=3, consistency=mode)
        # A row counts its steps, and takes as much memory as with Adam.
        counter = Counter(job, 3 * DIM)
        for _ in range(2):
            with pytest.raises(downpour.ClusterError, match=NO_MEMORY):
                train(job, counter)
        assert 0 < job.progress < len(keys)
        assert job.rejected_keys is None
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=3)
        assert job.progress > 0, "the stopped run has saved the job"
        train(job, Counter(job, 3 * DIM))
        assert job.progress == len(keys)
        assert counts(job, IDS) == np.bincount(keys).tolist()


@pytest.mark.parametrize("prefetches", [False, pytest.param(True, marks=pytest.mark.full)])
def test_a_loop_without_a_loader_stops_too(tmp_path, prefetches):
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(shards=3)
        model = downpour.nn.Embedding("t", DIM)
        optimizer = job.optimizer(model, sparse=downpour.optim.Adam(0.1))

        def train(ids):
            batches = torch.as_tensor(ids).split(250)
            for batch in job.prefetch(batches, lambda ids: {"t": ids}) if prefetches else batches:
                optimizer.zero_grad()
                model(batch).mean().backward()
                optimizer.step()

        with pytest.raises(downpour.ClusterError, match=NO_MEMORY):
            train(IDS)
        before = counts(job, IDS[:10])
        train(IDS[:10])
        assert all(map(float.__lt__, counts(job, IDS[:10]), before)), "known keys still train"


def evicting_table(job):
    """Returns a function that trains IDs in one step, which leaves the table no row to evict."""
    model = downpour.nn.Embedding("t", DIM, storage=downpour.Storage(eviction="lru"))
    job.optimizer(model, sparse=downpour.optim.Adam(0.1))
    options = {"loss": lambda batch: model(batch["key"]).mean(), "pipeline_depth": 1}
    return lambda ids: job.fit(model, {"key": ids}, SCHEMA, batch_size=len(ids), **options)


def test_every_worker_gets_what_an_evicting_table_has_lost(tmp_path, caplog):
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(shards=3)
        fit = evicting_table(job)
        assert fit(IDS[:10])["rejected_keys"] is None
        rejected = fit(IDS[:5000])["rejected_keys"]
        dropped = rejected["dropped_updates"]
        assert 0 < dropped <= 5000 - stored_rows(cluster)
        assert rejected["share"] == dropped / 5010
        assert "a disk for rows" in rejected["remedy"]
        assert sum(rejected["remedy"] in warning for warning in job.warnings) == 1
        assert "the servers have rejected new keys" in caplog.text
        job.close()
        assert job.rejected_keys == rejected
        assert cluster.job(worker=1).rejected_keys == rejected


@pytest.mark.full
def test_checkpoints_and_reshards_keep_the_counts(tmp_path):
    location = tmp_path / "checkpoints"
    ids = IDS[:5000]
    with Cluster(tmp_path, server_flags=[LIMIT]) as cluster:
        job = cluster.job(location, shards=3)
        rejected = evicting_table(job)(ids)["rejected_keys"]
        job.save()
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=None)
        fit = evicting_table(job)
        assert fit(ids)["rejected_keys"] == rejected
        dropped = rejected["dropped_updates"]
        for epochs, shards in [(2, 5), (3, 2)]:
            cluster.psctl("job", "reshard", JOB, shards)
            share = dropped / (epochs * len(ids))
            assert fit(ids)["rejected_keys"] == rejected | {"share": share}


@pytest.mark.full
def test_psctl_run_fails_with_the_cause():
    command = [PROGRAMS / "psctl", "run", "--server-memory=128MiB"]
    done = subprocess.run(
        [*command, "--", sys.executable, __file__], capture_output=True, text=True
    )
    assert done.returncode != 0
    assert NO_MEMORY in done.stderr


if __name__ == "__main__":
    torch.set_num_threads(1)
    with downpour.connect() as connection:
        table = downpour.nn.Embedding("t", DIM)
        full = connection.job(JOB, shards=3)
        full.optimizer(table, sparse=downpour.optim.Adam(0.1))
        full.fit(
            table, {"key": IDS}, SCHEMA, batch_size=500, loss=lambda rows: table(rows["key"]).mean()
        )
