"""Validation under loops that fetch batches before they train the earlier ones."""

import itertools
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from clusters import Counter, counts

import downpour

SCHEMA = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
STEPS = 5


def ahead(loader, count=1, prepare=lambda batch: batch):
    loader.look_ahead = count
    waiting = deque()
    for batch in loader:
        waiting.append(prepare(batch))
        if len(waiting) > count:
            yield waiting.popleft()
    yield from waiting


class Run:
    """Trains one row per step, so that the sum of the counts is the number of steps."""

    def __init__(self, job, goal="max", epochs=2, **options):
        self.job = job
        self.counter = Counter(job)
        self.validated_at = []
        options = {"monitor": f"steps:{goal}", "keep_best": True, **options}
        validation = downpour.Validation(self.evaluate, **options)
        data = {"key": list(range(1, STEPS + 1))}
        self.loader = job.loader(data, SCHEMA, 1, epochs=epochs, validation=validation)

    def steps(self):
        return sum(counts(self.job))

    def evaluate(self):
        self.validated_at.append(self.steps())
        return {"steps": self.validated_at[-1]}

    def train(self, wrap=ahead):
        for batch in wrap(self.loader):
            self.counter.push(batch["key"])
        return self


@pytest.fixture
def job(cluster, job, tmp_path):
    with cluster.job(job.name, checkpoints=tmp_path, fresh=False) as saved:
        yield saved


@pytest.mark.parametrize(
    ("wrap", "mode", "goal"),
    [
        (ahead, "async", "min"),
        (ahead, "sync", "max"),
        (partial(ahead, count=2), "async", "max"),
    ],
)
def test_each_validation_follows_its_epochs_last_step(job, wrap, mode, goal):
    job.consistency = mode
    run = Run(job, goal).train(wrap)
    assert run.validated_at == [STEPS, 2 * STEPS]
    assert run.steps() == run.loader.best["value"] == (STEPS if goal == "min" else 2 * STEPS)


def test_an_outer_loop_over_epochs_trains_each_row_once(job):
    Run(job, keep_best=False).train().train()
    assert counts(job)[:STEPS] == [4] * STEPS


def test_no_batch_is_repeated_without_a_best_model(job):
    run = Run(job, keep_best=False)
    assert len([run.counter.push(batch["key"]) for batch in ahead(run.loader)]) == 2 * STEPS
    assert (run.validated_at[0], run.steps()) == (STEPS, 2 * STEPS)


@pytest.mark.parametrize(("size", "best"), [(3, 9), (STEPS, 2 * STEPS)])
def test_fetching_whole_groups_ends_on_the_best_model(job, size, best):
    run = Run(job)
    run.loader.look_ahead = 0
    batches = iter(run.loader)
    while group := list(itertools.islice(batches, size)):
        for batch in group:
            run.counter.table(batch["key"]).sum().neg().backward()
        run.counter.optimizer.step()
    assert run.steps() == run.loader.best["value"] == best


@pytest.mark.parametrize("every", ["1epoch", "3steps"])
def test_no_leftover_step_follows_an_early_stop(job, every, caplog):
    run = Run(job, "min", epochs=4, every=every, patience=1).train()
    assert run.loader.stopped_early
    assert ("is dropped" in caplog.text) == (every == "3steps")
    assert run.steps() == run.validated_at[0]
    run.counter.push([1])
    assert run.steps() == run.validated_at[0] + 1


def test_a_batch_that_is_read_early_starts_the_validation(job):
    run = Run(job).train(partial(ahead, prepare=lambda batch: batch.to("cpu")))
    assert run.steps() == run.loader.best["value"] == 2 * STEPS - 1


def test_a_loop_that_is_left_one_step_early_can_finish(job):
    run = Run(job, "min").train(lambda loader: itertools.islice(ahead(loader), 2 * STEPS - 1))
    assert run.validated_at == [STEPS]
    run.train()
    assert run.loader.best["value"] == run.steps() == STEPS


def test_leaving_before_a_validation_repeats_no_batch(job):
    run = Run(job).train(lambda loader: itertools.islice(ahead(loader), STEPS)).train()
    assert run.validated_at == [STEPS, 2 * STEPS]


def test_accumulated_gradients_do_not_change_the_best_model(job):
    run = Run(job, epochs=1)
    for batch in ahead(run.loader):
        run.counter.table(batch["key"]).sum().backward()
    assert run.loader.best["value"] == 0
    run.counter.optimizer.step()
    assert run.steps() == 0


def test_two_workers_end_on_the_best_model(cluster, job, tmp_path):
    with cluster.job(job.name, checkpoints=tmp_path, worker=1) as other:
        runs = [Run(worker, "min", epochs=3) for worker in (job, other)]
        with ThreadPoolExecutor() as pool:
            list(pool.map(Run.train, runs))
        assert runs[0].steps() == runs[0].loader.best["value"]
