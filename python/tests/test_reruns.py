"""Code that fails or runs again keeps its model, and never takes old work for new."""

import copy
import itertools
import sys
from contextlib import closing, suppress

import numpy as np
import pytest
import torch
from clusters import NEVER
from support import SCHEMA, Net, batches, loss_of, train, write_clicks
from torch.optim import lr_scheduler

import downpour
from downpour.optim import SGD

ROWS = 40


class CrashError(Exception):
    pass


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", ROWS)


@pytest.fixture
def start(cluster, tmp_path):
    """Returns a function that opens a job as a program on a new cluster would."""

    def start():
        with suppress(downpour.errors.NotFoundError):
            cluster.delete_job("rerun")
        # A schedule in time takes its first checkpoint within seconds.
        location = tmp_path / "checkpoints"
        return cluster.job("rerun", shards=1, checkpoints=location, checkpoint_every=NEVER)

    yield start
    cluster.delete_job("rerun")


def leave_after(steps, loader):
    with closing(iter(loader)) as read:
        yield from itertools.islice(read, steps)


@pytest.mark.parametrize("loop", ["fit", "own", "prefetch", "break", "prediction"])
def test_an_error_after_training_keeps_the_model(start, clicks, loop):
    with pytest.raises(downpour.DataError, match="tset"), start() as job:
        model = Net(norm=True)
        optimizer = job.optimizer(model, dense=torch.optim.RAdam)
        if loop == "fit":
            job.fit(model, clicks, SCHEMA)
        elif loop == "prefetch":
            train(model, optimizer, job.prefetch(batches(3), lambda batch: {"t": batch[0]}))
        elif loop == "break":
            train(model, optimizer, leave_after(2, job.loader(clicks, SCHEMA, 8)))
        else:
            train(model, optimizer)
        progress = job.progress
        expected = loss_of(model.eval(), *batches(1))
        if loop == "prediction":
            loss_of(model.train(), *batches(1, seed=1))
            raise downpour.DataError("tset.parquet")
        job.evaluate("tset.parquet", SCHEMA)
    with start() as job:
        job.attach(resumed := Net(norm=True))
        assert job.progress == progress > 0
        assert loss_of(resumed.eval(), *batches(1)) == expected


def test_a_model_that_may_have_diverged_is_not_saved(start):
    with pytest.raises(downpour.errors.NonFiniteError), start() as job:
        model = Net()
        optimizer = job.optimizer(model)
        train(model, optimizer)
        (loss_of(model, *batches(1)) * torch.inf).backward()
        optimizer.step()
    with start() as job:
        assert not job._native.variables()


def test_a_new_model_needs_a_choice(cluster, clicks):
    def fit(**options):
        job = cluster.job("folds", shards=1, **options)
        job.fit(Net(), clicks, SCHEMA)
        return job.progress

    assert fit() == ROWS
    with pytest.raises(downpour.UsageError, match=r"fresh=True .* or fresh=False"):
        fit()
    assert fit(fresh=False) == 2 * ROWS
    with pytest.raises(downpour.UsageError, match="already trained"):
        fit()
    assert fit(fresh=True) == ROWS
    with cluster.job("folds", worker=1) as joining:
        joining.optimizer(Net())
    cluster.delete_job("folds")


@pytest.mark.parametrize("is_after_loop", [False, True])
def test_a_new_model_resumes_only_a_loop_that_has_failed(cluster, job, clicks, is_after_loop):
    with suppress(CrashError), job:
        model = Net()
        optimizer = job.optimizer(model)
        for batch in job.loader(clicks, SCHEMA, 8):
            train(model, optimizer, [batch])
            if not is_after_loop:
                raise CrashError
        raise CrashError
    with cluster.job(job.name) as again:
        if is_after_loop:
            with pytest.raises(downpour.UsageError, match="already trained"):
                again.fit(Net(), clicks, SCHEMA)
        else:
            again.fit(Net(), clicks, SCHEMA, batch_size=8)
        assert again.progress == ROWS


def test_a_fold_with_a_step_limit_has_not_failed(cluster, job, clicks):
    with cluster.job(job.name) as folds:
        model = Net()
        train(model, folds.optimizer(model), leave_after(2, folds.loader(clicks, SCHEMA, 8)))
        folds.evaluate(clicks, SCHEMA, outputs="logits", progress=False)
        with pytest.raises(downpour.UsageError, match="already trained"):
            folds.optimizer(Net())


@pytest.mark.parametrize("way", ["break", "islice", "closing", "next"])
def test_a_fold_that_leaves_its_loader_has_not_failed(cluster, job, clicks, way):
    with cluster.job(job.name) as folds:
        model = Net()
        optimizer = folds.optimizer(model)
        loader = folds.loader(clicks, SCHEMA, 8)
        if way == "break":
            for batch in loader:
                train(model, optimizer, [batch])
                break
        elif way == "next":
            train(model, optimizer, [next(_kept := iter(loader))])
        else:
            first = leave_after(2, loader) if way == "closing" else itertools.islice(loader, 2)
            train(model, optimizer, first)
        with pytest.raises(downpour.UsageError, match="already trained"):
            folds.optimizer(Net())


@pytest.mark.parametrize("way", ["for", "generator", "closing", "notebook"])
def test_a_new_model_resumes_after_a_caught_error(cluster, job, clicks, way, monkeypatch):
    def crash(batches):
        for batch in batches():
            train(model, optimizer, [batch])
            raise CrashError

    with cluster.job(job.name) as cell:
        model = Net()
        optimizer = cell.optimizer(model)
        loader = cell.loader(clicks, SCHEMA, 8)
        try:
            if way == "closing":
                with closing(iter(loader)) as read:
                    crash(lambda: read)
            elif way == "notebook":
                kept = iter(loader)
                crash(lambda: kept)
            else:
                crash(lambda: loader if way == "for" else (batch for batch in loader))
        except CrashError as error:
            if way == "notebook":
                monkeypatch.setattr(sys, "last_value", error, raising=False)
        cell.fit(Net(), clicks, SCHEMA, batch_size=8)
        assert cell.progress == ROWS


def test_a_shared_frozen_module_does_not_hide_a_new_model(cluster, job):
    encoder = torch.nn.Linear(1, 1).requires_grad_(False)
    first, second = (torch.nn.Sequential(encoder, torch.nn.Linear(1, 1)) for _ in range(2))
    with cluster.job(job.name) as folds:
        optimizer = folds.optimizer(first)
        first(torch.ones(1)).backward()
        optimizer.step()
        with pytest.raises(downpour.UsageError, match="already trained"):
            folds.optimizer(second)
        folds.optimizer(first)


def test_the_same_model_needs_no_choice(cluster, job):
    model = torch.nn.Linear(1, 1)
    for _ in range(2):
        with cluster.job(job.name) as again:
            optimizer = again.optimizer(torch.nn.Sequential(model))
            model(torch.ones(1)).backward()
            optimizer.step()


@pytest.mark.parametrize("is_copy", [False, True])
def test_a_trained_model_cannot_leave_its_rows_behind(cluster, job, is_copy):
    model = Net()
    optimizer = job.optimizer(model)
    with cluster.job("second", shards=1) as second:
        second.optimizer(copy.deepcopy(model))
    train(model, optimizer)
    job.optimizer(model)
    moved = copy.deepcopy(model) if is_copy else model
    with pytest.raises(downpour.UsageError, match=r"would lose those rows.*warm_start"):
        cluster.job("second", shards=1, fresh=True).optimizer(moved)
    expected = loss_of(model, *batches(1))
    cluster.job("second", shards=1, fresh=True, warm_start=job.name).optimizer(moved)
    assert loss_of(moved, *batches(1)) == expected
    cluster.delete_job("second")


def test_jobs_can_share_a_frozen_table_with_values(cluster, job):
    words = downpour.nn.Embedding.from_pretrained("word", torch.ones(3, 2))
    for own in (job, cluster.job("second", shards=1)):
        model = torch.nn.Sequential(words, torch.nn.Linear(2, 1))
        optimizer = own.optimizer(model)
        model(torch.arange(3)).sum().backward()
        optimizer.step()
        assert own.table("word").read([2]).tolist() == [[1, 1]]
    cluster.delete_job("second")


@pytest.mark.parametrize("change", ["lr", "dense", "batch size"])
def test_a_finished_run_refuses_other_settings(start, clicks, tmp_path, change):
    def run(is_changed, epochs=1, then=lambda job: job.evaluate(clicks)):
        factor = {change: 2} if is_changed else {}
        with start() as job:
            model = Net()
            dense = torch.optim.RAdam(model.parameters(), 0.1 * factor.get("dense", 1))
            job.optimizer(model, SGD(0.1 * factor.get("lr", 1)), dense)
            job.fit(
                model, clicks, SCHEMA, epochs=epochs, batch_size=8 * factor.get("batch size", 1)
            )
            progress = job.progress
            then(job)
        return progress

    assert run(False) == run(False) == ROWS
    with pytest.raises(downpour.UsageError, match=f"nothing was trained.*{change}.* was"):
        run(True, then=lambda job: pytest.fail(f"{job.evaluate(clicks)}"))
    with pytest.raises(downpour.UsageError, match="nothing was trained"):
        run(True, then=lambda job: pytest.fail(f"{job.export(tmp_path / 'model')}"))
    with pytest.raises(downpour.UsageError, match="nothing was trained"):
        run(True, then=lambda job: None)
    assert run(True, epochs=2) == 2 * ROWS


def test_other_settings_may_be_for_a_later_loop(start, clicks):
    def run(rates):
        with start() as job:
            model = Net()
            for rate in rates:
                job.optimizer(model, SGD(rate))
                job.fit(model, clicks, SCHEMA)
                job.evaluate(clicks)
            return job.progress // ROWS

    assert [run([0.1, 0.01]), run([0.1, 0.01]), run([0.5] * 3)] == [2, 2, 3]


class Scheduled:
    """A model in which each row ends at the rate of its step."""

    def __init__(self, job, new_scheduler=lambda own: lr_scheduler.ExponentialLR(own, 0.5), lr=1.0):
        self.job = job
        self.table = downpour.nn.Embedding("row", 1, init=downpour.init.Constant(0.0))
        self.optimizer = job.optimizer(self.table, SGD(lr))
        self.scheduler = new_scheduler(self.optimizer)

    def train(self, rows, steps=None, after_step=None):
        schema = {"dim": 1, "key": [{"column": "row", "raw": True}]}
        loader = self.job.loader({"row": np.array(rows)}, schema, 1, shuffle=False)
        for batch in leave_after(steps, loader):
            self.table(batch["row"]).sum().neg().backward()
            self.optimizer.step()
            (after_step or self.scheduler.step)()

    def rates(self, rows):
        return self.job.table("row").read(rows)[:, 0].tolist()


def test_a_scheduler_that_starts_over_is_refused(start):
    with start() as job:
        first = Scheduled(job)
        first.train(range(4), steps=2)
        states = first.optimizer.state_dict(), first.scheduler.state_dict()
    with start() as job:
        model = Scheduled(job)
        with pytest.raises(downpour.UsageError, match="follow_progress"):
            model.train(range(4))
        model.optimizer.zero_grad()
        model.optimizer.load_state_dict(states[0])
        model.scheduler.load_state_dict(states[1])
        model.train(range(4))
        assert model.rates(range(4)) == [1, 0.5, 0.25, 0.125]
    with start() as job:
        model = Scheduled(job)
        model.train([4, 5])
        assert model.rates([4, 5]) == [1, 0.5]


def test_a_plateau_scheduler_that_starts_over_is_refused(start):
    def run(job):
        model = Scheduled(job, lambda own: lr_scheduler.ReduceLROnPlateau(own, patience=0))
        model.train(range(8), steps=4, after_step=lambda: model.scheduler.step(1.0))

    with start() as job:
        run(job)
    with pytest.raises(downpour.UsageError, match="at its first step"), start() as job:
        run(job)


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
def test_a_scheduler_of_epochs_catches_up_by_itself(start):
    for epochs in (2, 3):
        with start() as job:
            model = Scheduled(job)
            for _ in range(epochs):
                model.train([7], after_step=lambda: None)
                model.scheduler.step()
            total = model.rates([7])
    assert total == [1.75]


def test_a_second_phase_may_have_a_new_scheduler(cluster):
    for _ in range(2):
        model = Scheduled(cluster.job("phases", shards=1, fresh=False))
        model.train(range(2))
    assert model.rates(range(2)) == [2, 1]
    cluster.delete_job("phases")


def test_a_scheduler_of_epochs_resumes_within_the_first(start):
    for steps in (2, None):
        with start() as job:
            model = Scheduled(job)
            model.train(range(4), steps, after_step=lambda: None)
            rates = model.rates(range(4))
    assert rates == [1] * 4


def test_a_phase_with_other_rates_may_begin_within_the_data(job):
    Scheduled(job).train(range(4), steps=2)
    again = Scheduled(job)
    with pytest.raises(downpour.UsageError, match="at its first step"):
        again.train(range(4))
    again.optimizer.zero_grad()
    second = Scheduled(job, lr=4.0)
    second.train(range(4))
    assert second.rates(range(4)) == [1, 0.5, 4, 2]
