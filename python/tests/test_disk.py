"""Servers whose shards are far larger than their caches give the bits of servers without a disk."""

import json
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch
from clusters import JOB, Cluster, run_psctl, wait_until

import downpour

DIM = 128
#: With Adagrad, these rows fill 32 segments of the disk.
IDS = np.arange(2048)
SCHEMA = {"dim": DIM, "key": [{"column": "key", "table": "t", "raw": True}]}


class Model(torch.nn.Module):
    def __init__(self, storage=None):
        super().__init__()
        self.table = downpour.nn.Embedding("t", DIM, storage=storage)

    def forward(self, key):
        return self.table(key).mean(1)


class Run:
    """A job on one of the two clusters, with everything that it has shown so far."""

    def __init__(self, cluster, has_disk):
        self.cluster = cluster
        self.has_disk = has_disk
        self.location = cluster.directory / "checkpoints"
        self.random = np.random.default_rng(0)
        self.shown = []

    def join(self, storage=None, rule=None, **options):
        self.job = self.cluster.job(self.location, **options)
        self.attach(storage, rule)

    def attach(self, storage=None, rule=None):
        self.model = Model(storage)
        self.optimizer = self.job.optimizer(self.model, sparse=rule or downpour.optim.Adagrad(0.1))

    def step(self, ids):
        self.optimizer.zero_grad()
        # The gradient depends on the pulled row, so a wrong pull changes the model.
        (self.model.table(torch.as_tensor(ids)) - 1).square().sum().backward()
        self.optimizer.step()

    def train(self, ids=IDS):
        """Updates each row once, which also brings a wrong optimizer state into the weights."""
        for some in np.array_split(self.random.permutation(ids), 4):
            self.step(some)

    def train_a_run(self, ids):
        data = {"key": self.random.permutation(ids)}
        for batch in self.job.loader(data, SCHEMA, 256, pipeline_depth=1):
            self.step(batch["key"])

    def cool(self):
        """Waits until most rows are on disk, so that the next action meets them there."""
        if self.model is not None:
            self.job.refresh()
        if self.has_disk:
            rows = len(self.job.table("t").to_numpy()[0]) * self.cluster.describe()["replicas"]
            wait_until(lambda: self.cluster.metric("cold_rows") > rows / 2, 30)

    def show(self, what):
        """Records the table. Returns its keys."""
        self.cool()
        keys, rows = self.job.table("t").to_numpy()
        self.shown += [(f"keys {what}", keys), (f"rows {what}", rows)]
        return keys

    def show_checkpoint(self, name):
        """Records the rows and optimizer state in a checkpoint's own files. Returns the keys."""
        files = sorted((self.location / JOB / name).rglob("*.safetensors"))
        parts = [tensors(path) for path in files]
        keys = np.concatenate([part["t/keys"].view(np.int64).ravel() for part in parts])
        for tensor in sorted(parts[0].keys() - {"t/lsn"}):
            if tensor.startswith("t/"):
                values = np.concatenate([part[tensor] for part in parts])
                self.shown.append((f"{tensor} in a checkpoint", values[keys.argsort()]))
        return keys

    def wait_for_replicas(self, is_expected):
        def is_done():
            shards = json.loads(self.cluster.psctl("shard", "list", "-o", "json").stdout)
            return all(is_expected(sorted(shard["in_sync"])) for shard in shards)

        wait_until(is_done)


def tensors(path):
    """Returns the tensors of a safetensors file that have rows, each as a matrix of bytes."""
    data = path.read_bytes()
    [length] = struct.unpack_from("<Q", data)
    header = json.loads(data[8 : 8 + length])
    del header["__metadata__"]
    body = np.frombuffer(data, np.uint8, offset=8 + length)
    return {
        name: body[slice(*entry["data_offsets"])].reshape(entry["shape"][0], -1)
        for name, entry in header.items()
        if entry["shape"][0]
    }


def compare(tmp_path, scenario, servers=1):
    """Runs `scenario(run)` with and without a disk."""
    runs = []
    for has_disk in (False, True):
        with Cluster(tmp_path, servers, disk=has_disk) as cluster:
            runs.append(Run(cluster, has_disk))
            scenario(runs[-1])
            assert not has_disk or cluster.metric("disk_reads_total") > 0
            assert not has_disk or cluster.metric("disk_errors_total") == 0
    assert runs[0].shown
    for (what, expected), (_, found) in zip(runs[0].shown, runs[1].shown, strict=True):
        assert found.shape == expected.shape, what
        np.testing.assert_array_equal(found.view(np.uint8), expected.view(np.uint8), what)


def test_training_checkpoints_and_a_restore_keep_the_bits(tmp_path):
    def scenario(run):
        run.join(replicas=2)
        run.train()
        run.cool()
        assert len(run.show_checkpoint(run.job.save())) == len(IDS)
        run.train(IDS[::3])
        run.cool()
        increment = run.job.save()
        assert len(run.show_checkpoint(increment)) == len(IDS[::3])
        run.train()
        run.show("after training")
        run.cluster.restore(run.location, increment)
        run.join()
        run.train()
        assert len(run.show("after a restore")) == len(IDS)

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
def test_moved_shards_keep_the_bits(tmp_path):
    def scenario(run):
        run.join()
        run.train()
        run.cool()
        run.cluster.add_server()
        run.cluster.psctl("node", "drain", "ps-0", "--yes")
        run.wait_for_replicas(lambda servers: servers == ["ps-1"])
        run.show("after the moves")
        run.train()
        run.show("after more training")

    compare(tmp_path, scenario)


@pytest.mark.full
def test_repaired_replicas_keep_the_bits(tmp_path):
    def scenario(run):
        run.join(replicas=2, shards=3)
        run.train()
        run.cool()
        run.cluster.servers[0].kill()
        run.train()
        run.wait_for_replicas(lambda servers: servers == ["ps-1", "ps-2"])
        run.train(IDS[::2])
        run.cool()
        # The last server has some of its shards only from the repair.
        run.cluster.servers[1].kill()
        run.train()
        run.shown.append(("rows on the last server", run.job.table("t").to_numpy()[1]))

    compare(tmp_path, scenario, servers=3)


@pytest.mark.full
def test_reshards_keep_the_bits(tmp_path):
    def scenario(run):
        run.join(replicas=2)
        run.train()
        for shards in (5, 3):
            run.cool()
            run.cluster.psctl("job", "reshard", JOB, shards, "--to", run.location)
            run.train()
            run.show(f"in {shards} shards")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
@pytest.mark.parametrize("source", ["checkpoint", "job"])
def test_warm_start_keeps_the_bits(tmp_path, source):
    def scenario(run):
        run.join()
        run.train()
        run.cool()
        run.job.save()
        start = run.location / JOB if source == "checkpoint" else JOB
        with run.cluster.connection.job("next", warm_start=start, shards=3) as run.job:
            run.attach()
            run.train(IDS[::2])
            assert len(run.show("after a warm start")) == len(IDS)

    compare(tmp_path, scenario)


@pytest.mark.full
def test_exports_keep_the_bits(tmp_path):
    def scenario(run):
        run.join()
        run.train()
        run.cool()
        paths = [run.cluster.directory / name for name in ("first", "second")]
        run.job.export(paths[0], example=(torch.arange(4),), outputs="values")
        run.train(IDS[::5])
        run.cool()
        run.job.save()
        run_psctl("export", JOB, "--from", run.location, "--to", paths[1])
        for path in paths:
            [scores] = downpour.load(path).predict({"key": IDS}).values()
            run.shown.append((f"{path.name} scores", np.ascontiguousarray(scores)))

    compare(tmp_path, scenario)


@pytest.mark.full
def test_changes_of_precision_keep_the_bits(tmp_path):
    def scenario(run):
        run.join(replicas=2)
        run.train()
        for precision in ("bf16", "f32"):
            run.cool()
            run.attach(downpour.Storage(precision=precision))
            run.show(f"after the change to {precision}")
            run.train()
            rows = run.job.table("t").to_numpy()[1]
            assert (rows.view(np.uint32) & 0xFFFF).any() == (precision == "f32")
            run.show(f"after training in {precision}")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
def test_changes_of_the_optimizer_keep_the_bits(tmp_path):
    def scenario(run):
        run.join(replicas=2)
        run.train()
        optim = downpour.optim
        for rule in (optim.Adam(0.1), optim.SGD(0.1), optim.RowwiseAdagrad(0.1)):
            run.cool()
            run.attach(rule=rule)
            run.train(IDS[::2])
            run.train()
            run.show(f"with {rule}")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
def test_rows_may_outgrow_a_server_that_has_not_spilled(tmp_path):
    keys = np.arange(14_000)
    rows = np.float32(np.add.outer(keys, np.arange(1024)))
    flags = [f"--memory-limit={192 << 20}", f"--disk={tmp_path}", f"--disk-limit={1 << 30}"]
    with Cluster(tmp_path, server_flags=flags) as cluster:

        def reported():
            [node] = json.loads(cluster.psctl("node", "list", "-o", "json").stdout)
            return node["disk"] or {}

        job = cluster.job()
        model = downpour.nn.Embedding("t", 1024)
        job.optimizer(model, sparse=downpour.optim.SGD(0.1))
        for some in np.array_split(keys, 28):
            job.table("t").write(some, rows[some])
        wait_until(lambda: cluster.describe()["bytes"] > rows.nbytes)
        assert reported()["cold_rows"] == 0
        optimizer = job.optimizer(model, sparse=downpour.optim.Adam(0.1))
        model(torch.tensor([1])).sum().backward()
        optimizer.step()
        np.testing.assert_array_equal(job.table("t").read(keys[::50]), rows[::50])
        wait_until(lambda: reported()["cold_rows"] > len(keys) / 4)


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="reaches the server's file through /proc")
def test_damage_to_a_last_replica_spares_other_jobs(tmp_path):
    with Cluster(tmp_path, disk=True) as cluster:
        run = Run(cluster, has_disk=True)
        run.join(shards=1)
        run.train()
        saved = run.job.table("t").to_numpy()[1]
        run.job.save()
        run.cool()
        # This job has no checkpoint, and too few rows to spill.
        other = cluster.connection.job("other")
        other.optimizer(Model(None))
        other.table("t").write(IDS[:3], saved[:3])

        [server] = cluster.servers
        for link in Path(f"/proc/{server.child.pid}/fd").iterdir():
            if link.resolve().is_relative_to(cluster.directory / "ps-0"):
                with link.open("r+b") as file:
                    file.write(bytes(link.stat().st_size))
        with pytest.raises(downpour.RolledBackError):
            run.job.table("t").to_numpy()
        cluster.leave()
        run.join(shards=1)
        np.testing.assert_array_equal(run.job.table("t").to_numpy()[1], saved)
        assert cluster.metric("damaged_replicas_total") == 1
        assert server.count(" registered ") == 1
        np.testing.assert_array_equal(other.table("t").read(IDS[:3]), saved[:3])


@pytest.mark.full
def test_admission_keeps_the_bits(tmp_path):
    def scenario(run):
        run.join(downpour.Storage(admit_after=2), replicas=2)
        run.train(np.arange(2 * len(IDS)))
        run.train()
        assert len(run.show("after two passes")) < 1.1 * len(IDS)
        # A cold row needs no count.
        run.train(IDS + len(IDS) // 2)
        run.show("after three passes")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
def test_expiry_keeps_the_bits(tmp_path):
    def scenario(run):
        run.join(downpour.Storage(expire_after="2runs"), replicas=2)
        days = [IDS + day * len(IDS) // 2 for day in range(4)]
        for ids in days:
            run.train_a_run(ids)
            run.cool()
            run.job.save()
        wait_until(lambda: len(run.job.table("t").to_numpy()[0]) == len(np.union1d(*days[2:])))
        run.show("after four runs")
        run.cluster.restore(run.location, run.job.save())
        run.join()
        run.train()
        run.show("after expired keys have returned")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
@pytest.mark.parametrize("eviction", ["lru", "lfu"])
def test_budget_keeps_the_bits(tmp_path, eviction):
    def scenario(run):
        run.join(downpour.Storage(max_rows=len(IDS), eviction=eviction), replicas=2)
        for turn in range(4):
            run.train(IDS[::4])
            run.train(IDS + turn * len(IDS) // 2)
            assert len(run.show(f"in turn {turn}")) <= len(IDS)
        run.cluster.restore(run.location, run.job.save())
        run.join()
        run.show("after a restore")

    compare(tmp_path, scenario, servers=2)


def in_workers(run, count, work, **options):
    """Calls `work(index, job, model)` in each of several workers."""

    def worker(index):
        with run.cluster.connection.job(
            JOB, worker=index, workers=count, fresh=False, **options
        ) as job:
            work(index, job, Model())

    run.cluster.leave()
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(worker, range(count)))
    run.job = run.cluster.job(run.location)
    run.model = None


@pytest.mark.full
def test_synchronous_rounds_keep_the_bits(tmp_path):
    def work(index, job, model):
        optimizer = job.optimizer(model, sparse=downpour.optim.Adagrad(0.1))
        random = np.random.default_rng(index)
        # The sum of two gradients does not depend on their order.
        for _ in range(12):
            optimizer.zero_grad()
            ids = torch.as_tensor(random.choice(IDS, 512, replace=False))
            (model.table(ids) - 1).square().sum().backward()
            optimizer.step()

    def scenario(run):
        run.join(replicas=2)
        run.train()
        run.cool()
        in_workers(run, 2, work, consistency="sync")
        run.show("after the rounds")

    compare(tmp_path, scenario, servers=2)


@pytest.mark.full
def test_many_workers_apply_each_push_once(tmp_path):
    data = {"key": np.tile(IDS, 8)}

    def work(index, job, model):
        optimizer = job.optimizer(model, sparse=downpour.optim.SGD(1.0))
        # Whole numbers add up in any order.
        for batch in job.loader(data, SCHEMA, 128):
            optimizer.zero_grad()
            model.table(batch["key"]).sum().neg().backward()
            optimizer.step()

    def scenario(run):
        run.join(rule=downpour.optim.SGD(1.0), replicas=2)
        start = np.float32(np.add.outer(IDS, np.arange(DIM)))
        run.job.table("t").write(IDS, start)
        run.cool()
        in_workers(run, 4, work, staleness_correction=False)
        run.show("after all workers")
        np.testing.assert_array_equal(run.job.table("t").read(IDS), start + 8)

    compare(tmp_path, scenario, servers=2)
