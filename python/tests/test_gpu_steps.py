"""Two steps are open on a GPU (docs/internals/step.md)."""

import devices  # noqa: F401  # isort: skip

import copy
import math
import os
import signal
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import JOB, Cluster
from slow_gpu import holding_downloads
from support import DEVICE, SCHEMA, Net, difference, loss_of, twin, write_clicks
from torch import nn

import downpour
from downpour.errors import NonFiniteError, UsageError
from downpour.optim import SGD

pytestmark = pytest.mark.cuda

KEY_SCHEMA = {"dim": 1, "key": [{"column": "key", "table": "t", "raw": True}]}
KEYS = np.arange(1, 33)
BATCH = 4
STEPS = len(KEYS) // BATCH


class Counter(nn.Module):
    """Each row counts the steps of its key, and `steps` counts all steps."""

    def __init__(self, job, **options):
        super().__init__()
        self.job = job
        self.table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
        self.steps = nn.Parameter(torch.zeros(1))
        self.prepare()
        self.optimizer = job.optimizer(self.to(DEVICE), SGD(1.0), SGD(1.0), **options)

    def prepare(self):
        pass

    def loader(self, depth=2, **options):
        options |= {"shuffle": False, "device": DEVICE, "pipeline_depth": depth}
        return self.job.loader({"key": KEYS}, KEY_SCHEMA, BATCH, **options)

    def backward(self, batch, factor=1.0):
        self.optimizer.zero_grad()
        (-factor * (self.table(batch["key"]).sum() + self.steps.sum())).backward()

    def train_on(self, batch, factor=1.0):
        self.backward(batch, factor)
        self.optimizer.step()

    def counts(self):
        return self.job.table("t").read(KEYS)[:, 0].tolist()


def trained(steps):
    return [1] * (steps * BATCH) + [0] * (len(KEYS) - steps * BATCH)


@pytest.mark.parametrize(
    ("depth", "momentum", "delay"), [(2, 0, 1), (None, 0, 0), (1, 0, 0), (2, 0.5, 0), (4, 0.5, 0)]
)
def test_a_step_misses_exactly_the_step_before_it(job, tmp_path, depth, momentum, delay):
    path = write_clicks(tmp_path / "clicks.parquet", rows=96)
    model = Net(norm=False)
    optimizer = job.optimizer(model, SGD(0.5), SGD(0.5, momentum=momentum))
    reference = twin(job, model)
    dense = {"params": reference.mlp.parameters(), "momentum": momentum}
    plain = torch.optim.SGD([{"params": reference.bag.parameters()}, dense], 0.5)
    schedulers = [torch.optim.lr_scheduler.ExponentialLR(own, 0.8) for own in (optimizer, plain)]
    versions = [copy.deepcopy(reference)] * (delay + 1)
    with holding_downloads() as release:
        for step, batch in enumerate(job.loader(path, SCHEMA, 16, pipeline_depth=depth)):
            assert job.progress == 16 * step
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
            seen = copy.deepcopy(versions[-1 - delay])
            loss_of(seen, batch).backward()
            for weight, own in zip(reference.parameters(), seen.parameters(), strict=True):
                weight.grad = own.grad
            plain.step()
            plain.zero_grad()
            versions.append(copy.deepcopy(reference))
            for scheduler in schedulers:
                scheduler.step()
            if step == 5:
                release()
    assert difference(job, model, reference) < 1e-5
    assert (job.staleness > 0.5) == bool(delay)


def test_a_lone_worker_overlaps_its_pulls_and_is_exact_by_default(cluster, job, tmp_path):
    path = write_clicks(tmp_path / "clicks.parquet", rows=640)

    def losses(own, depth):
        torch.manual_seed(0)
        model = Net()
        optimizer = own.optimizer(model)
        loader = own.loader(path, SCHEMA, 16, pipeline_depth=depth)
        found = []
        with holding_downloads(seconds=1):
            for batch in loader:
                optimizer.zero_grad()
                found.append(loss_of(model, batch))
                found[-1].backward()
                optimizer.step()
        return [loss.item() for loss in found], loader.timing["pipeline_depth"]

    default, depth = losses(job, None)
    with cluster.job(f"{job.name}-serial", shards=4) as serial:
        assert default == pytest.approx(losses(serial, 1)[0], abs=1e-5)
    cluster.delete_job(serial.name)
    assert depth > 1
    assert job.staleness == 0


def test_a_deferring_worker_misses_at_most_its_steps_in_flight(job):
    model = Counter(job)
    with holding_downloads(seconds=0.2):
        for step, batch in enumerate(model.loader(depth=3)):
            assert step - 2 <= model.steps.item() <= step
            model.train_on(batch)
    assert model.counts() == trained(STEPS)
    assert job.staleness > 0.5


@pytest.mark.parametrize("step_at_fault", [2, STEPS - 1])
def test_a_nan_is_reported_a_step_late_and_never_applied(job, step_at_fault):
    counter = Counter(job)
    returned = 0
    with pytest.raises(NonFiniteError), holding_downloads(0.2):
        for step, batch in enumerate(counter.loader()):
            counter.train_on(batch, math.nan if step == step_at_fault else 1)
            returned += 1
    assert returned == step_at_fault + 1
    assert (counter.steps.item(), counter.counts()) == (step_at_fault, trained(step_at_fault))


def test_the_batches_of_a_late_nan_return_to_the_job(cluster, job):
    with pytest.raises(NonFiniteError), cluster.job(job.name, worker=1) as worker:
        counter = Counter(worker)
        for step, batch in enumerate(counter.loader()):
            counter.train_on(batch, math.nan if step == 2 else 1)
    counter = Counter(job)
    for batch in counter.loader():
        counter.train_on(batch)
    assert counter.counts() == trained(STEPS)


def test_a_late_nan_counts_only_for_its_own_batch(cluster, job):
    # Two failures would divide the batch that follows the first NaN.
    for bad_key in (9, 13):
        with pytest.raises(NonFiniteError), cluster.job(job.name, worker=1) as worker:
            counter = Counter(worker)
            with holding_downloads(0.2):
                for batch in counter.loader():
                    counter.train_on(batch, math.nan if bad_key in batch["key"] else 1)
    counter = Counter(job)
    for batch in counter.loader():
        assert len(batch) == BATCH
        counter.train_on(batch)
    assert counter.counts() == trained(STEPS)


def test_a_nan_from_the_end_of_a_loop_leaves_it_unfinished(job):
    counter = Counter(job)
    with pytest.raises(NonFiniteError):
        for step, batch in enumerate(counter.loader(epochs=2), 1):
            counter.train_on(batch, math.nan if step == 2 * STEPS else 1)
    for batch in counter.loader(epochs=2):
        counter.train_on(batch)
    assert counter.counts() == [2] * len(KEYS)


@pytest.mark.parametrize(("nan_key", "raising_key"), [(10, None), (32, None), (None, 14), (10, 14)])
def test_fit_skips_only_the_records_that_fail(job, tmp_path, nan_key, raising_key):
    (tmp_path / "events").mkdir()
    pd.DataFrame({"key": KEYS}).to_parquet(tmp_path / "events/0.parquet")
    counter = Counter(job)

    def loss(batch):
        keys = batch["key"].tolist()
        if raising_key in keys:
            raise ArithmeticError
        factor = math.nan if nan_key in keys else 1
        # `fit` scales the loss of a piece by its share of a batch.
        return -factor * counter.table(batch["key"]).sum() * BATCH / len(batch)

    stream = downpour.Stream(tmp_path / "events", follow=False)
    options = {"batch_size": BATCH, "shuffle": False, "pipeline_depth": 2}
    with holding_downloads(0.2):
        history = job.fit(counter, stream, KEY_SCHEMA, loss=loss, **options)
    expected = [int(key not in (nan_key, raising_key)) for key in KEYS]
    assert counter.counts() == expected
    assert history["train"][0]["samples"] == sum(expected)


def test_a_nan_before_a_break_is_not_lost(cluster, job):
    with pytest.raises(NonFiniteError), cluster.job(job.name, worker=1) as worker:
        counter = Counter(worker)
        for batch in counter.loader():
            counter.train_on(batch, math.nan)
            break


def test_a_skipped_nan_costs_only_its_own_step(job):
    counter = Counter(job, on_nonfinite="skip")
    for step, batch in enumerate(counter.loader()):
        counter.train_on(batch, math.nan if step in (0, STEPS - 1) else 1)
    assert counter.counts() == [0] * BATCH + trained(STEPS - 1)[BATCH:]
    assert (counter.steps.item(), job.progress) == (STEPS - 2, (STEPS - 2) * BATCH)


def test_whatever_observes_the_job_sees_the_last_step(cluster, job, tmp_path):
    counter = Counter(job)

    def saved():
        job.save(tmp_path)
        with cluster.open(job.name, checkpoint=tmp_path) as opened:
            return opened.table("t").read(KEYS).sum() / BATCH

    def evaluating():
        steps = counter.eval().steps.item()
        counter.train()
        return steps

    observers = [
        lambda: counter.state_dict()["steps"].item(),
        lambda: sum(counter.counts()) / BATCH,
        lambda: job.progress / BATCH,
        evaluating,
        saved,
    ]
    with holding_downloads(0.2):
        for step, batch in enumerate(counter.loader(), 1):
            counter.train_on(batch)
            if not observers:
                break
            assert observers.pop(0)() == step
    assert (counter.steps.item(), counter.counts()) == (step, trained(step))


def test_accumulation_and_epochs_apply_each_record_once(job):
    counter = Counter(job)
    for index, batch in enumerate(counter.loader(epochs=3), 1):
        counter.table(batch["key"]).sum().neg().backward()
        if index % 5 == 0:
            counter.optimizer.step()
            # The download must have taken a copy.
            counter.zero_grad(set_to_none=False)
    counter.optimizer.step()
    assert counter.counts() == [3] * len(KEYS)


def test_accumulation_keeps_the_statistics_of_a_batch_norm(job, tmp_path):
    path = write_clicks(tmp_path / "clicks.parquet", rows=144)
    model = Net(norm=True)
    optimizer = job.optimizer(model, SGD(0.0), SGD(0.0))
    reference = twin(job, model)
    with holding_downloads(0.2):
        for index, batch in enumerate(job.loader(path, SCHEMA, 16, pipeline_depth=2), 1):
            loss_of(model, batch).backward()
            reference(batch)
            if index % 3 == 0:
                optimizer.step()
                optimizer.zero_grad()
    assert difference(job, model, reference) < 1e-5


def test_a_buffer_that_counts_steps_stays_exact(job):
    class Counting(Counter):
        def prepare(self):
            self.register_buffer("calls", torch.zeros(1))

    counter = Counting(job)
    with holding_downloads():
        for step, batch in enumerate(counter.loader()):
            assert counter.calls.item() == step
            counter.calls += 1
            counter.train_on(batch)
    assert counter.state_dict()["calls"].item() == STEPS


def test_a_write_to_a_served_weight_is_reported(job):
    counter = Counter(job)
    with pytest.raises(UsageError, match="parameter steps was changed in place"):
        for step, batch in enumerate(counter.loader()):
            assert step < 4
            counter.train_on(batch)
            if step == 1:
                counter.steps.data.add_(5)


def test_fit_records_the_loss_of_every_step(job, tmp_path):
    path = write_clicks(tmp_path / "clicks.parquet", rows=40)
    model, losses = Net(norm=True), [[], []]

    def loss(batch):
        value = loss_of(model, batch)
        losses[batch.epoch] += [value.item()] * len(batch)
        return value

    history = job.fit(model, path, SCHEMA, loss=loss, batch_size=16, epochs=2, pipeline_depth=2)
    assert [epoch["samples"] for epoch in history["train"]] == [40, 40]
    assert [epoch["loss"] for epoch in history["train"]] == pytest.approx(np.mean(losses, 1))


def test_kept_tensors_of_a_batch_stay_valid_and_small(job, tmp_path):
    path = write_clicks(tmp_path / "clicks.parquet", rows=96)
    model = Net()
    optimizer = job.optimizer(model)
    kept = []
    for batch in job.loader(path, SCHEMA, 16, shuffle=False, device=DEVICE, pipeline_depth=2):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step()
        kept.append(batch.numbers)
    assert torch.cat(kept).flatten().tolist() == list(range(96))
    assert {numbers.untyped_storage().nbytes() for numbers in kept} == {16 * 4}


def die_with_two_open_steps(address, moment):
    counter = Counter(downpour.connect(address).job(JOB, shards=2))
    with holding_downloads():
        for step, batch in enumerate(counter.loader(depth=3)):
            counter.backward(batch)
            if moment == "after" or step < 4:
                counter.optimizer.step()
            if step == 4:
                os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.parametrize("moment", ["after", pytest.param("before", marks=pytest.mark.full)])
def test_a_kill_with_two_open_steps_applies_each_record_once(tmp_path, moment):
    with Cluster(tmp_path, coordinator_flags=["--session-timeout-ms=5000"]) as cluster:
        job = cluster.job(worker=1)
        command = [sys.executable, __file__, cluster.address, moment]
        assert subprocess.run(command).returncode == -signal.SIGKILL
        counter = Counter(job)
        # The second step was acknowledged before the fifth was pulled. The fifth was never sent.
        assert 2 * BATCH <= sum(counter.counts()) <= 4 * BATCH
        for batch in counter.loader():
            counter.train_on(batch)
        assert (counter.counts(), counter.steps.item()) == (trained(STEPS), STEPS)


if __name__ == "__main__":
    die_with_two_open_steps(*sys.argv[1:])


def test_a_check_of_the_network_loses_no_open_step(job, tmp_path, caplog):
    class Scaled(Counter):
        factor = 1.0

        def forward(self, batch):
            return self.factor * self.table(batch["key"])[:, 0] + self.steps

    first = Scaled(job)
    job.export(tmp_path / "model", next(iter(downpour.Dataset({"key": KEYS}, KEY_SCHEMA))))
    # The next model checks the network after its first step, whose push is still on its way.
    model = Scaled(job)
    model.factor = 2 * first.factor
    for batch in model.loader():
        model.train_on(batch)
    assert caplog.text.count("converted again") == 1
    assert model.counts() == trained(STEPS)
    assert model.steps.item() == STEPS
