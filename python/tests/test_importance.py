"""The permutation importance of an export's columns."""

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from sklearn import metrics

import downpour

ROWS = 3000
SCHEMA = {
    "dim": 1,
    "missing": ["0"],
    "weight": "weight",
    "where": "kind = 'view'",
    "column": [{"name": "strong", "aliases": ["old"]}],
    "key": [{"columns": ["strong", "noise"]}, {"column": "tags", "weights": "counts"}],
    "number": [{"column": "medium"}],
    "label": [
        {"column": "stars", "name": "liked", "threshold": 3},
        {"column": "seconds", "objective": "regression"},
        {"column": "action", "classes": ["skip", "view", "buy"]},
    ],
}


def make_frame(seed):
    random = np.random.default_rng(seed)
    frame = pd.DataFrame({name: random.integers(1, 9, ROWS) for name in ("strong", "noise")})
    frame["medium"] = random.normal(size=ROWS)
    frame["tags"] = [random.integers(1, 5, length) for length in random.integers(1, 4, ROWS)]
    frame["counts"] = [np.ones(len(tags)) for tags in frame["tags"]]
    weak = np.array([(tags % 2 - 0.5).sum() for tags in frame["tags"]])
    logits = 4 * (frame["strong"] % 2 - 0.5) + frame["medium"] + 0.7 * weak
    frame["stars"] = np.where(logits + random.logistic(size=ROWS) > 0, 5, 2)
    frame["seconds"] = frame["medium"] + 0.5 * weak + 0.1 * random.normal(size=ROWS)
    frame["action"] = np.array(["skip", "view", "buy"])[frame["noise"] % 3]
    frame["weight"] = random.choice([0.5, 2], ROWS)
    frame["kind"] = random.choice(["view", "test"], ROWS, p=[0.9, 0.1])
    return frame


class Linear(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA | {"dim": 5})
        self.numbers = torch.nn.Linear(1, 5)

    def forward(self, batch):
        rows = self.tables(batch.sparse).values().unflatten(1, (3, 5))
        return rows.sum(1) + self.numbers(batch.numbers)


@pytest.fixture(scope="module")
def model(cluster, tmp_path_factory):
    torch.manual_seed(0)
    path = tmp_path_factory.mktemp("importance") / "model"
    with cluster.job("importance", shards=2) as job:
        linear = Linear()
        rule = downpour.optim.Adagrad(lr=0.3)
        job.optimizer(linear, rule, rule)
        job.fit(linear, make_frame(0), SCHEMA | {"dim": 5}, epochs=3, batch_size=128)
        job.export(path)
    cluster.delete_job("importance")
    return downpour.load(path)


@pytest.fixture(scope="module")
def frame():
    return make_frame(1)


def names(report):
    return [feature["name"] for feature in report["features"]]


@pytest.mark.parametrize("metric", ["logloss", "auc"])
def test_features_are_ranked_as_they_were_planted(model, frame, metric):
    report = model.importance(frame, metric=metric, repeats=3)
    assert names(report) == ["strong", "medium", "tags", "noise"]
    assert report["features"][2]["columns"] == ["tags", "counts"]
    assert abs(report["features"][3]["importance"]) < 0.01


def test_each_label_has_its_own_order(model, frame):
    report = model.importance(frame, "seconds", repeats=2)
    assert (report["metric"], names(report)[:2]) == ("rmse", ["medium", "tags"])
    assert names(model.importance(frame, "action", repeats=2))[0] == "noise"


def test_importance_equals_a_shuffle_in_pandas(model, frame):
    def loss(rows):
        chances = model.predict(rows)["liked"].astype(float)
        return metrics.log_loss(rows["stars"] > 3, chances, sample_weight=rows["weight"])

    rows = frame[frame["kind"] == "view"]
    random = np.random.default_rng(7)
    shuffles = [rows["strong"].to_numpy()[random.permutation(len(rows))] for _ in range(2)]
    changes = [loss(rows.assign(strong=values)) - loss(rows) for values in shuffles]
    report = model.importance(frame, repeats=2, seed=7)
    assert (report["rows"], report["baseline"]) == (len(rows), pytest.approx(loss(rows), abs=1e-6))
    assert report["features"][0]["importance"] == pytest.approx(np.mean(changes), abs=1e-6)
    assert report["features"][0]["std"] == pytest.approx(np.std(changes, ddof=1), abs=1e-6)


def test_other_frames_and_aliases_give_the_same(model, frame):
    rows = frame[:300].assign(weight=1.0)
    expected = [one["importance"] for one in model.importance(rows, repeats=2)["features"]]
    other = pa.table(rows.rename(columns={"strong": "old"}).drop(columns="weight"))
    assert [one["importance"] for one in model.importance(other, repeats=2)["features"]] == expected


def test_bad_arguments_are_refused(model, frame):
    with pytest.raises(downpour.DataError, match="no column 'stars'"):
        model.importance(frame.drop(columns="stars"))
    with pytest.raises(downpour.DataError, match="auc is undefined"):
        model.importance(frame.assign(stars=5), metric="auc")
    with pytest.raises(downpour.UsageError, match="predicts no label 'click'"):
        model.importance(frame, "click")
    with pytest.raises(ValueError, match="for the regression label 'seconds', got 'auc'"):
        model.importance(frame, "seconds", metric="auc")


class Ranker(torch.nn.Module):
    """Scores the price, and the age of a history's items."""

    def __init__(self):
        super().__init__()
        self.items = downpour.nn.Embedding("history", 1)
        self.top = torch.nn.Linear(1, 1)

    def forward(self, batch):
        past = (self.items(batch["history"]).squeeze(2) * batch["ages"]).sum(1)
        return batch.numbers[:, 0] + 0.01 * self.top(past[:, None]).squeeze(1)


def test_a_ranker_with_a_history(job, tmp_path):
    schema = {
        "dim": 1,
        "group": "request",
        "key": [{"column": "history", "pool": "padded", "max_len": 3}],
        "parallel": [{"column": "ages", "along": "history", "kind": "number"}],
        "number": [{"column": "price"}],
        "label": [{"column": "grade", "objective": "listwise"}],
    }
    rows = pd.DataFrame({"request": np.arange(200) // 4, "grade": np.arange(200) % 4})
    rows["price"] = rows["grade"] * 1.0
    rows["history"] = [[1, 2, 3][: 1 + row % 3] for row in range(200)]
    rows["ages"] = [[0.5] * len(items) for items in rows["history"]]
    job.fit(Ranker(), rows, schema, epochs=1)
    job.export(tmp_path / "model")
    report = downpour.load(tmp_path / "model").importance(rows)
    assert (report["metric"], report["baseline"]) == ("ndcg@10", pytest.approx(1))
    assert [one["columns"] for one in report["features"]] == [["price"], ["history", "ages"]]


class Offset(torch.nn.Module):
    """Scores the price. The budget shifts all scores of a list, and the wish may reverse them."""

    def __init__(self):
        super().__init__()
        self.items = downpour.nn.Embedding("item", 1)

    def forward(self, batch):
        price, budget, wish = batch.numbers.unbind(1)
        return wish * price + 10 * budget + 0.001 * self.items(batch["item"]).squeeze(1)


def test_a_column_of_a_whole_list_moves_between_lists(job, tmp_path):
    schema = {
        "dim": 1,
        "group": "request",
        "key": [{"column": "item"}],
        "number": [{"columns": ["price", "budget", "wish"]}],
        "label": [{"column": "grade", "objective": "listwise"}],
    }
    requests, places = np.divmod(np.arange(200), 4)
    rows = pd.DataFrame({"request": requests, "item": 1, "price": places, "budget": requests % 7})
    rows["wish"] = requests % 2 * 2 - 1
    rows["grade"] = np.where(rows["wish"] > 0, places, 3 - places)
    job.fit(Offset(), rows, schema, epochs=1)
    job.export(tmp_path / "model")
    model = downpour.load(tmp_path / "model")
    report = model.importance(rows)
    found = {one["name"]: one["importance"] for one in report["features"]}
    assert found["budget"] == found["item"] == 0
    assert min(found["price"], found["wish"]) > 0.1
    with pytest.raises(downpour.DataError, match="list is scattered"):
        model.importance(rows.sample(frac=1, random_state=0))


def test_a_group_is_shuffled_as_one(model, frame):
    single = {one["name"]: one for one in model.importance(frame, repeats=2)["features"]}
    groups = {"both": ["strong", "medium"], "alone": "medium", "lists": ["counts"]}
    found = {
        one["name"]: one for one in model.importance(frame, groups=groups, repeats=2)["features"]
    }
    assert found.keys() == {*groups, "noise"} and found["noise"] == single["noise"]
    assert found["alone"] == single["medium"] | {"name": "alone"}
    assert found["lists"]["columns"] == ["tags", "counts"]
    assert found["both"]["importance"] > single["strong"]["importance"]
    with pytest.raises(ValueError, match=r"groups\['x'\] must name some of the model's columns"):
        model.importance(frame, groups={"x": ["strong", "stars"]})
