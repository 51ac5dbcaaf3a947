"""`Job.export`. The tests score raw rows with `downpour.load`, and compare with the live model."""

import json
import logging
import signal
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet
import pytest
import torch
from torch import nn

import downpour
from downpour._programs import LAUNCHER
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


def score(path, rows, name):
    rows = pa.table(rows) if isinstance(rows, dict) else pyarrow.csv.read_csv(rows)
    return torch.tensor(downpour.load(path).predict(rows)[name].to_pylist())


def assert_close(actual, expected, tolerance=1e-5):
    np.testing.assert_allclose(actual.flatten(), expected.detach().flatten(), atol=tolerance)


def dense_state(model):
    """Leaves out the entries that name the job and its checkpoint."""
    entries = model.state_dict().items()
    return {name: value.clone() for name, value in entries if not name.endswith("downpour_state")}


def network(path):
    return json.loads((path / "features.json").read_text())["onnx"]


def export_again(job, directory):
    """Exports a new checkpoint without Python, and so with the network that the job has stored."""
    location = directory / "checkpoints"
    job.save(location)
    arguments = [job.name, "--from", f"file://{location}", "--to", directory / "again"]
    subprocess.run([*LAUNCHER, "psctl", "export", *arguments], check=True)
    return directory / "again"


def step(optimizer, result):
    optimizer.zero_grad()
    result.sin().sum().backward()
    optimizer.step()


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


def train(job, model, data, seed=0):
    optimizer = job.optimizer(model)
    for batch in job.loader(data, SCHEMA, 8, seed=seed):
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
        optimizer.step()


def test_export_states_what_it_costs_and_keeps_earlier_days(cluster, job, tmp_path):
    schema = {"dim": 4, "key": [{"column": "user"}]}
    table = Embedding("user", 4, init=INIT)
    model = Model(lambda self, batch: self.user(batch["user"]).sum(1), user=table)
    optimizer = job.optimizer(model)
    days = [tmp_path / "1.parquet", tmp_path / "2.parquet"]
    for day, users in zip(days, ["aaab", "cccd"], strict=True):
        pyarrow.parquet.write_table(pa.table({"user": list(users)}), day)
        for batch in job.loader(day, schema):
            step(optimizer, model(batch))
    assert job.export(tmp_path / "exact")["prediction_change"] is None

    def changes(name, users):
        rows = {"user": list(users)}
        return score(tmp_path / name, rows, "output") - score(tmp_path / "exact", rows, "output")

    with cluster.open(job.name) as opened:
        [warning] = opened.export(tmp_path / "latest", min_count=2)["warnings"]
        assert 'kept the rows that do not occur in it, in table "user" (2 rows)' in warning
        assert changes("latest", "abcd").bool().tolist() == [False, False, False, True]
        assert not opened.export(tmp_path / "both", min_count=2, data=days)["warnings"]
        assert changes("both", "abcd").bool().tolist() == [False, True, False, True]

        [warning] = opened.export(tmp_path / "blind", unseen="zero")["warnings"]
        assert 'does not cover the zeros for unseen keys of table "user"' in warning
        summary = opened.export(tmp_path / "zero", unseen="zero", data={"user": ["a", "e"]})
        change = changes("zero", "e").abs().item()
        assert summary["prediction_change"] == pytest.approx([change / 2, change])
        assert change > 0
        assert not summary["warnings"]


def test_export_without_a_network_must_ask_for_weights(job, tmp_path):
    model = nn.Sequential(Embedding("item", 4), nn.Linear(4, 1))
    optimizer = job.optimizer(model)
    model(torch.tensor([3, 2**40])).sum().backward()
    optimizer.step()
    with pytest.raises(downpour.errors.CheckpointError, match=r"no network.*weights_only=True"):
        job.export(tmp_path / "model")
    with pytest.raises(subprocess.CalledProcessError):
        export_again(job, tmp_path)
    assert not (tmp_path / "again").exists()
    with pytest.raises(ValueError, match="example needs the network"):
        job.export(tmp_path / "model", torch.arange(2), weights_only=True)
    assert not job.export(tmp_path / "model", weights_only=True)["warnings"]
    spec = json.loads((tmp_path / "model/features.json").read_text())
    assert "onnx" not in spec
    rows = (tmp_path / "model" / spec["tables"]["item"]["file"]).read_bytes()
    assert job.table("item").read([3, 2**40]).tobytes() in rows
    dense = (tmp_path / "model/dense.safetensors").read_bytes()
    assert model[1].weight.detach().numpy().tobytes() in dense
    with pytest.raises(ValueError, match="path must be empty"):
        job.export(tmp_path / "model")


def test_missing_extra_fails_before_the_checkpoint(job, tmp_path, monkeypatch):
    job.optimizer(Embedding("item", 4))
    monkeypatch.setitem(sys.modules, "onnx", None)
    monkeypatch.setattr(job, "save", lambda *_: pytest.fail("a checkpoint was taken"))
    with pytest.raises(ImportError, match="onnx extra"):
        job.export(tmp_path / "model", (torch.arange(2),))
    assert not list(tmp_path.iterdir())


def test_raw_rows_score_like_the_live_model(job, data, tmp_path):
    def expected():
        return model.eval()(next(iter(downpour.Dataset(data, SCHEMA, 40)))).sigmoid()

    model = Ranker()
    train(job, model, data)
    model.top[2].eval()
    modes = [module.training for module in model.modules()]
    state = dense_state(model)
    exported = job.export(tmp_path / "model")
    assert exported["predictions"] == {"click": "the sigmoid of the model's result"}
    assert modes == [module.training for module in model.modules()]
    torch.testing.assert_close(dense_state(model), state, rtol=0, atol=0)
    assert __file__.encode() not in (tmp_path / "model/dense.onnx").read_bytes()
    names = ["rows.item", "rows.item#2", "rows.tables", "rows.tags", "numbers", "keys.seen"]
    assert [entry["name"] for entry in network(tmp_path / "model")["inputs"]] == names
    before = score(tmp_path / "model", data, "click")
    assert_close(before, expected())

    train(job, model.train(), data, seed=1)
    after = score(export_again(job, tmp_path), data, "click")
    assert_close(after, expected())
    assert (after - before).abs().max() > 1e-3


@pytest.mark.filterwarnings("ignore:Sparse CSR tensor support")
def test_checkpoints_have_sparse_and_complex_buffers(cluster, job, tmp_path):
    def new_model(matrix):
        model = Model(None, item=Embedding("item", 3))
        model.register_buffer("graph", matrix.to_sparse())
        model.register_buffer("compressed", matrix.bool().to_sparse_csr())
        model.register_buffer("phases", matrix.double() * (0.1 + 1j))
        return model

    job.optimizer(model := new_model(torch.eye(3).roll(1, 0)))
    model.graph *= 3
    job.save(tmp_path)
    with cluster.open(job.name, checkpoint=tmp_path) as saved:
        saved.attach(restored := new_model(torch.eye(3)))
    torch.testing.assert_close(dense_state(restored), dense_state(model), rtol=0, atol=0)


def test_checkpoints_have_buffers_of_every_type(cluster, job, tmp_path):
    def forward(self, ids):
        weights = self.mask.exp() * self.is_used * (self.steps + 2**60)
        return (self.item(ids) * weights).sum(1)

    def new_model():
        model = Model(forward, item=Embedding("item", 3, init=INIT))
        model.register_buffer("steps", torch.tensor(1 - 2**60))
        model.register_buffer("is_used", torch.tensor([True, False, True]))
        model.register_buffer("mask", torch.tensor([0, -torch.inf, 0]))
        return model

    model = new_model()
    ids = torch.arange(4)
    optimizer = job.optimizer(model)
    job.export(tmp_path / "model", ids)
    model.steps += 2
    model.mask = torch.tensor([0.5, 0, -torch.inf])
    step(optimizer, model(ids))
    # No step follows this change.
    model.is_used[1] = True
    expected = model(ids)
    actual = score(export_again(job, tmp_path), {"arguments.0": ids.numpy()}, "output")
    assert_close(actual, expected)
    with cluster.open(job.name, checkpoint=tmp_path / "checkpoints") as saved:
        saved.attach(restored := new_model())
        torch.testing.assert_close(dense_state(restored), dense_state(model), rtol=0, atol=0)


@pytest.mark.full
def test_only_logits_of_binary_labels_get_the_sigmoid(job, tmp_path):
    def forward(self, ids):
        x = self.top(self.user(ids))
        columns = [x[:, 0] - 9, 1 / (1 + x[:, 1].exp()), x[:, 2:].softmax(1)[:, 0]]
        return torch.stack([*columns, nn.functional.logsigmoid(x[:, 3]), x[:, 4], x[:, 5]], 1)

    labels = [{"column": "y", "name": name} for name in ("logit", "by_hand", "softmax", "log")]
    labels += [{"column": "y", "name": "declared", "objective": "regression"}, {"column": "count"}]
    schema = {"dim": 4, "key": [{"column": "user"}], "label": labels}
    data = tmp_path / "data.csv"
    data.write_text("user,y,count\n" + "".join(f"u{n},{n % 2},{n // 19 * 3}\n" for n in range(20)))
    model = Model(forward, user=Embedding("user", 4, init=INIT), top=nn.Linear(4, 6))
    optimizer = job.optimizer(model)
    for batch in job.loader(data, schema, 4, shuffle=False):
        step(optimizer, model(batch["user"]))
    with pytest.raises(downpour.UsageError, match=r"results for 'log' .* pass outputs="):
        job.export(tmp_path / "refused", predict=lambda batch: model(batch["user"]))
    for name, outputs, expected in [
        ("default", {"log": "values"}, ["logit"]),
        ("chosen", {"log": "values", "logit": "values", "count": "logits"}, ["count"]),
    ]:
        job.export(tmp_path / name, predict=lambda batch: model(batch["user"]), outputs=outputs)
        assert [
            prediction["name"]
            for prediction in network(tmp_path / name)["predictions"]
            if prediction["sigmoid"]
        ] == expected
    # The schema has hashed these IDs, so they are not a raw column.
    with pytest.raises(downpour.UsageError, match=r"score raw rows, because the IDs of rows\.user"):
        job.export(tmp_path / "tensors", batch["user"], outputs={"log": "values"})


@pytest.mark.full
def test_map_without_entries_in_the_example_keeps_its_weights(job, tmp_path):
    def forward(self, batch):
        rows = self.all(batch.sparse).values().sum(1) + self.sum(*batch.bags("map")).sum(1)
        return rows + self.mean(*batch.bags("list")).sum(1)

    maps = pa.array([[], [], [("a", 2), ("b", 5)]], pa.map_(pa.string(), pa.float32()))
    rows = {"map": maps, "list": [[], [], ["a", "b"]]}
    pyarrow.parquet.write_table(pa.table(rows), data := tmp_path / "data.parquet")
    schema = {"dim": 2, "key": [{"columns": list(rows)}]}
    bags = {"sum": EmbeddingBag("map", 2, mode="sum"), "mean": EmbeddingBag("list", 2)}
    model = Model(forward, all=EmbeddingBagCollection.from_schema(schema), **bags)
    job.optimizer(model)
    empty, whole = (next(iter(downpour.Dataset(data, schema, size))) for size in (2, 3))
    job.export(tmp_path / "model", empty)
    assert_close(score(tmp_path / "model", rows, "output"), model.eval()(whole))


@pytest.mark.full
def test_arguments_become_columns(job, tmp_path):
    class Doubled(Embedding):
        def forward(self, input):
            return 2 * super().forward(input)

    class Plain(nn.Module):
        def __init__(self):
            super().__init__()
            self.seen = Doubled("item", 4, padding_idx=0, init=INIT)
            self.tags = EmbeddingBag("tags", 4, mode="sum", init=INIT)
            self.user = Embedding("user", 4, init=INIT)
            self.jagged = EmbeddingBagCollection(
                [EmbeddingBagConfig("item", 4, ["b"], "mean", INIT)]
            )
            self.hour, self.top = nn.Embedding(24, 4), nn.Linear(4, 1)

        def forward(self, user, seen, tags, offsets, worth, jagged, extra, scale=1.0):
            x = self.seen(seen).sum(1) / (seen != 0).sum(1, keepdim=True)
            x = x + self.tags(tags, offsets, worth) + self.user(user) * extra["price"]
            x = x + self.jagged(jagged).values() + self.hour(extra["hour"]) * extra["text"]
            return {"click": self.top(x).view(len(seen)) * scale, "vector": x}

    big, tensor = 2**53 + 1, torch.tensor
    rows = {"user": ["a", None, "c"], "seen": [[1], [big, -3], [3, 0]], "tags": [[5, 6], [], [7]]}
    rows |= {"worth": [[2.0, 0.5], [], [3.0]], "b": [[], [1, big], [9]], "price": [0.5, 2.0, -1.0]}
    rows |= {"hour": [23, None, 4], "text": torch.rand(3, 4).tolist()}
    jagged = SimpleNamespace(
        keys=["a", "b"], values=tensor([8, 1, big, 9]), lengths=[1, 0, 0, 0, 2, 1]
    )
    extra = {"price": tensor(rows["price"])[:, None], "text": tensor(rows["text"])}
    extra["hour"] = tensor([23, 0, 4], dtype=torch.int32)
    seen = tensor([[1, 0], [big, -3], [3, 0]])
    bags = (tensor([5, 6, 7]), tensor([0, 2, 2]), tensor([2.0, 0.5, 3.0]))
    arguments = (rows["user"], seen, *bags, jagged, extra, 3.0)
    model = Plain()
    step(job.optimizer(torch.compile(model, backend="eager")), model(*arguments)["click"])
    with torch.inference_mode():
        job.export(tmp_path / "model", arguments, outputs={"click": "logits"})
    expected = model.eval()(*arguments)
    assert_close(score(tmp_path / "model", rows, "click"), expected["click"].sigmoid())
    assert_close(score(export_again(job, tmp_path), rows, "vector"), expected["vector"])


@pytest.mark.full
def test_changed_ids_of_a_batch_are_scored(job, data, tmp_path):
    def forward(self, batch):
        keys, offsets, _ = batch.bags("tags")
        rows = self.item(batch["seen"].flip(1))[:, 0] + self.item(batch["item"] + 1)
        rows = rows + self.tags(keys, offsets)
        return (rows + self.user(batch["user"][:, None])[:, 0]).sum(1)

    modules = {name: Embedding(name, 4) for name in ("user", "item")}
    train(job, model := Model(forward, tags=EmbeddingBag("tags", 4), **modules), data)
    job.export(tmp_path / "model")
    batch = next(iter(downpour.Dataset(data, SCHEMA, 40)))
    assert_close(score(tmp_path / "model", data, "click"), model.eval()(batch).sigmoid())


@pytest.mark.full
@pytest.mark.parametrize(("dtype", "tolerance"), [(torch.float64, 1e-5), (torch.float16, 2e-2)])
def test_stored_network_takes_the_weights_of_any_checkpoint(job, tmp_path, dtype, tolerance):
    def forward(self, ids):
        x = self.tied(self.norm(self.first(self.item(ids))))
        return x @ self.first.weight.T.tanh() + self.norm.running_mean

    layers = {"first": nn.Linear(4, 4), "tied": nn.Linear(4, 4), "norm": nn.BatchNorm1d(4)}
    layers["tied"].weight = layers["first"].weight
    model, ids = Model(forward, item=Embedding("item", 4, init=INIT), **layers), torch.arange(5)
    optimizer = job.optimizer(model.to(dtype), dense=downpour.optim.SGD(lr=0.05))
    job.export(tmp_path / "model", ids)
    step(optimizer, model(ids))
    expected = model.eval()(ids).float()
    actual = score(export_again(job, tmp_path), {"arguments.0": ids.numpy()}, "output")
    assert_close(actual, expected, tolerance)


@pytest.mark.full
def test_weights_that_workers_own_are_exported_and_stored(job, tmp_path):
    model = nn.Sequential(Embedding("item", 4, init=INIT), nn.Linear(4, 1))
    job.optimizer(model, dense=torch.optim.RAdam)
    nn.init.constant_(model[1].bias, 3.0)
    job.export(tmp_path / "model", torch.arange(2))
    actual = score(tmp_path / "model", {"input": [7]}, "output")
    assert_close(actual, model.eval()(torch.tensor([7])))
    assert_close(
        score(export_again(job, tmp_path), {"input": [7]}, "output"), model(torch.tensor([7]))
    )


@pytest.mark.full
def test_user_and_item_vectors_make_a_retrieval_model(job, tmp_path):
    model = nn.ModuleDict({name: Embedding(name, 4, init=INIT) for name in ("user", "item")})
    job.optimizer(model)
    ids = torch.arange(3)

    def predict(user, item):
        return {"user": model["user"](user), "item": model["item"](item)}

    job.export(tmp_path / "model", (ids, ids), predict=predict)
    found = [
        (prediction["name"], prediction["optional"])
        for prediction in network(tmp_path / "model")["predictions"]
    ]
    assert found == [("score", False), ("user", True), ("item", True)]
    actual = score(tmp_path / "model", {"user": [0, 1, 2], "item": [5, 6, 7]}, "score")
    assert_close(actual, (model["user"](ids) * model["item"](ids + 5)).sum(1))


@pytest.mark.full
def test_attention_without_keys_gives_zeros(job, tmp_path):
    def forward(self, ids):
        rows = self.item(ids)[:, None]
        mask = (ids != 0)[:, None, None]
        return nn.functional.scaled_dot_product_attention(rows, rows, rows, mask)

    job.optimizer(Model(forward, item=Embedding("item", 4)))
    job.export(tmp_path / "model", torch.tensor([[1, 2], [3, 0]]))
    assert not score(tmp_path / "model", {"arguments.0": [[0, 0]]}, "output").any()


IDS, OFFSETS = torch.tensor([1, 2, 3, 4]), torch.arange(4)
REFUSED = {
    "one sample": (lambda m, ids: m.item(ids), (IDS[:1],), "at least 2 samples"),
    "loss": (lambda m, ids: m.item(ids).sum(), (IDS,), "must return a tensor"),
    "timestamps": (
        lambda m, ids, times: m.item(ids) * (times - 1.7e9).float()[:, None],
        (IDS, IDS.double() + 1.7e9),
        "would round to float32",
    ),
    "rounded IDs": (lambda m, ids: m.item(ids.long()), (IDS + 2.0**24,), "share rows"),
    "NaN": (
        lambda m, ids, x: m.item(ids) * x.isnan()[:, None],
        (IDS, torch.full(IDS.shape, torch.nan)),
        "treats NaN in",
    ),
    "offsets": (
        lambda m, ids, offsets: m.bag(ids, offsets) * offsets[:, None],
        (IDS, OFFSETS),
        "outside of a downpour.nn module",
    ),
    "strings": (
        lambda m, ids, _: m.item(ids) * torch.tensor([[key == "a"] for key in ids]),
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
    "masked IDs": (lambda m, ids: m.item(ids[ids > 0]), (IDS,), "fixed number of IDs"),
    "learned weights": (
        lambda m, ids, offsets: m.bag(ids, offsets, m.top(torch.ones(4))),
        (IDS, OFFSETS),
        "per_sample_weights",
    ),
    "in place": (lambda m, ids: m.item(ids.add_(1)), (IDS.clone(),), "in place"),
    "other samples": (lambda m, ids: m.item(ids).softmax(0), (IDS,), "depend on other samples"),
    "all pairs": (lambda m, ids: m.item(ids) @ m.item(ids).T, (IDS,), "cannot be exported"),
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


def test_ctrl_c_stops_an_export_and_removes_its_files(job, tmp_path, caplog):
    # With this many rows, the export lasts for several progress reports.
    job.optimizer(Embedding("item", 32))
    job.table("item").write(np.arange(100_000), np.ones((100_000, 32), np.float32))

    def interrupt_at_progress(record):
        if record.getMessage().startswith("export: "):
            signal.raise_signal(signal.SIGINT)
        return True

    caplog.handler.addFilter(interrupt_at_progress)
    # A shell starts background jobs with this signal ignored.
    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with caplog.at_level(logging.INFO, "downpour"), pytest.raises(KeyboardInterrupt):
            job.export(tmp_path / "model", rows="int8", weights_only=True)
    finally:
        signal.signal(signal.SIGINT, handler)
        caplog.handler.removeFilter(interrupt_at_progress)
    assert not list(tmp_path.iterdir())
    assert job.export(tmp_path / "model", weights_only=True)["rows"] == 100_000


@pytest.mark.parametrize("kind", ["attribute", pytest.param("buffer", marks=pytest.mark.full)])
def test_a_kept_view_of_a_weight_is_refused(job, tmp_path, kind):
    model = Model(
        lambda self, ids: self.table(ids) @ self.transposed,
        table=downpour.nn.Embedding("t", 4),
        layer=nn.Linear(4, 2),
    )
    if kind == "buffer":
        model.register_buffer("transposed", model.layer.weight.data.T, persistent=False)
    else:
        model.transposed = model.layer.weight.data.T
    job.optimizer(model)
    with pytest.raises(downpour.UsageError, match=r"keeps a view of layer\.weight"):
        job.export(tmp_path / "model", torch.arange(3))
