"""An evaluation scores one version of the model, whatever the other workers do meanwhile."""

import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pandas as pd
import pytest
import torch
from clusters import KEYS, Counter, counts, wait_until
from support import in_two_workers, psctl
from test_streams import Folder

import downpour

SCHEMA = {
    "dim": 2,
    "key": [{"column": "key", "table": "t", "raw": True}],
    "label": [{"column": "count", "objective": "regression"}],
}


class Scorer(Counter):
    """A counter that is not attached when it is made."""

    def __init__(self):
        super().__init__(None)

    def attach(self, job, rule):
        pass


def day(number):
    """Returns rows whose keys no other day has. A model that has not trained them has no error."""
    return {"key": [1000 * number + key for key in KEYS] * 4, "count": [0.0] * 4 * len(KEYS)}


def evaluate(job, data, on_batch=lambda: None):
    """Returns the report, and the counts that the model has shown."""
    seen = set()

    def predict(batch):
        on_batch()
        scores = job.model(batch["key"])
        seen.update(scores.tolist())
        return scores

    return job.evaluate(data, SCHEMA, predict, batch_size=2), seen


def train(job, counter, data, **options):
    for batch in job.loader(data, SCHEMA, len(KEYS), allow_unlearnable=True, **options):
        counter.push(batch["key"])


@pytest.mark.parametrize(
    ("mode", "loop"), [("async", "own"), ("async", "prefetch"), ("sync", "own")]
)
def test_training_waits_for_an_evaluation_and_goes_on(cluster, job, mode, loop):
    job.consistency = mode
    counter = Counter(job)
    has_ended = threading.Event()

    def work():
        batches = iter(has_ended.is_set, True)
        if loop == "prefetch":
            batches = job.prefetch(batches, lambda batch: {"t": torch.tensor(KEYS)})
        for _ in batches:
            counter.push()

    with ThreadPoolExecutor(1) as pool, cluster.open(job.name) as evaluator:
        evaluator.attach(Scorer())
        training = pool.submit(work)
        try:
            count = 0
            versions = set()
            for _ in range(2):
                wait_until(lambda count=count: training.done() or min(counts(evaluator)) > count)
                report, [count] = evaluate(evaluator, day(0))
                assert report["version"].startswith(f"step-{count:.0f}-")
                versions.add(report["version"])
        finally:
            has_ended.set()
        training.result()
    assert len(versions) == 2


def test_the_version_changes_only_with_the_model(cluster, job, tmp_path):
    counter = Counter(job)
    first, _ = evaluate(job, day(0))
    assert evaluate(job, day(1))[0]["version"] == first["version"]
    counter.push()
    assert evaluate(job, day(0))[0]["version"] != first["version"]
    name = job.save(tmp_path)
    with cluster.open(job.name, checkpoint=tmp_path) as saved:
        saved.attach(Scorer())
        assert evaluate(saved, day(0))[0]["version"] == name


def test_a_model_that_changes_under_an_evaluation_raises(cluster, job):
    counter = Counter(job)
    with pytest.raises(downpour.UsageError, match="has changed during the evaluation"):
        evaluate(job, day(0), lambda: job.table("t").write([999], [[1.0, 1.0]]))
    with cluster.job(job.name, worker=1) as other:
        Counter(other).push()
    counter.push()
    assert counts(job) == [2] * len(KEYS)


def test_a_lost_evaluator_does_not_stop_the_job(cluster, job):
    counter = Counter(job)

    def die():
        psctl(cluster, "worker", "evict", "worker-1", "--job", job.name, "--yes")
        with torch.enable_grad():
            counter.push()
        raise MemoryError

    with pytest.raises(MemoryError), cluster.job(job.name, worker=1) as other:
        Counter(other)
        evaluate(other, day(0), die)
    assert counts(job) == [1] * len(KEYS)


@pytest.mark.parametrize("is_same_data", [False, True], ids=["days", "epochs"])
def test_the_chief_evaluates_before_the_next_loop_trains(cluster, job, is_same_data):
    def work(job, barrier):
        counter = Counter(job)
        barrier.wait()
        seen = []
        for number in range(3):
            data = day(0 if is_same_data else number)
            if number > 0:
                barrier.wait()
            if number > 0 and job.is_chief:
                # This gives the other worker a head start, in which it could train the whole day.
                psctl(cluster, "status")
                seen.append(evaluate(job, data)[1])
            train(job, counter, data)
        return seen

    seen, _ = in_two_workers(cluster, job, work)
    assert seen == ([{4}, {8}] if is_same_data else [{0}, {0}])


def test_the_chief_evaluates_before_the_next_pass_over_a_stream(cluster, job, tmp_path):
    folder = Folder(tmp_path / "stream")
    folder.add(**day(0))

    def work(job, barrier):
        counter = Counter(job)
        barrier.wait()
        train(job, counter, folder.new())
        results = []
        for number in range(1, 4):
            barrier.wait()
            if job.is_chief:
                folder.add(**day(number))
                psctl(cluster, "status")
                results.append(evaluate(job, day(number)))
            train(job, counter, folder.new())
        return results

    results, _ = in_two_workers(cluster, job, work)
    assert [seen for _, seen in results] == [{0}] * 3
    assert "already trained" not in str(results[1:])
    assert job.progress == 16 * len(KEYS)


def test_a_late_worker_does_not_read_on_in_a_stream(cluster, job, tmp_path, caplog):
    folder = Folder(tmp_path / "stream")
    counter = Counter(job)
    for number in range(2):
        folder.add(**day(number))
        train(job, counter, folder.new())
    folder.add(**day(2))
    with cluster.job(job.name, worker=1, workers=2) as late:
        late_counter = Counter(late)
        for _ in range(2):
            train(late, late_counter, folder.new())
    report, seen = evaluate(job, day(2))
    assert seen == {0} and "already trained" not in str(report)
    assert caplog.text.count("has already finished this loop") == 2
    # Without the number of workers, a first loop does not wait.
    with cluster.job(job.name, worker=1) as other:
        train(other, Counter(other), folder.new())
    report, seen = evaluate(job, day(2))
    assert seen == {4} and "already trained" in str(report["warnings"])


@pytest.mark.parametrize(
    ("has_trained", "timeout"), [(True, 0.5), pytest.param(False, 1800, marks=pytest.mark.full)]
)
def test_workers_wait_only_once_for_an_idle_chief(cluster, job, caplog, has_trained, timeout):
    counter = Counter(job)
    if has_trained:
        train(job, counter, day(0))
    with cluster.job(job.name, worker=1, round_timeout=timeout) as other:
        other_counter = Counter(other)
        for number in range(4):
            train(other, other_counter, day(number), seed=number)
    assert job.progress == 16 * len(KEYS)
    assert caplog.text.count("goes on without it") == 1
    assert "already trained" in str(evaluate(job, day(has_trained))[0]["warnings"])


@pytest.mark.parametrize("end", ["close", "evict"])
def test_workers_go_on_when_the_chief_ends(cluster, job, end):
    job.close()
    chief = cluster.job(job.name)
    train(chief, Counter(chief), day(0))
    with ThreadPoolExecutor(1) as pool, cluster.job(job.name, worker=1) as other:
        counter = Counter(other)
        train(other, counter, day(0))
        training = pool.submit(train, other, counter, day(1))
        psctl(cluster, "status")
        assert not training.done()
        with suppress(downpour.EvictedError), chief:
            if end == "evict":
                psctl(cluster, "worker", "evict", "worker-0", "--job", job.name, "--yes")
                training.result(20)
        training.result(20)
        assert other.progress == 8 * len(KEYS)


def test_workers_go_on_while_the_chief_waits_for_them(cluster, job):
    Counter(job)

    def work(other):
        with other:
            counter = Counter(other)
            for number in range(2):
                train(other, counter, day(number))

    with ThreadPoolExecutor(1) as pool:
        training = pool.submit(work, cluster.job(job.name, worker=1))
        job.wait_for_workers()
        training.result()
    assert job.progress == 8 * len(KEYS)


def test_a_late_chief_learns_that_its_data_was_trained(cluster, job):
    with cluster.job(job.name, worker=1) as other:
        train(other, Counter(other), day(0))
    counter = Counter(job)

    def warns(data):
        return "already trained" in str(evaluate(job, data)[0].get("warnings"))

    assert warns(day(0))
    report = job.evaluate(day(0), SCHEMA, lambda batch: counter(batch["key"]), slices="count")
    assert report["rmse"] is None and "already trained" in report["coverage"]["rmse"]["undefined"]
    assert report["slices"][0]["metrics"].get("rmse") is None
    assert not warns(day(1)) and evaluate(job, day(1))[0]["rmse"] == 0
    train(job, counter, day(0))
    assert not warns(day(0)) and evaluate(job, day(0))[0]["rmse"] == 4


@pytest.mark.parametrize("kind", ["folder", "delta"])
def test_files_that_a_stream_has_trained_get_no_metrics(cluster, job, tmp_path, kind):
    root = tmp_path / "stream"

    def add(number):
        rows = pd.DataFrame(day(number))
        if kind == "delta":
            write = pytest.importorskip("deltalake").write_deltalake
            write(root, rows.assign(day=number), mode="append", partition_by="day")
            return
        path = root / f"day={number}/0.parquet"
        path.parent.mkdir(parents=True)
        rows.to_parquet(path)
        os.utime(path, (1000, 1000 + number))

    def catch_up(worker, counter):
        train(worker, counter, downpour.Stream(root, follow=False, start="latest"))

    def errors(*days):
        return [evaluate(job, f"{root} where day = {number}")[0]["rmse"] for number in days]

    add(0)
    with cluster.job(job.name, worker=1) as earlier:
        counter = Counter(earlier)
        catch_up(earlier, counter)
        add(1)
        catch_up(earlier, counter)
    add(2)
    counter = Counter(job)
    assert errors(0, 1, 2) == [0, None, 0]
    catch_up(job, counter)
    assert errors(1, 2) == [4, 4], "a program may score its own training data"
    add(3)
    with cluster.job(job.name, worker=1, fresh=False) as other:
        catch_up(other, Counter(other))
    add(4)
    assert errors(3, 4) == [None, 0]


def test_trained_data_is_known_by_any_seed(cluster, job):
    with cluster.job(job.name, worker=1) as other:
        train(other, Counter(other), day(0), seed=7)
    counter = Counter(job)
    assert evaluate(job, day(0))[0]["rmse"] is None
    train(job, counter, day(0), seed=8)
    assert evaluate(job, day(0))[0]["rmse"] == 8
