"""Mixes replicas of two CPU architectures. `chaos-tests/aarch64.sh` provides the second server."""

import hashlib
import json
import os
import shlex

import pytest
import torch
from clusters import JOB, Cluster, wait_until
from safetensors import deserialize

import downpour
from downpour import init, optim

OTHER_SERVER = shlex.split(os.environ.get("DOWNPOUR_TEST_OTHER_PS", ""))
COSINE = {"lr": 0.05, "warm_up": 3, "lr_schedule": "cosine", "lr_steps": 40}
RULES = {
    "sgd": optim.SGD(weight_decay=0.01, **COSINE),
    "momentum": optim.SGD(momentum=0.9, nesterov=True, **COSINE),
    "adagrad": optim.Adagrad(**COSINE),
    "rowwise_adagrad": optim.RowwiseAdagrad(**COSINE),
    "rmsprop": optim.RMSprop(momentum=0.5, **COSINE),
    "adam": optim.Adam(**COSINE),
    "adamw": optim.AdamW(**COSINE),
    "ftrl": optim.Ftrl(l1=0.01, l2=0.01),
}

pytestmark = [
    pytest.mark.full,
    pytest.mark.skipif(not OTHER_SERVER, reason="chaos-tests/aarch64.sh runs this test"),
]


class Model(torch.nn.Module):
    """Has both precisions and random initializers, and a table that counts the steps."""

    def __init__(self, job, rule):
        super().__init__()
        small = downpour.Storage(precision="bf16", admit_after=2, max_rows=300, eviction="lfu")
        self.exact = downpour.nn.Embedding("exact", 37, init=init.Normal(std=0.1))
        self.small = downpour.nn.Embedding("small", 37, init=init.Uniform(-1, 1), storage=small)
        self.steps = downpour.nn.Embedding("steps", 1, init=init.Constant(0.0))
        self.dense = torch.nn.Sequential(torch.nn.Linear(37, 256), torch.nn.BatchNorm1d(256))
        dense = optim.Adam() if rule.is_for_tables_only else rule
        groups = [{"params": ["steps"], "rule": optim.SGD(lr=1.0)}]
        self.optimizer = job.optimizer(self, sparse=rule, dense=dense, groups=groups)

    def compute_gradients(self, step):
        keys = torch.randint(500, [128])
        self.optimizer.zero_grad()
        loss = self.dense(self.exact(keys) * self.small(keys)).sin().mean(1).sum()
        (loss - self.steps(torch.arange(16) + 16 * step).sum()).backward()


def digests(job, location):
    """Saves the primaries, and returns a hash of each tensor's rows, in any order."""
    job.save(location)
    found = {}
    for path in location.rglob("*.safetensors"):
        for name, tensor in deserialize(path.read_bytes()):
            data = bytes(tensor["data"])
            if data and name != "checksums":
                width = len(data) // tensor["shape"][0]
                rows = sorted(data[at : at + width] for at in range(0, len(data), width))
                found[path.name.split(".")[0], name] = hashlib.sha256(b"".join(rows)).hexdigest()
    assert found
    return found


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_a_backup_of_another_architecture_has_the_same_bits(tmp_path, rule):
    with Cluster(tmp_path, server_flags=["--check-interval-ms=50"]) as cluster:
        cluster.add_server(OTHER_SERVER)
        jobs = [
            cluster.job(shards=4, replicas=2, worker=worker, compression=compression)
            for worker, compression in enumerate(["on", "off"])
        ]
        models = [Model(job, rule) for job in jobs]

        def train(steps):
            # The second worker's steps are stale, so the servers correct them.
            for step in steps:
                for worker, model in enumerate(models):
                    model.compute_gradients(2 * step + worker)
                for model in models:
                    model.optimizer.step()
            for job in jobs:
                job.table("steps").read([0])

        def shards():
            return json.loads(cluster.psctl("shard", "list", "--job", JOB, "-o", "json").stdout)

        wait_until(lambda: all(len(shard["in_sync"]) == 2 for shard in shards()))
        versions = [shard["set_version"] for shard in shards()]
        train(range(30))
        before = digests(jobs[0], tmp_path / "before")
        # A backup whose digest differs leaves the in-sync set, and gets a new copy.
        assert [shard["set_version"] for shard in shards()] == versions
        assert "ps-0" in {shard["primary"] for shard in shards()}

        cluster.servers[0].kill()
        wait_until(lambda: all(shard["primary"] == "ps-1" for shard in shards()))
        assert digests(jobs[0], tmp_path / "after") == before
        train(range(30, 32))
        assert (jobs[0].table("steps").read(torch.arange(16 * 64)) == 1).all()
