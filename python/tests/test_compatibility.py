"""Checks that the small fixtures of each stored format still give the same scores.

As a program, this file writes those of the installed format. Never change older ones.
"""

import itertools
import json
import os
import shutil
import tempfile
import zlib
from contextlib import closing
from pathlib import Path

import exactly_once
import numpy as np
import pandas as pd
import pytest
import torch
from clusters import Counter, counts, run_psctl
from stored_models import RELEASES, VERSIONS
from support import fnv1a_mixed

import downpour
from downpour._native import FORMAT

JOB = "release"
SCHEMA = {
    "dim": 4,
    "key": [{"columns": ["user", "item"]}],
    "number": [{"column": "price", "transform": "log"}],
    "label": [{"column": "click"}],
}
#: The keys of the unfinished runs, one for each row.
KEYS = np.arange(2000)
UNFINISHED = {"epoch": "keys", "stream": downpour.Stream("keys", follow=False)}


def train(cluster, directory, epochs):
    """Trains the job in `directory` until it has had `epochs` epochs, and returns it."""
    job = cluster.job(JOB, shards=2, checkpoints=directory / "checkpoints", fresh=False)
    model = downpour.models.DeepFM(SCHEMA, hidden=(8,), batch_norm=False)
    # One batch of the whole file makes the result independent of the order of the rows.
    job.fit(model, directory / "clicks.parquet", batch_size=64, epochs=epochs, progress=False)
    return job


def count(cluster, name, steps=None):
    """Continues a run in the working directory, and returns the number of updates of each key."""
    with cluster.job(name, shards=1, checkpoints="unfinished") as job:
        counter = Counter(job)
        with closing(iter(job.loader(UNFINISHED[name], exactly_once.SCHEMA, 64))) as batches:
            for batch in itertools.islice(batches, steps):
                counter.push(batch["key"])
        return counts(job, KEYS)


def scores(export, directory):
    # The last rows have keys that were never trained.
    return downpour.load(export).predict(pd.read_parquet(directory / "scores.parquet")).iloc[:, 0]


@pytest.fixture(params=VERSIONS)
def version(request):
    return request.param


@pytest.fixture
def release(version, tmp_path):
    return shutil.copytree(RELEASES / f"format-{version}/small", tmp_path / "release")


def assert_scores(export, release, column, tolerance=1e-5):
    expected = pd.read_parquet(release / "scores.parquet")[column]
    np.testing.assert_allclose(scores(export, release), expected, rtol=0, atol=tolerance)


def test_an_old_export_gives_the_same_scores(release):
    assert_scores(release / "export", release, "saved")


@pytest.mark.parametrize("version", VERSIONS[1:])
def test_an_old_export_with_stages_gives_the_same_scores(release):
    rows = pd.read_parquet(release / "stages/scores.parquet")
    actual = downpour.load(release / "stages/export").predict(rows)["output"]
    np.testing.assert_allclose(actual, rows["expected"], rtol=0, atol=1e-5)


def test_an_old_checkpoint_exports_the_same_scores(release):
    run_psctl("export", JOB, "--from", release / "checkpoints", "--to", release / "new")
    assert_scores(release / "new", release, "saved")


def test_an_old_checkpoint_resumes_with_its_optimizer_state(cluster, release, version):
    with train(cluster, release, epochs=3) as job:
        job.export(release / "new")
    cluster.delete_job(JOB)
    # The model of version 1 has since gained inputs, which learn too.
    assert_scores(release / "new", release, "resumed", 0.01 if version == 1 else 1e-5)


def move_stream(release):
    """Points the checkpoints at this copy of their stream, known by a hash of its path."""
    data = f"stream-{fnv1a_mixed(str(release / 'keys')):016x}"
    for path in release.glob("unfinished/stream/*/manifest.json"):
        manifest = json.loads(path.read_text())["manifest"]
        manifest["task_queue"]["plan"]["data"] = data
        text = json.dumps(manifest).encode()
        path.write_bytes(b'{"crc32":"%08x","manifest":%s}' % (zlib.crc32(text), text))


@pytest.mark.parametrize("name", UNFINISHED)
def test_an_unfinished_run_trains_only_the_remaining_rows(cluster, release, monkeypatch, name):
    monkeypatch.chdir(release)
    move_stream(release)
    assert 0 < sum(count(cluster, name, steps=0)) < len(KEYS)
    assert count(cluster, name) == [1] * len(KEYS)
    cluster.delete_job(name)


def write_unfinished_runs(cluster):
    Path("keys").mkdir()
    for number, keys in enumerate(np.split(KEYS, 8)):
        pd.DataFrame({"key": keys}).to_parquet(f"keys/{number}.parquet")
    for name in UNFINISHED:
        count(cluster, name, steps=11)


class Stages(torch.nn.Module):
    """Computes IDs from an argument, and others from their rows."""

    def __init__(self):
        super().__init__()
        self.token = downpour.nn.Embedding("token", 4, init=downpour.init.Normal(std=1.0))
        self.keys = torch.nn.Linear(4, 8)
        self.memory = downpour.nn.Embedding("memory", 4)

    def forward(self, token):
        return self.memory(self.keys(self.token(token + 1)).argmax(1)).sum(1)


def write_export_with_stages(cluster):
    tokens = torch.arange(12)
    with cluster.job("stages", shards=1) as job:
        model = Stages()
        optimizer = job.optimizer(model)
        model(tokens[:8]).sum().backward()
        optimizer.step()
        job.export("stages/export", tokens, outputs="values")
        rows = pd.DataFrame({"token": tokens, "expected": model(tokens).detach()})
        rows.to_parquet("stages/scores.parquet")


def write_fixtures():
    target = RELEASES.absolute() / f"format-{FORMAT}/small"
    torch.manual_seed(0)
    random = np.random.default_rng(0)
    rows = pd.DataFrame({"user": random.integers(0, 9, 72), "price": 50 * random.random(72)})
    rows["item"] = random.choice(["tea", "coffee", "cocoa"], 72)
    rows["click"] = (rows["item"] == "tea").astype(int)
    rows.loc[64:, ["user", "item"]] = 100, "juice"
    with tempfile.TemporaryDirectory() as temporary, downpour.connect() as cluster:
        os.chdir(temporary)
        directory = Path()
        rows[:64].to_parquet("clicks.parquet")
        rows.to_parquet("scores.parquet")
        for epochs in (1, 2):
            with train(cluster, directory, epochs) as job:
                job.export("export") if epochs == 2 else job.save()
        write_unfinished_runs(cluster)
        write_export_with_stages(cluster)
        shutil.copytree(directory, target)
        with train(cluster, directory, epochs=3) as job:
            job.export("resumed")
        rows["saved"] = scores("export", directory)
        rows["resumed"] = scores("resumed", directory)
        rows.to_parquet(target / "scores.parquet")


if __name__ == "__main__":
    write_fixtures()
