"""Tests that the package offers the engine's options, with the engine's defaults."""

import inspect
import json
from pathlib import Path

import pytest
import torch
from support import psctl

import downpour
from downpour import _native
from downpour.optim import SGD

FRONT_ENDS = {
    "connect": downpour.connect,
    "job": downpour.Cluster.job,
    "train": downpour.Job.loader,
    "validation": downpour.Validation,
    "stream": downpour.Stream,
}
DEFAULTS = json.loads(_native.option_defaults())
SCHEMA = {"dim": 1, "key": [{"column": "item", "raw": True}], "label": [{"column": "click"}]}
ROWS = {"item": [7] * 8, "click": [0, 1] * 4}


def embedding(value: float = 0.0, dim: int = 1) -> downpour.nn.Embedding:
    return downpour.nn.Embedding("item", dim, init=downpour.init.Constant(value))


def descend(job: downpour.Job, rule: SGD, loader: downpour.Loader) -> float:
    """Trains one row with a gradient of 1, and returns the sum of all rates so far."""
    model = embedding()
    optimizer = job.optimizer(model, sparse=rule)
    for batch in loader:
        optimizer.zero_grad()
        model(batch["item"]).mean().backward()
        optimizer.step()
    return -job.table("item").read([7]).item()


@pytest.mark.parametrize("group", DEFAULTS)
def test_every_option_is_a_keyword_with_the_same_default(group: str) -> None:
    keywords = inspect.signature(FRONT_ENDS[group]).parameters
    found = {name: keywords[name].default for name in DEFAULTS[group]}
    if group == "job":
        # The engine gets False. Only Python tells a program that says so from one that is silent.
        assert found.pop("fresh") is None
        found["fresh"] = False
    assert json.loads(json.dumps(found)) == DEFAULTS[group]


def test_schedule_continues_unless_it_is_restarted(job: downpour.Job) -> None:
    rule = SGD(lr=1.0, lr_schedule="step", lr_steps=2, lr_factor=0.5)
    assert descend(job, rule, job.loader(ROWS, SCHEMA, 2)) == 3
    assert descend(job, rule, job.loader(ROWS, SCHEMA, 2)) == 3.75
    assert descend(job, rule, job.loader(ROWS, SCHEMA, 2, restart_schedule=True)) == 6.75


def test_schedule_in_epochs_needs_a_loader(job: downpour.Job) -> None:
    rule = SGD(lr=1.0, lr_schedule="step", lr_steps="1epoch", lr_factor=0.5)
    assert descend(job, rule, job.loader(ROWS, SCHEMA, 4, epochs=2)) == 3
    model = embedding()
    optimizer = job.optimizer(model, sparse=rule)
    with pytest.raises(downpour.UsageError, match="in steps"):
        model(torch.tensor([7])).sum().backward()
        optimizer.step()


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"lr_schedule": "linear"}, "lr_schedule"),
        ({"lr_schedule": "cosine"}, "lr_steps"),
        ({"lr_floor": 0.1}, "lr_floor"),
        ({"warm_up": "soon"}, "warm_up"),
    ],
)
def test_invalid_schedule_names_its_option(options: dict[str, object], name: str) -> None:
    with pytest.raises((ValueError, downpour.UsageError), match=name):
        SGD(**options)


def test_plateau_stops_at_its_floor(job: downpour.Job) -> None:
    validation = downpour.Validation(lambda: {"auc": 0.5}, plateau_patience=0, plateau_floor=0.25)
    loader = job.loader(ROWS, SCHEMA, 8, epochs=4, validation=validation)
    assert descend(job, SGD(lr=1.0), loader) == 2.5


def test_warm_start_takes_the_overlap(cluster: downpour.Cluster, tmp_path: Path) -> None:
    with cluster.job("narrow", shards=2, checkpoints=tmp_path) as job:
        descend(job, SGD(lr=1.0), job.loader(ROWS, SCHEMA, 8))
    source = tmp_path / "narrow"
    with cluster.job("wide", shards=2, warm_start=source, warm_start_overlap=True) as job:
        job.optimizer(embedding(dim=2))
        assert job.table("item").read([7]).tolist() == [[-1.0, 0.0]]


def test_job_stores_min_in_sync() -> None:
    with downpour.connect(servers=2) as cluster:
        cluster.job("safe", shards=2, replicas=2, min_in_sync=2)
        report = psctl(cluster, "job", "list", "-o", "json")
        assert '"min_in_sync":2' in report.replace(" ", "")


@pytest.mark.parametrize(
    "options", [{"checkpoint_every": "often"}, {"warm_start_overlap": True}, {"compression": "8"}]
)
def test_unusable_option_is_refused(cluster: downpour.Cluster, options: dict[str, object]) -> None:
    with pytest.raises(downpour.UsageError, match=next(iter(options))):
        cluster.job("refused", **options)
