"""Models in which the rows of one lookup decide the IDs of another."""

import copy
import json
import subprocess

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from support import psctl, write_parquet
from test_export import INIT, Model, assert_close, export_again, network, score, step
from test_export_models import columns, served
from test_serve import eventually, serve
from torch import nn

import downpour
from downpour.nn import Embedding, EmbeddingBag
from downpour.optim import SGD

SLOTS = 32
SCHEMA = {"dim": 4, "key": [{"column": "token", "raw": True}], "label": [{"column": "click"}]}


def new_model(function):
    torch.manual_seed(0)
    return Model(
        function,
        token=Embedding("token", 4, padding_idx=0, init=INIT),
        memory=Embedding("memory", 4, init=INIT),
        bag=EmbeddingBag("memory", 4, mode="sum", init=INIT),
        codes=Embedding("codes", 2, init=downpour.init.Constant(0.0)).requires_grad_(False),
        keys=nn.Linear(4, SLOTS, bias=False),
    )


def recall(model, query, **options):
    scores, slots = model.keys(query).topk(3, **options)
    return (scores.softmax(-1)[..., None] * model.memory(slots)).sum(-2)


def product_keys(self, ids):
    """Lample et al., 2019, "Large Memory Layers with Product Keys"."""
    scores, halves = self.keys(self.token(ids).view(-1, 4)).view(-1, 2, SLOTS // 2).topk(4)
    pairs = (scores[:, 0, :, None] + scores[:, 1, None]).flatten(1)
    slots = (halves[:, 0, :, None] * SLOTS + halves[:, 1, None]).flatten(1)
    best, chosen = pairs.topk(4, sorted=False)
    rows = self.bag(slots.gather(1, chosen), per_sample_weights=best.softmax(1))
    # The scores of a padded position are all equal, so its slots are arbitrary.
    return rows.view(len(ids), -1, 4) * (ids != 0)[..., None]


DEPENDENT = {
    "two levels": lambda self, ids: recall(self, self.token(ids[:, 0])),
    "three levels": lambda self, ids: recall(self, recall(self, self.token(ids[:, 0]))),
    "same table": lambda self, ids: self.token(self.token(ids).argmax(2)),
    "transposed": lambda self, ids: recall(self, self.token(ids[:, :2].T)).transpose(0, 1),
    "semantic IDs": lambda self, ids: self.memory(self.codes(ids).long()).sum(2),
    "product keys": product_keys,
}


def stages(path):
    return [len(stage["features"]) for stage in network(path)["ids"]["stages"]]


def test_dependent_lookups_select_the_rows_of_the_live_model(job, tmp_path, monkeypatch):
    model = new_model(lambda self, ids: {name: case(self, ids) for name, case in DEPENDENT.items()})
    optimizer = job.optimizer(model)
    job.table("codes").write(np.arange(1, 30), np.arange(58).reshape(29, 2) * 7)
    ids = torch.randint(1, 30, (40, 3))
    ids[::3, 2] = 0
    step(optimizer, sum(result.sum() for result in model(ids).values()))
    job.export(tmp_path / "model", ids[:7])
    assert len(stages(tmp_path / "model")) == 3
    exported = downpour.load(tmp_path / "model")
    monkeypatch.setenv("DOWNPOUR_ROW_MEMORY", "0")
    from_disk = downpour.load(tmp_path / "model")
    unseen = torch.tensor([[2**40, -5, 77]])
    for rows in (torch.cat([ids, unseen]), unseen):
        found = exported.predict(columns(rows))
        np.testing.assert_equal(from_disk.predict(columns(rows)), found)
        for name, expected in model(rows).items():
            expected = expected.detach().flatten(1)
            np.testing.assert_allclose(found[name], expected, atol=1e-5, err_msg=name)

    file = tmp_path / "model/features.json"
    features = json.loads(file.read_text())
    features["onnx"]["ids"]["stages"].reverse()
    file.write_text(json.dumps(features))
    with pytest.raises(downpour.DownpourError, match="stages are out of order"):
        downpour.load(tmp_path / "model")


def test_stages_and_network_agree_among_nearly_equal_scores(job, tmp_path):
    def slot_and_row(self, ids):
        scores = self.keys(self.token(ids))
        # Only a graph that does not need `scores` itself could fuse the product with the division.
        slots = (scores / 3).topk(1).indices
        return {"slots": slots.float(), "rows": self.memory(slots)[..., 0], "scores": scores}

    model = new_model(slot_and_row)
    model.keys.weight.data[:, 0] = 1 + torch.arange(SLOTS) * 2.0**-23
    job.optimizer(model)
    job.table("memory").write(np.arange(SLOTS), np.arange(SLOTS).repeat(4).reshape(-1, 4))
    tied = torch.arange(100, 1100)
    job.table("token").write(tied, torch.rand(len(tied), 1) * torch.eye(4)[0])
    job.export(tmp_path / "model", torch.arange(1, 9).view(4, 2))
    found = downpour.load(tmp_path / "model").predict(columns(tied.view(-1, 2)))
    assert len(np.unique(found["slots"])) > 1
    np.testing.assert_array_equal(found["rows"], found["slots"])


class Memory(nn.Module):
    """Two memory layers that share their table."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.token = nn.Embedding(100, 4)
        self.memory = nn.Embedding(SLOTS, 4)
        self.keys = nn.Linear(4, SLOTS)

    def forward(self, batch):
        return self.logits(batch["token"])

    def logits(self, tokens):
        query = self.token(tokens)
        return recall(self, query + recall(self, query)).sum(1)


class Selector(Memory):
    """Ends with a lookup that needs nothing but its IDs, so only stages read the dense weights."""

    def __init__(self):
        super().__init__()
        self.token = Embedding("token", 4, init=INIT)
        self.memory = Embedding("memory", 4, init=INIT)
        self.last = Embedding("last", 4, init=INIT)

    def logits(self, tokens):
        return self.last(self.slots(tokens)).sum((1, 2))

    def slots(self, tokens):
        query = self.token(tokens)
        return self.keys(query + recall(self, query)).topk(2).indices


@pytest.fixture
def tokens():
    return torch.from_numpy(np.random.default_rng(0).integers(0, 100, 300))


@pytest.fixture
def data(tmp_path, tokens):
    return write_parquet(tmp_path / "data.parquet", token=tokens.numpy(), click=tokens.numpy() % 2)


def test_fit_and_evaluate_equal_pytorch(job, tokens, data):
    plain = Memory()
    model = downpour.convert(copy.deepcopy(plain))
    job.optimizer(model, SGD(0.5), SGD(0.5))
    job.fit(model, data, SCHEMA, batch_size=100, epochs=2, shuffle=False, progress=False)
    optimizer = torch.optim.SGD(plain.parameters(), 0.5)

    def loss(tokens):
        labels = (tokens % 2).float()
        return nn.functional.binary_cross_entropy_with_logits(plain.logits(tokens), labels)

    for batch in tokens.repeat(2).split(100):
        optimizer.zero_grad()
        loss(batch).backward()
        optimizer.step()
    assert_close(model.logits(tokens).detach(), plain.logits(tokens))
    assert job.evaluate(data)["logloss"] == pytest.approx(loss(tokens).item(), abs=1e-5)


def test_smaller_export_and_server_keep_the_ids(cluster, job, tmp_path, tokens, data):
    model = Selector()
    optimizer = job.optimizer(model)

    def train(tokens):
        # The model's result has no gradient for the keys and the first two tables.
        scores = model.keys(model.token(tokens) + model.memory(tokens % SLOTS))
        step(optimizer, model.logits(tokens) + scores.sum(1))

    for batch in job.loader(data, SCHEMA, 100):
        train(batch["token"])
    rows = {"token": tokens.tolist()}

    small = tmp_path / "small"
    summary = job.export(small, outputs="values", data=data, rows="int8", min_count=20)
    assert stages(small) == [1, 1]
    assert any('"memory", "token" in f32' in warning for warning in summary["warnings"])
    tables = json.loads((small / "features.json").read_text())["tables"]
    slots = model.slots(tokens)
    is_kept = slots.flatten().bincount() >= 20
    assert [tables[name]["rows"] for name in ("token", "last")] == [
        len(tokens.unique()),
        is_kept.sum(),
    ]
    exported = downpour.load(small)
    [scores] = exported.predict(rows).values()
    changes = (torch.tensor(scores).flatten() - model.logits(tokens)).abs()
    assert changes[is_kept[slots].all(1)].max() < 0.05
    assert summary["prediction_change"][1] == pytest.approx(changes.max().item(), abs=1e-4)
    assert not exported.drift(rows)["alerts"]
    alerts = exported.drift({"token": (tokens + 1000).tolist()})["alerts"]
    assert any("token" in alert and "100.0% of its keys" in alert for alert in alerts)

    path = export_again(job, tmp_path)
    location = tmp_path / "checkpoints"
    with serve(tmp_path / "log", "--model", path, "--follow", location) as [address]:
        assert_close(served(address, job, rows), model.logits(tokens))
        for flags in (["--incremental"], []):
            before = model.slots(tokens)
            train(tokens)
            assert not model.slots(tokens).equal(before)
            psctl(cluster, "checkpoint", "create", job.name, f"--to={location}", *flags)
            eventually(lambda: served(address, job, rows).allclose(model.logits(tokens), atol=1e-5))


@pytest.mark.full
def test_missing_key_selects_the_slots_of_a_zero_row(job, tmp_path):
    model = new_model(lambda self, ids: recall(self, self.token(ids) + 1))
    ids = torch.tensor([[1, 2], [3, 0], [0, 0]])
    step(job.optimizer(model), model(ids))
    job.export(tmp_path / "model", ids[:2])
    assert_close(score(tmp_path / "model", columns([[1, 2], [3], None]), "output"), model(ids))


@pytest.mark.full
def test_large_example_may_have_nearly_equal_scores(job, tmp_path):
    model = new_model(lambda self, ids: recall(self, self.token(ids).tanh()).sum(1))
    model.keys = nn.Sequential(nn.Linear(4, 256), nn.GELU(), nn.Linear(256, 256))
    # The slots' scores differ little, so that rounding reorders some of them.
    model.keys[2].weight.data = 0.1 + 0.003 * model.keys[2].weight.data
    job.optimizer(model)
    ids = torch.arange(1, 4097).view(64, 64)
    job.export(tmp_path / "model", ids)
    differences = (score(tmp_path / "model", columns(ids), "output") - model(ids)).abs()
    assert differences.median() < 1e-4


@pytest.mark.full
def test_towers_with_memory_recommend_and_know_their_users(job, tmp_path):
    def predict(user, item):
        items = model.memory(model.codes(item).long()).sum(1)
        return {"user": recall(model, model.token(user)), "item": items}

    model = new_model(None)
    optimizer = job.optimizer(model)
    ids = torch.arange(1, 10)
    job.table("codes").write(ids, torch.stack([ids, ids + 9], 1))
    step(optimizer, model.token(ids).sum() + model.memory(torch.arange(SLOTS)).sum())
    job.export(tmp_path / "model", (ids, ids), predict=predict)
    users = write_parquet(tmp_path / "users.parquet", user=[*ids.tolist(), 1000])
    items = write_parquet(tmp_path / "items.parquet", item=ids.numpy(), popularity=ids.numpy())
    command = ["psctl", "recommend", "--model=model", "--top=1", "--to=top.parquet"]
    subprocess.run([*command, "--users", users, "--items", items], check=True, cwd=tmp_path)
    vectors = predict(ids, ids)
    best = ids[(vectors["user"] @ vectors["item"].T).argmax(1)]
    # The unknown user's initial row selects trained slots, but says nothing about that user.
    top = pq.read_table(tmp_path / "top.parquet")
    assert top["item"].to_pylist() == [*best.tolist(), 9]


def tied_scores(self, ids):
    return recall(self, self.token(ids * (ids > 1)))


def unsorted_slots(self, ids):
    return self.memory(self.keys(self.token(ids)).topk(3, sorted=False).indices)


def copied_keys(self, ids):
    keys = torch.tensor(self.untraced[0].tolist())
    return self.memory((self.token(ids) @ keys.T).argmax(-1))


def random_slots(self, ids):
    return self.memory((self.keys(self.token(ids)) + 9 * torch.rand(SLOTS)).topk(3).indices)


REFUSALS = {
    tied_scores: "break ties",
    unsorted_slots: "unsorted order",
    copied_keys: "copy of its current weights",
    random_slots: "disagree on the IDs",
}


@pytest.mark.full
@pytest.mark.parametrize("function", REFUSALS)
def test_slots_that_the_export_cannot_repeat_are_refused(job, tmp_path, function):
    model = new_model(function)
    job.optimizer(model)
    model.untraced = [model.keys.weight]
    with pytest.raises(downpour.UsageError, match=REFUSALS[function]):
        job.export(tmp_path / "model", torch.tensor([[1, 2], [2, 3]]))
