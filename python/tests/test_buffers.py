"""The merge rules of buffers, for one worker and for several."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import torch
from support import DEVICE, SCHEMA, write_clicks
from torch import nn

import downpour

RULES = {"count": "sum", "total": "sum", "peak": "max", "top": "max"}


class Observer(nn.Module):
    """Has a buffer of each type and rule. The count needs a carry, and more than a float's bits."""

    def __init__(self):
        super().__init__()
        self.item = downpour.nn.Embedding("t", 4)
        self.count = nn.Buffer(torch.tensor(2**48 - 1))
        self.total = nn.Buffer(torch.zeros(()))
        self.peak = nn.Buffer(torch.tensor(-torch.inf))
        self.top = nn.Buffer(torch.tensor(0, dtype=torch.int32))
        self.level = nn.Buffer(torch.zeros(()))
        self.stamp = nn.Buffer(torch.tensor(0))
        self.slots = nn.Buffer(torch.zeros(3))
        self.is_seen = nn.Buffer(torch.zeros(3, dtype=torch.bool))
        self.to(DEVICE)

    def observe(self, value, slot):
        self.count += 1
        self.total += value
        self.peak = self.peak.clamp(min=value)
        self.top.clamp_(min=value)
        self.level.data.fill_(value)
        self.stamp.fill_(value)
        self.slots[slot].fill_(value)
        self.is_seen[slot].fill_(True)

    def forward(self, value, slot=0):
        self.observe(value, slot)
        return self.item(torch.tensor([1])).sum()


def values(model):
    return {name: buffer.tolist() for name, buffer in model.named_buffers()}


def stored(cluster, job, **options):
    with cluster.open(job.name, **options) as reader:
        reader.attach(model := Observer())
        return values(model)


def after_three_workers(level, stamp):
    return {
        "count": 2**48 + 2,
        "total": 135_535,
        "peak": 70_000,
        "top": 70_000,
        "level": level,
        "stamp": stamp,
        "slots": [70_000, 65_535, 0],
        "is_seen": [True, True, True],
    }


def test_overlapping_steps_merge_each_element_by_its_rule(cluster, job, tmp_path):
    with cluster.job(job.name, worker=1) as second, cluster.job(job.name, worker=2) as third:
        models = [Observer() for _ in range(3)]
        optimizers = [
            own.optimizer(model, buffers=RULES)
            for own, model in zip((job, second, third), models, strict=True)
        ]
        for slot, value in enumerate([70_000, 65_535, 0]):
            models[slot](value, slot).backward()
        for optimizer in optimizers:
            optimizer.step()
    # The third worker has left these two as they were.
    expected = after_three_workers(level=65_535, stamp=65_535)
    job.refresh()
    assert values(models[0]) == expected
    job.save(tmp_path)
    assert stored(cluster, job, checkpoint=tmp_path) == expected


def test_a_round_merges_in_no_order(cluster):
    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        options = {"shards": 2, "workers": 3, "consistency": "sync"}
        jobs = [cluster.job("merged-round", worker=index, **options) for index in range(3)]
        for own in jobs:
            stack.enter_context(own)
        models = [Observer() for _ in jobs]
        optimizers = [
            own.optimizer(model, buffers=RULES) for own, model in zip(jobs, models, strict=True)
        ]

        def step(slot, value):
            models[slot](value, slot).backward()
            optimizers[slot].step()

        list(pool.map(step, range(3), [70_000, 65_535, 0]))
    cluster.delete_job("merged-round")
    assert values(models[0]) == after_three_workers(level=67_767.5, stamp=70_000)


@pytest.mark.device
@pytest.mark.parametrize("source", ["own batches", "async", "sync"])
def test_one_worker_has_the_buffers_of_plain_pytorch(cluster, job, tmp_path, source):
    model = Observer()
    plain = Observer()
    optimizer = job.optimizer(model, buffers=RULES)
    data = range(12)
    if source != "own batches":
        job.consistency = source
        clicks = write_clicks(tmp_path / "clicks.parquet", 48)
        data = job.loader(clicks, SCHEMA, 4, pipeline_depth=3)
        data.look_ahead = 0
    for step, _ in enumerate(data):
        assert values(model) == values(plain), step
        model(step * 7 % 5, step % 3).backward()
        plain.observe(step * 7 % 5, step % 3)
        if step == 2:
            continue
        if step != 4:
            optimizer.step()
        optimizer.zero_grad()
        if step == 6:
            model.eval().train()
        for own in (model, plain):
            if step == 8:
                own.total.zero_()
                own.top.fill_(-3)
            elif step % 2:
                own.observe(step, 1)
    job.refresh()
    assert values(model) == values(plain) == stored(cluster, job)


@pytest.mark.parametrize("consistency", ["async", "sync"])
def test_a_step_that_overflows_keeps_its_changes(job, tmp_path, consistency):
    job.consistency = consistency
    model = Observer()
    optimizer = job.optimizer(model, buffers=RULES)
    scaler = torch.amp.GradScaler("cpu")
    clicks = write_clicks(tmp_path / "clicks.parquet", 16)
    for step, _ in enumerate(job.loader(clicks, SCHEMA, 4)):
        optimizer.zero_grad()
        scaler.scale(model(10**step) * (torch.inf if step % 2 else 1)).backward()
        scaler.step(optimizer)
        scaler.update()
    job.attach(other := Observer())
    assert model.total == other.total == 1111


@pytest.mark.parametrize("source", ["own batches", "loader"])
@pytest.mark.parametrize("consistency", ["async", "sync"])
def test_a_rejected_step_keeps_its_finite_changes(cluster, job, tmp_path, consistency, source):
    job.consistency = consistency
    model = Observer()
    optimizer = job.optimizer(model, buffers=RULES, on_nonfinite="skip")
    data = range(4)
    if source == "loader":
        data = job.loader(write_clicks(tmp_path / "clicks.parquet", 16), SCHEMA, 4)
    for step, _ in enumerate(data):
        (model(10**step) * (torch.inf if step % 2 else 1)).backward()
        if step == 1:
            model.level.fill_(torch.nan)
        optimizer.step()
    assert values(model) == stored(cluster, job)
    assert (model.total, model.level) == (1111, 1000)


def in_rounds(cluster, job, work):
    """Runs `work(job)` in two members of synchronous rounds, and returns their results."""

    def join(index):
        with cluster.job(job.name, worker=index, workers=2, round_timeout=60) as own:
            return work(own)

    job.consistency = "sync"
    job.close()
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(join, range(2)))


@pytest.mark.parametrize("source", ["own batches", "prefetch"])
def test_a_slow_member_reads_a_sum_before_its_reset(cluster, job, source):
    def work(own):
        model = Observer()
        optimizer = own.optimizer(model, buffers=RULES)
        totals = []
        for epoch in range(1, 4):
            data = [epoch * 10 + own.worker] * 2
            if source == "prefetch":
                data = own.prefetch(data, lambda _: {"t": torch.tensor([1])})
            for value in data:
                model(value).backward()
                optimizer.step()
            # A correct run does not depend on this head start.
            time.sleep(0.2 * own.worker)
            own.refresh()
            totals.append((model.total.item(), model.top.item()))
            model.total.zero_()
            model.top.zero_()
            own.refresh()
        return totals

    assert in_rounds(cluster, job, work) == [[(42, 11), (82, 21), (122, 31)]] * 2
    assert stored(cluster, job)["total"] == 0


def test_changes_between_rounds_wait_for_the_next_one(cluster, job, tmp_path):
    def work(own):
        model = Observer()
        optimizer = own.optimizer(model, buffers=RULES)
        model.level.fill_(10 + own.worker)
        model.total += 5
        barrier.wait()
        own.refresh()
        for save in (model.state_dict, lambda: own.save(tmp_path)):
            with pytest.raises(downpour.UsageError, match="total has changed since the last step"):
                save()
        barrier.wait()
        own.refresh()
        assert (model.level, model.total) == (10 + own.worker, 5)
        model.item(torch.tensor([1])).sum().backward()
        optimizer.step()
        return model.level, model.total

    barrier = threading.Barrier(2, timeout=60)
    assert in_rounds(cluster, job, work) == [(10.5, 10)] * 2


def test_a_trainer_merges_the_changes_between_rounds(cluster, job, monkeypatch):
    barrier = threading.Barrier(2, timeout=60)
    monkeypatch.setattr("downpour._training.ranks._process_group.barrier", barrier.wait)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    monkeypatch.setattr(type(job.trainer_support), "is_distributed", True)

    def work(own):
        model = Observer()
        optimizer = own.optimizer(model, buffers=RULES)
        model(3).backward()
        optimizer.step()
        model.total.zero_()
        with torch.no_grad():
            model(10 + own.worker)
        own.trainer_support.synchronize()
        state = model.state_dict()
        return state["level"], state["total"]

    assert in_rounds(cluster, job, work) == [(10, 21)] * 2


def test_an_assigned_statistic_replaces_that_of_all_members(cluster, job):
    def work(own):
        model = nn.BatchNorm1d(1, momentum=0.5)
        optimizer = own.optimizer(model)
        if own.is_chief:
            model.running_mean.fill_(100)
        model(torch.tensor([[0.0], [4.0]]) + 4 * own.worker).sum().backward()
        optimizer.step()
        return model.running_mean.item()

    assert in_rounds(cluster, job, work) == [52, 52]


def test_a_round_refuses_a_large_buffer_without_a_rule(cluster, job):
    job.consistency = "sync"
    model = nn.Linear(1, 1)
    model.counts = nn.Buffer(torch.zeros(70_000, dtype=torch.int16))
    job.optimizer(model)
    model.counts += 1
    advice = r"buffers=\{'counts': 'last'\}"
    with cluster.job(job.name, worker=1), pytest.raises(downpour.UsageError, match=advice):
        job.refresh()


def test_changes_between_steps_add_up_and_a_reset_counts_once(cluster, job):
    with cluster.job(job.name, worker=1) as second:
        models = [Observer(), Observer()]
        workers = list(zip((job, second), models, strict=True))
        for own, model in workers:
            own.optimizer(model, buffers=RULES)
        for model in models:
            model.total += 5
        for own in (job, second, job):
            own.refresh()
        assert [model.total for model in models] == [10, 10]
        for model in models:
            model.total.zero_()
        for own in (job, second):
            own.refresh()
    assert stored(cluster, job)["total"] == 0


def test_large_integers_are_merged_on_several_shards(cluster, job):
    with cluster.job(job.name, worker=1) as second:
        models = [nn.Linear(1, 1), nn.Linear(1, 1)]
        optimizers = []
        for own, model in zip((job, second), models, strict=True):
            model.counts = nn.Buffer(torch.full([9_000], 65_535))
            optimizers.append(own.optimizer(model, buffers={"counts": "sum"}))
        for model, optimizer in zip(models, optimizers, strict=True):
            model.counts -= torch.arange(9_000) * 9
            optimizer.step()
    assert models[1].counts.equal(65_535 - torch.arange(9_000) * 18)


def test_the_job_keeps_its_rule(cluster, job, tmp_path):
    job.optimizer(Observer(), buffers=RULES)
    job.restore(job.save(tmp_path), tmp_path)
    with pytest.raises(downpour.UsageError, match=r'model/count/parts" by "sum".* by "last"'):
        job.optimizer(Observer())


def test_what_cannot_be_merged_is_refused(job):
    for buffers, problem in [
        ({"count": "mean"}, r"buffers\['count'\] must be"),
        ({"item.rows": "sum"}, "no persistent buffer 'item.rows'"),
        ({"is_seen": "sum"}, "cannot sum is_seen"),
        ({"peak": "sum"}, "cannot sum peak"),
    ]:
        with pytest.raises(ValueError, match=problem):
            job.optimizer(Observer(), buffers=buffers)
    model = Observer()
    optimizer = job.optimizer(model, buffers=RULES)
    model(3).backward()
    model.top.fill_(-1)
    with pytest.raises(downpour.UsageError, match="has lowered buffer top"):
        optimizer.step()
    optimizer.zero_grad()
    model.level.fill_(torch.inf)
    with pytest.raises(downpour.UsageError, match="level is no longer finite"):
        job.refresh()
