"""`Job.export`. The tests score from the exported files alone, and compare with the live model."""

import json
import sys

import numpy as np
import pytest
import torch
from torch import nn

import downpour
from downpour.nn import Embedding, EmbeddingBag, EmbeddingBagCollection, EmbeddingBagConfig

INIT = downpour.init.Normal(std=1.0)
SCHEMA = {
    "dim": 4,
    "label": [{"column": "click"}],
    "number": [{"column": "price"}],
    "key": [
        {"column": "user"},
        {"column": "item"},
        {"column": "tags", "separator": "|", "weights": "strengths"},
        {"column": "seen", "table": "item", "separator": "|", "pool": "padded", "max_len": 3},
    ],
}


class Export:
    """Reads an export as docs/reference/export-format.md describes it."""

    def __init__(self, directory):
        from safetensors.numpy import load_file

        self.directory = directory
        self.spec = json.loads((directory / "features.json").read_text())
        self.inputs = {it["name"]: it for it in self.spec["onnx"]["inputs"]}
        self.rows = {}
        for name, table in self.spec["tables"].items():
            file = load_file(directory / table["file"])
            self.rows[name] = dict(zip(file["keys"].view(np.int64), file["rows"], strict=True))
            self.rows[name][downpour.PADDING] = np.zeros(table["dim"], np.float32)

    def look_up(self, table, keys):
        rows = [self.rows[table][key] for key in keys.flatten().tolist()]
        dim = self.spec["tables"][table]["dim"]
        return np.array(rows, np.float32).reshape(*keys.shape, dim)

    def part(self, part, batch):
        if part["pool"] == "none":
            return np.hstack(
                [
                    self.look_up(part["table"], batch[it]).reshape(len(batch), -1)
                    for it in part["features"]
                ]
            )
        [feature] = part["features"]
        keys, offsets, weights = batch.bags(feature)
        weights = (
            weights.numpy() if part["weighted"] and weights is not None else np.ones(len(keys))
        )
        pooled = []
        for bag in np.split(np.arange(len(keys)), offsets[1:].numpy()):
            total = weights[bag] @ self.look_up(part["table"], keys[bag])
            pooled.append(total / (weights[bag].sum() or 1) if part["pool"] == "mean" else total)
        return np.array(pooled, np.float32)

    def score(self, batch):
        feed = {}
        for name, it in self.inputs.items():
            if it["kind"] == "rows":
                feed[name] = np.hstack([self.part(part, batch) for part in it["parts"]])
            elif it["kind"] == "keys":
                feed[name] = np.stack([batch[feature] for feature in it["features"]], 1)
            else:
                assert it["kind"] == "numbers"
                feed[name] = batch.numbers.numpy()
        return self.run(feed)

    def run(self, feed):
        import onnxruntime

        session = onnxruntime.InferenceSession(self.directory / "dense.onnx")
        shapes = {it.name: (-1, *it.shape[1:]) for it in session.get_inputs()}
        assert list(shapes) == list(self.inputs)
        assert {it.shape[0] for it in session.get_inputs()} == {"batch"}
        feed = {name: np.asarray(value).reshape(shapes[name]) for name, value in feed.items()}
        return session.run(self.spec["onnx"]["outputs"], feed)


class Model(nn.Module):
    """Calls `function(self, *arguments)`."""

    def __init__(self, function, **modules):
        super().__init__()
        self.function = function
        for name, module in modules.items():
            self.add_module(name, module)

    def forward(self, *arguments):
        return self.function(self, *arguments)


class Ranker(nn.Module):
    def __init__(self):
        super().__init__()
        configs = [EmbeddingBagConfig("user", 4, init=INIT)]
        configs.append(EmbeddingBagConfig("tags", 4, pooling="mean", init=INIT))
        self.tables = EmbeddingBagCollection(configs, is_weighted=True)
        self.item = Embedding("item", 4, init=INIT)
        self.tags = EmbeddingBag("tags", 4, mode="sum", init=INIT)
        self.attention = nn.MultiheadAttention(4, 2, batch_first=True)
        self.top = nn.Sequential(nn.Linear(25, 8), nn.BatchNorm1d(8), nn.Dropout(), nn.Linear(8, 1))

    def forward(self, batch):
        batch = batch.to("cpu")
        pair = self.item(batch.ids(["item"])).view(len(batch), 1, 4)
        seen, mask = self.item(batch["seen"]), batch["seen"] == downpour.PADDING
        context, _ = self.attention(pair, seen, seen, key_padding_mask=mask, need_weights=False)
        tables = self.tables(batch.sparse)
        parts = [tables.values(), tables["user"] * pair[:, 0], context[:, 0], pair[:, 0]]
        parts += [self.tags(*batch.bags("tags")), batch.numbers]
        return self.top(torch.cat(parts, 1)).squeeze(1)


@pytest.fixture
def data(tmp_path):
    lines = ["click,price,user,item,tags,strengths,seen"]
    for n in range(40):
        tags, strengths = [("", ""), ("a", "2"), ("b|c", "1|3")][n % 3]
        # Only the last samples have seen nothing, so the example has no such sample.
        seen = "|".join(f"i{(n + k) % 7}" for k in range(1 + n % 3 if n < 36 else 0))
        lines.append(f"{n % 2},{n / 40},u{n % 5},i{n % 7},{tags},{strengths},{seen}")
    (tmp_path / "data.csv").write_text("\n".join(lines))
    return tmp_path / "data.csv"


def train(job, model, data):
    optimizer = job.optimizer(model)
    for batch in job.loader(data, SCHEMA, 8):
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
        optimizer.step()


def test_export_without_example_has_the_weights(job, tmp_path):
    model = nn.Sequential(Embedding("item", 4), nn.Linear(4, 1))
    optimizer = job.optimizer(model)
    model(torch.tensor([3, 2**40])).sum().backward()
    optimizer.step()
    job.export(tmp_path / "model")
    spec = json.loads((tmp_path / "model/features.json").read_text())
    assert "onnx" not in spec
    rows = (tmp_path / "model" / spec["tables"]["item"]["file"]).read_bytes()
    assert job.table("item").read([3, 2**40]).tobytes() in rows
    dense = (tmp_path / "model/dense.safetensors").read_bytes()
    assert model[1].weight.detach().numpy().tobytes() in dense
    with pytest.raises(ValueError, match="directory must be empty"):
        job.export(tmp_path / "model")


def test_missing_extra_fails_before_the_checkpoint(job, tmp_path, monkeypatch):
    job.optimizer(Embedding("item", 4))
    monkeypatch.setitem(sys.modules, "onnx", None)
    monkeypatch.setattr(job, "save", lambda *_: pytest.fail("a checkpoint was taken"))
    with pytest.raises(ImportError, match="onnx extra"):
        job.export(tmp_path / "model", (torch.arange(2),))
    assert not list(tmp_path.iterdir())


def test_files_alone_score_like_the_live_model(job, data, tmp_path):
    model = Ranker()
    train(job, model, data)
    model.top[2].eval()
    modes = [it.training for it in model.modules()]
    state = {name: it.clone() for name, it in model.state_dict().items()}
    job.export(tmp_path / "model", next(iter(downpour.Dataset(data, SCHEMA, 3))))
    assert modes == [it.training for it in model.modules()]
    torch.testing.assert_close(model.state_dict(), state, rtol=0, atol=0)
    assert [it.name for it in (tmp_path / "model").glob("*onnx*")] == ["dense.onnx"]
    assert __file__.encode() not in (tmp_path / "model/dense.onnx").read_bytes()

    export = Export(tmp_path / "model")
    names = ["rows.item", "rows.item#2", "rows.tables", "rows.tags", "numbers", "keys.seen"]
    assert list(export.inputs) == names
    model.eval()
    for size in (39, 40):
        for batch in downpour.Dataset(data, SCHEMA, size):
            np.testing.assert_allclose(export.score(batch)[0], model(batch).detach(), atol=1e-5)
    train(job, model.train(), data)


@pytest.mark.full
def test_tensor_arguments_become_named_inputs(job, tmp_path):
    class Doubled(Embedding):
        def forward(self, input):
            return 2 * super().forward(input)

    class Plain(nn.Module):
        def __init__(self):
            super().__init__()
            self.seen = Doubled("item", 4, padding_idx=0, init=INIT)
            self.tags = EmbeddingBag("tags", 4, init=INIT)
            self.user = Embedding("user", 4, init=INIT)
            self.top = nn.Linear(4, 1)

        def forward(self, user, seen, tags, offsets, extra, scale=1.0):
            x = self.seen(seen).sum(1) / (seen != 0).sum(1, keepdim=True)
            x = x + self.tags(tags, offsets=offsets) + self.user(user) * extra["price"]
            return {"click": self.top(x).view(len(seen)) * scale, "vector": x}

    model = Plain()
    optimizer = job.optimizer(torch.compile(model, backend="eager"))
    seen, price = torch.tensor([[1, 0], [2, 3], [3, 0]]), torch.rand(3, 1)
    tags = torch.tensor([5, 6, 7])
    arguments = (["a", "b", "c"], seen, tags, torch.tensor([0, 1, 2]), {"price": price}, 3.0)
    model(*arguments)["click"].sum().backward()
    optimizer.step()
    example = (["a", "b"], seen[:2] + 1, tags[:2], torch.arange(2), {"price": price[:2]}, 3.0)
    with torch.inference_mode():
        job.export(tmp_path / "model", example)

    export = Export(tmp_path / "model")
    assert export.spec["onnx"]["outputs"] == ["output.click", "output.vector"]
    part = {"table": "item", "features": None, "pool": "none", "weighted": False, "padding": 0}
    assert export.inputs["rows.seen"] == {"name": "rows.seen", "kind": "rows", "parts": [part]}
    assert export.inputs["input.seen"]["kind"] == "argument"
    feed = {
        "rows.seen": export.look_up("item", seen.masked_fill(seen == 0, downpour.PADDING)),
        "rows.tags": export.look_up("tags", tags),
        "rows.user": export.look_up("user", downpour.hash_ids("user", arguments[0])),
        "input.seen": seen,
        "input.extra.price": price,
    }
    for actual, expected in zip(export.run(feed), model.eval()(*arguments).values(), strict=True):
        np.testing.assert_allclose(actual, expected.detach(), atol=1e-5)


@pytest.mark.full
def test_features_of_changed_ids_are_not_named(job, data, tmp_path):
    def forward(self, batch):
        keys, offsets, _ = batch.bags("tags")
        rows = self.item(batch["seen"].flip(1))[:, 0] + self.item(batch["item"] + 1)
        rows = rows + self.tags(keys, offsets)
        return (rows + self.user(batch["user"])).sum(1)

    modules = {name: Embedding(name, 4) for name in ("user", "item")}
    model = Model(forward, tags=EmbeddingBag("tags", 4), **modules)
    train(job, model, data)
    job.export(tmp_path / "model", next(iter(downpour.Dataset(data, SCHEMA, 4))))
    inputs = Export(tmp_path / "model").inputs
    assert {name: it["parts"][0]["features"] for name, it in inputs.items()} == {
        "rows.item": None,
        "rows.item#2": None,
        "rows.tags": ["tags"],
        "rows.user": ["user"],
    }
    assert not inputs["rows.tags"]["parts"][0]["weighted"]


@pytest.mark.full
def test_onnx_has_the_weights_of_the_checkpoint(cluster, job, tmp_path, monkeypatch):
    model, other = (nn.Sequential(Embedding("item", 4), nn.Linear(4, 1)) for _ in range(2))
    ids, save = torch.tensor([1, 2]), job.save
    job.optimizer(model)

    def save_while_another_worker_trains(location):
        with cluster.job(job.name, worker=1) as second:
            optimizer = second.optimizer(other)
            for step in range(2):
                if step == 1:
                    second.refresh()
                    expected.append(other(ids).detach())
                    name = save(location)
                optimizer.zero_grad()
                other(ids).sum().backward()
                optimizer.step()
        return name

    expected = []
    monkeypatch.setattr(job, "save", save_while_another_worker_trains)
    job.export(tmp_path / "model", ids)
    export = Export(tmp_path / "model")
    [actual] = export.run({"rows.0": export.look_up("item", ids)})
    np.testing.assert_allclose(actual, expected[0], atol=1e-5)


@pytest.mark.full
def test_model_without_dense_weights_is_exported(job, tmp_path):
    job.optimizer(Embedding("item", 4))
    job.export(tmp_path / "model", torch.arange(2))
    rows = np.ones((3, 4), np.float32)
    np.testing.assert_array_equal(Export(tmp_path / "model").run({"rows": rows})[0], rows)


@pytest.mark.full
def test_attention_without_keys_gives_zeros(job, tmp_path):
    def forward(self, ids):
        rows = self.item(ids)[:, None]
        mask = (ids != 0)[:, None, None]
        return nn.functional.scaled_dot_product_attention(rows, rows, rows, mask)

    job.optimizer(Model(forward, item=Embedding("item", 4)))
    job.export(tmp_path / "model", torch.tensor([[1, 2], [3, 0]]))
    feed = {"rows.item": np.ones((1, 2, 4), np.float32), "input.arguments.0": np.zeros((1, 2), int)}
    assert not Export(tmp_path / "model").run(feed)[0].any()


IDS, OFFSETS = torch.tensor([1, 2, 3, 4]), torch.arange(4)
REFUSED = {
    "one sample": (lambda m, ids: m.item(ids), (IDS[:1],), "at least 2 samples"),
    "loss": (lambda m, ids: m.item(ids).sum(), (IDS,), "must return a tensor"),
    "offsets": (
        lambda m, ids, offsets: m.bag(ids, offsets) * offsets[:, None],
        (IDS, OFFSETS),
        "outside of a downpour.nn module",
    ),
    "strings": (
        lambda m, ids, _: m.item(ids) * torch.tensor([[it == "a"] for it in ids]),
        (["a", "b"], IDS),
        "outside of a downpour.nn module",
    ),
    "numpy": (lambda m, ids: m.item(ids) * ids.numpy().max(), (IDS,), "cannot be exported"),
    "branch on IDs": (
        lambda m, ids: m.item(ids) * (2 if (ids == 0).any() else 1),
        (IDS,),
        "must not branch",
    ),
    "branch on size": (
        lambda m, ids: m.item(ids) * (2 if len(ids) > 100 else 1),
        (IDS,),
        "must not branch",
    ),
    "fixed size": (lambda m, ids: m.item(ids).view(4, 4), (IDS,), "must not branch"),
    "shared IDs": (lambda m, ids: m.item(ids) + m.item(IDS).sum(0), (IDS,), "cannot be exported"),
    "learned weights": (
        lambda m, ids: m.bag(ids, None, m.top(torch.ones(4, 4))),
        (IDS.repeat(4, 1),),
        "per_sample_weights",
    ),
    "in place": (lambda m, ids: m.item(ids.add_(1)), (IDS.clone(),), "in place"),
    "random": (lambda m, ids: m.item(ids) + torch.rand(4), (IDS,), "disagree"),
}


@pytest.mark.full
@pytest.mark.parametrize("case", REFUSED)
def test_model_that_cannot_be_exported_is_refused(job, tmp_path, case):
    function, example, message = REFUSED[case]
    bag = EmbeddingBag("item", 4, mode="sum")
    model = Model(function, item=Embedding("item", 4), bag=bag, top=nn.Linear(4, 4))
    optimizer = job.optimizer(model)
    with pytest.raises(downpour.UsageError, match=message):
        job.export(tmp_path / "model", example)
    assert not list(tmp_path.iterdir())
    assert "len" not in globals()
    model(*example).sum().backward()
    optimizer.step()
