"""Compares the retrievers with popularity, on a log that is split by time."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from support import in_two_workers
from test_serve import call, serve

import downpour
from downpour.interactions import prepare
from downpour.models import TwoTower

ITEMS = 96
IDS = {"columns": ["user", "item"], "raw": True}
PAIRS = {"dim": 8, "user": "user", "key": [IDS]}
HISTORY = {"column": "history", "table": "item", "pool": "mean", "raw": True}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    """Each user stays within one of eight topics, and for so short that most test users are new."""
    random = np.random.default_rng(0)
    users = np.arange(300).repeat(6)
    places = np.concatenate([random.permutation(ITEMS // 8)[:6] for _ in range(300)])
    times = users + random.integers(20, size=len(users))
    log = {"user": users, "item": 8 * places + users % 8, "time": times}
    return prepare(log, tmp_path_factory.mktemp("log") / "data", split_at=(250, 280))


def popularity_warnings(job):
    return [warning for warning in job.warnings if "most popular items" in warning]


def test_new_users_are_served_as_they_are_evaluated(job, data, tmp_path):
    job.fit(TwoTower(data.schema, "item"), data.train, validation=data.validation, epochs=2)
    test = pd.read_parquet(data.test)
    test = test[~test.user.isin(pd.read_parquet(data.train).user)]
    report = job.evaluate(test, k=[3, 10], items=data.items, exclude=data.train)
    assert report["recall@10"] > 3 * report["popularity"]["recall@10"] > 0
    assert report["unknown_users"] == (test.history.map(len) == 0).sum() > 0
    assert not popularity_warnings(job)

    assert not job.export(tmp_path / "model")["warnings"]
    users = json.loads(test[["user", "history"]].to_json(orient="records"))
    requests = [{"user": user, "exclude": user["history"]} for user in users]
    flags = [f"--model={tmp_path}/model", f"--catalog={data.items}"]
    with serve(tmp_path / "log", *flags) as addresses:
        route = f"/v2/models/{job.name}/recommend"
        answers = json.loads(call(addresses[-1], route, json.dumps(requests).encode()))
    served = np.array([[item["id"] for item in answer["items"]] for answer in answers])
    hits = served == test[["item"]].to_numpy()
    assert report["recall@3"] == pytest.approx(hits[:, :3].sum(1).mean())
    assert report["ndcg@10"] == pytest.approx((hits / np.log2(np.arange(2, 12))).sum(1).mean())


def test_two_workers_beat_popularity(cluster, job, data):
    def work(job, barrier):
        barrier.wait()
        model = TwoTower(data.schema, "item")
        history = job.fit(model, data.train, validation=data.validation, epochs=3)
        return history["best"]["value"], popularity_warnings(job)

    for ndcg, warnings in in_two_workers(cluster, job, work):
        assert ndcg > 0.2
        assert not warnings


def test_a_history_is_added_to_the_row_of_its_user(job):
    frame = {"user": [1, 2], "item": [5, 6], "history": [[6, 7], []]}
    model = TwoTower(PAIRS | {"key": [IDS, HISTORY]}, "item", temperature=0.5)
    job.fit(model, frame, allow_unlearnable=True)
    expected = torch.tensor(job.table("user").read([1, 2]))
    expected[0] += torch.tensor(job.table("item").read([6, 7])).mean(0)
    [batch] = downpour.Dataset(frame, model.schema)
    torch.testing.assert_close(model.eval()(batch)["user"].detach(), 2 * F.normalize(expected))


@pytest.mark.parametrize(
    ("keys", "has_mlp"),
    [
        ([{"column": "item", "raw": True}, HISTORY], False),
        ([IDS, HISTORY, HISTORY | {"column": "bought"}], False),
        ([IDS, HISTORY | {"table": "tags"}], True),
        ([IDS, HISTORY | {"pool": "sum"}], True),
        ([{"column": "user", "dim": 4}, {"column": "item", "raw": True}, HISTORY], True),
    ],
)
def test_only_means_of_items_need_no_mlp(keys, has_mlp):
    model = TwoTower(PAIRS | {"key": keys}, "item")
    assert (len(model.user.mlp) > 0, len(model.item.mlp)) == (has_mlp, 0)


def changed_tastes():
    """Returns data in which all users turn from an item of their own to the most popular one."""
    train = {"user": [*range(20), *range(20, 60)], "item": [*range(1, 21), *[0] * 40]}
    return train, {"user": range(20), "item": [0] * 20}


def test_an_evaluation_below_popularity_warns(job):
    train, test = changed_tastes()
    job.fit(TwoTower(PAIRS, "item"), train, epochs=5, allow_unlearnable=True)
    job.evaluate(train, k=1)
    assert not popularity_warnings(job)
    report = job.evaluate(test, k=1)
    assert report["recall@1"] < report["popularity"]["recall@1"] == 1
    [warning] = popularity_warnings(job)
    assert f"recall@1 on the evaluated data is {report['recall@1']:.4g}, " in warning


@pytest.mark.parametrize("keep_best", [False, True])
def test_fit_warns_only_of_the_model_that_remains(job, keep_best):
    train, test = changed_tastes()
    validation = downpour.Validation(
        lambda: job.evaluate(test), monitor="ndcg@10", keep_best=keep_best
    )
    model = TwoTower(PAIRS, "item")
    history = job.fit(model, train, validation=validation, epochs=3, allow_unlearnable=True)
    score = history["best"]["value"] if keep_best else history["validation"][-1]["ndcg@10"]
    [warning] = popularity_warnings(job)
    assert f"ndcg@10 on the validation data is {score:.4g}, " in warning
