"""A job can always be saved somewhere, and a planned stop loses and repeats nothing."""

import json
import os
import shutil
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest
import torch
from clusters import JOB, KEYS, Cluster, Counter, counts, listed, run_psctl, wait_until
from support import PROGRAMS, write_parquet

import downpour


def test_saves_elsewhere_do_not_delay_the_schedule(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "own", checkpoint_every="2s")
        model = Counter(job)

        def save_elsewhere():
            model.push()
            job.save(tmp_path / "other")
            return len(listed(tmp_path / "own")) >= 2

        wait_until(save_elsewhere)


@contextmanager
def psctl_in_background(cluster, *arguments):
    command = [PROGRAMS / "psctl", *arguments, "--coordinators", cluster.address, "-o", "json"]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, **pipes) as child:
        try:
            yield child
        finally:
            child.kill()


@pytest.mark.parametrize("flags", [[], ["--barrier"]], ids=["default", "barrier"])
def test_psctl_waits_for_a_checkpoint_in_progress(tmp_path, flags):
    location = tmp_path / "checkpoints"
    create = ["checkpoint", "create", JOB, *flags]
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Counter(job).push()
        assert set(counts(job)) == {1}
        cluster.leave()
        server = cluster.servers[0].child
        server.send_signal(signal.SIGSTOP)
        started = cluster.psctl("checkpoint", "create", JOB, "--no-wait", "-o", "json")
        first = json.loads(started.stdout)["checkpoint"]
        assert "already in progress" in cluster.psctl(*create, "--no-wait", check=False).stderr
        with psctl_in_background(cluster, *create) as child:
            assert f"waiting for checkpoint {first}" in child.stderr.readline()
            server.send_signal(signal.SIGCONT)
            output, errors = child.communicate(timeout=120)
        assert child.returncode == 0, errors
        second = json.loads(output)["checkpoint"]
        assert [entry["checkpoint"] for entry in listed(location)] == [first, second]


def test_barrier_begins_again_after_the_save_of_a_worker(tmp_path):
    schema = {"dim": 2, "key": [{"column": "t", "raw": True}]}
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "checkpoints")
        model = Counter(job)
        batches = iter(job.loader({"t": np.tile(KEYS, 64)}, schema, batch_size=8))
        model.push(next(batches)["t"])
        with psctl_in_background(cluster, "checkpoint", "create", JOB, "--barrier") as child:
            # The barrier now waits for the rest of this task, and the worker for its save.
            wait_until(lambda: cluster.coordinator.count("checkpoint started"))
            saved = job.save()
            for batch in batches:
                model.push(batch["t"])
            cluster.leave()
            output, errors = child.communicate(timeout=120)
        assert child.returncode == 0, errors
        assert json.loads(output)["checkpoint"] > saved


@pytest.mark.parametrize("replicas", [1, 2])
def test_planned_restarts_train_each_sample_once(tmp_path, replicas):
    keys = np.arange(1, 601)
    data = write_parquet(tmp_path / "data.parquet", 200, t=keys, y=keys % 2)
    schema = {"dim": 2, "key": [{"column": "t", "raw": True}], "label": [{"column": "y"}]}
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(tmp_path / "checkpoints", replicas=replicas)
        model = Counter(job)
        for step, batch in enumerate(job.loader(data, schema, batch_size=50)):
            model.push(batch["t"])
            if step == 2:
                cluster.stop(*cluster.servers)
            elif step == 6:
                for server in cluster.servers:
                    cluster.stop(server)
            if step in (2, 6):
                cluster.restart_servers()
        assert set(counts(job, keys)) == {1}


def test_a_server_that_left_without_a_save_is_no_loss(tmp_path):
    data = write_parquet(tmp_path / "data.parquet", t=KEYS, y=[0, 1] * 8)
    schema = {"dim": 2, "key": [{"column": "t", "raw": True}], "label": [{"column": "y"}]}
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(tmp_path / "checkpoints", replicas=2)
        model = Counter(job)
        for step, batch in enumerate(job.loader(data, schema, batch_size=4, pipeline_depth=1)):
            model.push(batch["t"])
            if step == 1:
                counts(job)
                for server in cluster.servers:
                    cluster.stop(server)
                # The server that saved returns first, so its shards pass to the other's replicas.
                for server in reversed(cluster.servers):
                    server.start()
                    wait_until(lambda server=server: server.count(" registered ") == 2)
        assert set(counts(job)) == {1}


def test_server_that_stops_last_saves_its_later_writes(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(location, replicas=1)
        Counter(job).push(times=5)
        counts(job)
        impatient = cluster.connection.open(JOB, timeout=0.5)
        cluster.stop(cluster.servers[0])

        def is_served(key):
            try:
                return counts(impatient, [key])
            except downpour.DownpourError:
                return False

        written = next(filter(is_served, KEYS))
        job.table("t").write([written], [[6.0, 6.0]])
        cluster.stop(cluster.servers[1])
    run_psctl("checkpoint", "verify", location, JOB)
    run_psctl("export", JOB, "--from", location, "--to", tmp_path / "export", "--weights-only")
    with Cluster(tmp_path) as cluster:
        assert counts(cluster.job(location)) == [5 + (key == written) for key in KEYS]


def test_final_save_falls_back_to_a_working_location(tmp_path):
    own = tmp_path / "own"
    with Cluster(tmp_path, server_flags=[f"--save-to={tmp_path}/rescue"]) as cluster:
        job = cluster.job(own)
        model = Counter(job)
        model.push()
        job.save()
        model.push()
        assert set(counts(job)) == {2}
        cluster.leave()
        aside = own.rename(tmp_path / "aside")
        own.touch()
        assert cluster.psctl("checkpoint", "create", JOB, check=False).returncode
        status = json.loads(cluster.psctl("status", "-o", "json", check=False).stdout)
        assert str(own) in status["jobs"][0]["unsaved"]
        cluster.stop(*cluster.servers)
        own.unlink()
        aside.rename(own)
        cluster.restart_servers()
        assert set(counts(cluster.job(own))) == {2}


def flip_a_bit(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


@pytest.mark.parametrize("damage", [os.remove, flip_a_bit])
def test_recovery_falls_back_and_a_checkpoint_can_be_canceled(tmp_path, damage):
    own = tmp_path / "own"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(own)
        model = Counter(job)
        names = []
        for location in (own, own, tmp_path / "other"):
            model.push()
            names.append(job.save(location))
        cluster.leave()
        shutil.rmtree(tmp_path / "other")
        for path in (own / JOB / names[1]).glob("shard-*"):
            damage(path)
        cluster.servers[0].kill()
        cluster.psctl("checkpoint", "create", JOB, "--no-wait")
        assert "was canceled" in cluster.psctl("checkpoint", "cancel", JOB).stderr
        assert "no checkpoint in progress" in cluster.psctl("checkpoint", "cancel", JOB).stderr
        cluster.restart_servers()
        job = cluster.job(own)
        assert set(counts(job)) == {1}
        run_psctl("checkpoint", "verify", own, JOB, "--checkpoint", job.save())


@pytest.mark.full
def test_restore_uses_a_server_that_joins_late(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster, cluster.job(location, shards=8) as job:
        model = Counter(job, dim=1024)
        for first in range(0, 56_000, 1000):
            model.push(range(first, first + 1000))
    flags = [f"--memory-limit={224 << 20}"]
    with ThreadPoolExecutor(1) as pool, Cluster(tmp_path, server_flags=flags) as cluster:
        resumed = pool.submit(cluster.job, location, shards=8)
        wait_until(lambda: cluster.servers[0].count("the memory limit is reached"))
        cluster.add_server()
        assert set(counts(resumed.result(300))) == {1}


def test_worker_says_why_its_checkpoints_fail(tmp_path, caplog):
    own = tmp_path / "own"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(own, checkpoint_every="1s")
        model = Counter(job)
        model.push()
        job.save()
        own.rename(tmp_path / "aside")
        own.touch()
        wait_until(lambda: model.push() or "checkpoints are failing" in caplog.text)
        assert caplog.text.count("checkpoints are failing") == 1
        for batch in job.loader({"t": KEYS}, {"dim": 2, "key": [{"column": "t", "raw": True}]}):
            model.push(batch["t"])
        assert any("are failing" in warning and str(own) in warning for warning in job.warnings)


@pytest.mark.parametrize("loop", ["loader", pytest.param("own", marks=pytest.mark.full)])
def test_checkpoints_that_keep_failing_stop_the_program(tmp_path, caplog, monkeypatch, loop):
    own, aside = tmp_path / "own", tmp_path / "aside"
    keys = list(range(100, 5100))
    schema = {"dim": 2, "key": [{"column": "t", "raw": True}]}
    with Cluster(tmp_path) as cluster:
        job = cluster.job(own, checkpoint_every="1s")
        model = Counter(job)
        if loop == "loader":
            batches = (batch["t"] for batch in job.loader({"t": keys}, schema, 1))
        else:
            batches = ([key] for key in keys)
        trained = []

        def step():
            batch = next(batches)
            model.push(batch)
            trained.append(int(batch[0]))

        step()
        job.save()
        own.rename(aside)
        own.touch()
        wait_until(lambda: step() or "checkpoints are failing" in caplog.text)
        monkeypatch.setenv("DOWNPOUR_CHECKPOINT_PATIENCE_S", "0")
        with pytest.raises(downpour.ClusterError, match=f"training stops: .*{own}"):
            wait_until(step)
        assert counts(job, keys) == np.isin(keys, trained).tolist()
        cluster.leave()
        own.unlink()
        aside.rename(own)
        if loop == "loader":
            job = cluster.job(own)
            model = Counter(job)
            for batch in job.loader({"t": keys}, schema, 4096):
                model.push(batch["t"])
            assert set(counts(job, keys)) == {1}


def test_a_failed_checkpoint_is_tried_again_before_a_stop(tmp_path, caplog, monkeypatch):
    own, aside = tmp_path / "own", tmp_path / "aside"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(own, checkpoint_every="50steps")
        model = Counter(job)
        model.push()
        saved = job.save()
        own.rename(aside)
        own.touch()
        model.push(times=60)
        wait_until(lambda: counts(job) and "checkpoints are failing" in caplog.text)
        own.unlink()
        aside.rename(own)
        monkeypatch.setenv("DOWNPOUR_CHECKPOINT_PATIENCE_S", "0")
        model.push()
        wait_until(lambda: listed(own)[-1]["checkpoint"] != saved)
        model.push(times=3)
        assert set(counts(job)) == {65}


@pytest.mark.full
def test_optimizer_state_that_cannot_be_stored_stops_the_program(tmp_path, monkeypatch):
    monkeypatch.setattr("downpour._training.dense._owner._UPLOAD_SECONDS", 0)
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(timeout=3)
        model = torch.nn.Sequential(downpour.nn.Embedding("t", 2), torch.nn.Linear(2, 1))
        optimizer = job.optimizer(model, dense=torch.optim.Adam(model[1].parameters()))

        def step():
            optimizer.zero_grad()
            model(torch.tensor([1])).sum().backward()
            optimizer.step()

        step()
        monkeypatch.setenv("DOWNPOUR_CHECKPOINT_PATIENCE_S", "1")
        cluster.coordinator.kill()
        with pytest.raises(downpour.ClusterError, match=r"optimizer state.*training stops"):
            wait_until(step)
        cluster.coordinator.start()


def test_default_retention_keeps_what_the_user_has_asked_for(cluster, tmp_path):
    name = "retained"

    def run(action=lambda job: None, **options):
        with cluster.job(name, shards=1, checkpoints=tmp_path, fresh=False, **options) as job:
            counter = Counter(job, dim=64)
            counter.push()
            action(job)
            counter.push()
        return counter

    def names():
        return {entry["checkpoint"] for entry in listed(tmp_path)}

    requested = set()
    run(lambda job: requested.add(job.save()))
    create = ["checkpoint", "create", name, f"--coordinators={cluster.address}", "-o", "json"]
    requested.add(json.loads(run_psctl(*create).stdout)["checkpoint"])
    run().state_dict()
    requested.add(max(names()))
    # Without its reference, which expires, only the mark keeps the state dict's checkpoint.
    for reference in (tmp_path / name).glob("downpour-reference-*"):
        reference.unlink()
    finals = set()
    for _ in range(9):
        run()
        finals.add(max(names()))
    wait_until(lambda: not finals <= names())
    assert requested <= names()

    run(keep_checkpoints=1)
    wait_until(lambda: not requested & names())
    cluster.delete_job(name)
