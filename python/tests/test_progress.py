"""The job's progress, the schedules that follow it, and its divisor of sample weights."""

import itertools
import logging
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from torch.optim import lr_scheduler

import downpour
from downpour.models._sampling import positive_mean
from downpour.optim import SGD, Adagrad

SCHEMA = {"dim": 1, "key": [{"column": "row", "raw": True}]}
CLICKS = {"dim": 1, "weight": "weight", "key": [{"column": "item"}], "label": [{"column": "click"}]}


class Rates:
    """A model in which each row that is trained once ends at the learning rate of its step."""

    def __init__(self, job, **schedule):
        self.job = job
        self.table = downpour.nn.Embedding("row", 1, init=downpour.init.Constant(0.0))
        self.module = torch.nn.Sequential(self.table)
        self.optimizer = job.optimizer(self.module, SGD(lr=1.0, **schedule))

    def backward(self, rows):
        self.table(torch.as_tensor(rows)).sum().neg().backward()

    def train(self, rows, **options):
        """Returns the progress that the step has seen."""
        self.backward(rows)
        progress = self.job.progress
        self.optimizer.step(**options)
        return progress

    def read(self, rows):
        return self.job.table("row").read(list(rows))[:, 0].tolist()


class Linear(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.item = downpour.nn.Embedding("item", 1)

    def forward(self, batch):
        return self.item(batch["item"])[:, 0]


def cosine(fraction):
    return (1 + math.cos(math.pi * fraction)) / 2


def in_workers(cluster, job, count, work):
    """Runs `work(job)` in new workers of a job, and returns their results."""

    def run(index):
        with cluster.job(job.name, worker=index, workers=count, fresh=False) as own:
            return work(own)

    job.close()
    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


def scheduler_warnings(caplog):
    return [record for record in caplog.records if "scheduler does not count" in record.message]


@pytest.mark.parametrize("depth", [1, 4])
def test_one_worker_sees_its_exact_progress(job, depth):
    # Most batches have no row on the shard that counts them.
    model = Rates(job)
    loader = job.loader({"row": np.arange(41)}, SCHEMA, 2, pipeline_depth=depth, shuffle=False)
    assert [model.train(batch["row"]) for batch in loader] == list(range(0, 41, 2))
    assert job.progress == 41
    batches = job.prefetch([[1, 2, 3], [4]], lambda rows: {"row": rows}, pipeline_depth=depth)
    assert [model.train(rows) for rows in batches] == [41, 44]
    assert [model.train([5, 6]), model.train([7], samples=10), job.progress] == [45, 47, 57]


def test_accumulated_batches_make_one_step(job):
    model = Rates(job, lr_schedule="step", lr_steps=1, lr_factor=0.5)
    for index, batch in enumerate(job.loader({"row": np.arange(12)}, SCHEMA, 2, shuffle=False)):
        model.backward(batch["row"])
        if index % 2:
            model.optimizer.step()
            assert job.progress == 2 * (index + 1)
    assert model.read([0, 3, 4, 7, 8, 11]) == [1, 1, 0.5, 0.5, 0.25, 0.25]


def test_discarded_gradients_are_no_progress(job):
    model = Rates(job)
    model.backward([1, 2, 3])
    model.optimizer.zero_grad()
    assert [model.train([4]), job.progress] == [0, 1]


def test_schedule_of_a_new_variable_starts_at_the_progress(job):
    model = Rates(job)
    for batch in job.loader({"row": np.arange(6)}, SCHEMA, 2):
        model.train(batch["row"])
    model.train([9])
    added = downpour.nn.Embedding("added", 1, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(added, SGD(1.0, lr_schedule="cosine", lr_steps="4samples"))
    for rows in torch.arange(4).view(2, 2):
        added(rows).sum().neg().backward()
        optimizer.step()
    assert job.table("added").read([0, 2])[:, 0].tolist() == pytest.approx([1, 0.5])


@pytest.mark.parametrize("length", [40, "160samples", "follow"])
def test_schedule_ends_with_the_data_of_all_workers(cluster, job, length, caplog):
    job.consistency = "ssp(1)"
    joined = threading.Barrier(3, timeout=60)

    def work(job):
        if length == "follow":
            model = Rates(job)
            model.optimizer.follow_progress(lr_scheduler.CosineAnnealingLR(model.optimizer, 40), 4)
        else:
            model = Rates(job, lr_schedule="cosine", lr_steps=length)
        joined.wait()
        for batch in job.loader({"row": np.arange(160)}, SCHEMA, 4):
            model.train(batch["row"])
        joined.wait()
        return job.progress, min(model.read(range(160)))

    for progress, lowest in in_workers(cluster, job, 3, work):
        assert progress == 160
        assert 0 < lowest < 0.1
    assert not scheduler_warnings(caplog)


@pytest.mark.parametrize("mode", ["sync", "hybrid"])
@pytest.mark.parametrize("prefetches", [False, True])
def test_members_of_a_round_see_the_same_quantities(cluster, job, mode, prefetches):
    job.consistency = mode

    def work(job):
        model = Rates(job, lr_schedule="step", lr_steps=2, lr_factor=0.5)
        # The workers have 1 and 2 samples in a batch, with the weights 1 and 4, 2 and 8, and so on.
        size = job.worker + 1
        batches = [[100 * step + 10 * job.worker + at for at in range(size)] for step in range(3)]
        seen = []
        for rows in job.prefetch(batches, lambda rows: {"row": rows}) if prefetches else batches:
            weights = torch.full([size], size**2 * 2.0 ** len(seen))
            divisor = (weights / job.loss_weights(weights))[0].item()
            seen.append((model.train(rows), divisor))
        return seen, job.progress, model.read([0, 100, 200])

    share = 0.5 if mode == "sync" else 1
    for seen, progress, rates in in_workers(cluster, job, 2, work):
        assert seen == [(0, pytest.approx(3)), (3, pytest.approx(3)), (6, pytest.approx(4.5))]
        assert progress == 9
        assert rates == [share, share / 2, share / 4]


def test_scheduler_goes_on_after_a_resume(cluster, tmp_path, caplog):
    name = "resumed-scheduler"

    def run(steps, shards):
        with cluster.job(name, shards=shards, checkpoints=tmp_path) as job:
            model = Rates(job)
            scheduler = lr_scheduler.CosineAnnealingLR(model.optimizer, 10)
            model.optimizer.follow_progress(scheduler, samples_per_step=2)
            with closing(
                iter(job.loader({"row": np.arange(20)}, SCHEMA, 2, shuffle=False))
            ) as read:
                for batch in itertools.islice(read, steps):
                    model.train(batch["row"])
            job.save()
            result = job.progress, model.read(range(0, 20, 2))
        cluster.delete_job(name)
        return result

    assert run(6, shards=2)[0] == 12
    assert not scheduler_warnings(caplog)
    progress, rates = run(None, shards=3)
    assert progress == 20
    assert not scheduler_warnings(caplog)
    assert rates == pytest.approx([cosine(step / 10) for step in range(10)])


def test_scheduler_that_misses_other_workers_warns_once(cluster, job, caplog):
    caplog.set_level(logging.WARNING)
    model = Rates(job)
    lr_scheduler.ExponentialLR(model.optimizer, 0.5)
    model.train([1])
    model.train([2])
    assert not scheduler_warnings(caplog)
    with cluster.job(job.name, worker=1) as other:
        Rates(other).train([3])
    model.train([4])
    model.train([5])
    assert len(scheduler_warnings(caplog)) == 1


def test_restored_scheduler_does_not_warn(cluster, job, caplog):
    with cluster.job(job.name, worker=1) as other:
        Rates(other).train([3])
    model = Rates(job)
    lr_scheduler.ExponentialLR(model.optimizer, 0.5)
    model.optimizer.load_state_dict(model.optimizer.state_dict())
    model.train([1])
    model.train([2])
    assert not scheduler_warnings(caplog)


def chained(optimizer):
    parts = [lr_scheduler.ExponentialLR(optimizer, 0.5), lr_scheduler.StepLR(optimizer, 2, 0.5)]
    return lr_scheduler.ChainedScheduler(parts)


def sequential(optimizer):
    parts = [lr_scheduler.LinearLR(optimizer, 0.25, total_iters=2)]
    parts.append(lr_scheduler.ExponentialLR(optimizer, 0.5))
    return lr_scheduler.SequentialLR(optimizer, parts, [2])


@pytest.mark.parametrize(
    "schedule", [partial(lr_scheduler.ExponentialLR, gamma=0.5), chained, sequential]
)
def test_scheduler_goes_back_with_the_model(cluster, tmp_path, schedule):
    plain = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1.0)
    scheduler = schedule(plain)
    expected = []
    for _ in range(4):
        expected.append(plain.param_groups[0]["lr"])
        plain.step()
        scheduler.step()

    with cluster.job(tmp_path.name, shards=1, checkpoints=tmp_path) as job:
        model = Rates(job)
        model.optimizer.follow_progress(schedule(model.optimizer), 1)
        model.train([0])
        saved = model.module.state_dict()
        for row in (7, 8, 9):
            model.train([row])
        model.module.load_state_dict(saved)
        model.train([1])
        model.train([2])
        model.optimizer.load_state_dict(model.optimizer.state_dict())
        model.train([3])
        assert model.read(range(4)) == pytest.approx(expected)
    cluster.delete_job(tmp_path.name)


def test_scheduler_goes_back_without_starting_over(job, tmp_path):
    calls = []

    def factor(step):
        calls.append(step)
        return 0.999

    model = Rates(job)
    scheduler = lr_scheduler.MultiplicativeLR(model.optimizer, factor)
    model.optimizer.follow_progress(scheduler, 1)
    model.train([0] * 1000)
    checkpoint = job.save(tmp_path)
    model.train([0] * 100)
    model.train([0])
    job.restore(checkpoint, tmp_path)
    calls.clear()
    model.train([1])
    assert model.read([1]) == pytest.approx([0.999**1000])
    assert calls == list(range(961, 1001))


def test_scheduler_cannot_follow_and_be_stepped(job):
    model = Rates(job)
    optimizer = model.optimizer
    with pytest.raises(TypeError, match="follows a metric"):
        optimizer.follow_progress(lr_scheduler.ReduceLROnPlateau(optimizer), 1)
    scheduler = lr_scheduler.ExponentialLR(optimizer, 0.5)
    optimizer.follow_progress(scheduler, 1)
    model.train([1])
    scheduler.step()
    with pytest.raises(ValueError, match="first step"):
        optimizer.follow_progress(scheduler, 1)
    with pytest.raises(downpour.UsageError, match=r"remove the calls of scheduler\.step"):
        model.train([2])


@pytest.mark.parametrize("follows", [False, True])
def test_model_without_tables_must_give_its_samples(job, follows):
    model = torch.nn.Linear(2, 1)
    schedule = {} if follows else {"lr_schedule": "cosine", "lr_steps": "64samples"}
    optimizer = job.optimizer(model, dense=SGD(lr=1.0, **schedule))
    if follows:
        optimizer.follow_progress(lr_scheduler.CosineAnnealingLR(optimizer, 2), 32)
    model(torch.ones(32, 2)).sum().backward()
    with pytest.raises(downpour.UsageError, match=r"step\(samples="):
        optimizer.step()
    optimizer.step(samples=32)
    assert job.progress == 32


def test_mean_weight_survives_a_resume(cluster, tmp_path):
    def divided(weights):
        with cluster.job("resumed-weights", shards=2, checkpoints=tmp_path) as job:
            model = Rates(job)
            data = {"row": [1, 2], "weight": weights}
            for batch in job.loader(data, {**SCHEMA, "weight": "weight"}, shuffle=False):
                model.train(batch["row"])
            job.save()
        cluster.delete_job("resumed-weights")
        return batch.loss_weights.tolist()

    assert divided([1.0, 3.0]) == [0.5, 1.5]
    assert divided([2.0, 10.0]) == [0.5, 2.5]


@pytest.mark.parametrize("unit", [1.0, 1000.0])
def test_dataset_batch_needs_the_divisor_of_a_job(job, unit):
    data = {"row": [1, 2], "weight": [unit, 3 * unit]}
    [batch] = downpour.Dataset(data, {**SCHEMA, "weight": "weight"})
    losses = torch.tensor([4.0, 0.0])
    with pytest.raises(downpour.UsageError, match=r"job\.loss_weights\(batch\.weights\)"):
        positive_mean(losses, batch, batch["row"])
    batch.loss_weights = job.loss_weights(batch.weights)
    assert positive_mean(losses, batch.to("cpu"), batch["row"]) == 1.0


@pytest.mark.parametrize("weight", [-1.0, math.nan, math.inf])
def test_invalid_weights_are_refused(job, weight):
    with pytest.raises(downpour.UsageError, match="finite and at least 0"):
        job.loss_weights(torch.tensor([1.0, weight]))


def test_weights_count_in_batches_of_one_sample(job):
    data = {"item": [0] * 200, "click": [1, 0] * 100, "weight": [1.0, 4.0] * 100}
    model = Linear()
    job.optimizer(model, Adagrad(lr=0.5))
    job.fit(model, data, CLICKS, batch_size=1, shuffle=False)
    assert 0.9 < job.evaluate(data)["calibration"] < 1.1


@pytest.mark.full
@pytest.mark.timeout(0)
@pytest.mark.parametrize("workers", [1, 8])
@pytest.mark.parametrize("batch_size", [4, 1024])
def test_log_normal_weights_keep_the_calibration(cluster, job, tmp_path, batch_size, workers):
    random = np.random.default_rng(0)
    item = random.integers(20, size=200_000)
    noise = random.normal(size=len(item))
    # Heavy samples click more often, so weights that cancel in a batch would predict too little.
    click = random.random(len(item)) < 1 / (1 + np.exp(2.5 - item / 20 - noise))
    path = tmp_path / "watched.parquet"
    pd.DataFrame({"item": item, "click": click * 1, "weight": np.exp(noise)}).to_parquet(path)
    joined = threading.Barrier(workers)

    def work(job):
        model = Linear()
        job.optimizer(model, Adagrad(lr=0.3))
        joined.wait()
        job.fit(model, path, CLICKS, batch_size=batch_size)
        joined.wait()
        assert job.progress == len(item)
        return job.evaluate(path)["calibration"] if job.worker == 0 else None

    calibration = in_workers(cluster, job, workers, work)[0]
    print(f"batch size {batch_size}, {workers} workers: calibration {calibration:.3f}")
    assert 0.9 < calibration < 1.1
