"""Models on the device that `DOWNPOUR_TEST_DEVICE` names, and the main tests on the stub."""

import json
import os
import subprocess
import sys
from pathlib import Path

import devices
import numpy as np
import pytest
import stub_library
import torch
from support import DEVICE, SCHEMA, Net, loss_of, train, write_parquet
from torch import nn

import downpour
from downpour.nn import Embedding, EmbeddingBag, EmbeddingBagCollection

pytestmark = pytest.mark.device

TABLES = [f"c{number}" for number in range(26)]
ROWS = 160
BATCH = 16


class Wide(nn.Module):
    def __init__(self, schema, modules):
        super().__init__()
        dims = {feature.name: feature.dim for feature in downpour.Schema(schema).features}
        if modules is EmbeddingBagCollection:
            self.tables = modules.from_schema(schema)
        else:
            self.tables = nn.ModuleList(modules(name, dim) for name, dim in dims.items())
        self.top = nn.Sequential(nn.Linear(sum(dims.values()) + 1, 1), nn.BatchNorm1d(1))

    def forward(self, batch):
        if isinstance(self.tables, EmbeddingBagCollection):
            pooled = [self.tables(batch.sparse).values()]
        elif isinstance(self.tables[0], Embedding):
            pooled = [table(batch[table.name]) for table in self.tables]
        else:
            pooled = [table(*batch.bags(table.name)) for table in self.tables]
        return self.top(torch.cat([*pooled, batch.numbers.abs_()], 1))[:, 0]


@pytest.mark.parametrize(
    ("modules", "has_bags"),
    [
        (EmbeddingBagCollection, False),
        (EmbeddingBagCollection, True),
        (Embedding, False),
        (EmbeddingBag, True),
    ],
)
def test_a_step_takes_two_transfers_and_follows_the_cpu(cluster, job, tmp_path, modules, has_bags):
    random = np.random.default_rng(0)
    columns = {name: random.integers(0, 30, ROWS) for name in TABLES}
    if modules is Embedding:
        columns["c2"] = [key if key > 5 else None for key in columns["c2"].tolist()]
    if has_bags:
        columns["c3"] = [random.integers(0, 30, size) for size in random.integers(0, 4, ROWS)]
    path = write_parquet(
        tmp_path / "wide.parquet", x=random.random(ROWS), y=columns["c0"] % 2, **columns
    )
    keys = [
        {"column": name, "dim": 2 + index % 3, "pool": "mean"} for index, name in enumerate(TABLES)
    ]
    schema = {"key": keys, "number": [{"column": "x"}], "label": [{"column": "y"}]}

    def fit(job, device):
        torch.manual_seed(0)
        model = Wide(schema, modules).to(device)
        optimizer = job.optimizer(model, downpour.optim.SGD(0.1), downpour.optim.SGD(0.1))
        is_on_stub = devices.stub is not None and device.type == "cuda"
        steps = devices.stub.record_steps(optimizer) if is_on_stub else []
        for batch in job.loader(path, schema, BATCH, device=device, pipeline_depth=1):
            assert batch.labels.device.type == device.type and batch.sparse.values().is_cpu
            loss = loss_of(model, batch)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step(loss=loss)
        for step in steps[1:]:
            assert (step.uploads, step.downloads, step.pageable) == (1, 1, 0)
            assert step.waits <= 1, step.wait_sites
        return job.evaluate(path)["logloss"]

    with cluster.job(f"{job.name}-on-the-cpu", shards=4) as reference:
        assert fit(job, DEVICE) == pytest.approx(fit(reference, torch.device("cpu")), abs=1e-4)


def test_results_follow_the_device_of_the_module(job):
    job.optimizer(module := Embedding("words", 2))
    keys = downpour.hash_ids("words", ["a"])
    for device in (torch.device("cpu"), DEVICE):
        for ids in (["a"], keys, keys.to(DEVICE)):
            assert module.to(device)(ids).device.type == device.type


@pytest.mark.parametrize("is_split", [False, True])
def test_evaluation_gets_batches_where_training_does(job, tmp_path, is_split):
    class Checked(Net):
        def forward(self, batch):
            assert batch["t"].is_cpu and batch.numbers.device == self.bag.rows.device
            return self.mlp(self.bag(*batch.bags("t")).to(DEVICE))[:, 0]

    path = write_parquet(tmp_path / "clicks.parquet", t=[1, 2], row=[0, 1], click=[0, 1])
    model = Checked()
    model.bag.to("cpu" if is_split else DEVICE)
    optimizer = job.optimizer(model)
    train(model, optimizer, job.loader(path, SCHEMA, device=None if is_split else DEVICE))
    logloss = job.evaluate(path)["logloss"]
    job.attach(model)
    assert job.evaluate(path)["logloss"] == logloss


@pytest.mark.cpu
def test_the_stub_supports_the_pytorch_of_the_default_tier():
    # Otherwise a new version would turn the device tests into one skipped test.
    pins = Path(__file__).parents[2] / "xtask/requirements/default.txt"
    assert f"\ntorch=={stub_library.TORCH}" in pins.read_text()


@pytest.mark.cpu
@pytest.mark.full
@pytest.mark.parametrize("case", ["eager", "graph"])
def test_the_benchmark_runs_on_the_stub(case):
    if reason := stub_library.unmet_requirement():
        pytest.skip(reason)
    script = Path(__file__).parents[2] / "bench/device.py"
    command = [sys.executable, script, f"--case={case}", "--steps=12", "--output=json"]
    figures = json.loads(subprocess.check_output(command).splitlines()[-1])[case]
    assert figures["replays"] == (case == "graph") and figures["launches"] > 0


@pytest.mark.cpu
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("tier", ["not full", pytest.param("full", marks=pytest.mark.full)])
def test_device_tests_pass_on_the_stub(tier):
    if reason := stub_library.unmet_requirement():
        pytest.skip(reason)
    # The stub must be loaded before PyTorch, so it gets a process of its own.
    markers = f"(device or cuda) and not cpu and {tier}"
    command = [sys.executable, "-m", "pytest", "-q", "-m", markers]
    if "PYTEST_XDIST_WORKER" in os.environ:
        # In one process, these tests would be the longest part of a parallel run.
        command += ["--numprocesses=2", "--dist=loadfile"]
    environment = os.environ | {"DOWNPOUR_TEST_DEVICE": "stub"}
    status = subprocess.run(command, cwd=Path(__file__).parent, env=environment).returncode
    assert status == 0 or (tier == "full" and status == pytest.ExitCode.NO_TESTS_COLLECTED)
