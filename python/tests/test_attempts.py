"""A record on which training fails is found and skipped, and all others are trained once."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pandas as pd
import pytest
import torch
from clusters import Counter, counts, steps_in_groups
from exactly_once import SCHEMA
from support import psctl

import downpour
from downpour.errors import DataError, NonFiniteError

KEYS = range(1, 41)
BAD = 19
#: The options with which a batch has the keys from 17 to 24.
ORDER = {"batch_size": 8, "shuffle": False}


class RecordError(Exception):
    pass


@pytest.fixture
def name(job):
    """The name of a job that has no worker."""
    job.close()
    return job.name


@pytest.fixture
def file(tmp_path):
    (tmp_path / "events").mkdir()
    pd.DataFrame({"key": KEYS}).to_parquet(tmp_path / "events/0.parquet")
    return tmp_path / "events/0.parquet"


def starts_needed(cluster, name, work, error=RecordError):
    for start in range(1, 10):
        with suppress(error), cluster.job(name) as job:
            work(job)
            return start
    pytest.fail("the job does not get past the record")


def untrained(cluster, name):
    """Returns the keys that were not trained. The job must have counted them."""
    with cluster.open(name) as job:
        trained = dict(zip(KEYS, counts(job, KEYS), strict=True))
    assert set(trained.values()) <= {0, 1}
    missing = [key for key, count in trained.items() if not count]
    described = json.loads(psctl(cluster, "job", "describe", name, "-o", "json"))
    assert described["data"]["failed_records"] == len(missing)
    return missing


def checked(keys):
    if BAD in keys:
        raise RecordError
    return keys


def nan_loss(counter, bad=(BAD,)):
    def loss(batch):
        factor = torch.nan if set(batch["key"].tolist()) & set(bad) else 1.0
        # `fit` scales the loss of a piece by its share of a batch.
        return -counter.table(batch["key"]).sum() * factor * ORDER["batch_size"] / len(batch)

    return loss


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_loop_gets_past_a_record_that_raises(cluster, name, file, is_stream, caplog):
    def work(job):
        counter = Counter(job)
        data = downpour.Stream(file.parent, follow=False) if is_stream else file
        for batch in job.loader(data, SCHEMA, **ORDER):
            counter.push(checked(batch["key"]))

    assert starts_needed(cluster, name, work) == 5
    assert untrained(cluster, name) == [BAD]
    assert f"0.parquet row {BAD}" in caplog.text


@pytest.mark.parametrize(("is_stream", "starts"), [(False, 2), (True, 1)])
def test_fit_gets_past_a_record_whose_loss_is_nan(cluster, name, file, is_stream, starts):
    def work(job):
        counter = Counter(job)
        data = downpour.Stream(file.parent, follow=False) if is_stream else file
        job.fit(counter, data, SCHEMA, loss=nan_loss(counter), **ORDER)

    assert starts_needed(cluster, name, work, NonFiniteError) == starts
    assert untrained(cluster, name) == [BAD]


@pytest.mark.parametrize("bad", [[1], [1024], [300, 301, 900]])
def test_fit_halves_a_batch_that_fails(cluster, name, bad):
    keys = list(range(1, 2049))
    sizes = []

    def work(job):
        def loss(batch):
            sizes.append(len(batch))
            if set(batch["key"].tolist()) & set(bad):
                raise RecordError
            return -counter.table(batch["key"]).sum() * 1024 / len(batch)

        counter = Counter(job)
        job.fit(counter, {"key": keys}, SCHEMA, loss=loss, batch_size=1024, shuffle=False)
        assert counts(job, keys) == pytest.approx([int(key not in bad) for key in keys], abs=1e-4)

    assert starts_needed(cluster, name, work) == 2
    assert len(sizes) <= 2 + 35 * len(bad)


def test_a_record_that_ends_a_halving_fit_is_passed(cluster, name, file):
    def work(job):
        def loss(batch):
            if BAD in batch["key"]:
                raise RecordError("CUDA error" if len(batch) < 8 else "the whole batch")
            return nan_loss(counter, [])(batch)

        counter = Counter(job)
        job.fit(counter, file, SCHEMA, loss=loss, **ORDER)

    assert starts_needed(cluster, name, work) == 5
    assert untrained(cluster, name) == [BAD]


@pytest.mark.parametrize("earlier_steps", [0, 1])
def test_two_deaths_during_halving_cost_no_sound_record(cluster, name, file, earlier_steps):
    """The first one ends a half, and the second the step of a sound record in it."""
    pieces = []
    deaths = []

    def work(job):
        def loss(batch):
            keys = batch["key"].tolist()
            if len(keys) < ORDER["batch_size"]:
                pieces.append(keys)
            if len(pieces) > earlier_steps and len(deaths) < 2:
                deaths.append(keys)
                # Like a kill, this ends the start, and counts as what the worker has announced.
                raise RecordError("CUDA error")
            checked(keys)
            return nan_loss(counter, [])(batch)

        counter = Counter(job)
        job.fit(counter, file, SCHEMA, loss=loss, **ORDER)

    assert starts_needed(cluster, name, work) == 4
    assert len(deaths[0]) > 1 and deaths[1] == [17]
    assert untrained(cluster, name) == [BAD]


def test_batch_norm_gets_pairs(cluster, name, file):
    def work(job):
        counter = Counter(job)
        counter.norm = torch.nn.BatchNorm1d(1, affine=False, track_running_stats=False)
        counter.attach(job, downpour.optim.SGD(lr=1.0))
        for batch in job.loader(file, SCHEMA, **ORDER):
            counter.push(checked(batch["key"]))

    assert starts_needed(cluster, name, work) == 5
    assert untrained(cluster, name) == [BAD, BAD + 1]


def test_fit_drops_the_statistics_of_a_failed_step(job, file):
    counter = Counter(job)
    counter.norm = torch.nn.BatchNorm1d(1, affine=False)
    counter.attach(job, downpour.optim.SGD(lr=1.0))

    def loss(batch):
        result = nan_loss(counter)(batch)
        counter.norm(1e15 * (batch["key"] == BAD).float().unsqueeze(1))
        return result

    job.fit(counter, downpour.Stream(file.parent, follow=False), SCHEMA, loss=loss, **ORDER)
    assert counter.norm.running_mean == 0


def test_a_batch_that_was_fetched_ahead_is_not_at_fault(cluster, name, file):
    def work(job):
        counter = Counter(job)
        counter.table.register_forward_pre_hook(lambda table, keys: (checked(*keys),))
        loader = job.loader(file, SCHEMA, **ORDER)
        loader.look_ahead = 1
        list(steps_in_groups(counter, iter(loader), 1, 1))

    assert starts_needed(cluster, name, work) == 5
    assert untrained(cluster, name) == [BAD]


def test_workers_halve_each_others_batches(cluster, name, tmp_path):
    keys = list(range(1, 20_481))
    sizes = []

    def work(worker):
        def loss(batch):
            sizes.append(len(batch))
            if 700 in batch["key"] or 9000 in batch["key"]:
                raise RecordError
            return -counter.table(batch["key"]).sum() * 1024 / len(batch)

        for _ in range(5):
            options = {"worker": worker, "checkpoints": tmp_path, "staleness_correction": False}
            with suppress(RecordError), cluster.job(name, **options) as job:
                counter = Counter(job)
                options = {"batch_size": 1024, "shuffle": False}
                return job.fit(counter, {"key": keys}, SCHEMA, loss=loss, **options)
        pytest.fail("the worker does not get past the records")

    with ThreadPoolExecutor() as pool:
        list(pool.map(work, range(2)))
    with cluster.open(name) as job:
        expected = [int(key not in (700, 9000)) for key in keys]
        assert counts(job, keys) == pytest.approx(expected, abs=1e-4)
    assert len(sizes) <= 20 + 2 * 60


@pytest.mark.parametrize("stop", [KeyboardInterrupt, SystemExit])
def test_stops_do_not_count(cluster, name, file, stop):
    for _ in range(5):
        with suppress(stop), cluster.job(name) as job:
            Counter(job)
            for batch in job.loader(file, SCHEMA, **ORDER):
                assert len(batch) == 8
                raise stop(143)


@pytest.mark.parametrize("rows", [6, 40])
def test_a_model_that_always_fails_loses_no_record(cluster, name, rows):
    data = {"key": list(KEYS[:rows])}
    for _ in range(2):
        with pytest.raises(NonFiniteError) as failure, cluster.job(name) as job:
            counter = Counter(job)
            job.fit(counter, data, SCHEMA, loss=nan_loss(counter, KEYS), **ORDER)
    assert isinstance(failure.value.__cause__, DataError)
    with cluster.job(name) as job:
        counter = Counter(job)
        job.fit(counter, data, SCHEMA, loss=nan_loss(counter, []), **ORDER)
        assert counts(job, data["key"]) == pytest.approx([1] * rows)


@pytest.mark.full
def test_a_first_task_of_one_bad_record_is_skipped(cluster, name, tmp_path):
    (tmp_path / "events").mkdir()

    def work(job):
        counter = Counter(job)
        for batch in job.loader(downpour.Stream(tmp_path / "events", follow=False), SCHEMA, 8):
            counter.push(checked(batch["key"]))

    pd.DataFrame({"key": [BAD]}).to_parquet(tmp_path / "events/0.parquet")
    with pytest.raises(RecordError), cluster.job(name) as job:
        work(job)
    others = [key for key in KEYS if key != BAD]
    pd.DataFrame({"key": others}).to_parquet(tmp_path / "events/1.parquet")
    assert starts_needed(cluster, name, work) == 4
    assert untrained(cluster, name) == [BAD]


@pytest.mark.full
def test_a_fresh_job_inherits_no_failures(cluster, name, file, tmp_path):
    location = tmp_path / "checkpoints"
    location.mkdir()
    for _ in range(4):
        with pytest.raises(RecordError), cluster.job(name, checkpoints=location) as job:
            counter = Counter(job)
            for batch in job.loader(file, SCHEMA, **ORDER):
                counter.push(checked(batch["key"]))
    with cluster.job(name, shards=1, checkpoints=location, fresh=True) as job:
        counter = Counter(job)
        for batch in job.loader(file, SCHEMA, **ORDER):
            counter.push(batch["key"])
    assert untrained(cluster, name) == []


def test_the_other_member_of_a_round_keeps_its_batches(cluster, job, file):
    def work(own):
        counter = Counter(own)
        for batch in own.loader(file, SCHEMA, batch_size=1, shuffle=False):
            counter.optimizer.zero_grad()
            nan_loss(counter)(batch).backward()
            counter.optimizer.step()

    def member(index):
        for _ in range(9):
            options = {"worker": index, "workers": 2, "round_timeout": 60}
            with suppress(NonFiniteError), cluster.job(job.name, **options) as own:
                return work(own)
        pytest.fail("the job does not get past the record")

    job.consistency = "sync"
    job.close()
    with ThreadPoolExecutor(2) as pool:
        list(pool.map(member, range(2)))
    with cluster.open(job.name) as opened:
        trained = dict(zip(KEYS, counts(opened, KEYS), strict=True))
    assert [key for key, count in trained.items() if not count] == [BAD]


DIES_WITH_ITS_CLUSTER = """
import os, signal, sys
import torch
import downpour

def work():
    with downpour.connect() as cluster:
        with cluster.job("shop", shards=1, checkpoints=sys.argv[2]) as job:
            table = downpour.nn.Embedding("key", 1, init=downpour.init.Constant(0.0))
            optimizer = job.optimizer(table, sparse=downpour.optim.SGD(lr=1.0))
            schema = {"dim": 1, "key": [{"column": "key", "raw": True}]}
            for batch in job.loader(sys.argv[1], schema, 8, shuffle=False):
                if 19 in batch["key"]:
                    os.killpg(0, signal.SIGKILL)
                table(batch["key"]).sum().neg().backward()
                optimizer.step()
            print(job.table("key").read(range(1, 41))[:, 0].tolist(), flush=True)

# The starts share their imports.
torch.optim.SGD([torch.zeros(1)])
for start in range(5):
    if not (child := os.fork()):
        os.setsid()
        work()
        os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == (-9 if start < 4 else 0)
"""


@pytest.mark.full
def test_attempts_outlive_a_cluster_that_dies_too(file, tmp_path):
    location = tmp_path / "checkpoints"
    command = [sys.executable, "-c", DIES_WITH_ITS_CLUSTER, file, location]
    result = subprocess.run(command, check=True, stdout=subprocess.PIPE, timeout=240)
    assert json.loads(result.stdout) == [int(key != BAD) for key in KEYS]
    assert not list(location.glob(".attempts-*"))
