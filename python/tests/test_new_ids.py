"""Tests what IDs without a row score, rankers without IDs, and the warning about poor models."""

import numpy as np
import pandas as pd
import pytest
import torch
from pages import blocks, run

import downpour
from downpour.models import DLRM, DCNv2, DeepFM, MMoE
from downpour.nn import OutOfVocabulary
from downpour.nn._unknown import hidden_samples

SCHEMA = {"dim": 8, "key": [{"columns": ["user", "item"]}], "label": [{"column": "click"}]}


def impressions(rows, item_count, seed):
    tastes, appeal = np.random.default_rng(0).normal(0, 0.7, (2, 400))
    random = np.random.default_rng(seed)
    users, items = random.integers(100, size=rows), random.integers(item_count, size=rows)
    clicks = tastes[users] + appeal[items] + random.logistic(size=rows) > 3
    return pd.DataFrame({"user": users, "item": items, "click": clicks * 1})


class Own(torch.nn.Module):
    def __init__(self, schema):
        super().__init__()
        self.schema = schema
        self.tables = OutOfVocabulary(downpour.nn.EmbeddingBagCollection.from_schema(schema))
        self.top = torch.nn.Linear(16, 1)

    def forward(self, batch):
        return self.top(self.tables(batch.sparse).values())[:, 0]


@pytest.mark.parametrize(
    "kind", [MMoE, Own, *(pytest.param(own, marks=pytest.mark.full) for own in (DeepFM, DLRM))]
)
def test_a_new_item_scores_like_an_average_one_also_in_an_export(job, tmp_path, kind):
    torch.manual_seed(0)
    model = kind(SCHEMA)
    job.fit(model, impressions(60_000, 200, 1), batch_size=512, epochs=2, progress=False)
    test = impressions(20_000, 400, 2)
    test = test[test["item"] >= 200]
    assert 0.75 < job.evaluate(test)["calibration"] < 1.33
    job.export(tmp_path / "model")
    [batch] = downpour.Dataset(test[:100], SCHEMA)
    expected = model.eval()(batch).detach().sigmoid()
    scores = downpour.load(tmp_path / "model").predict(test[:100])["click"]
    np.testing.assert_allclose(scores, expected, atol=1e-5)


def test_only_untrained_single_ids_get_the_vector(job):
    configs = [
        downpour.nn.EmbeddingBagConfig("user", 2),
        downpour.nn.EmbeddingBagConfig("item", 3, pooling="mean"),
    ]
    model = OutOfVocabulary(downpour.nn.EmbeddingBagCollection(configs), id_dropout=0.25)
    model.weight.data.fill_(1)
    job.optimizer(model)
    job.table("user").write(downpour.hash_ids("user", [0]), [[0.1, 0.0]])
    frame = {"user": [0] * 39 + [1], "item": range(40), "click": [0] * 40}
    [batch] = downpour.Dataset(frame, SCHEMA)
    assert (model.eval()(batch.sparse).values() > 1).sum(0).tolist() == [1, 1, 0, 0, 0]
    user, _, *item = (model.train()(batch.sparse).values() > 1).sum(0).tolist()
    assert user in (10, 11) and not any(item)


def test_each_place_of_a_batch_is_hidden_equally_often():
    torch.manual_seed(0)
    hidden = sum(hidden_samples(torch.randn(64, 4) + 0.5, 1 / 64, 1) * 1 for _ in range(2000))
    by_place_in_list = hidden.view(-1, 8).sum(0)
    assert hidden.sum() == 2000 and 200 < by_place_in_list.min() < by_place_in_list.max() < 300


def test_out_of_vocabulary_refuses_what_it_cannot_tell(job):
    with pytest.raises(ValueError, match="cannot be told from trained"):
        OutOfVocabulary(downpour.nn.Embedding("item", 2, init=downpour.init.Normal(std=1)))
    job.optimizer(model := OutOfVocabulary(downpour.nn.Embedding("item", 2)))
    with pytest.raises(ValueError, match="one ID or bag for each sample"):
        model([[1, 2], [3, 4]])


def test_the_guide_recommends_items_that_were_never_trained(tmp_path):
    torch.manual_seed(0)
    scope = run(blocks("guides/cold-start.md"), tmp_path)
    assert all(0.75 < value < 1.33 for value in scope["calibration"].values())
    # By chance, a top 10 of about 280 items has a recall of 0.04.
    assert scope["report"]["recall@10"] > 0.3 and scope["both"]["recall@10"] > 0.3


@pytest.mark.parametrize("kind", [DCNv2, DeepFM, DLRM, MMoE])
def test_a_ranker_needs_only_numbers(job, tmp_path, kind):
    frame = pd.DataFrame({"match": np.random.default_rng(0).normal(size=1000)})
    frame["click"] = (frame.match > 0) * 1
    model = kind({"number": [{"column": "match"}], "label": [{"column": "click"}]})
    job.fit(model, frame, progress=False, epochs=2)
    assert job.evaluate(frame)["auc"] > 0.95
    if kind is DeepFM:
        job.export(tmp_path / "model")
        scores = downpour.load(tmp_path / "model").predict(frame)["click"]
        assert downpour.metrics.auc(scores.to_numpy(), frame.click.to_numpy()) > 0.95


def test_an_evaluation_names_each_label_that_loses_to_a_constant(job):
    random = np.random.default_rng(0)

    def views(rows, likes):
        labels = {"like": random.random(rows) < likes, "share": random.random(rows) < 0.3}
        return pd.DataFrame({"item": random.integers(5, size=rows), **labels})

    labels = [{"column": "like"}, {"column": "share"}]
    model = MMoE({"dim": 4, "key": [{"column": "item"}], "label": labels})
    job.fit(model, views(8000, 0.4), epochs=2, batch_size=128, progress=False)
    assert not [own for own in job.evaluate(views(10, 0.1)).get("warnings", ()) if "poor" in own]
    report = job.evaluate(views(2000, 0.1))
    [warning] = [own for own in report["warnings"] if "poor" in own]
    assert "'like'" in warning and "constant" in warning and "times the positives" in warning
    assert warning in job.warnings
    table = report.to_pandas()
    assert table.columns.tolist() == ["like", "like constant", "share", "share constant"]
    assert table.loc["logloss", "like"] > 1.3 * table.loc["logloss", "like constant"]
