"""Rows and scores stay right where features meet: limits, freezing, warm starts and exports."""

from unittest.mock import ANY

import numpy as np
import pyarrow as pa
import pytest
import torch
from support import DIM, SCHEMA, Net, psctl, stored, train, write_parquet

import downpour
from downpour.nn import Embedding


def write_day(path, keys, flipped=False):
    """Writes one sample for each key. The odd keys are clicked, unless the labels are `flipped`."""
    keys = np.array(keys)
    return write_parquet(path, t=keys, click=(keys + flipped) % 2, row=np.arange(len(keys)))


def test_a_write_is_kept_whole_or_refused_whole(cluster, job):
    storage = downpour.Storage(max_rows=101)
    model = Embedding("t", 1, storage=storage)
    optimizer = job.optimizer(model)
    table = job.table("t")
    table.write(np.arange(60), np.ones((60, 1)))
    with pytest.raises(downpour.ClusterError, match='the budget of table "t" is 101 rows'):
        table.write(np.arange(50, 102), np.zeros((52, 1)))
    assert table.to_numpy()[1].tolist() == [[1]] * 60
    table.write(np.arange(50, 101), np.ones((51, 1)))
    assert stored(job) == list(range(101))

    model(torch.arange(90, 500)).sum().backward()
    optimizer.step()
    assert stored(job)[:101] == list(range(101))
    with cluster.job(f"{job.name}-warm", shards=3, warm_start=f"job:{job.name}") as warm:
        warm.optimizer(Embedding("t", 1, storage=storage))
        assert stored(warm)[:101] == list(range(101))
    cluster.delete_job(warm.name)


def test_an_export_keeps_imported_rows_and_refuses_new_lists(cluster, job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    job.table("t").write([1, 9], np.ones((2, DIM)))
    train(model, optimizer, job.loader(write_day(tmp_path / "day.parquet", [1, 2, 3, 3]), SCHEMA))
    exported = job.export(tmp_path / "model", min_count=2)
    assert (exported["rows"], exported["dropped_rows"]) == (3, 1)
    with pytest.raises(downpour.DataError, match="takes one value here"):
        downpour.load(tmp_path / "model").predict(pa.table({"t": [[1, 3]], "row": [0]}))
    with cluster.job(f"{job.name}-next", shards=2, warm_start=tmp_path / "model") as warm:
        day = write_day(tmp_path / "next.parquet", [4, 4])
        train(model, warm.optimizer(model), warm.loader(day, SCHEMA))
        exported = warm.export(tmp_path / "next", min_count=2, data=day)
        assert (exported["rows"], exported["dropped_rows"]) == (3, 1)


EXPIRING = SCHEMA | {"table": [{"expire_after": "1run"}]}


def unexpired(job, directory):
    """Returns the keys that have a row after a checkpoint, which waits for pending expiry."""
    job.save(directory / "checkpoints")
    return stored(job)


@pytest.mark.parametrize(
    "dense", [downpour.optim.SGD(0.1), torch.optim.RAdam], ids=["servers", "workers"]
)
def test_a_table_does_not_expire_while_it_is_frozen(job, tmp_path, dense):
    model = Net()
    optimizer = job.optimizer(model, dense=dense)
    for first, is_trained, expected in [(0, True, [0, 1]), (2, False, [0, 1]), (4, True, [4, 5])]:
        model.bag.requires_grad_(is_trained)
        day = write_day(tmp_path / f"{first}.parquet", [first, first + 1])
        train(model, optimizer, job.loader(day, EXPIRING))
        assert unexpired(job, tmp_path) == expected


def test_further_epochs_are_not_further_runs(job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    schema = SCHEMA | {"table": [{"expire_after": "2runs"}]}
    for first, seeds in [(0, [0, 0]), (2, [0]), (4, [0, 0, 1])]:
        day = write_day(tmp_path / f"{first}.parquet", [first, first + 1])
        for seed in seeds:
            train(model, optimizer, job.loader(day, schema, seed=seed))
    assert unexpired(job, tmp_path) == [2, 3, 4, 5]


def test_the_model_that_a_run_starts_from_can_stay_the_best(job, tmp_path, caplog):
    model = Net()
    optimizer = job.optimizer(model)
    train(model, optimizer, job.loader(write_day(tmp_path / "good.parquet", [0, 1]), EXPIRING))
    before = job.evaluate(tmp_path / "good.parquet")
    scores = iter([0.8, 0.7])
    validation = downpour.Validation(lambda: {"auc": next(scores)}, patience=1)
    bad = write_day(tmp_path / "bad.parquet", [1, 2], flipped=True)
    loader = job.loader(bad, epochs=3, validation=validation, log_dir=tmp_path)
    train(model, optimizer, loader)
    assert (loader.best["value"], loader.best["epoch"]) == (0.8, 0)
    assert "returns to the model that it started from" in caplog.text
    assert unexpired(job, tmp_path) == [0, 1]
    assert job.evaluate(tmp_path / "good.parquet") == before | {"version": ANY}


def test_a_warm_start_takes_the_seed_and_the_frozen_state(cluster, job, tmp_path, caplog):
    model = Net()
    model.mlp[0].bias.requires_grad_(False)
    job.optimizer(model)
    psctl(cluster, "job", "set", job.name, "--variable", "t", "--freeze")
    job.save(tmp_path / "checkpoints")
    job.export(tmp_path / "export", weights_only=True)
    for source in (f"job:{job.name}", tmp_path / "checkpoints", tmp_path / "export"):
        caplog.clear()
        with cluster.job(f"{job.name}-warm", shards=1, seed=5, warm_start=source) as warm:
            model = Net()
            train(model, warm.optimizer(model))
            assert stored(warm) == []
            assert warm.table("t").read([7]).tolist() == job.table("t").read([7]).tolist()
        cluster.delete_job(warm.name)
        assert "takes the seed 0" in caplog.text
        assert "`model/mlp.0.bias` was frozen in the source" in caplog.text


def test_a_probability_that_is_not_a_number_skips_its_step(job):
    class Failing(torch.nn.Module):
        passes = 0

        def __init__(self):
            super().__init__()
            self.item = downpour.nn.Embedding("item", 1)

        def forward(self, batch):
            self.passes += 1
            return (self.item(batch["item"])[:, 0] * (np.nan if self.passes == 3 else 1)).sigmoid()

    job.optimizer(model := Failing(), on_nonfinite="skip")
    schema = {"dim": 1, "key": [{"column": "item"}], "label": [{"column": "click"}]}
    data = {"item": np.arange(160) % 4, "click": np.arange(160) % 2}
    history = job.fit(model, data, schema, batch_size=32, outputs="probabilities")
    assert (
        history["train"][0]["samples"] == 128 and np.isfinite(job.table("item").to_numpy()[1]).all()
    )


def test_probabilities_are_evaluated_like_their_logits(job, tmp_path, caplog):
    model = Net()
    job.optimizer(model)
    day = write_day(tmp_path / "day.parquet", range(20))

    def metrics(predict, **options):
        report = job.evaluate(day, SCHEMA, predict, batch_size=8, **options)
        return [report[name] for name in ("auc", "logloss", "accuracy", "rmse")]

    def with_tanh(batch):
        return ((model(batch) / 2).tanh() + 1) / 2

    expected = pytest.approx(metrics(None), abs=1e-5)
    assert metrics(lambda batch: model(batch).sigmoid()) == expected
    assert metrics(with_tanh, outputs="probabilities") == expected
    assert metrics(with_tanh) == expected
    assert "cannot tell" not in caplog.text
    with pytest.raises(downpour.UsageError, match="not between 0 and 1"):
        metrics(lambda batch: model(batch) - 9, outputs="probabilities")


class Undeclared(downpour.models.DeepFM):
    """Like most models of users, it does not say which weights belong to which inputs."""

    named_inputs = None


KEYS = [{"column": "user"}, {"column": "item"}]
ACTION = {"column": "action", "objective": "multiclass", "classes": ["skip", "view", "buy"]}
REVERSED = {"label": [ACTION | {"classes": ACTION["classes"][::-1]}]}
SALTED = {"key": [KEYS[0], KEYS[1] | {"salt": "other"}]}


@pytest.mark.parametrize(
    ("change", "variables", "words"),
    [
        (REVERSED, [], "in label `action`, `classes` was"),
        (REVERSED, ["user", "item"], None),
        (REVERSED, ["!model/*bias"], None),
        ({"label": [ACTION | {"classes": [*ACTION["classes"], "share"]}]}, [], None),
        (SALTED, [], "in feature `item`, `salt` was"),
        (SALTED, ["!item"], None),
        ({"key": KEYS[::-1]}, [], "the order of the features was `user`, `item`"),
        ({"cross": [{"columns": ["user", "item"]}]}, [], None),
    ],
)
def test_a_warm_start_refuses_another_meaning(cluster, job, change, variables, words):
    schema = {"dim": 2, "key": KEYS, "label": [ACTION]}
    rows = {"user": [1, 2, 3], "item": [4, 5, 6], "action": ACTION["classes"]}
    job.fit(Undeclared(schema, hidden=[4]), rows, epochs=1)
    options = {"warm_start": f"job:{job.name}", "warm_start_variables": variables}
    name = f"{job.name}-warm"
    # The second worker has not copied anything itself.
    for worker in (0, 1) if words else ():
        with cluster.job(name, shards=2, worker=worker, **options) as warm:
            with pytest.raises(downpour.UsageError, match=f"schema has changed: .*{words}"):
                warm.fit(Undeclared(schema | change, hidden=[4]), rows, epochs=1)
            assert warm.progress == 0
    with cluster.job(name, shards=2, **options) as warm:
        sound = schema if words else schema | change
        warm.fit(Undeclared(sound, hidden=[4]), rows, epochs=1)
        assert warm.progress == 3
    cluster.delete_job(name)
