"""The network that a job stores, through faults, restores, retention and streams."""

import itertools
import json
from contextlib import ExitStack

import pandas as pd
import pytest
import torch
from clusters import JOB, KEYS, Cluster, Counter, Follower, counts, export, run_psctl, wait_until

import downpour

SCHEMA = {
    "dim": 2,
    "key": [{"column": "key", "raw": True}],
    "label": [{"column": "click", "objective": "binary"}],
}


def files(location):
    return list((location / JOB).glob("downpour-attachment-*"))


def scores(path):
    return downpour.load(path).predict(pd.DataFrame({"key": KEYS})).iloc[:, 0].tolist()


def test_large_network_outlives_servers_and_is_saved_once(tmp_path):
    location = tmp_path / "checkpoints"
    paths = (tmp_path / f"export-{number}" for number in itertools.count())
    # This constant is part of the graph, and is larger than any property can be.
    offsets = torch.arange(150_000.0)
    expected = [key + 1 for key in KEYS]

    def saved_scores(saved):
        path = next(paths)
        run_psctl("export", JOB, "--from", saved, "--to", path)
        return scores(path)

    def is_replicated():
        shards = json.loads(cluster.psctl("shard", "list", "-o", "json").stdout)
        return all(len(shard["in_sync"]) == 2 for shard in shards)

    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(replicas=2)
        counter = Counter(job)
        counter.push()
        export(job, next(paths), lambda key: counter(key) + offsets[key])
        # The job has no checkpoint, so the last copies come from snapshots.
        for server in cluster.servers:
            server.kill()
            server.start()
            wait_until(lambda server=server: server.count(" registered ") == 2)
            wait_until(is_replicated)
        job.save(location)
        [file] = files(location)
        written = file.stat()
        cluster.psctl("checkpoint", "create", JOB, "--to", location)
        assert file.stat().st_mtime_ns == written.st_mtime_ns
        others = sum(path.stat().st_size for path in (location / JOB).glob("*/*"))
        assert others < 100_000 < offsets.nbytes < written.st_size
        assert saved_scores(location) == expected

        file.write_bytes(bytes(written.st_size))
        assert file.name in run_psctl("checkpoint", "verify", location, JOB, check=False).stderr
        cluster.psctl("checkpoint", "create", JOB, "--to", location)
        run_psctl("checkpoint", "verify", location, JOB)

        # Retention would keep the checkpoint that the job is restored from.
        cluster.restore(tmp_path / "backup", job.save(tmp_path / "backup"))
        job = cluster.job(location, replicas=2, keep_checkpoints=1)
        job.save(tmp_path / "elsewhere")
        assert saved_scores(tmp_path / "elsewhere") == expected

        Counter(job).push()
        export(job, next(paths))
        cluster.psctl("checkpoint", "create", JOB, "--to", location)
        wait_until(lambda: not file.exists())
        assert saved_scores(location) == [2] * len(KEYS)


@pytest.mark.parametrize("is_missing", [False, True])
def test_damaged_attachment_is_lost_only_on_request(cluster, job, tmp_path, is_missing):
    location = tmp_path / "checkpoints"
    counter = Counter(job)
    counter.push()
    export(job, tmp_path / "model")
    saved = job.save(location)
    counter.push()
    [file] = location.glob("*/downpour-attachment-*")
    file.write_bytes(bytes(file.stat().st_size))
    if is_missing:
        file.unlink()
    flag = "--skip-damaged-attachments"
    with pytest.raises(downpour.DownpourError, match=flag):
        job.restore(saved, location)
    assert counts(job) == [2] * len(KEYS)

    job.close()
    cluster.delete_job(job.name)
    with pytest.raises(downpour.DownpourError, match=flag):
        cluster.job(job.name, checkpoints=location)
    restore = ["checkpoint", "restore", location, job.name, f"--coordinators={cluster.address}"]
    assert flag in run_psctl(*restore, check=False).stderr
    assert job.name not in cluster.jobs()
    run_psctl(*restore, flag, *["--no-cluster"] * is_missing)
    with cluster.job(job.name, checkpoints=location) as resumed:
        assert counts(resumed) == [1] * len(KEYS)


class Ranker(torch.nn.Module):
    def __init__(self, factor):
        super().__init__()
        self.table = downpour.nn.Embedding("key", 2, init=downpour.init.Normal(std=0.5))
        self.bias = torch.nn.Parameter(torch.zeros(1))
        self.factor = factor

    def forward(self, batch):
        return self.table(batch["key"]).sum(1) * self.factor + self.bias


def test_fit_on_a_stream_stores_the_network_for_a_follower(tmp_path):
    location = tmp_path / "checkpoints"
    events = tmp_path / "events"
    events.mkdir()
    frame = pd.DataFrame({"key": KEYS, "click": [key % 2 for key in KEYS]})
    [batch] = downpour.Dataset(frame, SCHEMA)
    numbers = itertools.count()

    def release(model, batch_size=8):
        number = next(numbers)
        frame.sample(frac=1, random_state=number).to_parquet(events / f"{number}.parquet")
        cluster.leave()
        job = cluster.job(location)
        stream = downpour.Stream(events, follow=False)
        job.fit(model, stream, SCHEMA, batch_size=batch_size, outputs="logits")
        job.save()
        return job

    def assert_served(logits):
        wait_until(follower.counts)
        follower.catch_up()
        assert follower.counts() == pytest.approx(logits.sigmoid().tolist(), abs=1e-5)

    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        follower = Follower(tmp_path, location)
        stack.callback(follower.kill)
        # A quiet stream has batches of one sample, and a new release changes the network.
        for model, batch_size in [(Ranker(1.0), 1), (Ranker(2.0), 8)]:
            job = release(model, batch_size)
            assert_served(model(batch))

        # The old network must not get the weights of a release whose own cannot be stored.
        served = follower.counts()
        refusals = follower.count("stored no network")
        release(Unconvertible(3.0))
        wait_until(lambda: follower.count("stored no network") > refusals)
        assert follower.counts() == served
        model = Ranker(2.0)
        job = release(model)
        assert_served(model(batch))

        job.export(tmp_path / "model", predict=lambda batch: model(batch) / 2, outputs="logits")
        restarted = Ranker(2.0)
        release(restarted)
        assert_served(restarted(batch) / 2)


class Unconvertible(Ranker):
    def forward(self, batch):
        return super().forward(batch) * batch.sparse.values().numpy().max()


def test_a_failed_conversion_removes_the_earlier_network(job, tmp_path, caplog):
    events = tmp_path / "events"
    events.mkdir()
    frame = pd.DataFrame({"key": KEYS, "click": 1})
    for number, model in enumerate([Ranker(1.0), Unconvertible(1.0)]):
        frame.sample(frac=1, random_state=number).to_parquet(events / f"{number}.parquet")
        job.fit(model, downpour.Stream(events, follow=False), SCHEMA)
        assert caplog.text.count("the job has no network") == number
    job.save(saved := tmp_path / "saved")
    result = run_psctl("export", job.name, "--from", saved, "--to", tmp_path / "model", check=False)
    assert result.returncode != 0
    assert "network" in result.stderr


def test_return_to_the_best_model_keeps_a_later_network(cluster, tmp_path):
    location = tmp_path / "checkpoints"
    schema = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
    falling = iter([0.9, 0.8])
    validation = downpour.Validation(lambda: {"auc": next(falling)}, keep_best=True)
    with cluster.job("best-network", checkpoints=location, shards=2) as job:
        counter = Counter(job)
        for batch in job.loader({"key": list(KEYS)}, schema, epochs=2, validation=validation):
            counter.push(batch["key"])
            if batch.epoch == 1:
                job.export(tmp_path / "during", predict=lambda batch: counter(batch["key"]))
        run_psctl("export", job.name, "--from", location, "--to", tmp_path / "best")
    assert scores(tmp_path / "best") == [1] * len(KEYS)
