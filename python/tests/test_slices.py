"""The metrics of slices equal those of pandas and scikit-learn."""

import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics

import downpour

ROWS = 1500
SCHEMA = {
    "dim": 2,
    "user": "user",
    "weight": "weight",
    "key": [{"columns": ["user", "item"]}],
    "number": [{"columns": ["a", "b", "c"]}],
    "label": [{"column": "click"}],
}


def make_frame():
    """Returns rows whose numbers serve as predictions, and lists of five rows."""
    random = np.random.default_rng(0)
    frame = pd.DataFrame({name: random.normal(size=ROWS).astype("f4").round(2) for name in "abc"})
    frame["user"] = random.integers(30, size=ROWS)
    frame["item"] = random.integers(40, size=ROWS)
    frame["weight"] = random.choice([0, 0.5, 1, 3], ROWS)
    frame["click"] = (frame["a"] + random.logistic(size=ROWS) > 0).astype(int)
    frame["seconds"] = (frame["b"] + random.normal(size=ROWS)).where(frame["click"] == 1)
    frame["action"] = (frame[["a", "b", "c"]].to_numpy() + random.gumbel(size=(ROWS, 3))).argmax(1)
    frame["country"] = random.choice(["de", "fr", "jp", None], ROWS, p=[0.6, 0.25, 0.05, 0.1])
    frame["request"] = np.arange(ROWS) // 5
    frame["page"] = np.where(frame["request"] % 3 == 0, "home", "search")
    frame["all"] = "all"
    return frame


FRAME = make_frame()


def attach(job, schema=SCHEMA):
    job.optimizer(downpour.nn.EmbeddingBagCollection.from_schema(schema))


def first_number(batch):
    return batch.numbers[:, 0]


def by_value(report, column):
    return {one["value"]: one for one in report["slices"] if one["column"] == column}


def binary_metrics(rows):
    rows = rows[rows["weight"] > 0]
    labels = rows["click"]
    chances = 1 / (1 + np.exp(-rows["a"].astype(float)))
    weights = {"sample_weight": rows["weight"]}
    mean = np.average(labels, weights=rows["weight"])
    loss = metrics.log_loss(labels, chances, **weights)
    users = [own for _, own in rows.groupby("user") if own["click"].nunique() == 2]
    areas = [
        metrics.roc_auc_score(own["click"], own["a"], sample_weight=own["weight"]) for own in users
    ]
    return {
        "auc": metrics.roc_auc_score(labels, chances, **weights),
        "average_precision": metrics.average_precision_score(labels, chances, **weights),
        "logloss": loss,
        "normalized_entropy": loss / metrics.log_loss(labels, [mean] * len(rows), **weights),
        "calibration": np.average(chances, weights=rows["weight"]) / mean,
        "accuracy": metrics.accuracy_score(labels, chances > 0.5, **weights),
        "rmse": metrics.root_mean_squared_error(labels, chances, **weights),
        "user_auc": np.average(areas, weights=[own["weight"].sum() for own in users]),
    }


def assert_binary_slices(slices, values):
    groups = {
        None if pd.isna(key) else key: rows for key, rows in FRAME.groupby(values, dropna=False)
    }
    assert list(slices) == list(groups)
    for value, rows in groups.items():
        assert slices[value]["samples"] == len(rows)
        assert slices[value]["metrics"] == pytest.approx(binary_metrics(rows), abs=1e-6)


@pytest.mark.parametrize("workers", [1, 3])
def test_slices_equal_scikit_learn(cluster, job, tmp_path, workers):
    FRAME.to_parquet(tmp_path / "data.parquet", row_group_size=400)
    barrier = threading.Barrier(workers, timeout=60)
    options = {"outputs": "logits", "shared": "first", "batch_size": 256, "slices": "country"}

    def work(own):
        attach(own)
        barrier.wait()
        return own.evaluate(tmp_path / "data.parquet", SCHEMA, first_number, **options)

    def join(index):
        with cluster.job(job.name, worker=index) as own:
            return work(own)

    with ThreadPoolExecutor(2) as pool:
        others = [pool.submit(join, index) for index in range(1, workers)]
        report = work(job)
        assert all(other.result()["slices"] == report["slices"] for other in others)
    slices = by_value(report, "country")
    assert_binary_slices(slices, FRAME["country"])
    for name in ("auc", "logloss", "accuracy", "calibration"):
        low, high = slices["jp"]["intervals"][name]
        assert low < slices["jp"]["metrics"][name] < high
        assert high - low > 2 * np.ptp(slices["de"]["intervals"][name])
    assert list(report.to_pandas("slices")["samples"]) == [
        one["samples"] for one in slices.values()
    ]


def test_unseen_ids_are_those_that_training_lacked(job):
    train = FRAME[(FRAME["user"] < 20) & (FRAME["item"] % 4 > 0)].assign(weight=1)
    job.fit(downpour.models.DeepFM(SCHEMA, hidden=[4]), train, epochs=1)
    options = {"predict": first_number, "outputs": "logits"}
    plain = job.evaluate(FRAME, **options)
    report = job.evaluate(FRAME, slices=["country"], unseen=["user", "item"], **options)
    for name in ("user", "item"):
        values = FRAME[name].isin(train[name]).map({True: "seen", False: "unseen"})
        assert_binary_slices(by_value(report, f"{name} in training"), values)
    assert "item in training" in repr(report)
    del report["slices"]
    assert report == plain
    assert not job.schema.passthrough


def test_columns_of_any_type_are_sliced(job):
    attach(job)
    frame = FRAME.assign(
        hour=FRAME["item"] % 3 * 5, stars=FRAME["user"] % 2 / 2, new=FRAME["b"] > 0
    )
    columns = ["hour", "stars", "new", "click"]
    report = job.evaluate(frame, SCHEMA, first_number, outputs="logits", slices=columns)
    hours = {int(value): one for value, one in by_value(report, "hour").items()}
    assert_binary_slices(hours, frame["hour"])
    assert list(by_value(report, "stars")) == ["0", "0.5"]
    assert list(by_value(report, "new")) == ["false", "true"]
    assert [one["metrics"]["auc"] for one in by_value(report, "click").values()] == [None, None]
    with pytest.raises(downpour.DataError, match="one value per row"):
        job.evaluate(frame.assign(tags=[["a"]] * ROWS), SCHEMA, first_number, slices="tags")


ACTION = {"column": "action", "classes": [0, 1, 2]}
SECONDS = {"column": "seconds", "objective": "regression"}
SAMPLED = {"column": "click", "negative_sampling_rate": 0.3}


@pytest.mark.parametrize(
    ("labels", "convert", "options"),
    [
        ([SAMPLED], lambda numbers: numbers[:, 0], {"outputs": "logits", "sampled": True}),
        ([SAMPLED], lambda numbers: (9 * numbers[:, 0]).sigmoid(), {"outputs": "probabilities"}),
        ([ACTION], lambda numbers: numbers.softmax(1), {"outputs": "probabilities"}),
        ([{"column": "click"}], lambda numbers: numbers[:, 0], {"outputs": "logits", "k": [1, 5]}),
    ],
)
def test_a_slice_of_all_rows_equals_the_report(job, labels, convert, options):
    attach(job)
    schema = SCHEMA | {"label": labels}
    report = job.evaluate(FRAME, schema, lambda one: convert(one.numbers), slices="all", **options)
    [whole] = report["slices"]
    expected = {name: value for name, value in report.items() if isinstance(value, float)}
    assert whole["metrics"] == pytest.approx(expected, abs=1e-6)


def test_each_label_is_sliced(job):
    attach(job)
    schema = SCHEMA | {"label": [ACTION, SECONDS]}
    report = job.evaluate(
        FRAME, schema, lambda one: one.numbers[:, [0, 1, 2, 1]], outputs="logits", slices="page"
    )
    for page, rows in FRAME.groupby("page"):
        one = by_value(report, "page")[page]
        chances = torch.tensor(rows[["a", "b", "c"]].to_numpy(float)).softmax(1).numpy()
        weights = {"sample_weight": rows["weight"]}
        timed = rows.dropna(subset="seconds")
        expected = {
            "logloss": metrics.log_loss(rows["action"], chances, **weights),
            "macro_f1": metrics.f1_score(
                rows["action"], chances.argmax(1), average="macro", **weights
            ),
            "seconds.rmse": metrics.root_mean_squared_error(
                timed["seconds"], timed["b"], sample_weight=timed["weight"]
            ),
        }
        assert {name: one["metrics"][name] for name in expected} == pytest.approx(
            expected, abs=1e-6
        )
        for name in ("logloss", "seconds.rmse"):
            assert np.mean(one["intervals"][name]) == pytest.approx(expected[name], rel=0.01)


def test_lists_are_ranked_whole(job):
    attach(job)
    schema = SCHEMA | {"group": "request", "label": [{"column": "action", "objective": "listwise"}]}
    # Ties would be ranked otherwise than in scikit-learn.
    frame = FRAME.assign(weight=1, a=FRAME["a"] + np.arange(ROWS) % 5 / 1000)
    report = job.evaluate(frame, schema, first_number, k=3, slices="page")
    for page, rows in frame.groupby("page"):
        grades, scores = (rows[name].to_numpy().reshape(-1, 5) for name in ("action", "a"))
        counts = grades.any(1)
        expected = metrics.ndcg_score(grades[counts], scores[counts], k=3)
        found = by_value(report, "page")[page]["metrics"]["ndcg@3"]
        assert found == pytest.approx(expected, abs=1e-6)
    with pytest.raises(downpour.UsageError, match=r"'country' split \d+ of 300 lists"):
        job.evaluate(frame, schema, first_number, slices="country")
    assert len(job.evaluate(frame, schema, first_number, k=[], slices="country")["slices"]) == 4


def test_a_retrievers_slice_equals_a_report_of_its_rows(job, monkeypatch):
    monkeypatch.setattr("downpour._evaluation._retrieval._ENTRIES_MAX", 100)
    schema = {name: SCHEMA[name] for name in ("dim", "user", "key", "label")}
    train = FRAME[:300].query("user < 20")
    test = FRAME[300:700]
    job.fit(downpour.models.TwoTower(schema, "item", output_dim=4), train, epochs=1)
    options = {"k": 5, "exclude": train, "items": np.arange(40)}
    report = job.evaluate(test, slices="page", unseen="user", **options)
    cases = [
        ("page", "home", test["page"] == "home"),
        ("user in training", "unseen", test["user"] >= 20),
    ]
    for column, value, is_member in cases:
        alone = job.evaluate(test[is_member], **options)
        expected = {name: alone[name] for name in ("ndcg@5", "recall@5", "hr@5", "mrr@5", "map@5")}
        assert by_value(report, column)[value]["metrics"] == pytest.approx(expected, abs=1e-6)


def test_what_cannot_be_sliced_is_refused(job):
    attach(job)

    def evaluate(frame=FRAME, **options):
        return job.evaluate(frame, SCHEMA, first_number, outputs="logits", **options)

    with pytest.raises(downpour.UsageError, match="'id', which has more than 1,000 values"):
        evaluate(FRAME.assign(id=FRAME.index.astype(str)), slices="id")
    with pytest.raises(downpour.DataError, match="no column 'city'"):
        evaluate(slices="city")
    with pytest.raises(ValueError, match="unseen names 'country', but the schema's features"):
        evaluate(unseen="country")
    with pytest.raises(downpour.UsageError, match="'item', which has several values"):
        evaluate(FRAME.assign(item=[[1, 2]] * ROWS), unseen="item")
    with pytest.raises(TypeError, match="unseen must be a name or a list of names, got bool"):
        evaluate(unseen=True)
    assert evaluate()["samples"] == ROWS
