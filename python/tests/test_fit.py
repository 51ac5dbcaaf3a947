"""Compares `Job.fit` with loops that are written out."""

import numpy as np
import pytest
import torch
from support import (
    DEVICE,
    DIM,
    IDS,
    SCHEMA,
    Net,
    difference,
    in_two_workers,
    loss_of,
    train,
    twin,
    write_clicks,
    write_parquet,
)
from torch import nn

import downpour
from downpour.optim import SGD


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", 400)


@pytest.mark.device
def test_loss_follows_the_weights_and_labels_of_the_schema(job, tmp_path):
    random = np.random.default_rng(0)
    rows = np.arange(60)
    path = write_parquet(
        tmp_path / "tasks.parquet",
        t=random.integers(0, IDS, 60),
        weight=3 * random.random(60),
        click=np.where(rows % 25 == 24, np.nan, rows % 2),
        # The first batch has no value of this label.
        seconds=np.where(rows < 22, np.nan, 5 * random.random(60)),
    )
    labels = [
        {"column": "click", "positive_weight": 6.0, "negative_weight": 2.0},
        {"column": "seconds", "objective": "regression", "loss_weight": 0.25},
    ]
    schema = {**SCHEMA, "number": [], "weight": "weight", "label": labels}
    model = Net()
    model.mlp = nn.Linear(DIM, 2).to(DEVICE)
    job.optimizer(model, SGD(0.1), SGD(0.1))
    reference = twin(job, model)
    history = job.fit(model, path, schema, batch_size=20, shuffle=False)

    optimizer = torch.optim.SGD(reference.parameters(), 0.1)
    functions = [
        nn.BCEWithLogitsLoss(pos_weight=torch.tensor(3.0), reduction="none"),
        nn.MSELoss(reduction="none"),
    ]
    losses = []
    seen = torch.empty(0)
    for batch in downpour.Dataset(path, schema, 20):
        seen = torch.cat([seen, batch.weights])
        loss = 0
        for index, factor in enumerate([2, 0.25]):
            known = ~batch.labels[:, index].isnan()
            each = functions[index](reference(batch)[known, index], batch.labels[known, index])
            loss += factor * (each * batch.weights[known] / seen.mean() / known.sum()).sum()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert difference(job, model, reference) < 1e-5
    assert history["train"] == [{"epoch": 1, "samples": 60, "loss": pytest.approx(np.mean(losses))}]


@pytest.mark.parametrize("variant", ["probabilities", "own loss", "evaluation mode", "compiled"])
def test_fit_equals_the_plain_loop(job, clicks, variant):
    model = Net()
    job.optimizer(model, SGD(0.5), SGD(0.5))
    reference = twin(job, model)
    if variant == "probabilities":
        model.mlp.append(nn.Sigmoid())
    model.train(variant != "evaluation mode")
    loss = (lambda batch: 2 * loss_of(model, batch)) if variant == "own loss" else None
    given = torch.compile(model, backend="eager") if variant == "compiled" else model
    job.fit(given, clicks, SCHEMA, batch_size=100, shuffle=False, loss=loss)
    optimizer = torch.optim.SGD(reference.parameters(), 1.0 if loss else 0.5)
    train(reference, optimizer, downpour.Dataset(clicks, SCHEMA, 100))
    assert difference(job, model, reference) < 1e-5


def test_sample_in_a_short_batch_counts_as_much_as_any_other(job, clicks):
    model = Net()
    job.optimizer(model, SGD(0.5), SGD(0.5))
    reference = twin(job, model)
    history = job.fit(model, clicks, SCHEMA, batch_size=133, shuffle=False)

    optimizer = torch.optim.SGD(reference.parameters(), 0.5)
    total = 0.0
    for batch in downpour.Dataset(clicks, SCHEMA, 133):
        summed = loss_of(reference, batch) * len(batch)
        optimizer.zero_grad()
        (summed / 133).backward()
        optimizer.step()
        total += summed.item()
    assert len(batch) == 1
    assert difference(job, model, reference) < 1e-5
    assert history["train"][0]["loss"] == pytest.approx(total / 400)


def test_fit_stops_early_and_keeps_the_best_model(job, clicks, tmp_path):
    # The best model is the one with the highest loss, which is the first.
    validation = downpour.Validation(
        lambda: job.evaluate(clicks), monitor="logloss:max", patience=2
    )
    history = job.fit(Net(), clicks, SCHEMA, epochs=9, validation=validation, log_dir=tmp_path)
    assert history["stopped_early"]
    assert history["best"]["epoch"] == 1
    assert [entry["epoch"] for entry in history["validation"]] == [1, 2, 3]
    assert job.evaluate(clicks)["logloss"] == history["validation"][0]["logloss"]


def test_fit_without_epochs_ends_with_the_best_model(job):
    random = np.random.default_rng(0)
    train, valid = ({"id": np.arange(1600), "y": random.integers(2, size=1600)} for _ in range(2))
    schema = {"dim": 4, "key": [{"column": "id"}], "label": [{"column": "y"}]}
    model = downpour.models.DeepFM(schema, hidden=[8])
    history = job.fit(model, train, validation=valid)
    scores = [entry["auc"] for entry in history["validation"]]
    assert history["stopped_early"]
    assert job.evaluate(valid)["auc"] == max(scores)
    # An epoch has 50 steps, so the last gain lies six epochs back.
    assert scores[-7] == max(scores[:-6])
    options = {"validation": downpour.Validation(valid, patience=2), "batch_size": 800, "seed": 1}
    assert job.fit(model, train, **options)["best"]["value"] >= max(scores)


@pytest.mark.parametrize("user", ["user", None])
def test_retriever_validates_without_the_seen_items(job, user):
    chosen = np.random.default_rng(0).random((20, 40)).argsort(1)
    train = {"user": np.arange(20).repeat(15), "item": chosen[:, :15].ravel()}
    valid = {"user": np.arange(20), "item": chosen[:, 15]}
    schema = {"dim": 8, "user": user, "key": [{"columns": ["user", "item"], "raw": True}]}
    model = downpour.models.TwoTower(schema, "item")
    history = job.fit(model, train, epochs=3, validation=valid)
    items = job.table("item").read(np.arange(40))
    scores = job.table("user").read(np.arange(20)) @ (items.T / np.linalg.norm(items, axis=1))
    unseen = np.take_along_axis(scores, chosen[:, 15:], 1)
    ranks = (unseen > unseen[:, :1]).sum(1)
    expected = ((ranks < 10) / np.log2(ranks + 2)).mean()
    assert history["validation"][-1]["ndcg@10"] == pytest.approx(expected)

    repeated = job.fit(model, train, epochs=1, seed=1, validation=train)["validation"][-1]
    assert repeated["ndcg@10"] > 0
    assert "seen items are ranked" in repeated["warnings"][-1]


def test_two_workers_share_the_samples_and_validations(cluster, job, clicks):
    def work(job, barrier):
        barrier.wait()
        return job.fit(Net(), clicks, SCHEMA, batch_size=20, epochs=3, validation=clicks)

    first, second = in_two_workers(cluster, job, work)
    assert sum(entry["samples"] for entry in first["train"] + second["train"]) == 3 * 400
    assert len(first["validation"] + second["validation"]) == 3
    assert first["best"] == second["best"]


@pytest.mark.parametrize("values", [[1.0, 5.0], [0.2, 0.7], [-1.0, 1.0]])
def test_an_undeclared_regression_is_an_error(job, tmp_path, values):
    path = write_parquet(tmp_path / "stars.parquet", t=[1, 2], row=[0, 1], click=values)
    with pytest.raises(downpour.DataError, match="objective"):
        job.fit(Net(), path, SCHEMA)


def test_mistakes_name_their_fix(job, clicks):
    model = Net()
    model.mlp = nn.Linear(DIM, 2)
    with pytest.raises(TypeError, match=r"call job\.optimizer"):
        job.fit(model, clicks, SCHEMA, lr=0.1)
    with pytest.raises(TypeError, match="takes a batch"):
        job.fit(model, clicks, SCHEMA, loss=nn.MSELoss())
    with pytest.raises(downpour.UsageError, match=r"shape \[32\], got \[32, 2\]"):
        job.fit(model, clicks, SCHEMA)
    with pytest.raises(downpour.UsageError, match="already has another optimizer"):
        job.fit(model, clicks, SCHEMA, dense=torch.optim.RAdam)


def test_a_retriever_takes_paths_that_can_be_listed_once(job, tmp_path):
    write_parquet(tmp_path / "pairs.parquet", user=np.arange(20), item=np.arange(20) % 5)
    keys = {"columns": ["user", "item"]}
    model = downpour.models.TwoTower({"dim": 4, "key": [keys]}, item="item")
    history = job.fit(model, tmp_path.glob("*"), epochs=2, validation=tmp_path.glob("*"))
    assert [entry["samples"] for entry in history["validation"]] == [20, 20]
    assert len(job.table("item").to_numpy()[0]) == 5
