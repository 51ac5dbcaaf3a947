"""The ready models keep a GPU busy."""

import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import ready_models
import torch
from support import DEVICE, psctl

import downpour
from downpour._training.step import _step

pytestmark = pytest.mark.cuda

STEPS = 8
BATCH_SIZE = 16
NUMBERS = {"dim": 2, "key": [{"column": "key"}], "number": [{"column": "x"}]}


def assert_busy(steps):
    assert steps
    for step in steps:
        assert step.waits <= 1 and step.stalls == 0, step.wait_sites
        assert (step.pageable, step.hazards, step.races) == (0, 0, 0)


@pytest.mark.parametrize("name", ready_models.NAMES)
def test_a_step_waits_only_for_the_step_before_it(stub, job, name):
    steps = ready_models.record_fit(stub, job, name, steps=3, batch_size=16, tables=5)
    assert len(steps) == 3
    assert_busy(steps)


@pytest.mark.parametrize("name", ["DLRM", "TwoTower"])
def test_scores_of_a_stream_travel_with_the_gradients(stub, cluster, job, tmp_path, name):
    # A window needs 1,000 scores, and a retriever scores only the clicks.
    batch_size = 320
    model, data = ready_models.create(name, STEPS * batch_size, tables=5)
    pq.write_table(data.drop_columns("seen"), tmp_path / "events.parquet")
    optimizer = job.optimizer(model.to(DEVICE))
    steps = stub.record_steps(optimizer)
    stream = downpour.Stream(tmp_path, follow=False)
    for batch in job.loader(stream, model.schema, batch_size, device=DEVICE, pipeline_depth=2):
        (model.training_loss(batch) if name == "TwoTower" else model(batch).mean()).backward()
        optimizer.step()
    assert_busy(steps[ready_models.WARM_UP_STEPS : -1])
    described = json.loads(psctl(cluster, "job", "describe", job.name, "-o", "json"))
    [window] = described["stream"]["windows"]
    chosen = sum(data["click"].to_pylist())
    assert window["samples"] == (chosen if name == "TwoTower" else len(data))
    assert np.isfinite(window["log_loss"])


def test_weights_of_samples_and_tags_need_no_wait(stub, job):
    random = np.random.default_rng(0)
    rows = STEPS * BATCH_SIZE
    data = {name: random.integers(9, size=rows) for name in ("user", "item")}
    data |= {"tags": random.integers(9, size=(rows, 2)).tolist(), "weight": random.random(rows)}
    data["shares"] = random.random((rows, 2)).tolist()
    keys = [{"columns": ["user", "item"]}, {"column": "tags", "weights": "shares", "pool": "mean"}]
    schema = {"dim": 4, "key": keys, "weight": "weight"}
    model = downpour.models.TwoTower(schema, ["item", "tags"]).to(DEVICE)
    steps = stub.record_steps(job.optimizer(model))
    job.fit(model, pa.table(data), batch_size=BATCH_SIZE, pipeline_depth=2, progress=False)
    assert_busy(steps[ready_models.WARM_UP_STEPS : -1])


def test_batch_counts_reach_the_job_without_a_wait(stub, job, monkeypatch):
    monkeypatch.setattr(_step, "_COMPARE_ALL_STEPS", 3)
    model = Normalized().to(DEVICE)
    optimizer = job.optimizer(model)
    steps = stub.record_steps(optimizer)
    for index, batch in enumerate(numbers(job, pipeline_depth=2)):
        if index == STEPS - 1:
            [parts] = job._session.native.read_dense(["model/norm.num_batches_tracked/parts"])
        model(batch).backward()
        optimizer.step()
    assert parts.tolist() == [6, 0, 0, 0]
    assert_busy(steps[ready_models.WARM_UP_STEPS : -1])


class Normalized(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = downpour.nn.Embedding("key", 2)
        self.norm = torch.nn.BatchNorm1d(1)

    def forward(self, batch):
        return (self.table(batch["key"]) * self.norm(batch.numbers)).mean()


def numbers(job, **options):
    data = pa.table({"key": np.arange(2 * STEPS), "x": np.arange(2.0 * STEPS)})
    return job.loader(data, NUMBERS, 2, shuffle=False, device=DEVICE, **options)


# With two open steps, a statistic may lack the last observation, whose weight is 0.1.
@pytest.mark.parametrize(("depth", "rtol"), [(1, 1e-5), (2, 0.15)])
def test_statistic_that_is_set_between_steps_is_kept(job, depth, rtol):
    model = Normalized().to(DEVICE)
    reference = torch.nn.BatchNorm1d(1)
    optimizer = job.optimizer(model)
    for index, batch in enumerate(numbers(job, pipeline_depth=depth)):
        optimizer.zero_grad()
        model(batch).backward()
        optimizer.step()
        reference(batch.numbers.cpu())
        if index in (3, STEPS - 1):
            model.norm.running_var.data.fill_(100 * index)
            reference.running_var.fill_(100 * index)
        assert model.norm.running_var.item() == pytest.approx(reference.running_var.item(), rtol)
    for name, values in reference.named_buffers():
        torch.testing.assert_close(model.norm.get_buffer(name).cpu(), values, rtol=1e-5, atol=1e-5)


def test_host_values_follow_a_change_on_the_device(job):
    job.optimizer(Normalized().to(DEVICE))
    batch = next(iter(numbers(job)))
    assert batch.on_host(batch.numbers).tolist() == [[0], [1]]
    batch.numbers.add_(5)
    assert batch.on_host(batch.numbers).tolist() == [[5], [6]]


@pytest.mark.parametrize("depth", [1, 2])
def test_report_has_the_wait_for_the_device(job, caplog, depth):
    model = Normalized().to(DEVICE)
    optimizer = job.optimizer(model)
    loader = numbers(job, pipeline_depth=depth)
    with caplog.at_level("INFO", "downpour"):
        for batch in loader:
            model(batch).backward()
            optimizer.step()
    shares = [loader.timing[name] for name in ("reading", "waiting", "computing", "device")]
    assert sum(shares) == pytest.approx(1) and loader.timing["device"] > 0
    assert loader.timing["bottleneck"] in ("reading", "waiting", "main thread", "device")
    assert "waiting for the device" in caplog.text
