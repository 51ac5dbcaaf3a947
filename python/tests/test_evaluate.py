"""The metrics of `job.evaluate`, compared with scikit-learn and NumPy."""

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics as reference
from support import INIT, Net, train

import downpour
from downpour import metrics

ITEMS = 60
PAIRS = {"dim": 4, "user": "user", "key": [{"columns": ["user", "item"], "raw": True}]}
SCORED = {
    "dim": 4,
    "user": "t",
    "key": [{"column": "t"}],
    "number": [{"column": "logit"}],
    "label": [{"column": "click"}],
}


class Towers(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.user = downpour.nn.Embedding("user", 4, init=INIT)
        self.item = downpour.nn.Embedding("item", 4, init=INIT)

    def forward(self, batch):
        return {"user": self.user(batch["user"]), "item": self.item(batch["item"])}


def pairs(rows, seed):
    random = np.random.default_rng(seed)
    return pd.DataFrame(
        {"user": random.integers(0, 20, rows), "item": random.integers(0, ITEMS, rows)}
    )


def scored(rows=600):
    random = np.random.default_rng(0)
    click = (random.random(rows) < 0.2).astype(int)
    logit = random.normal(click - 1).astype(np.float32)
    users = random.integers(0, 50, rows)
    return pd.DataFrame({"t": users, "click": click, "logit": logit, "w": random.random(rows)})


def assert_ranks(report, queries, k):
    """`queries` has the scores of each query's candidates, and whether each is relevant."""
    queries = [(scores, labels) for scores, labels in queries if labels.any()]
    recalls = [labels[np.argsort(-scores)[:k]].sum() / labels.sum() for scores, labels in queries]
    gains = [reference.ndcg_score([labels], [scores], k=k) for scores, labels in queries]
    assert report[f"recall@{k}"] == pytest.approx(np.mean(recalls))
    assert report[f"hr@{k}"] == pytest.approx(np.mean(np.array(recalls) > 0))
    assert report[f"ndcg@{k}"] == pytest.approx(np.mean(gains))
    assert report["coverage"][f"ndcg@{k}"]["covered"] == len(queries)


@pytest.mark.parametrize("weighting", ["rows", "sample_weights"])
def test_click_metrics_match_scikit_learn(job, weighting):
    job.optimizer(Net())
    frame = scored().assign(w=1) if weighting == "rows" else scored()
    schema = SCORED | {"weight": "w"}
    report = job.evaluate(frame, schema, lambda batch: batch.numbers, k=3, batch_size=256)
    probabilities = 1 / (1 + np.exp(-frame.logit))
    mean = np.average(frame.click, weights=frame.w)
    loss, baseline = (
        reference.log_loss(frame.click, predicted, sample_weight=frame.w)
        for predicted in (probabilities, np.full(len(frame), mean))
    )
    calibration = np.average(probabilities, weights=frame.w) / mean
    for name, expected in (("normalized_entropy", loss / baseline), ("calibration", calibration)):
        assert report[name] == pytest.approx(expected, rel=1e-5)
        assert getattr(metrics, name)(frame.logit, frame.click, frame.w) == pytest.approx(
            report[name]
        )
    users = [rows for _, rows in frame.groupby("t")]
    mixed = [rows for rows in users if rows.click.nunique() == 2]
    areas = [
        reference.roc_auc_score(rows.click, rows.logit, sample_weight=rows.w) for rows in mixed
    ]
    expected = np.average(areas, weights=[rows.w.sum() for rows in mixed])
    assert report["user_auc"] == pytest.approx(expected)
    assert report["coverage"]["user_auc"]["weighting"] == weighting
    assert_ranks(report, [(rows.logit.to_numpy(), rows.click.to_numpy()) for rows in users], 3)
    assert metrics.ndcg(frame.logit, frame.click, 3, users=frame.t) == pytest.approx(
        report["ndcg@3"]
    )


def test_a_tie_counts_against_the_relevant_item():
    assert metrics.recall(torch.zeros(2, 3), [[1, 0, 0], [0, 0, 1]], k=2) == 0
    assert metrics.ndcg([[5, 1, 1, 0]], [[np.nan, 1, 1, 0]]) == 1
    with pytest.warns(RuntimeWarning, match="no user has a relevant item"):
        assert np.isnan(metrics.recall([[1, 2]], [[0, 0]]))
    with pytest.raises(ValueError, match="without `users`"):
        metrics.recall([[1], [2]], [[0], [1]])


def test_validation_minimizes_normalized_entropy(job):
    model = Net()
    optimizer = job.optimizer(model)
    reports = []

    def evaluate():
        reports.append(job.evaluate(scored()))
        return reports[-1]

    validation = downpour.Validation(evaluate, monitor="normalized_entropy")
    loader = job.loader(scored(), SCORED, epochs=3, validation=validation)
    train(model, optimizer, loader)
    assert loader.best["value"] == pytest.approx(min(one["normalized_entropy"] for one in reports))
    with pytest.raises(downpour.UsageError, match="use normalized_entropy"):
        list(job.loader(scored(), validation=downpour.Validation(evaluate, monitor="calibration")))


@pytest.mark.parametrize("excludes", [False, True])
def test_a_retrieval_model_ranks_all_items(job, excludes):
    model = Towers()
    optimizer = job.optimizer(model)
    schema = PAIRS | {"label": [{"column": "liked"}]}
    seen = pairs(200, 0).assign(liked=np.arange(200) % 4 > 0)
    test = pairs(50, 1).assign(liked=np.arange(50) % 4 > 0)
    options = {"k": [20, 5], "exclude": seen if excludes else None, "batch_size": 32}
    validation = downpour.Validation(lambda: job.evaluate(test, **options), keep_best=True)
    loader = job.loader(seen, schema, 100, epochs=2, validation=validation)
    for batch in loader:
        vectors = model(batch)
        optimizer.zero_grad()
        (-vectors["user"] * vectors["item"]).sum().backward()
        optimizer.step()
    report = job.evaluate(test, **options)
    assert loader.best["value"] == pytest.approx(report[loader.best["metric"]])
    assert len(job.table("item").to_numpy()[0]) == seen["item"].nunique()
    catalog = np.union1d(seen["item"], test["item"])
    queries = []
    for user, rows in test[test.liked].groupby("user"):
        items = np.setdiff1d(catalog, seen["item"][(seen.user == user) & seen.liked & excludes])
        scores = job.table("item").read(items) @ job.table("user").read([user])[0]
        queries.append((scores, np.isin(items, rows["item"])))
    assert (report["items"], report["coverage"]["hr@5"]["unit"]) == (len(catalog), "users")
    assert "warnings" not in report
    for k in options["k"]:
        assert_ranks(report, queries, k)


def test_each_history_is_a_query_and_its_items_are_ranked(job):
    model = Towers()
    job.optimizer(model)
    history = {"column": "seen", "table": "item", "raw": True, "pool": "padded", "max_len": 3}
    schema = PAIRS | {"key": [*PAIRS["key"], history]}
    histories = np.random.default_rng(2).integers(0, ITEMS, (30, 3))
    test = pairs(30, 1).assign(seen=list(histories))
    earlier = test.assign(item=None)

    def predict(batch):
        return {"user": model.item(batch["seen"]).sum(1), "item": model.item(batch["item"])}

    report = job.evaluate(test, schema, predict, items=earlier, exclude=earlier, batch_size=8)
    rows = job.table("item").read(np.arange(ITEMS))
    catalog = np.union1d(histories, test["item"])
    queries = []
    for row in test.itertuples():
        items = np.setdiff1d(catalog, histories[test.user == row.user])
        queries.append((rows[items] @ rows[row.seen].sum(0), items == row.item))
    assert (report["items"], report["coverage"]["hr@10"]["unit"]) == (len(catalog), "rows")
    assert_ranks(report, queries, 10)

    def inseparable(batch):
        return dict.fromkeys(["user", "item"], sum(predict(batch).values()))

    warnings = str(job.evaluate(test, schema, inseparable, items=test)["warnings"])
    assert "different `item` vectors" in warnings and "only in histories" in warnings


def test_a_ranking_that_lacks_an_input_is_refused(job):
    job.optimizer(Towers())
    test = pairs(20, 0)
    anonymous = {
        "dim": 4,
        "key": [{"column": "user", "pool": "mean", "raw": True}, {"column": "item", "raw": True}],
    }
    for schema, options, message in [
        (PAIRS, {}, "items is required"),
        (PAIRS, {"items": test[["user"]]}, "items: no column 'item'"),
        (PAIRS, {"item_feature": "movie"}, "item_feature must name"),
        (anonymous, {"exclude": test}, "set `user`"),
        (PAIRS, {"items": test, "predict": lambda batch: batch.numbers}, "a retrieval model"),
    ]:
        with pytest.raises(ValueError, match=message):
            job.evaluate(test, schema, **options)


def test_ndcg_of_each_label_takes_its_grades(job):
    frame = scored().assign(t=np.arange(600) // 5, stars=np.arange(600) % 5 + 1)
    labels = [{"column": "stars", "objective": "regression"}, {"column": "click"}]
    job.optimizer(Net())

    def predict(batch):
        return torch.stack([-batch.labels[:, 0], batch.numbers[:, 0]], 1)

    report = job.evaluate(frame, SCORED | {"label": labels}, predict, outputs="logits", k=5)
    stars, click, logit = (
        frame[name].to_numpy().reshape(-1, 5) for name in ("stars", "click", "logit")
    )
    assert report["ndcg@5"] == pytest.approx(reference.ndcg_score(stars, -stars), abs=1e-6)
    assert report["labels"]["stars"]["ndcg@5"] == report["ndcg@5"]
    assert_ranks(report["labels"]["click"], zip(logit, click, strict=True), 5)


@pytest.mark.parametrize("monitor", ["ndcg@3", "recall@2:max", "hr@4", "mean.ndcg@3"])
def test_monitor_selects_the_cutoff_of_a_ranker(cluster, tmp_path, monitor):
    frame = scored()
    second = [{"column": "click", "name": "again"}] if "mean" in monitor else []
    model = downpour.models.DCNv2(SCORED | {"label": SCORED["label"] + second}, hidden=[4])
    validation = downpour.Validation(frame, monitor=monitor, keep_best=True)
    with cluster.job("ranked", shards=1, checkpoints=tmp_path) as job:
        best = job.fit(model, frame, epochs=2, validation=validation)["best"]
        report = job.evaluate(frame, k=[2, 3, 4])
    cluster.delete_job("ranked")
    name = best["metric"].removeprefix("mean.")
    values = [scores[name] for scores in report.get("labels", {"": report}).values()]
    assert best["value"] == pytest.approx(np.mean(values), abs=1e-6)


def test_monitor_selects_the_cutoff_of_a_retriever(job):
    model = downpour.models.TwoTower(PAIRS, "item")
    with pytest.raises(ValueError, match="such as 'recall@10'"):
        job.fit(model, pairs(99, 0), validation=downpour.Validation(pairs(50, 1), monitor="recall"))
    validation = downpour.Validation(pairs(50, 1), monitor="recall@25")
    history = job.fit(model, pairs(99, 0), epochs=1, validation=validation)
    assert history["best"]["value"] == history["validation"][-1]["recall@25"]
