"""What a loader trains after a worker has left it."""

import collections
import contextlib
import itertools
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Counter,
    counts,
    doomed,
    save_unevenly,
    steps_in_groups,
    wait_until,
)
from support import DIM, INIT, SCHEMA, Net, loss_of, train, write_clicks

import downpour

ROWS = list(range(400))
BATCH = 40
#: Each record has a key of its own, whose row counts its updates.
RECORDS = {"key": list(KEYS)}
KEY_SCHEMA = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
ONCE = [1] * len(KEYS)


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", len(ROWS))


def rows_of(batch):
    return [int(row) for row in batch.numbers[:, 0]]


def count_all(job):
    counter = Counter(job)
    for batch in job.loader(RECORDS, KEY_SCHEMA, 4):
        counter.push(batch["key"])


def undeclared_one_ahead(batches):
    """Fetches batch n + 1 before it yields batch n, as Lightning does."""
    return (batch for batch, _ in itertools.pairwise(itertools.chain(batches, [None])))


def one_ahead(loader):
    loader.look_ahead = 1
    return undeclared_one_ahead(loader)


def in_groups(loader):
    """Fetches four batches at once, as the Transformers Trainer does for one step."""
    batches = iter(loader)
    while group := list(itertools.islice(batches, 4)):
        yield from group


def run(cluster, job, data, *, fail_at=None, wrap=iter, accumulate=1, epochs=1, batch_size=BATCH):
    """Runs a worker that fails before the batch `fail_at`. Returns the rows that it pushed."""
    pushed = []
    accumulated = []
    with contextlib.suppress(MemoryError), cluster.job(job.name, worker=1, fresh=False) as worker:
        model = Net()
        optimizer = worker.optimizer(model)
        # This reference keeps the loop open while the worker leaves the job.
        batches = wrap(worker.loader(data, SCHEMA, batch_size, epochs=epochs))
        for index, batch in enumerate(batches):
            if index == fail_at:
                raise MemoryError
            loss_of(model, batch).backward()
            accumulated += rows_of(batch)
            if (index + 1) % accumulate == 0:
                optimizer.step()
                optimizer.zero_grad()
                pushed += accumulated
                accumulated.clear()
    return pushed


@pytest.mark.parametrize("mode", ["async", "sync", "hybrid"])
def test_a_stop_inside_a_task_repeats_no_row(cluster, job, clicks, mode):
    job.consistency = mode
    rows = run(cluster, job, clicks, wrap=lambda loader: itertools.islice(loader, 1))
    rows += run(cluster, job, clicks, fail_at=3)
    assert sorted(rows + run(cluster, job, clicks)) == ROWS


def test_a_long_accumulation_returns_all_its_batches(cluster, job, clicks):
    options = {"batch_size": 1, "epochs": 2}
    assert run(cluster, job, clicks, accumulate=1000, fail_at=len(ROWS) + 1, **options) == []
    assert sorted(run(cluster, job, clicks, accumulate=100, **options)) == sorted(ROWS * 2)


def test_accumulated_batches_count_only_with_their_step(cluster, job, clicks):
    rows = run(cluster, job, clicks, fail_at=7, accumulate=4)
    assert sorted(rows + run(cluster, job, clicks)) == ROWS


def test_batches_without_a_step_count_when_the_loop_ends(cluster, job, clicks):
    assert len(run(cluster, job, clicks, accumulate=4)) == 8 * BATCH
    assert run(cluster, job, clicks) == []


@pytest.mark.parametrize("fail_at", [2, 9, None])
def test_fetching_ahead_loses_no_batch(cluster, job, clicks, fail_at):
    rows = run(cluster, job, clicks, fail_at=fail_at, wrap=one_ahead)
    assert sorted(rows + run(cluster, job, clicks, wrap=one_ahead)) == ROWS


@pytest.mark.parametrize("accumulate", [1, 4])
@pytest.mark.parametrize("batch_size", [BATCH, len(ROWS)])
def test_undeclared_look_ahead_fails_and_loses_no_batch(
    cluster, job, clicks, accumulate, batch_size
):
    # With the larger size, the first epoch has to end before the program gets its second batch.
    options = {"epochs": 3, "batch_size": batch_size}
    with pytest.raises(downpour.UsageError, match=r"loader\.look_ahead"):
        run(cluster, job, clicks, wrap=undeclared_one_ahead, accumulate=accumulate, **options)
    assert sorted(run(cluster, job, clicks, **options)) == sorted(3 * ROWS)


@pytest.mark.parametrize("fail_at", [5, 9])
def test_fetching_groups_loses_and_repeats_no_batch(cluster, job, clicks, fail_at):
    rows = run(cluster, job, clicks, fail_at=fail_at, wrap=in_groups, accumulate=4)
    assert sorted(rows + run(cluster, job, clicks)) == ROWS


def test_collecting_all_batches_first_loses_none(cluster, job, clicks):
    with pytest.raises(downpour.UsageError, match=r"loader\.look_ahead"):
        run(cluster, job, clicks, wrap=list)
    assert sorted(run(cluster, job, clicks)) == ROWS


def test_a_trial_pass_does_not_hide_fetching_ahead(job, clicks):
    model = Net()
    optimizer = job.optimizer(model)
    batches = iter(job.loader(clicks, SCHEMA, BATCH))
    first = next(batches)
    model(first)
    next(batches)
    with pytest.raises(downpour.UsageError, match=r"loader\.look_ahead"):
        train(model, optimizer, [first])


def count_with(counter, batch, shift=0):
    return counter.table(batch["key"] + shift).sum().neg()


def forward_trial(counter, batches):
    first = next(batches)
    count_with(counter, first)
    next(batches)
    return first


def discarded_trial(counter, batches):
    first = next(batches)
    count_with(counter, first).backward()
    next(batches)
    counter.zero_grad()
    return first


def trials_of_both(counter, batches):
    first = next(batches)
    count_with(counter, first)
    count_with(counter, next(batches))
    return first


@pytest.mark.parametrize("fetch_two", [forward_trial, discarded_trial, trials_of_both])
def test_a_trial_with_changed_keys_loses_no_batch(cluster, job, fetch_two):
    with cluster.job(job.name, worker=1) as worker:
        counter = Counter(worker)
        batches = iter(worker.loader(RECORDS, KEY_SCHEMA, 4))
        count_with(counter, fetch_two(counter, batches), shift=100).backward()
        with pytest.raises(downpour.UsageError, match=r"loader\.look_ahead"):
            counter.optimizer.step()
    count_all(job)
    assert counts(job) == ONCE


def test_summed_losses_need_no_declaration(job):
    counter = Counter(job)
    losses = []
    for batch in job.loader(RECORDS, KEY_SCHEMA, 4):
        losses.append(count_with(counter, batch))
        if len(losses) == 2:
            counter.optimizer.zero_grad()
            sum(losses).backward()
            counter.optimizer.step()
            losses.clear()
    assert counts(job) == ONCE


def test_an_overflow_is_not_fetching_ahead(job):
    counter = Counter(job)
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0, backoff_factor=0.5)
    for index, batch in enumerate(job.loader(RECORDS, KEY_SCHEMA, 4)):
        counter.optimizer.zero_grad()
        loss = count_with(counter, batch, shift=100)
        scaler.scale(loss * (torch.inf if index == 1 else 1)).backward()
        scaler.step(counter.optimizer)
        scaler.update()
    assert sorted(counts(job, [key + 100 for key in KEYS])) == [0] * 4 + [1] * 12


def test_collected_batches_return_to_a_job_that_stays_open(cluster, job, clicks):
    model = Net()
    optimizer = job.optimizer(model)
    batches = list(job.loader(clicks, SCHEMA, BATCH))
    with pytest.raises(downpour.UsageError, match=r"loader\.look_ahead"):
        train(model, optimizer, batches)
    assert sorted(run(cluster, job, clicks)) == ROWS
    train(model, optimizer)


def test_skipping_with_other_keys_needs_a_declaration(job, clicks):
    table = downpour.nn.Embedding("t", DIM, init=INIT)
    optimizer = job.optimizer(table)
    loader = job.loader(clicks, SCHEMA, BATCH)

    def train_every_other():
        for _ in itertools.islice(loader, 1, None, 2):
            table([[1, 2, 3]]).sum().backward()
            optimizer.step()

    with pytest.raises(downpour.UsageError, match="or to 0 if it only skips"):
        train_every_other()
    loader.look_ahead = 0
    train_every_other()


@pytest.mark.parametrize(("fail_at", "loop"), [(11, {"accumulate": 4}), (9, {"wrap": one_ahead})])
def test_a_failure_between_epochs_loses_no_batch(cluster, job, clicks, fail_at, loop):
    rows = run(cluster, job, clicks, epochs=2, fail_at=fail_at, **loop)
    assert sorted(rows + run(cluster, job, clicks, epochs=2)) == sorted(2 * ROWS)


KILLED_BEFORE_ITS_FIRST_STEP = f"""
import os, sys, downpour
job = downpour.connect(sys.argv[1]).job({JOB!r})
job.optimizer(downpour.nn.Embedding("t", {DIM}, init=downpour.init.{INIT!r}))
for batch in job.loader(sys.argv[2], {SCHEMA!r}, {BATCH}, epochs=2):
    if batch.epoch == 1:
        os.kill(os.getpid(), 9)
"""


def test_a_kill_between_epochs_loses_no_batch(clicks, tmp_path):
    with Cluster(tmp_path, coordinator_flags=["--session-timeout-ms=5000"]) as cluster:
        job = cluster.job(worker=2)
        command = [sys.executable, "-c", KILLED_BEFORE_ITS_FIRST_STEP, cluster.address, clicks]
        assert subprocess.run(command).returncode == -9
        assert sorted(run(cluster.connection, job, clicks, epochs=2)) == sorted(2 * ROWS)


def hold_the_last_batch(job, look_ahead):
    """Trains all batches but the last, which is fetched ahead or waits for its step."""
    counter = Counter(job)
    loader = job.loader(RECORDS, KEY_SCHEMA, 4)
    loader.look_ahead = look_ahead
    batches = undeclared_one_ahead(loader) if look_ahead else loader
    for index, batch in enumerate(batches):
        count_with(counter, batch).backward()
        if index < 3:
            counter.optimizer.step()
    return counter


KILLED_AFTER_ITS_LOOP = f"""
import os, sys, downpour, test_tasks
job = downpour.connect(sys.argv[1]).job({JOB!r}, shards=2)
test_tasks.hold_the_last_batch(job, 1)
os.kill(os.getpid(), 9)
"""


@pytest.mark.full
def test_a_restart_trains_what_a_killed_worker_held(tmp_path):
    with Cluster(tmp_path, coordinator_flags=["--session-timeout-ms=5000"]) as cluster:
        job = cluster.job(worker=2)
        command = [sys.executable, "-c", KILLED_AFTER_ITS_LOOP, cluster.address]
        assert subprocess.run(command, cwd=Path(__file__).parent).returncode == -9
        count_all(job)
        assert counts(job) == ONCE


def test_batches_that_outlast_the_loop_return_without_a_step(tmp_path):
    with Cluster(tmp_path) as cluster:
        for look_ahead, has_next_loop in [(None, False), (1, False), (None, True)]:
            job = cluster.job(fresh=True)
            hold_the_last_batch(job, look_ahead)
            with contextlib.ExitStack() as stack:
                if has_next_loop:
                    next(stack.enter_context(doomed(job.loader(RECORDS, KEY_SCHEMA, 4))))
                cluster.evict_workers()
            cluster.leave()
            job = cluster.job()
            for _ in range(1 + has_next_loop):
                count_all(job)
            assert counts(job) == [1 + has_next_loop] * len(KEYS)
            cluster.leave()


@pytest.mark.parametrize(("look_ahead", "steps"), [(None, True), (1, True), (1, False)])
def test_closing_trains_held_batches_once(cluster, job, look_ahead, steps):
    with cluster.job(job.name, worker=1) as worker:
        counter = hold_the_last_batch(worker, look_ahead)
        if steps:
            counter.optimizer.step()
    count_all(job)
    assert counts(job) == ONCE


def test_skipping_the_last_batches_finishes_the_data(cluster, job):
    with cluster.job(job.name, worker=1) as worker:
        counter = Counter(worker)
        for index, batch in enumerate(worker.loader(RECORDS, KEY_SCHEMA, 4)):
            if index < 2:
                counter.push(batch["key"])
    count_all(job)
    assert sorted(counts(job)) == [0] * 8 + [1] * 8


def test_workers_that_hold_batches_may_wait_for_each_other(cluster, job):
    keys = list(range(1, 8193))
    has_batch = threading.Barrier(2, timeout=60)
    has_ended = threading.Barrier(2, timeout=60)

    def work(worker):
        counter = Counter(worker)
        for index, batch in enumerate(worker.loader({"key": keys}, KEY_SCHEMA, 64)):
            count_with(counter, batch).backward()
            if index == 0:
                has_batch.wait()
        has_ended.wait()
        counter.optimizer.step()

    with cluster.job(job.name, worker=1) as other, ThreadPoolExecutor() as pool:
        list(pool.map(work, [job, other]))
    assert counts(job, keys) == [1] * len(keys)


@pytest.mark.parametrize("ending", ["step", "failure", "nothing"])
def test_other_data_waits_for_the_batches_that_a_worker_holds(cluster, job, caplog, ending):
    with (
        cluster.job(job.name, worker=2, round_timeout=0.1 if ending == "nothing" else 60) as other,
        ThreadPoolExecutor() as pool,
    ):
        own = Counter(other)

        def move_on():
            for batch in other.loader(RECORDS, KEY_SCHEMA, 4, seed=1):
                own.push(batch["key"])

        with contextlib.suppress(MemoryError), cluster.job(job.name, worker=1) as worker:
            counter = hold_the_last_batch(worker, 1)
            with caplog.at_level("INFO", "downpour"):
                moving = pool.submit(move_on)
                wait_until(lambda: "holds batches of the previous data" in caplog.text)
            if ending == "failure":
                raise MemoryError
            if ending == "nothing":
                with pytest.raises(downpour.UsageError, match="still holds batches"):
                    moving.result()
            counter.optimizer.step()
        if ending == "step":
            moving.result()
        elif ending == "failure":
            with pytest.raises(downpour.UsageError, match="a worker has left before"):
                moving.result()
            count_all(job)
    assert counts(job) == [1 + (ending == "step")] * len(KEYS)


def test_workers_may_skip_their_last_batches_before_other_data(cluster, job):
    keys = list(range(1, 8193))
    has_batch = threading.Barrier(2, timeout=60)

    def work(worker):
        counter = Counter(worker)
        for index, batch in enumerate(worker.loader({"key": keys}, KEY_SCHEMA, 64)):
            count_with(counter, batch).backward()
            if index == 0:
                has_batch.wait()
        counter.optimizer.zero_grad()
        for batch in worker.loader({"key": keys}, KEY_SCHEMA, 64, seed=1):
            count_with(counter, batch).backward()
        counter.optimizer.step()

    with cluster.job(job.name, worker=1) as other, ThreadPoolExecutor() as pool:
        list(pool.map(work, [job, other]))
    assert counts(job, keys) == [1] * len(keys)


@pytest.mark.parametrize("next_loop", ["loader", "prefetch"])
@pytest.mark.parametrize("look_ahead", [None, 1])
def test_other_data_needs_the_last_step_first(cluster, job, look_ahead, next_loop):
    with (
        pytest.raises(downpour.UsageError, match="have had no step"),
        cluster.job(job.name, worker=1) as worker,
    ):
        hold_the_last_batch(worker, look_ahead)
        if next_loop == "loader":
            next(iter(worker.loader(RECORDS, KEY_SCHEMA, 4, seed=1)))
        else:
            next(iter(worker.prefetch([torch.tensor([1])], lambda keys: {"t": keys})))
    assert sum(counts(job)) == 12
    count_all(job)
    assert counts(job) == ONCE


def test_a_refused_loop_starts_after_the_last_step(job):
    counter = hold_the_last_batch(job, None)
    other = job.loader(RECORDS, KEY_SCHEMA, 4, seed=1)
    with pytest.raises(downpour.UsageError, match="have had no step"):
        list(other)
    counter.optimizer.step()
    for batch in other:
        counter.push(batch["key"])
    assert counts(job) == [2] * len(KEYS)


class Totals(torch.nn.Module):
    """Counts the samples in the rows of their keys, and in each of many dense blocks."""

    def __init__(self, job, is_owned):
        super().__init__()
        self.rows = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
        self.total = torch.nn.Parameter(torch.zeros(300_000))
        rule = downpour.optim.SGD(lr=1.0)
        dense = torch.optim.SGD([self.total], lr=1.0) if is_owned else rule
        self.optimizer = job.optimizer(self, rule, dense)

    def table(self, keys):
        return self.rows(keys).sum() + len(keys) * self.total.sum()


@pytest.mark.parametrize(
    ("look_ahead", "group", "mode", "is_owned"),
    [
        (0, 2, "async", False),
        (1, 3, "async", True),
        pytest.param(0, 4, "hybrid", False, marks=pytest.mark.full),
        pytest.param(0, 2, "sync", False, marks=pytest.mark.full),
        pytest.param(0, 1, "async", False, marks=pytest.mark.full),
    ],
)
def test_regrouping_a_cut_off_step_counts_each_sample_once(
    tmp_path, look_ahead, group, mode, is_owned
):
    # Some keys are in one record, and the others in several batches.
    keys = [*range(100, 132), *[1, 2, 3, 4, 5, 6, 7, 8] * 4]
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:

        def start():
            job = cluster.job(location, shards=3, consistency=mode, staleness_correction=False)
            model = Totals(job, is_owned)
            return job, model, job.loader({"key": keys}, KEY_SCHEMA | {"dim": 1}, 16)

        job, model, loader = start()
        with doomed(loader) as batches:
            steps = steps_in_groups(model, [next(batches)], 0, 1)
            save_unevenly(cluster, location, lambda: (next(steps), counts(job)))
            cluster.evict_workers()
        cluster.leave()
        cluster.psctl("checkpoint", "restore", location, JOB, "--replace", "-y")
        job, model, loader = start()
        assert 0 < sum(counts(job, sorted(set(keys)))) < 16
        loader.look_ahead = look_ahead
        for _ in steps_in_groups(model, loader, look_ahead, group):
            model.total.grad = None
        expected = collections.Counter(keys)
        assert counts(job, list(expected)) == pytest.approx(list(expected.values()), abs=1e-4)
        job.refresh()
        assert [float(end) for end in model.total.detach().aminmax()] == pytest.approx([64, 64])
        assert job.progress == 64


@pytest.mark.parametrize(("look_ahead", "group"), [(0, 2), (None, 2), (1, 1)])
def test_backup_workers_refuse_a_step_for_earlier_batches(cluster, job, look_ahead, group):
    job.consistency = "sync(1)"
    with (
        pytest.raises(downpour.UsageError, match="without backup workers"),
        cluster.job(job.name, worker=1) as worker,
    ):
        loader = worker.loader(RECORDS, KEY_SCHEMA, 4)
        loader.look_ahead = look_ahead
        list(steps_in_groups(Counter(worker), loader, look_ahead or 0, group))
    count_all(job)
    assert counts(job) == ONCE


def test_backup_workers_allow_skipped_batches(job):
    job.consistency = "sync(1)"
    counter = Counter(job)
    for batch in itertools.islice(job.loader(RECORDS, KEY_SCHEMA, 4), 1, None, 2):
        counter.push(batch["key"])
    assert sum(counts(job)) == len(KEYS) // 2


def test_a_step_that_misses_some_shards_is_not_repeated(tmp_path):
    with Cluster(tmp_path) as cluster:
        job = cluster.connection.job(JOB, shards=16)
        counter = Counter(job)
        with doomed(job.loader(RECORDS, KEY_SCHEMA, 2)) as batches:
            counter.push(next(batches)["key"])
            assert sum(counts(job)) == 2
            cluster.evict_workers()
        with contextlib.suppress(downpour.DownpourError):
            job.close()
        job = cluster.job(worker=1)
        list(steps_in_groups(Counter(job), job.loader(RECORDS, KEY_SCHEMA, 1), 0, 4))
        assert counts(job) == ONCE


def test_a_fault_repeats_no_record_of_any_loop(tmp_path):
    loops = [("async", 0, 3, 2), ("async", 2, 1, 1), ("sync", 0, 1, 1), ("hybrid", 1, 2, 3)]
    with Cluster(tmp_path) as cluster:

        def start(mode, look_ahead, **options):
            job = cluster.job(**options)
            job.consistency = mode
            counter = Counter(job)
            loader = job.loader(RECORDS, KEY_SCHEMA, 2)
            loader.look_ahead = look_ahead
            return job, counter, loader

        for mode, look_ahead, group, next_group in loops:
            job, counter, loader = start(mode, look_ahead, fresh=True)
            with doomed(loader) as batches:
                next(steps_in_groups(counter, batches, look_ahead, group))
                assert sum(counts(job)) == 2 * group
                cluster.evict_workers()
            cluster.leave()
            job, counter, loader = start(mode, look_ahead)
            list(steps_in_groups(counter, loader, look_ahead, next_group))
            assert counts(job) == ONCE, mode
            cluster.leave()


def test_skipping_the_first_batches_is_not_fetching_ahead(cluster, job, clicks):
    run(cluster, job, clicks, fail_at=3, wrap=lambda loader: itertools.islice(loader, 2, None))
    assert len(run(cluster, job, clicks)) == len(ROWS) - 5 * BATCH


def test_a_run_keeps_the_files_that_it_started_with(cluster, job, clicks, caplog):
    rows = run(cluster, job, clicks.parent, fail_at=4)
    write_clicks(clicks.with_name("added.parquet"), 80)
    assert sorted(rows + run(cluster, job, clicks.parent)) == ROWS
    assert "not reading 1 new file" in caplog.text
    assert len(run(cluster, job, clicks.parent)) == len(ROWS) + 80


@pytest.mark.parametrize("state", ["unfinished", "finished", "left"])
def test_a_corrected_file_is_not_taken_for_the_trained_one(cluster, job, tmp_path, state):
    def program(path, steps=None):
        with cluster.job(job.name, worker=1, fresh=False) as worker:
            counter = Counter(worker)
            with contextlib.closing(iter(worker.loader(path, KEY_SCHEMA, 8192))) as batches:
                for batch in itertools.islice(batches, steps):
                    counter.push(batch["key"])
            if state == "left":
                list(worker.loader(RECORDS, KEY_SCHEMA, 16))
            return worker.progress

    paths = [tmp_path / name / "a.csv" for name in ("first", "copy")]
    for path in paths:
        path.parent.mkdir()
        path.write_text("key\n" + "1\n" * 20_000)
    program(paths[0], 1 if state == "unfinished" else None)
    paths[0].write_text("key\n" + "1\n" * 10_000 + "2\n" + "1\n" * 9_999)
    with pytest.raises(downpour.UsageError, match="has been written again"):
        program(paths[0])
    assert program(paths[1]) == 20_000


@pytest.mark.parametrize("later", ["files", pytest.param("stream", marks=pytest.mark.full)])
@pytest.mark.parametrize("change", ["grow", "roll", "rewrite", "correct", "overwrite", "delete"])
def test_a_restart_does_not_skip_rewritten_data(cluster, job, tmp_path, change, later):
    history, events = tmp_path / "history", tmp_path / "events"

    def write(path, keys):
        path.parent.mkdir(exist_ok=True)
        path.write_text("key\n" + "".join(f"{key}\n" for key in keys))
        os.utime(path, (1000, 1000 + sum(keys)))

    def program():
        with cluster.job(job.name, worker=1, fresh=False) as worker:
            counter = Counter(worker)
            for batch in worker.loader(history, KEY_SCHEMA, 8192):
                counter.push(batch["key"])
            data = downpour.Stream(events, max_delay="20ms") if later == "stream" else events
            with contextlib.closing(iter(worker.loader(data, KEY_SCHEMA, 1))) as batches:
                for batch in itertools.islice(batches, 40):
                    counter.push(batch["key"])

    write(history / "a.csv", [1] * 20_000)
    write(history / "b.csv", [2])
    write(events / "e.csv", range(100, 180))
    program()
    if change in ("roll", "overwrite", "delete"):
        (history / "b.csv").unlink()
    if change in ("overwrite", "delete"):
        (history / "a.csv").unlink()
    if change == "correct":
        write(history / "a.csv", [1] * 10_000 + [3] + [1] * 9_999)
    elif change != "delete":
        write(history / ("b.csv" if change == "rewrite" else "c.csv"), [3])
    if change in ("rewrite", "correct") or (change, later) == ("overwrite", "files"):
        with pytest.raises(downpour.UsageError, match="since the job trained on it"):
            program()
        history.rename(tmp_path / "aside")
    program()
    assert counts(job, [1, 2, 3, *range(100, 180)]) == [20_000, 1, 0] + [1] * 80


@pytest.mark.parametrize("failures", [1, 2])
def test_a_run_that_fails_before_its_first_step_is_not_skipped(cluster, job, tmp_path, failures):
    history, events = tmp_path / "history", tmp_path / "events.csv"
    history.mkdir()
    events.write_text("key\n9\n")

    def program(fails=False):
        options = {"worker": 1, "fresh": False}
        with contextlib.suppress(ZeroDivisionError), cluster.job(job.name, **options) as worker:
            counter = Counter(worker)
            for data in (history, events):
                for batch in worker.loader(data, KEY_SCHEMA, 8):
                    if fails and data is events:
                        raise ZeroDivisionError
                    counter.push(batch["key"])

    for day in range(failures + 1):
        (history / f"{day}.csv").write_text(f"key\n{day}\n")
        program(fails=day < failures)
    assert counts(job, [failures, 9]) == [1, 1]
    program()
    assert counts(job, [failures, 9]) == [1, 1]


def test_an_unfinished_write_stops_only_a_new_run(cluster, job, clicks):
    rows = run(cluster, job, clicks.parent, fail_at=4)
    write_clicks(clicks.with_name("added.parquet"), 80)
    clicks.with_name("_temporary").mkdir()
    assert sorted(rows + run(cluster, job, clicks.parent)) == ROWS
    with pytest.raises(downpour.DataError, match="is running or has failed"):
        run(cluster, job, clicks.parent)


def test_an_epoch_may_end_at_its_known_length(job, clicks, caplog):
    model = Net()
    optimizer = job.optimizer(model)
    loader = job.loader(clicks, SCHEMA, BATCH)
    for epoch in range(3):
        rows = []
        for batch in itertools.islice(loader, len(ROWS) // BATCH):
            train(model, optimizer, [batch])
            assert batch.epoch == epoch
            rows += rows_of(batch)
        assert sorted(rows) == ROWS
    assert "yields nothing" not in caplog.text


def test_a_loader_stays_empty_if_others_finished_its_epoch(cluster, job, clicks):
    model = Net()
    loader = job.loader(clicks, SCHEMA, BATCH)
    train(model, job.optimizer(model), itertools.islice(loader, 2))
    assert len(run(cluster, job, clicks)) == len(ROWS) - 2 * BATCH
    assert list(loader) == []
