"""A job gets another number of shards, while it trains or in a restore."""

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import numpy as np
import pytest
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Counter,
    Follower,
    counts,
    doomed,
    export,
    listed,
    save_unevenly,
    steps_in_groups,
    wait_until,
)
from support import PROGRAMS
from test_streams import SCHEMA, Folder, count

import downpour


@pytest.fixture
def location(tmp_path):
    return tmp_path / "checkpoints"


@contextmanager
def resharding(cluster, shards):
    """Runs `psctl job reshard` in the background."""
    flags = ["--coordinators", cluster.address, "-o", "json"]
    command = [PROGRAMS / "psctl", "job", "reshard", JOB, str(shards), *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as child:
        try:
            yield child
        finally:
            child.kill()


def train_through_a_reshard(cluster, job, counter, folder, shards):
    """Trains new files until the job is resharded. Returns how often each key was in them."""
    records = 0
    with resharding(cluster, shards) as child:
        is_done = False
        while not is_done:
            is_done = child.poll() is not None
            folder.add(key=np.tile(KEYS, 4))
            records += 4
            count(job, counter, folder.new(), batch_size=8)
        assert child.returncode == 0
        result = json.load(child.stdout)
    assert (result["becomes"], result["changed"]) == (shards, True)
    return records


def test_worker_goes_on_through_a_reshard(tmp_path, location):
    folder = Folder(tmp_path / "events")
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(location, shards=2, replicas=2)
        counter = Counter(job)
        # The cluster learns the job's location when training starts.
        counter.push()
        before = cluster.describe()
        records = 1 + train_through_a_reshard(cluster, job, counter, folder, 5)
        assert counts(job) == [records] * len(KEYS)
        after = cluster.describe()
        assert (after["job"], after["shards"]) == (before["job"], 5)


def test_new_datasets_wait_for_a_reshard(tmp_path, location):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=2)
        counter = Counter(job)
        counter.push()
        days = 0
        with resharding(cluster, 5) as child:
            while child.poll() is None:
                # The job stores the list of its files as an attachment.
                path = tmp_path / f"day-{days}.csv"
                path.write_text("key\n" + "".join(f"{key}\n" for key in KEYS))
                count(job, counter, path, batch_size=len(KEYS))
                days += 1
        assert child.returncode == 0 and cluster.describe()["shards"] == 5
        assert counts(job) == [1 + days] * len(KEYS)


def test_reshard_waits_for_a_validation_and_keeps_its_best_model(tmp_path, location):
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        job = cluster.job(location, shards=2)
        counter = Counter(job)
        models = []
        children = []

        def evaluate():
            models.append(counts(job))
            if not children:
                # The barrier now waits for the rest of this task, and the worker for its save.
                children.append(stack.enter_context(resharding(cluster, 5)))
                wait_until(lambda: cluster.coordinator.count("checkpoint started"))
            return {"score": 1 / len(models)}

        validation = downpour.Validation(evaluate, "3steps", "score:max", keep_best=True)
        data = {"key": np.tile(KEYS, 64)}
        for batch in job.loader(data, SCHEMA, 8, validation=validation):
            counter.push(batch["key"])
        assert children[0].wait(120) == 0
        assert cluster.describe()["shards"] == 5
        assert counts(job) == models[0] != models[-1]


def test_early_stopping_returns_to_a_model_with_other_shards(tmp_path, location):
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        job = cluster.job(location, shards=2)
        counter = Counter(job)
        children = []

        def evaluate():
            epochs = counts(job)[0]
            if epochs == 2:
                started = cluster.coordinator.count("checkpoint started")
                children.append(stack.enter_context(resharding(cluster, 5)))
                wait_until(lambda: cluster.coordinator.count("checkpoint started") > started)
            elif epochs == 3:
                assert children[0].wait(120) == 0
            return {"score": 1 / epochs}

        validation = downpour.Validation(evaluate, monitor="score:max", patience=2)
        for batch in job.loader({"key": list(KEYS)}, SCHEMA, 8, epochs=9, validation=validation):
            counter.push(batch["key"])
        assert children[0].returncode == 0
        assert cluster.describe()["shards"] == 5
        assert counts(job) == [1] * len(KEYS)


def test_step_on_only_some_shards_is_never_repeated_silently(tmp_path, location):
    with Cluster(tmp_path) as cluster:

        def start():
            job = cluster.job(location, shards=2)
            return job, Counter(job), job.loader({"key": [1] * 1024}, SCHEMA, 8)

        job, counter, loader = start()
        with doomed(loader) as batches:
            keys = next(batches)["key"]
            save_unevenly(cluster, location, lambda: (counter.push(keys), counts(job)))
            assert counts(job, [1]) == [8]
            cluster.evict_workers()
        cluster.leave()
        cluster.psctl("checkpoint", "restore", location, JOB, "--replace", "-y")
        refused = cluster.psctl("job", "reshard", JOB, 1, check=False)
        assert "only some shards have applied" in refused.stderr
        cluster.psctl("checkpoint", "create", JOB)
        restore = ["checkpoint", "restore", location, JOB, "--shards=1", "--as=copy"]
        assert "batches twice" in cluster.psctl(*restore, check=False).stderr
        assert cluster.connection.jobs() == [JOB]

        job, counter, loader = start()
        list(steps_in_groups(counter, loader, 0, 1))
        cluster.psctl("job", "reshard", JOB, 1)
        assert counts(job, [1]) == [1024]


@pytest.mark.full
def test_model_server_follows_to_more_and_fewer_shards(tmp_path, location):
    folder = Folder(tmp_path / "events")
    with Cluster(tmp_path, servers=2) as cluster, ExitStack() as stack:
        job = cluster.job(location, shards=2, replicas=2)
        counter = Counter(job)
        export(job, tmp_path / "model")
        follower = Follower(tmp_path, location)
        stack.callback(follower.kill)
        records = 0
        for shards in (7, 3):
            records += train_through_a_reshard(cluster, job, counter, folder, shards)
            assert counts(job) == [records] * len(KEYS)
            job.save()
            wait_until(lambda: follower.counts() == counts(job))


def test_refusals_and_a_restore_with_other_shards(tmp_path, location, caplog):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(shards=4)
        Counter(job).push(times=3)

        def refusal(*flags):
            result = cluster.psctl("job", "reshard", JOB, 6, *flags, check=False)
            assert result.returncode == 1
            return result.stderr

        assert "no checkpoint location" in refusal()
        cluster.psctl("job", "pause", JOB)
        assert "psctl job resume" in refusal("--to", location)
        cluster.psctl("job", "resume", JOB)
        flags = ["--to", location, "--dry-run", "-o", "json"]
        plan = json.loads(cluster.psctl("job", "reshard", JOB, 6, *flags).stdout)
        assert [server["replicas"] for server in plan["servers"]] == [6]
        assert "no change" in cluster.psctl("job", "reshard", JOB, 4).stdout
        assert cluster.describe()["shards"] == 4

        job.save(location)
        assert len(listed(location)) == 1
        cluster.leave()
        cluster.psctl("checkpoint", "restore", location, JOB, "--shards", 3, "--replace", "-y")
        # The script still names the number that the job was created with.
        job = cluster.job(location, shards=4)
        wait_until(lambda: "keeps its 3 shards" in caplog.text)
        Counter(job).push()
        job.save()
        cluster.restore(location, listed(location)[-1]["checkpoint"])
        assert cluster.describe()["shards"] == 3
        assert counts(cluster.job(location)) == [4] * len(KEYS)


def write_rows(job, megabytes, dim):
    """Adds rows that nobody trains. Returns some of their keys, which are also their values."""
    keys = np.arange(1000, 1000 + (megabytes << 20) // (4 * dim))
    job.table("t").write(keys, np.repeat(keys[:, None], dim, 1).astype(np.float32))
    return keys[::97].tolist()


@pytest.mark.full
def test_servers_without_room_for_the_new_shards_are_refused(tmp_path, location):
    with Cluster(tmp_path, server_flags=[f"--memory-limit={400 << 20}"]) as cluster:
        job = cluster.job(location)
        Counter(job, dim=256).push()
        keys = write_rows(job, 200, dim=256)
        wait_until(lambda: cluster.describe()["bytes"] > 200 << 20)
        result = cluster.psctl("job", "reshard", JOB, 5, check=False)
        assert result.returncode == 1
        assert "to load the new shards beside the old ones" in result.stderr
        assert cluster.describe()["shards"] == 2
        assert counts(job, keys) == keys


@pytest.mark.full
@pytest.mark.parametrize("victim", ["server", "leader", "psctl"])
def test_a_kill_in_each_phase_loses_nothing(tmp_path, location, victim):
    with Cluster(tmp_path, servers=3, coordinators=3) as cluster, ThreadPoolExecutor(1) as threads:
        job = cluster.job(location, shards=4, replicas=2)
        counter = Counter(job, dim=256)
        untrained = write_rows(job, 32, dim=256)
        job.save()
        is_over = threading.Event()

        def train():
            steps = 0
            while not is_over.wait(0.01):
                counter.push()
                steps += 1
            return steps

        def logged(processes, text):
            return lambda: sum(process.count(text) for process in processes)

        # Each of these changes when a phase begins.
        phases = {
            "stopping": logged(cluster.coordinators, "checkpoint started"),
            "saving": lambda: len(list(location.rglob("shard-*"))),
            "loading": logged(cluster.servers, "loading new shards"),
            "switched": lambda: cluster.describe()["shards"],
        }
        training = threads.submit(train)
        try:
            for (phase, sign), shards in zip(phases.items(), [9, 3, 6, 5], strict=True):
                wait_until(lambda: cluster.describe()["short_shards"] == 0)
                process = cluster.leader() if victim == "leader" else cluster.servers[0]
                before = sign()
                with resharding(cluster, shards) as child:
                    wait_until(lambda sign=sign, before=before: sign() != before)
                    if victim == "psctl":
                        child.kill()
                        wait_until(lambda shards=shards: cluster.describe()["shards"] == shards)
                    else:
                        process.kill()
                        process.start()
                        # Only the loss of a server may abort the change.
                        assert child.wait(120) == 0 or victim == "server", phase
                cluster.psctl("job", "reshard", JOB, shards)
                assert cluster.describe()["shards"] == shards, phase
        finally:
            is_over.set()
        # The thread may still be in its last step, so it must end before the rows are read.
        steps = training.result()
        assert counts(job) == [steps] * len(KEYS)
        assert counts(job, untrained) == untrained
