"""What a model's results and columns mean is declared or inferred once, and stays with the job."""

import copy
import json
import subprocess
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from support import psctl
from torch import nn

import downpour
from downpour import Signature, UsageError
from downpour._evaluation import _probe
from downpour.data._signature import Output
from downpour.nn import EmbeddingBagCollection

SCHEMA = {"dim": 4, "key": [{"column": "item"}], "label": [{"column": "click"}]}
CLICKS = pd.DataFrame({"item": np.arange(4000) % 7, "click": (np.arange(4000) % 20 == 0) * 1})


def first(scores, mix):
    return scores[:, 0]


def squashed(scores, mix):
    return scores[:, 0].sigmoid()


def blend(scores, mix):
    return scores.sigmoid() @ mix.softmax(0)


def free_blend(scores, mix):
    return scores.sigmoid() @ mix


def filled_in_place(scores, mix):
    result = torch.zeros(len(scores), 2)
    result[:, 1] = scores[:, 0] / 100 + 0.5
    return result[:, 1]


class Heads(nn.Module):
    def __init__(self, finish=first):
        super().__init__()
        self.tables = EmbeddingBagCollection.from_schema(SCHEMA)
        self.heads = nn.Sequential(nn.BatchNorm1d(4), nn.Dropout(0.1), nn.Linear(4, 3))
        self.mix = nn.Parameter(torch.full([3], 0.3))
        self.finish = finish

    def forward(self, batch):
        return self.finish(self.heads(self.tables(batch.sparse).values()), self.mix)


def train(job, model, loss, data=CLICKS):
    optimizer = job.optimizer(model, dense=downpour.optim.SGD(0.1 if loss is F.mse_loss else 2.0))
    for batch in job.loader(data, SCHEMA, 200):
        optimizer.zero_grad()
        loss(model(batch), batch.labels).backward()
        optimizer.step()


def mean_score(job, path, **options):
    job.export(path, next(iter(downpour.Dataset(CLICKS, SCHEMA))), **options)
    return downpour.load(path).predict(CLICKS)["click"].mean()


@pytest.mark.parametrize(
    ("finish", "expected"),
    [
        (lambda scores, mix: scores / 100 + 0.5, "logits"),
        (lambda scores, mix: scores - 20, "logits"),
        (lambda scores, mix: (scores / 100 + 0.5).clamp(-9, 9), "logits"),
        (filled_in_place, "logits"),
        (free_blend, "logits"),
        (blend, "probabilities"),
        (lambda scores, mix: scores.sigmoid() @ torch.full([3], 0.1), "probabilities"),
        (lambda scores, mix: scores.softmax(1).clamp(0.1, 0.9), "probabilities"),
        (lambda scores, mix: scores.sigmoid() * scores.flip(1).sigmoid(), "probabilities"),
        (lambda scores, mix: 1 / (1 + scores.exp()), "probabilities"),
        (lambda scores, mix: scores**2 / (1 + scores**2), "probabilities"),
        (lambda scores, mix: scores.clamp(0, 1), "probabilities"),
        (lambda scores, mix: scores.log_softmax(1), None),
        (lambda scores, mix: (scores - 9).exp(), None),
        (lambda scores, mix: torch.from_numpy(scores.detach().numpy().clip(0, 1)), None),
    ],
)
@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_range_tells_a_logit_from_a_probability(finish, expected, mode):
    model = Heads()
    with mode():
        with _probe.recording(model) as record:
            result = finish(model.heads(torch.randn(8, 4)), model.mix)
        before = copy.deepcopy([model.heads.state_dict(), torch.get_rng_state()])
        assert _probe.kind_by_range(result, record.trials(result)) == expected
    torch.testing.assert_close([model.heads.state_dict(), torch.get_rng_state()], before)


def test_a_blend_of_sigmoids_is_a_probability(job, tmp_path):
    train(job, Heads(blend), F.binary_cross_entropy)
    assert mean_score(job, tmp_path) == pytest.approx(0.05, abs=0.04)
    assert job.signature.outputs == {"click": Output("probabilities", "click", inferred=True)}
    assert job.evaluate(CLICKS)["logloss"] < 0.25


@pytest.mark.parametrize(("finish", "kind"), [(free_blend, "probabilities"), (first, "values")])
def test_labels_refute_a_wrong_inference(cluster, job, tmp_path, finish, kind):
    train(job, Heads(finish), F.mse_loss)
    others = [own for own in job.evaluate(CLICKS)["warnings"] if "model is poor" not in own]
    assert "the labels' mean is 0.05" in others[-1]
    with cluster.open(job.name) as reopened:
        reopened.attach(Heads(finish))
        for call in (lambda: reopened.evaluate(CLICKS), lambda: mean_score(reopened, tmp_path)):
            with pytest.raises(UsageError, match=r"labels' mean .* pass outputs="):
                call()
        assert not reopened.signature.outputs
        assert reopened.evaluate(CLICKS, outputs=kind)["rmse"] < 0.25


@pytest.mark.parametrize("finish", [free_blend, first])
def test_an_example_without_labels_hides_no_wrong_inference(cluster, job, tmp_path, caplog, finish):
    model = Heads(finish)
    train(job, model, F.mse_loss)
    example = next(iter(downpour.Dataset(CLICKS[:4], SCHEMA))).sparse

    def predict(sparse):
        return model(SimpleNamespace(sparse=sparse))

    with pytest.raises(UsageError, match="labels' mean"):
        job.export(tmp_path, example, predict=predict)
    with cluster.open(job.name) as reopened:
        model = Heads(finish)
        reopened.attach(model)
        reopened.export(tmp_path, example, predict=predict)
    assert "no labels confirm" in caplog.text


@pytest.mark.parametrize("is_ready_model", [False, True])
def test_an_export_warns_only_of_a_doubtful_logit(job, tmp_path, caplog, is_ready_model):
    if is_ready_model:
        train(job, downpour.models.DeepFM(SCHEMA, hidden=[4]), F.mse_loss)
    else:
        train(job, Heads(), F.binary_cross_entropy_with_logits)
    job.export(tmp_path)
    assert ("no labels confirm" in caplog.text) == is_ready_model


def test_a_stream_removes_a_network_that_its_labels_refute(cluster, job, tmp_path):
    (events := tmp_path / "events").mkdir()
    CLICKS.to_parquet(events / "0.parquet")
    model = Heads()
    job.optimizer(model, dense=downpour.optim.SGD(0.1))

    def loss(batch):
        return F.mse_loss(model(batch), batch.labels)

    job.fit(model, downpour.Stream(events, follow=False), SCHEMA, loss=loss, batch_size=38)
    with cluster.open(job.name) as reopened, pytest.raises(downpour.DownpourError, match="network"):
        reopened.export(tmp_path / "model")


def test_a_later_export_repeats_the_doubt(cluster, job, tmp_path):
    train(job, downpour.models.DeepFM(SCHEMA, hidden=[4]), F.mse_loss)
    job.export(tmp_path / "first")
    with cluster.open(job.name) as reopened:
        assert "no labels confirm" in str(reopened.export(tmp_path / "later")["warnings"])


def test_a_stream_notices_a_count_that_began_with_zeros_and_ones(job, tmp_path):
    CLICKS.to_parquet(tmp_path / "0.parquet")
    model = Heads()
    optimizer = job.optimizer(model)
    for step, batch in enumerate(job.loader(downpour.Stream(tmp_path), SCHEMA, 1000)):
        optimizer.zero_grad()
        F.mse_loss(model(batch), batch.labels).backward()
        optimizer.step()
        if step == 0:
            assert job.signature.outputs["click"].kind == "logits"
            CLICKS.assign(click=CLICKS.click * 3).to_parquet(tmp_path / "1.parquet")
        if batch.labels.max() > 1:
            break
    assert job.signature.outputs["click"].kind == "values"


def test_a_refused_declaration_is_not_stored(job):
    model = Heads()
    nn.init.constant_(model.heads[2].bias, -3)
    with pytest.raises(UsageError, match="not between 0 and 1"):
        job.fit(model, CLICKS, SCHEMA, outputs="probabilities")
    assert not job.signature.outputs


def test_declaring_a_regression_as_binary_is_refused(job):
    job.optimizer(Heads())
    with pytest.raises(UsageError, match="declares it as binary"):
        job.evaluate(CLICKS.assign(click=CLICKS.item), SCHEMA, outputs="logits")
    assert not job.signature.outputs


def test_declaring_a_probability_as_a_logit_is_refused(job, tmp_path):
    model = Heads(squashed)
    for call in (
        lambda: job.fit(model, CLICKS, SCHEMA, outputs="logits"),
        lambda: job.evaluate(CLICKS, outputs="logits"),
        lambda: mean_score(job, tmp_path, outputs="logits"),
    ):
        with pytest.raises(UsageError, match="remove the sigmoid"):
            call()
    assert not job.signature.outputs


def test_labels_refute_the_signature_of_a_trained_model(job, tmp_path):
    model = downpour.models.DeepFM(SCHEMA, hidden=[4])
    job.optimizer(model, dense=downpour.optim.SGD(0.1))
    job.fit(
        model,
        CLICKS,
        batch_size=200,
        epochs=5,
        loss=lambda batch: F.mse_loss(model(batch), batch.labels),
    )
    with pytest.raises(UsageError, match="taken as logits, but as such"):
        job.export(tmp_path)


def test_a_declaration_stays_with_the_job(cluster, job, tmp_path):
    model = Heads(free_blend)
    train(job, model, F.mse_loss)
    report = job.evaluate(CLICKS, outputs="probabilities")
    # Neither of these says anything about the model.
    job.evaluate(CLICKS, predict=lambda batch: model(batch).logit(1e-6), outputs="logits")
    job.evaluate(CLICKS, outputs="values")
    name = job.save(tmp_path / "saved")
    with cluster.open(job.name, checkpoint=tmp_path / "saved") as saved:
        saved.attach(Heads(free_blend))
        assert saved.evaluate(CLICKS) == report | {"version": name}
        assert mean_score(saved, tmp_path / "model") == pytest.approx(0.05, abs=0.04)


def test_a_model_that_contradicts_the_signature_is_refused(job):
    model = Heads()
    job.fit(model, CLICKS, SCHEMA)
    expected = job.evaluate(CLICKS)["logloss"]
    model.finish = squashed
    with pytest.raises(UsageError, match="remove the sigmoid"):
        job.evaluate(CLICKS)
    assert job.evaluate(CLICKS, outputs="probabilities")["logloss"] == pytest.approx(expected)
    model.finish = first
    with pytest.raises(UsageError, match="not between 0 and 1"):
        job.evaluate(CLICKS)


def test_fit_refuses_a_doubt_until_the_model_declares(job):
    model = Heads(lambda scores, mix: (scores[:, 0] - 9).exp())
    with pytest.raises(UsageError, match=r"cannot tell .* pass outputs="):
        job.fit(model, CLICKS, SCHEMA)
    model.signature = Signature.ranker(SCHEMA, "probabilities")
    job.fit(model, CLICKS, SCHEMA)
    assert job.signature.outputs == {"click": Output("probabilities", "click")}


def test_training_data_decides_whether_a_label_is_binary(cluster, job):
    counts = CLICKS.assign(click=np.where(CLICKS.index == 3999, 4, CLICKS.click))
    train(job, downpour.models.DeepFM(SCHEMA, hidden=[4]), F.mse_loss, counts)
    with cluster.open(job.name) as reopened:
        reopened.attach(downpour.models.DeepFM(SCHEMA, hidden=[4]))
        assert reopened.evaluate(CLICKS)["logloss"] is None
    assert job.signature.objectives == {"click": "regression"}
    assert job.signature.outputs["click"].kind == "values"


@pytest.mark.parametrize("variant", ["loop", "compiled", "fit", "declared"])
def test_a_stream_scores_a_blend_as_a_probability(cluster, job, tmp_path, variant):
    CLICKS.to_parquet(tmp_path / "0.parquet")
    stream = downpour.Stream(tmp_path, follow=False)
    model = Heads(free_blend if variant == "declared" else blend)
    nn.init.constant_(model.heads[2].bias, -3)
    if variant == "compiled":
        model.compile(backend="eager")
    if variant in ("loop", "compiled"):
        train(job, model, F.binary_cross_entropy, stream)
    else:
        outputs = "probabilities" if variant == "declared" else None
        job.fit(model, stream, SCHEMA, batch_size=200, outputs=outputs)
    described = json.loads(psctl(cluster, "job", "describe", job.name, "-o", "json"))
    [window] = described["stream"]["windows"]
    assert window["samples"] == len(CLICKS)
    assert window["calibration"] == pytest.approx(1, abs=0.4)
    assert model.heads[0].num_batches_tracked == 20


PAIRS = {"dim": 4, "user": "who", "key": [{"columns": ["brand", "who", "city", "sku"]}]}
PAIRS |= {"number": [{"columns": ["age", "price"]}]}


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        self.tables = EmbeddingBagCollection.from_schema(PAIRS)

    def forward(self, batch):
        rows = self.tables(batch.sparse)
        user = rows["who"] + rows["city"] * batch.numbers[:, :1]
        return {"user": user, "item": rows["sku"] + rows["brand"] * batch.numbers[:, 1:]}

    def training_loss(self, batch):
        return self(batch)["user"].mean()


@pytest.mark.parametrize("is_declared", [True, False])
def test_sides_and_ids_need_no_special_names(job, tmp_path, is_declared):
    rows = np.arange(30)
    pairs = pd.DataFrame({"who": rows % 5, "city": 1, "sku": rows % 6, "brand": rows % 2})
    pairs.assign(age=0.5, price=0.2).to_parquet(data := tmp_path / "pairs.parquet")
    item = ["sku", "brand", "price"]
    expected = Signature.retriever(PAIRS, item)
    job.fit(downpour.models.TwoTower(PAIRS, item) if is_declared else Towers(), data, PAIRS)
    if is_declared:
        assert job.signature == expected
    else:
        with pytest.raises(UsageError, match="item_feature"):
            job.evaluate(data)
        job.evaluate(data, item_feature="sku")
    assert job.evaluate(data)["items"] == 6
    assert not job.export(tmp_path / "model")["warnings"]
    assert (job.signature.sides, job.signature.ids) == (expected.sides, expected.ids)
    command = ["psctl", "recommend", "--model=model", f"--data={data}", "--include-seen"]
    subprocess.run([*command, "--to=top.csv"], cwd=tmp_path, check=True)
    top = pd.read_csv(tmp_path / "top.csv")
    assert (list(top.columns[:2]), len(top)) == (["who", "sku"], 30)


def test_a_return_to_the_best_model_keeps_a_later_declaration(job, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    model = Heads()
    errors = iter(range(10))
    validation = downpour.Validation(
        lambda: {"error": next(errors)}, monitor="error:min", keep_best=True
    )
    optimizer = job.optimizer(model, dense=downpour.optim.SGD(0.1))
    declared = {"click": Output("logits", "click")}
    loader = job.loader(CLICKS, SCHEMA, len(CLICKS), epochs=2, validation=validation)
    for epoch, batch in enumerate(loader):
        optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
        optimizer.step()
        if epoch == 1:
            job.evaluate(CLICKS, outputs="logits")
            assert job.signature.outputs == declared
    assert job.signature.outputs == declared
