"""Tests a ranker's samples from a retriever, and the evaluation of the lists that both make."""

import json
import subprocess
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch

import downpour
from downpour.interactions import prepare

ITEMS = pd.DataFrame({"item": np.arange(120), "format": np.arange(120) % 2})


@pytest.fixture(scope="module")
def stages(cluster, tmp_path_factory):
    """A user prefers one of 3 topics, and chooses only the format that suits the device."""
    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("stages")
    random = np.random.default_rng(0)
    log = pd.DataFrame({"user": random.integers(400, size=4000), "time": np.arange(4000)})
    log["device"] = random.integers(2, size=len(log))
    log["item"] = 40 * (log.user % 3) + 2 * random.integers(20, size=len(log)) + log.device
    data = prepare(log, folder / "log", shares=(0.6, 0.3, 0.1), columns={"device": "key"})
    settings = data.schema.to_dict()
    with cluster.job("first-stage", shards=1) as job:
        model = downpour.models.TwoTower(settings | {"dim": 8, "key": settings["key"][:2]}, "item")
        job.fit(model, data.train, epochs=4, progress=False)
        job.export(folder / "retriever")
        seen = [data.train, data.validation]
        slicing = {"slices": "device", "unseen": "user"}
        expected = job.evaluate(data.test, k=[5, 10], items=ITEMS, exclude=seen, **slicing)
    retriever = downpour.load(folder / "retriever")
    alone = downpour.Recommender(retriever, ITEMS)
    options = {"exclude": data.train, "keep": ["device"], "retrieve": 40, "negatives": 7}
    samples = alone.write_samples(data.validation, folder / "samples", **options)
    schema = samples.schema.to_dict()
    schema["key"] += [{"columns": ["device", "format"]}]
    with cluster.job("second-stage", shards=1) as job:
        job.fit(downpour.models.DCNv2(schema), samples.train, batch_size=128, progress=False)
        job.export(folder / "ranker")
    ranker = downpour.load(folder / "ranker")
    yield SimpleNamespace(**locals(), both=downpour.Recommender(retriever, ITEMS, ranker=ranker))
    for name in ("first-stage", "second-stage"):
        cluster.delete_job(name)


def test_a_retriever_has_the_metrics_of_its_job(stages):
    report = stages.alone.evaluate(stages.data.test, [5, 10], exclude=stages.seen)
    for name in ("recall@5", "ndcg@10", "hr@10", "mrr@5", "map@10", "catalog_coverage@5"):
        assert report[name] == pytest.approx(stages.expected[name], abs=1e-6)
        assert report["popularity"][name] == pytest.approx(stages.expected["popularity"][name])
    assert "retriever" not in report


def test_a_retrievers_slices_and_coverage_equal_an_own_count(stages):
    report = stages.alone.evaluate(stages.data.test, [5, 10], exclude=stages.seen, **stages.slicing)
    for found, expected in zip(report["slices"], stages.expected["slices"], strict=True):
        assert found["value"] == expected["value"]
        assert found["metrics"] == pytest.approx(expected["metrics"], abs=1e-6)
    test = pd.read_parquet(stages.data.test)[:9]
    requests = test[["user", "history"]].to_dict("records")
    shown = {item["id"] for user in requests for item in stages.alone.recommend(user, 3)["items"]}
    assert stages.alone.evaluate(test, 3)["catalog_coverage@3"] == len(shown) / len(ITEMS)
    with pytest.raises(downpour.UsageError, match="A retriever needs a catalog"):
        stages.retriever.evaluate(test)
    inputs = stages.retriever.explain({"user": 4, "history": [41, 999], "item": 43})["inputs"]
    assert [(one["found"], one["keys"]) for one in inputs if one["name"] == "history"] == [(1, 2)]


def test_two_stages_are_compared_with_one(stages, tmp_path):
    options = {"exclude": stages.seen, "retrieve": 40, "slices": "device"}
    comparison = stages.both.compare(stages.alone, stages.data.test, **options)
    recall = comparison["differences"]["recall@10"]
    assert recall["baseline"] == pytest.approx(stages.expected["recall@10"])
    assert (comparison["by"], recall["verdict"], len(comparison["slices"])) == ("user", "better", 2)
    assert comparison["differences"]["catalog_coverage@10"]["interval"] is None
    ITEMS.to_csv(tmp_path / "items.csv", index=False)
    command = ["psctl", "compare", "--model", stages.retriever.path, "--retrieve=40"]
    command += ["--ranker", stages.ranker.path, "--baseline", stages.retriever.path, "-o", "json"]
    command += ["--items", tmp_path / "items.csv", "--data", stages.data.test]
    printed = json.loads(subprocess.check_output([*command, "--exclude", *stages.seen]))
    assert printed["differences"] == comparison["differences"]
    with pytest.raises(downpour.UsageError, match="the same catalog"):
        stages.alone.compare(downpour.Recommender(stages.retriever, ITEMS[1:]), stages.data.test)


def test_events_beyond_their_limit_are_refused(stages, monkeypatch):
    monkeypatch.setattr("downpour._evaluation._exports.EVENT_BYTES_MAX", 1 << 12)
    with pytest.raises(downpour.UsageError, match=r"first \d+ events exceed the limit"):
        stages.alone.evaluate(stages.data.test)


def test_samples_are_the_candidates_of_each_request(stages):
    samples = stages.samples
    rows = pd.concat(map(pd.read_parquet, [samples.train, samples.validation]))
    events, train = map(pd.read_parquet, [stages.data.validation, stages.data.train])
    assert samples.lists == rows["list"].nunique() == len(events) - samples.missed > 500
    assert (rows.groupby("list").chosen.agg(["sum", "size"]) == [1, 8]).all(axis=None)
    for number, own in list(rows.groupby("list"))[::50]:
        event = events.iloc[number]
        assert own[own.chosen == 1]["item"].tolist() == [event["item"]]
        assert (own.device == event.device).all() and (own["format"] == own["item"] % 2).all()
        seen = [*train[train.user == event.user]["item"], *event.history]
        request = {"user": event.user, "history": event.history}
        found = pd.DataFrame(stages.alone.recommend(request, 40, exclude=seen)["items"])
        found = found.iloc[own.retrieval_rank - 1]
        assert found["id"].tolist() == own["item"].tolist()
        np.testing.assert_allclose(found.score.astype(float), own.retrieval_score, atol=1e-5)


def test_a_ranker_gets_the_ranks_and_scores_of_its_request(stages):
    user = {"user": 4, "history": [41, 43], "device": 1}
    first = pd.DataFrame(stages.alone.recommend(user, 20)["items"])
    rows = ITEMS.iloc[first["id"]].assign(**user | {"history": [user["history"]] * 20})
    rows = rows.assign(retrieval_rank=range(1, 21), retrieval_score=first.score.to_numpy())
    expected = stages.ranker.predict(rows)["chosen"].sort_values(ascending=False)
    final = pd.DataFrame(stages.both.recommend(user, 20, retrieve=20)["items"])
    assert final["id"].tolist() == expected.index.tolist()
    np.testing.assert_allclose(final.score, expected, atol=1e-5)


def test_both_stages_beat_the_retriever_and_a_reversed_ranker_is_reported(stages):
    options = {"exclude": stages.seen, "retrieve": 40}
    report = stages.both.evaluate(stages.data.test, **options)
    alone = report["retriever"]["recall@10"]
    assert alone == pytest.approx(stages.expected["recall@10"])
    assert report["recall@10"] > 1.3 * alone and "warnings" not in report
    assert report.to_pandas().columns.tolist() == ["model", "retriever", "popularity"]
    reversed_report = stages.both.evaluate(stages.data.test, output={"chosen": -1}, **options)
    assert "by retriever alone" in reversed_report["warnings"][0]


def test_text_files_and_frames_give_the_same_report(stages, tmp_path):
    frame = pd.read_parquet(stages.data.test).assign(history=lambda own: own.history.str[-1])
    frame = frame.dropna().astype({"history": int})
    frame.to_csv(tmp_path / "test.csv", index=False, sep=";")
    reports = [stages.both.evaluate(data) for data in (frame, tmp_path / "test.csv")]
    assert reports[0] == reports[1] and reports[0]["samples"] == len(frame)


def test_the_ids_of_a_catalog_may_have_another_column(stages):
    def with_skus(frame):
        return frame.assign(sku="s" + frame["item"].astype(str))

    recommender = downpour.Recommender(stages.retriever, with_skus(ITEMS), id="sku")
    test, seen = (pd.read_parquet(own) for own in (stages.data.test, stages.data.validation))
    report = recommender.evaluate(with_skus(test), exclude=with_skus(seen[:1]))
    assert report == stages.alone.evaluate(test, exclude=seen[:1])
    with pytest.raises(downpour.DataError, match="has none of the items"):
        recommender.evaluate(test.assign(sku=test["item"]))


def test_bad_input_is_named_and_leaves_no_folder(stages, tmp_path):
    test = pd.read_parquet(stages.data.test)
    with pytest.raises(downpour.DataError, match="device"):
        stages.both.evaluate(test.drop(columns="device"))
    with pytest.raises(downpour.DataError, match="later than those of `exclude`"):
        stages.alone.write_samples(test, tmp_path / "samples", exclude=test)
    with pytest.raises(downpour.DataError, match="too few"):
        stages.alone.write_samples(test[:3], tmp_path / "samples")
    assert not list(tmp_path.iterdir())
    with pytest.raises(downpour.UsageError, match="new local directory"):
        stages.alone.write_samples(test, tmp_path)


def test_a_request_orders_by_a_weighted_sum(job, tmp_path):
    labels = [{"column": "click"}, {"column": "buy"}]
    log = pd.DataFrame({"item": np.arange(600) % 10, "user": np.arange(600) % 7})
    log = log.assign(click=(log["item"] > 4) * 1, buy=(log["item"] % 3 == 0) * 1)
    schema = {"dim": 4, "key": [{"columns": ["user", "item"]}], "label": labels}
    job.fit(downpour.models.MMoE(schema, experts=2), log, epochs=2, progress=False)
    job.export(tmp_path / "model")
    model = downpour.load(tmp_path / "model")
    recommender = downpour.Recommender(model, ITEMS[:10])
    scores = model.predict(ITEMS[:10].assign(user=1))
    expected = (scores.click + 3 * scores.buy).sort_values(ascending=False)
    items = recommender.recommend({"user": 1}, output={"click": 1, "buy": 3})["items"]
    assert [item["id"] for item in items] == expected.index.tolist()
    np.testing.assert_allclose([item["score"] for item in items], expected, atol=1e-5)
    assert items[0]["outputs"] == pytest.approx(scores.loc[expected.index[0]].to_dict(), abs=1e-6)
    for output, problem in (({}, "no weight"), ({"sell": 1}, "one of"), ({"buy": "x"}, "weight")):
        with pytest.raises(downpour.DataError, match=f"output.*{problem}"):
            recommender.recommend({"user": 1}, output=output)
