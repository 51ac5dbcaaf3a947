"""Erases users from a job, its checkpoints and its model servers, and searches for their keys."""

import copy
import json
import re
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import JOB, Cluster, Follower, listed, new_address, run_psctl, wait_until
from support import stored

import downpour

DIM = 128
SCHEMA = {"dim": DIM, "key": [{"column": "user"}]}


class Visits(torch.nn.Module):
    """A model whose score for a user is the number of times that the user was trained."""

    def __init__(self, job):
        super().__init__()
        self.job = job
        self.table = downpour.nn.Embedding("user", DIM, init=downpour.init.Constant(0.0))
        self.unused = torch.nn.Parameter(torch.zeros(1))
        self.optimizer = job.optimizer(self, sparse=downpour.optim.SGD(lr=1.0))

    def forward(self, batch):
        return self.table(batch["user"]).mean(1)

    def learn(self, data, size=1024, after_step=lambda number: None, **options):
        for number, batch in enumerate(self.job.loader(data, SCHEMA, size, **options)):
            self.optimizer.zero_grad()
            (self.unused.sum() - self.table(batch["user"]).sum()).backward()
            self.optimizer.step()
            after_step(number)

    def learn_and_save(self, *arguments):
        """Takes the automatic checkpoint that the end of a program takes."""
        self.learn(*arguments)
        self.job._native.save_periodic()


def keys_of(users):
    return np.sort(downpour.hash_ids("user", users).numpy())


def files_with(users, *folders):
    """Returns the files that have a key of the users, in binary at any offset or as text."""
    keys = keys_of(users).view(np.uint64)
    texts = {str(key).encode() for key in keys}

    def has_key(content):
        words = (
            np.frombuffer(content, "<u8", (len(content) - at) // 8, at)
            for at in range(min(8, len(content)))
        )
        is_in_text = not texts.isdisjoint(re.findall(rb"\d{12,}", content))
        return is_in_text or any(np.isin(own, keys).any() for own in words)

    paths = (path for folder in folders for path in folder.rglob("*") if path.is_file())
    return [path for path in paths if has_key(path.read_bytes())]


def purge(cluster, *arguments):
    """Returns the exit status and the report."""
    result = cluster.psctl("table", "purge", JOB, "user", *arguments, "-o", "json", check=False)
    return result.returncode, json.loads(result.stdout) if result.stdout else result.stderr


def names(location):
    return [entry["checkpoint"] for entry in listed(location)]


@pytest.fixture
def without_network(monkeypatch):
    monkeypatch.setattr("downpour._export._stored._convert_and_store", lambda model: None)


@pytest.mark.parametrize("count", [300, pytest.param(10_000, marks=pytest.mark.full)])
def test_users_leave_a_job_that_trains_and_is_served(tmp_path, monkeypatch, count):
    gone, rest = ([f"{kind}-{number}" for number in range(count)] for kind in ("gone", "stays"))
    location = tmp_path / "checkpoints"
    requests = tmp_path / "requests.txt"
    requests.write_text("\n".join(gone))
    pd.DataFrame({"user": rest * 8}).to_parquet(
        tmp_path / "later.parquet", row_group_size=count // 2
    )
    with Cluster(tmp_path, servers=3, disk=True) as cluster:
        addresses = [new_address(), new_address()]
        group = []
        for member, address in enumerate(addresses):
            (directory := tmp_path / f"member-{member}").mkdir()
            flags = [f"--peers={','.join(addresses)}", f"--member={member}", "--copies=1"]
            group.append(Follower(directory, location, *flags, address=address))
            cluster.callback(group[-1].kill)

        def serves(users, visits):
            return all(own.scores("user", "BYTES", users) == [visits] * count for own in group)

        job = cluster.job(location, replicas=2, shards=3, checkpoint_every="20steps")
        first = Visits(job)
        first.learn({"user": gone + rest}, count // 10)
        example = next(iter(downpour.Dataset({"user": rest}, SCHEMA, batch_size=4)))
        job.export(tmp_path / "earlier", example)
        wait_until(lambda: serves(gone, 1))
        wait_until(lambda: cluster.metric("cold_rows") > count)
        assert files_with(gone, location)
        assert files_with(gone, tmp_path / "earlier")
        # PyTorch cannot convert the network in two threads at once.
        monkeypatch.setattr("downpour._export._stored._convert_and_store", lambda model: None)
        second = Visits(cluster.job(location, worker=1, shards=3, checkpoint_every="20steps"))
        has_begun = threading.Event()
        has_deleted = threading.Event()

        def work(model):
            def pace(number):
                if number == 3:
                    has_begun.set()
                assert number < 20 or has_deleted.wait(100)

            model.learn(tmp_path / "later.parquet", count // 10, pace)

        with ThreadPoolExecutor(2) as pool:
            workers = [pool.submit(work, model) for model in (first, second)]
            assert has_begun.wait(100)
            cluster.servers[0].kill()
            cluster.servers[0].start()
            flags = ["--from", requests, "--yes", "-o", "json"]
            deleted = json.loads(cluster.psctl("table", "delete", JOB, "user", *flags).stdout)
            has_deleted.set()
            for worker in workers:
                worker.result()
        assert deleted["rows"] == count
        wait_until(lambda: serves(gone, 0))

        status, report = purge(cluster, "--from", requests, "--yes")
        assert (status, report["rows"], report["kept"]) == (0, 0, [])
        assert report["removed"]
        run_psctl("export", JOB, "--from", location, "--to", tmp_path / "export")
        assert not files_with(gone, location, tmp_path / "export")
        exported = downpour.load(tmp_path / "export").predict(pd.DataFrame({"user": gone + rest}))
        assert exported.iloc[:, 0].tolist() == [0] * count + [9] * count
        wait_until(lambda: serves(gone, 0) and serves(rest, 9))
        wait_until(lambda: not files_with(gone, *(member.scratch for member in group)))

        def check_rows():
            keys, rows = job.table("user").to_numpy()
            assert np.array_equal(keys, keys_of(rest))
            assert (rows == 9).all()

        check_rows()
        wait_until(lambda: cluster.metric("rows") == 2 * count)
        if count == 10_000:
            # This makes each replica a primary.
            for server in cluster.servers:
                server.kill()
                server.start()
                check_rows()
                wait_until(lambda: not cluster.psctl("status", "--healthy", check=False).returncode)


@pytest.mark.usefixtures("without_network")
def test_purge_lists_what_is_named_and_fails(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Visits(job)
        model.learn({"user": ["alan"]})
        without = job.save()
        model.learn({"user": ["ada", "alan"]})
        requested = job.save()
        model.learn_and_save({"user": ["ada"]})
        before = names(location)

        status, planned = purge(cluster, "ada", "--dry-run")
        assert (status, planned["rows"], planned["removed"]) == (1, 1, before[-1:])
        assert [kept["checkpoint"] for kept in planned["kept"]] == [requested]
        status, message = purge(cluster, "ada")
        assert (status, "--yes" in message) == (2, True)
        status, message = purge(cluster, "ada", "--yes", "--checkpoints", tmp_path)
        assert (status, "has no checkpoint" in message) == (1, True)
        assert (names(location), len(stored(job, "user"))) == (before, 2)

        status, report = purge(cluster, "ada", "--yes")
        assert status == 1
        assert (report["removed"], report["kept"]) == (planned["removed"], planned["kept"])
        assert {path.parent.name for path in files_with(["ada"], location)} == {requested}
        run_psctl("checkpoint", "delete", location, JOB, "--checkpoint", requested, "--yes")
        assert purge(cluster, "ada", "--yes")[0] == 0
        assert not files_with(["ada"], location)
        assert without in names(location)


@pytest.mark.usefixtures("without_network")
def test_an_erasure_that_has_no_effect_says_so(tmp_path, monkeypatch):
    def run(command, *arguments):
        result = cluster.psctl("table", command, JOB, "user", *arguments, "--yes", check=False)
        return result.returncode, result.stderr

    location = tmp_path / "checkpoints"
    monkeypatch.chdir(tmp_path)
    for name in ("requests.txt", "requests.csv", "notes.csv", "alan"):
        (tmp_path / name).write_text("ada")
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Visits(job).learn_and_save({"user": ["ada", "alan", "grace", "notes.csv"]})
        for command, name in (("delete", "requests.txt"), ("purge", "requests.csv")):
            status, message = run(command, "grace", "notes.csv", name)
            assert (status, "pass it with --from" in message) == (2, True)
        assert len(stored(job, "user")) == 4
        # These are IDs, although files have their names.
        assert run("delete", "notes.csv", "alan") == (0, "")
        status, message = run("purge", "alan")
        assert (status, "none of the IDs" in message) == (0, False)
        status, message = run("purge", "Ada")
        assert (status, "none of the IDs" in message) == (0, True)

        cluster.psctl("checkpoint", "schedule", JOB, "--off", "--yes")
        status, message = run("delete", "ada")
        assert (status, "was not saved" in message) == (0, True)
        assert stored(job, "user") == keys_of(["grace"]).tolist()


@pytest.mark.usefixtures("without_network")
@pytest.mark.parametrize("interface", ["psctl", "python"])
def test_a_deletion_from_a_restored_job_is_saved(tmp_path, interface):
    def restore(*flags):
        cluster.psctl("checkpoint", "restore", str(location), JOB, "--yes", *flags)

    def delete(name, user):
        if interface == "psctl":
            return cluster.psctl("table", "delete", name, "user", user, "--yes")
        with downpour.connect(cluster.address) as other:
            assert other.open(name).table("user").delete([user]) == 1

    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Visits(job).learn_and_save({"user": ["ada", "alan", "grace"]})
        job.close()
        # A job that replaced this one would inherit its schedule.
        cluster.connection.delete_job(JOB)
        restore()
        delete(JOB, "ada")
        # A copy under another name must not change what the original resumes from.
        saved = names(location)
        restore("--as", "copy")
        delete("copy", "alan")
        assert names(location) == saved
        restore("--replace")
        with downpour.connect(cluster.address) as other:
            assert stored(other.open(JOB), "user") == keys_of(["alan", "grace"]).tolist()
        # Nor must a copy that has replaced the original.
        cluster.psctl("checkpoint", "create", "copy", "--to", str(tmp_path / "copies"))
        words = ["restore", str(tmp_path / "copies"), "copy", "--as", JOB, "--replace", "--yes"]
        cluster.psctl("checkpoint", *words)
        delete(JOB, "grace")
        assert names(location) == saved


@pytest.mark.usefixtures("without_network")
@pytest.mark.parametrize("source", ["own location", "another location", "state dict"])
def test_a_deletion_is_saved_after_a_further_restore(tmp_path, source):
    location, other = tmp_path / "checkpoints", tmp_path / "other"
    with Cluster(tmp_path) as cluster:
        with cluster.job(location) as job:
            Visits(job).learn_and_save({"user": ["ada", "alan"]})
        cluster.connection.delete_job(JOB)
        cluster.psctl("checkpoint", "restore", str(location), JOB)
        with cluster.connection.job(JOB, fresh=False) as job:
            model = Visits(job)
            for turn in range(2):
                if source == "state dict":
                    job.save(other)
                    state = copy.deepcopy(model.state_dict())
                    model.learn({"user": ["grace"] * (1 + turn)})
                    model.load_state_dict(state)
                else:
                    place = location if source == "own location" else other
                    job.restore(job.save(place), place)
            assert job.table("user").delete(["ada"]) == 1
        cluster.connection.delete_job(JOB)
        with cluster.job(location) as job:
            assert stored(job, "user") == keys_of(["alan"]).tolist()


@pytest.mark.usefixtures("without_network")
@pytest.mark.parametrize("source", ["checkpoints", "other"])
def test_a_deletion_takes_no_location_from_another_cluster(tmp_path, source):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as first, Cluster(tmp_path) as second:
        with second.job(location) as job:
            Visits(job).learn_and_save({"user": ["ada", "alan"]})
        first.psctl("checkpoint", "restore", str(location), JOB)
        with first.connection.job(JOB, fresh=False) as job:
            checkpoint = job.save(tmp_path / source)
            second.psctl("checkpoint", "restore", str(location), JOB, "--replace", "--yes")
            saved = names(location)
            job.restore(checkpoint, tmp_path / source)
            with pytest.raises(downpour.ClusterError, match="taken over"):
                job.table("user").delete(["ada"])
        assert names(location) == saved
        first.psctl("checkpoint", "restore", str(location), JOB, "--replace", "--yes")
        first.psctl("table", "delete", JOB, "user", "ada", "--yes")
        assert names(location) != saved


@pytest.mark.usefixtures("without_network")
def test_purge_lists_the_checkpoint_of_a_state_dict(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        model = Visits(cluster.job(location))
        model.learn({"user": ["ada"]})
        model.state_dict()
        status, report = purge(cluster, "ada", "--yes")
        assert status == 1
        assert [kept["checkpoint"] for kept in report["kept"]] == names(location / "state-dicts")
        assert not files_with(["ada"], location / JOB)


@pytest.mark.usefixtures("without_network")
def test_purge_finds_a_key_in_the_profile_of_the_inputs(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Visits(job)
        # The profile is then all that has the key.
        model.table.requires_grad_(False)
        model.learn_and_save({"user": ["ada", "alan"] * 10_000}, 10_000)
        assert stored(job, "user") == []
        assert files_with(["ada"], location)
        assert purge(cluster, "ada", "--yes")[0] == 0
        assert not files_with(["ada"], location)
        assert files_with(["alan"], location)


@pytest.mark.usefixtures("without_network")
def test_deletion_outlasts_a_crash_and_a_warm_start(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Visits(job).learn({"user": ["ada", "alan", "grace"]})
        assert job.table("user").delete(["ada"]) == 1
        cluster.leave()
        cluster.restart_servers()
        assert stored(cluster.job(location), "user") == keys_of(["alan", "grace"]).tolist()
        with cluster.connection.job("next", shards=3, warm_start=location / JOB) as later:
            Visits(later)
            assert later.table("user").delete(["ada", "alan"]) == 1
            assert stored(later, "user") == keys_of(["grace"]).tolist()


@pytest.mark.usefixtures("without_network")
def test_copy_of_a_checkpoint_refuses_a_deletion(cluster, job, tmp_path):
    Visits(job).learn({"user": ["ada"]})
    job.save(tmp_path)
    with cluster.open(job.name, checkpoint=tmp_path) as copy:
        with pytest.raises(downpour.UsageError, match=r"temporary copy.*psctl table purge"):
            copy.table("user").delete(["ada"])
        assert stored(copy, "user") == keys_of(["ada"]).tolist()


@pytest.mark.usefixtures("without_network")
@pytest.mark.parametrize("epoch", [0, 2])
def test_best_model_does_not_bring_a_row_back(tmp_path, epoch):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "checkpoints")
        model = Visits(job)
        model.learn({"user": ["ada"]})
        scores = iter([0.9, 0.8, 0.7, 0.6])
        validation = downpour.Validation(lambda: {"auc": next(scores)}, keep_best=True)

        def delete(number):
            if number == epoch:
                cluster.psctl("table", "delete", JOB, "user", "ada", "--yes")

        model.learn({"user": ["alan"]}, 1, delete, epochs=3, validation=validation)
        assert stored(job, "user") == keys_of(["alan"]).tolist()


@pytest.mark.usefixtures("without_network")
@pytest.mark.parametrize("command", ["delete", "purge"])
def test_stop_by_a_callback_does_not_bring_a_row_back(tmp_path, command):
    class Eraser(downpour.callbacks.Callback):
        def on_metrics(self, event):
            if event.validation is not None and event.validation.number == 2:
                cluster.psctl("table", command, JOB, "user", "ada", "--yes")
                event.stop()

    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "checkpoints")
        model = Visits(job)
        model.learn({"user": ["ada"]})
        scores = iter(range(100, 0, -1))
        validation = downpour.Validation(lambda: {"auc": next(scores) / 100}, keep_best=True)
        options = {"epochs": 50, "validation": validation, "callbacks": [Eraser()]}

        def loss(batch):
            return model.unused.sum() - model(batch).sum()

        assert job.fit(model, {"user": ["alan"] * 64}, SCHEMA, loss=loss, **options)[
            "stopped_early"
        ]
        assert stored(job, "user") == keys_of(["alan"]).tolist()
