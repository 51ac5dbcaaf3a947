"""A model that was trained on 1% of the negatives is evaluated and served as on complete data."""

import json
import subprocess
from types import SimpleNamespace
from unittest.mock import ANY

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics as reference
from support import psctl, train, train_builtin
from test_serve import eventually, infer, serve

import downpour
from downpour.optim import Adagrad

RATE = 0.01
USERS = list(range(8))
LABEL = {"column": "click", "negative_sampling_rate": RATE}
SCHEMA = {"dim": 1, "key": [{"column": "user"}], "label": [LABEL]}


def traffic(rows, seed, rate=1.0):
    random = np.random.default_rng(seed)
    user = random.choice(USERS, rows)
    click = random.random(rows) < np.geomspace(0.001, 0.1, len(USERS))[user]
    return pd.DataFrame({"user": user, "click": click})[click | (random.random(rows) < rate)]


def calibration(probabilities):
    """Returns the calibration on new, complete data, given the prediction for each user."""
    complete = traffic(1_000_000, 1)
    return np.asarray(probabilities)[complete.user].mean() / complete.click.mean()


def predictions(path):
    return downpour.load(path).predict({"user": USERS})["click"]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.user = downpour.nn.Embedding("user", 1, init=downpour.init.Normal(std=0.01))

    def forward(self, batch):
        return self.user(batch["user"]).sum(1)


@pytest.fixture(scope="module")
def run(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("sampling")
    with cluster.job("ctr", shards=2, checkpoints=directory / "checkpoints") as job:
        model = Model()
        optimizer = job.optimizer(model, Adagrad(0.6))
        loader = job.loader(traffic(2_000_000, 0, RATE), SCHEMA, 2048, epochs=2, drop_last=True)
        train(model, optimizer, loader)
        summary = job.export(directory / "export")
        assert not summary["warnings"] and "corrected" in summary["predictions"]["click"]
        yield SimpleNamespace(job=job, model=model, directory=directory)
    cluster.delete_job("ctr")


def test_the_served_model_is_calibrated_on_complete_data(cluster, run, tmp_path):
    location = f"file://{run.directory}/checkpoints"
    flags = ["--model", run.directory / "export", f"--follow={location}"]
    with serve(tmp_path / "log", *flags) as [address]:
        version, served = infer(address, {"user": USERS})
        assert 0.95 < calibration(served) < 1.05
        for kind in (["--incremental"], []):
            psctl(cluster, "checkpoint", "create", "ctr", f"--to={location}", *kind)
            eventually(lambda old=version: infer(address, {"user": USERS})[0] != old)
            version, followed = infer(address, {"user": USERS})
            assert followed == served


@pytest.mark.parametrize("sampled", [False, True])
def test_metrics_describe_complete_data(run, sampled):
    frame = traffic(200_000, 2, RATE) if sampled else traffic(8000, 2)
    weights = np.where(frame.click | (not sampled), 1, 1 / RATE)
    served = predictions(run.directory / "export")[frame.user]
    expected = {
        "calibration": served @ weights / frame.click.sum(),
        "logloss": reference.log_loss(frame.click, served, sample_weight=weights),
        "auc": reference.roc_auc_score(frame.click, served, sample_weight=weights),
        "accuracy": reference.accuracy_score(frame.click, served > 0.5, sample_weight=weights),
    }
    for predict in (None, lambda batch: run.model(batch).sigmoid()):
        report = run.job.evaluate(frame, predict=predict, sampled=sampled)
        assert {name: report[name] for name in expected} == pytest.approx(expected, rel=1e-4)
        assert report["sampled"] == sampled and "warnings" not in report
    warning = run.job.evaluate(frame, sampled=not sampled)["warnings"][0]
    assert f"looks {'sampled' if sampled else 'complete'}" in warning


def test_complete_traffic_has_not_drifted(run):
    model = downpour.load(run.directory / "export")
    report = model.drift(traffic(5000, 3))
    assert max(entry["psi"] for entry in report["features"] + report["scores"]) < 0.02
    assert model.drift(traffic(200_000, 3, RATE))["alerts"]


@pytest.mark.parametrize(
    ("flags", "warning"),
    [
        (["--data=sampled.parquet", "--sampled"], None),
        (["--data=complete.parquet"], None),
        (["--data=unlabeled.parquet"], None),
        (["--data=sampled.parquet"], "looks sampled"),
        ([], "does not have the data frame; pass it as --data"),
    ],
)
def test_psctl_exports_the_correction(run, tmp_path, flags, warning):
    traffic(200_000, 4, RATE).to_parquet(tmp_path / "sampled.parquet")
    traffic(5000, 4).to_parquet(tmp_path / "complete.parquet")
    traffic(5000, 4)[["user"]].to_parquet(tmp_path / "unlabeled.parquet")
    command = ["psctl", "export", "ctr", "--from", run.directory / "checkpoints", "--to=export"]
    summary = json.loads(subprocess.check_output([*command, "-o", "json", *flags], cwd=tmp_path))
    assert predictions(tmp_path / "export") == pytest.approx(predictions(run.directory / "export"))
    if warning:
        assert warning in summary["warnings"][0]
    else:
        assert not summary["warnings"]
        assert not downpour.load(tmp_path / "export").drift(traffic(5000, 3))["alerts"]


@pytest.mark.full
def test_probabilities_are_corrected_or_the_export_fails(run, tmp_path):
    def predict(batch):
        return {"ctr": run.model(batch), "row": run.model.user(batch["user"])}

    with pytest.raises(downpour.UsageError, match="under the key 'click'"):
        run.job.export(tmp_path, predict=predict, outputs="logits")
    options = {"data": traffic(200_000, 4, RATE), "sampled": True}
    run.job.export(tmp_path, predict=lambda batch: run.model(batch).sigmoid(), **options)
    assert predictions(tmp_path) == pytest.approx(predictions(run.directory / "export"), rel=1e-4)
    assert not downpour.load(tmp_path).drift(traffic(5000, 3))["alerts"]


@pytest.mark.full
def test_the_rate_of_a_dataset_comes_with_its_batch(job, tmp_path):
    model = Model()
    job.optimizer(model)
    [batch] = downpour.Dataset(traffic(500, 0), SCHEMA)
    job.export(tmp_path / "batch", batch)
    assert predictions(tmp_path / "batch") == pytest.approx(RATE / (1 + RATE), rel=0.05)
    with pytest.raises(ValueError, match=r"that of the schema is 0\.01"):
        job.export(tmp_path / "other", batch, negative_sampling_rate=0.5)


@pytest.mark.full
def test_a_built_in_model_is_corrected(tmp_path):
    traffic(300_000, 0, RATE).to_parquet(tmp_path / "train.parquet")
    test = traffic(20_000, 2)
    test.to_parquet(tmp_path / "test.parquet")
    schema = "dim = 2\n[[key]]\ncolumn = 'user'\n[[label]]\ncolumn = 'click'\n"
    schema += f"negative_sampling_rate = {RATE}\n"
    flags = [f"--test={tmp_path}/test.parquet", "--epochs=3"]
    report = train_builtin(tmp_path, schema, tmp_path / "train.parquet", *flags)["test"]
    command = ["psctl", "export", "ctr", "--from=checkpoints", "--to=export"]
    subprocess.run(command, check=True, cwd=tmp_path)
    served = predictions(tmp_path / "export")[test.user].sum() / test.click.sum()
    assert report["calibration"] == pytest.approx(served, rel=1e-4)
    assert 0.5 < served < 2, "without the correction, it is above 15"
    assert not downpour.load(tmp_path / "export").drift(test)["alerts"]


def test_the_rate_belongs_to_the_model(cluster, run):
    complete = SCHEMA | {"label": [{"column": "click"}]}
    with pytest.raises(downpour.UsageError, match=r"`negative_sampling_rate` was 0\.01"):
        run.job.evaluate(traffic(500, 0), complete)
    with cluster.job("unsampled", shards=2, warm_start=run.directory / "export") as job:
        job.optimizer(Model())
        expected = run.job.evaluate(traffic(500, 0)) | {"version": ANY}
        assert job.evaluate(traffic(500, 0), SCHEMA) == expected
        with pytest.raises(downpour.UsageError, match="omit `sampled`"):
            job.evaluate(traffic(500, 0), complete, sampled=True)
    cluster.delete_job("unsampled")


@pytest.mark.parametrize(
    ("labels", "message"),
    [
        ([LABEL | {"negative_sampling_rate": 100}], "at most 1"),
        ([LABEL | {"negative_sampling_rate": 0}], "above 0"),
        ([LABEL | {"objective": "regression"}], "no negatives"),
        ([LABEL | {"negative_weight": 100}], "class weights"),
        ([LABEL, {"column": "buy"}], "`weight` column"),
    ],
)
def test_a_rate_that_cannot_be_corrected_is_refused(labels, message):
    with pytest.raises(downpour.UsageError, match=message):
        downpour.Schema(SCHEMA | {"label": labels})
