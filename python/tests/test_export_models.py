"""Exports of models that compute their IDs or use autocast, and the errors for other models."""

import inspect
import json
import subprocess
import traceback

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from support import psctl, write_parquet
from test_export import INIT, Model, assert_close, export_again, network, score, step
from test_serve import call, eventually, serve
from torch import nn

import downpour
from downpour.nn import Embedding, EmbeddingBag


def new_model(function):
    bags = {
        mode: EmbeddingBag("tag", 4, mode=mode, padding_idx=0, init=INIT)
        for mode in ("sum", "mean", "max")
    }
    item = Embedding("item", 4, init=INIT)
    seen = Embedding("seen", 4, padding_idx=0, init=INIT)
    model = Model(function, item=item, alias=item, seen=seen, top=nn.Linear(4, 3), **bags)
    model.register_buffer("offsets", torch.tensor([0, 100, 2**40]))
    return model


def columns(*arguments):
    return {
        f"arguments.{index}": argument if isinstance(argument, list) else argument.tolist()
        for index, argument in enumerate(arguments)
    }


def served(address, job, rows):
    inputs = []
    for name, values in rows.items():
        array = np.array(values)
        datatype = "FP32" if array.dtype.kind == "f" else "INT64"
        tensor = {"shape": array.shape, "datatype": datatype, "data": array.ravel().tolist()}
        inputs.append({"name": name, **tensor})
    body = json.dumps({"inputs": inputs}).encode()
    response = json.loads(call(address, f"/v2/models/{job.name}/infer", body))
    return torch.tensor(response["outputs"][0]["data"])


def test_ids_in_a_float_matrix_are_scored_if_they_are_exact(job, tmp_path):
    model = new_model(lambda self, x: self.top(self.item(x[:, 0].long())) * x[:, 1:].log())
    x = torch.tensor([[3, 0.5], [7, 2], [2**24 - 1, 1e9]])
    step(job.optimizer(model), model(x))
    job.export(tmp_path / "model", x[:2])
    assert_close(score(tmp_path / "model", columns(x), "output"), model(x))
    for value, problem in [(2**24 + 1, "loses digits"), (None, "ID is missing")]:
        with pytest.raises(downpour.DataError, match=f"row 2.*{problem}"):
            score(tmp_path / "model", columns([[3, 0.5], [value, 0.5]]), "output")


COMPUTED = {
    "slice": lambda self, ids: self.item(ids[:, 1]),
    "second name": lambda self, ids: self.alias(ids[:, 1]),
    "offsets": lambda self, ids: self.item(ids + self.offsets),
    "constant offsets": lambda self, ids: self.item(ids + ids.new_tensor(np.arange(3))),
    "flat": lambda self, ids: self.item(ids.view(-1)).view(len(ids), -1),
    "transposed": lambda self, ids: self.item(ids.T).transpose(0, 1),
    "stacked samples": lambda self, ids: self.item(torch.cat(ids.unbind(1))).view(3, -1, 4)[1],
    "concatenated": lambda self, ids: self.seen(torch.cat([ids[:, 2:], ids], 1)),
    "remainder": lambda self, ids: self.item(ids % 1000),
    "quotient": lambda self, ids: self.item(ids // 7),
    "cross": lambda self, ids: self.item((ids[:, 0] * 2654435761 ^ ids[:, 1]) & 0xFFFFF),
    "clamped": lambda self, ids: self.item(ids.clamp(0, 20)) + self.item(ids.clamp(min=3)),
    "bounded": lambda self, ids: self.item(ids.maximum(self.offsets) + ids.minimum(self.offsets)),
    "sign": lambda self, ids: self.item(ids.sign() + ids.clamp(max=9)),
    "through float32": lambda self, ids: self.item(ids.float().long()),
    "mapped": lambda self, ids: self.item(self.offsets[ids % 3]),
    "positions": lambda self, ids: self.item(torch.arange(3).expand(len(ids), 3)),
    "shared": lambda self, ids: self.item(torch.arange(3)) * self.seen(ids),
    "mean": lambda self, ids: self.mean(ids[:, 1:]),
    "max": lambda self, ids: self.max(ids[:, 1:]),
    "many bags": lambda self, ids: self.mean(ids.view(-1, 1)).view(len(ids), -1),
    "learned weights": lambda self, ids: self.sum(ids, None, self.top(self.item(ids[:, 0]))),
    "squeezed": lambda self, ids: self.item(ids[:, :1]).squeeze().squeeze(1).softmax(1),
}


@pytest.mark.full
def test_computed_ids_select_the_rows_of_the_live_model(job, tmp_path):
    model = new_model(lambda self, ids: {name: case(self, ids) for name, case in COMPUTED.items()})
    unusual = [[5, 0, 0], [2**24 + 1, 2**31 + 5, 0], [-9, 2**53 + 1, 2**62 + 3]]
    ids = torch.cat([torch.randint(30, (8, 3)), torch.tensor(unusual)])
    step(job.optimizer(model), sum(result.sum() for result in model(ids).values()))
    job.export(tmp_path / "model", ids[:3])
    exported = downpour.load(tmp_path / "model")
    for rows in (ids, ids[-1:]):
        found = exported.predict(columns(rows))
        for name, expected in model(ids).items():
            expected = expected[-len(rows) :].detach().flatten(1)
            np.testing.assert_allclose(found[name], expected, atol=1e-5, err_msg=name)
    for row in ([1, None, 3], [1, 2, 3, 4], None):
        with pytest.raises(downpour.DataError, match="number of values must be 3"):
            exported.predict(columns([row]))


@pytest.mark.full
def test_shared_positions_need_no_column(job, tmp_path):
    model = new_model(lambda self, label, ids: self.seen(ids) * self.item(torch.arange(2)))
    job.optimizer(model)
    ids = torch.tensor([[1, 2], [3, 4], [5, 0]])
    job.export(tmp_path / "model", (torch.ones(3), ids))
    assert_close(score(tmp_path / "model", {"arguments.1": [[5]]}, "output"), model(None, ids)[2])


@pytest.mark.full
def test_missing_ids_become_padding_or_are_refused(job, tmp_path):
    def forward(self, item, history, words, user):
        rows = self.seen(torch.cat([item[:, None], history], 1)).sum(1)
        return rows + self.words(words).sum(1) + self.item(user + 100)

    model = new_model(forward)
    model.words = Embedding.from_pretrained("word", torch.rand(9, 4), padding_idx=8)
    job.optimizer(model)
    ids = torch.tensor([[1, 2], [3, 4]])
    job.export(tmp_path / "model", (ids[0], ids, ids, ids[1]))
    expected = model(*map(torch.tensor, ([0], [[5, 0]], [[2, 8]], [1])))
    assert_close(score(tmp_path / "model", columns([None], [[5]], [[2]], [1]), "output"), expected)
    with pytest.raises(downpour.DataError, match=r"arguments\.3.*fill nulls"):
        score(tmp_path / "model", columns([1], [[5]], [[2]], [None]), "output")


@pytest.mark.full
def test_every_program_runs_the_id_graph(cluster, job, tmp_path):
    def forward(self, ids):
        return (self.item(ids + self.offsets) * self.alias(ids + self.offsets).cos()).sum((1, 2))

    model = new_model(forward)
    optimizer = job.optimizer(model)
    ids = torch.randint(60, (300, 3))
    rows = {"ids": ids.tolist()}
    data = write_parquet(tmp_path / "data.parquet", **rows)
    step(optimizer, model(ids))
    path = tmp_path / "model"
    small = job.export(path, ids[:2], predict=lambda ids: model(ids), data=data, min_count=4)
    assert small["rows"] == ((ids + model.offsets).unique(return_counts=True)[1] >= 4).sum()
    assert not downpour.load(path).drift(rows)["alerts"]
    report = downpour.load(path).drift({"ids": (ids + 1000).tolist()})
    assert any("ids.item" in alert and "100.0% of its keys" in alert for alert in report["alerts"])

    path = export_again(job, tmp_path)
    scores = tmp_path / "scores.parquet"
    subprocess.run(
        ["psctl", "predict", "--model", path, "--data", data, "--to", scores], check=True
    )
    assert_close(pq.read_table(scores)["output"].to_numpy(), model(ids))
    location = tmp_path / "checkpoints"
    with serve(tmp_path / "log", "--model", path, "--follow", location) as [address]:
        assert_close(served(address, job, rows), model(ids))
        for flags in (["--incremental"], []):
            model.offsets += 7
            step(optimizer, model(ids))
            psctl(cluster, "checkpoint", "create", job.name, f"--to={location}", *flags)
            eventually(lambda: served(address, job, rows).allclose(model(ids), atol=1e-5))


@pytest.mark.full
def test_towers_with_offset_ids_recommend(job, tmp_path):
    def predict(user, item):
        return {"user": table(user + 100), "item": table(item + 200)}

    job.optimizer(table := Embedding("both", 4, init=INIT))
    ids = torch.arange(9)
    job.export(tmp_path / "model", (ids, ids), predict=predict)
    command = ["psctl", "recommend", "--model=model", "--top=1", "--to=top.parquet"]
    for side in ("user", "item"):
        command += [
            f"--{side}s",
            write_parquet(tmp_path / f"{side}.parquet", **{side: ids.numpy()}),
        ]
    subprocess.run(command, check=True, cwd=tmp_path)
    best = (table(ids + 100) @ table(ids + 200).T).argmax(1)
    assert pq.read_table(tmp_path / "top.parquet")["item"].to_pylist() == best.tolist()


def plain(self, ids):
    return self.top(self.item(ids))


def in_a_block(self, ids):
    with torch.autocast("cpu", torch.bfloat16):
        return self.top(self.item(ids).to(torch.bfloat16))


@pytest.mark.parametrize(
    "kind",
    [
        "decorator",
        *(pytest.param(kind, marks=pytest.mark.full) for kind in ("block", "caller", "weights")),
        pytest.param("accelerate", marks=[pytest.mark.full, pytest.mark.trainers]),
    ],
)
def test_mixed_precision_is_exported_in_float32(job, tmp_path, kind):
    functions = {"decorator": torch.autocast("cpu", torch.bfloat16)(plain), "block": in_a_block}
    model = new_model(functions.get(kind, plain))
    if kind == "accelerate":
        from accelerate import Accelerator
        from accelerate.state import AcceleratorState

        AcceleratorState._reset_state(True)
        model = Accelerator(mixed_precision="bf16", cpu=True).prepare(model)
        AcceleratorState._reset_state(True)
    optimizer = job.optimizer(model.bfloat16() if kind == "weights" else model)
    ids = torch.arange(9)
    with torch.autocast("cpu", torch.bfloat16, enabled=kind == "caller"):
        rounded = model(ids)
        job.export(tmp_path / "model", ids[:2])
        assert model(ids).equal(rounded)
    found = score(tmp_path / "model", columns(ids), "output")
    assert 1e-4 < (found - rounded).abs().max() < 0.02
    if kind != "weights":
        assert_close(found, plain(model, ids))
    assert "ids" not in network(tmp_path / "model")
    step(optimizer, model(ids))


@pytest.mark.full
def test_nested_autocast_blocks_are_exported_in_float32(job, tmp_path):
    def forward(self, ids, is_mixed=True):
        with torch.autocast("cpu", torch.bfloat16, is_mixed):
            rows = self.item(ids + self.offsets).view(len(ids), 1, 3, 4)
            with torch.autocast("cpu", enabled=False):
                rows = rows.float() @ torch.eye(4).flip(0)
            with torch.no_grad():
                gate = self.top(rows)
            return gate * self.top(nn.functional.scaled_dot_product_attention(rows, rows, rows))

    job.optimizer(model := new_model(forward))
    ids = torch.arange(12).view(4, 3)
    job.export(tmp_path / "model", ids[:2])
    assert not torch.is_autocast_enabled("cpu")
    assert_close(score(tmp_path / "model", columns(ids), "output"), model(ids, False))


@pytest.mark.full
@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("is_causal", [False, True])
def test_transformer_scores_padding_as_in_training(job, tmp_path, caplog, is_causal):
    def forward(self, ids):
        mask = torch.ones(3, 3, dtype=torch.bool).triu(1) if is_causal else None
        return self.encoder(self.seen(ids), mask, ids == 0).mean(1)

    model = new_model(forward)
    model.encoder = nn.TransformerEncoder(
        nn.TransformerEncoderLayer(4, 2, 8, 0, batch_first=True), 1
    )
    job.optimizer(model)
    ids = torch.tensor([[1, 2, 3], [4, 0, 0], [0, 0, 0]])
    with torch.no_grad():
        job.export(tmp_path / "model", ids[:2])
    found = score(tmp_path / "model", columns(ids), "output")
    assert found.isfinite().all()
    assert_close(found, model(ids))
    assert ("enable_nested_tensor=False" in caplog.text) != is_causal


def packed(self, ids):
    rows = nn.utils.rnn.pack_padded_sequence(self.item(ids), ids[:, 0], True, False)
    return self.gru(rows)[1][0]


def searched(self, ids):
    buckets = torch.searchsorted(self.offsets, ids)
    return self.item(ids) * buckets[..., None]


def branch(self, ids):
    scale = 2 if (ids == 0).any() else 1
    return self.item(ids) * scale


def branch_on_size(self, ids):
    scale = 2 if ids.shape[0] > 100 else 1
    return self.item(ids) * scale


def fixed_size(self, ids):
    rows = self.item(ids).view(2, 8)
    return rows + 1


def loop(self, ids):
    rows = [row.sum(0) for row in self.item(ids)]
    return torch.stack(rows)


def unknown_operator(self, ids):
    rows = self.item(ids).digamma()
    return rows + 1


def ties(self, ids):
    chosen = (ids.repeat(1, 4) > 0).float().topk(2).indices
    return self.item(ids).flatten(1).gather(1, chosen)


def offset_bags(self, ids):
    rows = self.sum(ids.flatten() + 1, torch.arange(len(ids)) * 2)
    return rows + 1


#: The first line of each function is at fault.
FIXES = {
    packed: "no pack_padded_sequence; run the layer on the padded batch",
    searched: "no searchsorted; use torch.bucketize",
    branch: "torch.where",
    branch_on_size: "branch on the batch size",
    fixed_size: "a number in place of",
    loop: "loop over the samples",
    unknown_operator: "digamma.*simpler",
    ties: "break ties",
    offset_bags: "pad the IDs",
}


@pytest.mark.full
@pytest.mark.parametrize("function", FIXES)
def test_failure_names_the_line_and_the_fix(job, tmp_path, capfd, function):
    model = new_model(function)
    model.gru = nn.GRU(4, 4, batch_first=True)
    job.optimizer(model)
    with pytest.raises(downpour.UsageError, match=FIXES[function]) as caught:
        job.export(tmp_path / "model", torch.tensor([[1, 2], [2, 3]]))
    source, first = inspect.getsourcelines(function)
    assert f'"{__file__}", line {first + 1}' in str(caught.value)
    assert source[1].strip() in str(caught.value)
    assert len(str(caught.value)) < 700
    assert "torch.ops" not in "".join(traceback.format_exception(caught.value))
    assert capfd.readouterr() == ("", "")
