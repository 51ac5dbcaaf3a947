"""Tests `downpour.models`."""

import itertools
import json
import subprocess

import numpy as np
import pyarrow.parquet as pq
import pytest
import torch
from support import DEVICE, in_two_workers, write_parquet
from test_serve import call, serve

import downpour
from downpour.models import DIN, DLRM, DCNv2, DeepFM, MMoE, SASRec, TwoTower
from downpour.optim import Adagrad, Adam

SEEN = {"column": "seen", "table": "item", "pool": "padded", "max_len": 4, "keep": "last"}
SCHEMA = {
    "dim": 4,
    "key": [{"columns": ["user", "item"]}, SEEN, {"column": "tags", "pool": "mean"}],
    "number": [{"column": "price"}],
    "label": [{"column": "click"}],
    "table": [{"names": "item", "max_rows": 100_000}],
}
TASKS = {**SCHEMA, "label": [{"column": "click"}, {"column": "stars", "objective": "regression"}]}
SEQUENCES = {"dim": 8, "key": [{"column": "item"}, SEEN]}
PAIRS = {"dim": 8, "key": [{"columns": ["user", "item"]}]}
MODELS = {
    "DeepFM": lambda: DeepFM(SCHEMA, hidden=[8]),
    "DCNv2": lambda: DCNv2(SCHEMA, rank=2, hidden=[8]),
    "DLRM": lambda: DLRM(SCHEMA, bottom=[4], hidden=[8]),
    "DIN": lambda: DIN(SCHEMA, attention=[4], hidden=[8]),
    "MMoE": lambda: MMoE(TASKS, experts=2, hidden=[8], tower=[4]),
    "TwoTower": lambda: TwoTower(SCHEMA, ["item", "tags", "price"], hidden=[8], output_dim=4),
    "SASRec": lambda: SASRec(SEQUENCES, layers=1, heads=2, dropout=0.0),
}
#: Rows to score, with missing values, unseen keys, and histories that are empty or too long.
ROWS = {
    "user": [1, 2, 99, 3],
    "item": [1, 3, 4, 99],
    "seen": [[1, 3], [], [0, 2, 4, 6, 8, 10], [99]],
    "tags": [[0, 1], [], [2], [1]],
    "price": [0.5, None, 0.25, 1.0],
}


@pytest.fixture(scope="module")
def data(tmp_path_factory):
    random = np.random.default_rng(0)
    users = random.integers(0, 6, 300)
    items = 2 * users + random.integers(0, 2, 300)
    return write_parquet(
        tmp_path_factory.mktemp("models") / "train.parquet",
        user=users,
        item=items,
        seen=[2 * user + random.integers(0, 2, random.integers(0, 7)) for user in users],
        tags=[list(range(item % 3)) for item in items],
        price=items / 12,
        click=items % 2,
        stars=items / 4,
    )


def fit(job, name, data, epochs, seed=0, batch_size=50, lr_scale=1.0):
    torch.manual_seed(seed)
    model = MODELS[name]()
    job.optimizer(model, Adagrad(0.2 * lr_scale), Adam(0.03 * lr_scale))
    history = job.fit(model, data, batch_size=batch_size, epochs=epochs)
    return model, {entry["epoch"]: entry["loss"] for entry in history["train"]}


@torch.no_grad()
def results(model, path):
    [batch] = downpour.Dataset(path, model.schema)
    return model.eval()(batch)


def predictions(model, path):
    """Returns what an export must predict, by name."""
    found = results(model, path)
    if isinstance(found, dict):
        return {"score": (found["user"] * found["item"]).sum(1)}
    if found.ndim == 2:
        return {"click": found[:, 0].sigmoid(), "stars": found[:, 1]}
    return {"click": found.sigmoid()}


def served(directory, name):
    inputs = [
        {
            "name": column,
            "datatype": "INT64" if kind == "key" else "FP64",
            "shape": [4],
            "data": ROWS[column],
        }
        for column, kind, _ in downpour.load(directory / "model").inputs
    ]
    with serve(directory / "log", f"--model={directory}/model") as addresses:
        body = json.dumps({"inputs": inputs}).encode()
        response = json.loads(call(addresses[-1], f"/v2/models/{name}/infer", body))
    return {output["name"]: torch.tensor(output["data"]) for output in response["outputs"]}


@pytest.mark.parametrize("name", MODELS)
def test_model_trains_resumes_exports_and_serves(cluster, job, data, tmp_path, name):
    rows = write_parquet(tmp_path / "rows.parquet", **ROWS, click=[0, 1] * 2, stars=[1, 2] * 2)
    model, losses = fit(job, name, data, epochs=3)
    assert losses[3] < losses[1] - 0.2
    expected = predictions(model, rows)

    with cluster.job(name, shards=4, checkpoints=tmp_path / "saved") as first:
        fit(first, name, data, epochs=1)
    cluster.delete_job(name)
    with cluster.job(name, shards=4, checkpoints=tmp_path / "saved") as resumed:
        model, later = fit(resumed, name, data, epochs=3, seed=1)
        assert later == pytest.approx({2: losses[2], 3: losses[3]})
        torch.testing.assert_close(predictions(model, rows), expected)
        resumed.export(tmp_path / "model")
        if "score" in expected:
            # A retriever's export skips the unknown item of the last history.
            known = ROWS | {"seen": [*ROWS["seen"][:3], []], "click": [0, 1] * 2}
            expected = predictions(model, write_parquet(tmp_path / "known.parquet", **known))
    cluster.delete_job(name)
    torch.testing.assert_close(served(tmp_path, name), expected, atol=1e-5, rtol=1e-4)
    # Some runtimes narrow 64-bit keys without an error.
    network = json.loads((tmp_path / "model/features.json").read_text())["onnx"]
    kinds = {"rows", "numbers", "missing_numbers", "lengths"}
    assert {entry["kind"] for entry in network["inputs"]} <= kinds
    assert "ids" not in network

    if "score" in expected:
        command = ["psctl", "recommend", "--model=model", f"--data={data}", "--user-id=user"]
        subprocess.run(
            [*command, "--include-seen", "-k1", "--to=top.csv"], cwd=tmp_path, check=True
        )
        assert len((tmp_path / "top.csv").read_text().splitlines()) == 1 + 6


@pytest.mark.parametrize("kind", [DeepFM, pytest.param(DLRM, marks=pytest.mark.full)])
def test_a_finished_job_without_numbers_exports(cluster, job, data, tmp_path, kind):
    schema = {**SCHEMA, "number": []}
    table = pq.read_table(data)
    job.fit(kind(schema), table)
    job.close()
    with cluster.job(job.name, fresh=False) as again:
        model = kind(schema)
        assert again.fit(model, table)["train"] == []
        again.export(tmp_path)
        scores = downpour.load(tmp_path).predict(table)["click"].to_pylist()
        assert scores == pytest.approx(predictions(model, data)["click"].tolist(), abs=1e-5)


@pytest.mark.device
@pytest.mark.parametrize("name", MODELS)
def test_model_trains_and_validates_on_its_device(job, data, name):
    history = job.fit(MODELS[name]().to(DEVICE), data, epochs=1, validation=data)
    assert history["best"]["value"] > 0


@pytest.mark.parametrize("name", ["TwoTower", "SASRec"])
def test_two_synchronous_workers_draw_negatives(cluster, job, data, name):
    def work(job, barrier):
        barrier.wait()
        # The first epoch's mean must be high: its first step has no negatives and a small loss,
        # and SASRec would learn these data in a few steps at the full rates.
        return fit(job, name, data, epochs=4, batch_size=15, lr_scale=0.1)[1]

    job.consistency = "sync"
    first, second = in_two_workers(cluster, job, work)
    losses = first | second
    assert losses[4] < losses[1] - 0.2


def test_deepfm_sums_the_products_of_all_pairs(job, data):
    schema = {**SCHEMA, "key": [{"columns": ["user", "item"]}, {"column": "click", "dim": 2}]}
    model = DeepFM(schema, dim=3, hidden=[])
    job.fit(model, data, batch_size=50)
    [batch] = downpour.Dataset(data, schema)
    tables = [job.table(name) for name in ("user", "item", "click")]
    rows = [torch.tensor(table.read(batch[table.name], integers="keys")) for table in tables]
    factors = [row[:, 1:] for row in rows]
    for index, unknown in enumerate(model.unknown.scaled().view(3, 4)):
        shares = (0.065 - rows[index].abs().amax(1, keepdim=True)) / 0.02
        rows[index] = rows[index] + shares.clamp(0, 1) * unknown
    vectors = [row[:, 1:] for row in rows]
    numbers = model.numbers(batch)
    expected = sum(row[:, 0] for row in rows) + numbers @ model.number_weights
    expected += sum((left * right).sum(1) for left, right in itertools.combinations(factors, 2))
    expected += model.deep(torch.cat([*vectors, numbers], 1))[:, 0]
    expected += 0 if model.offsets is None else model.offsets.scaled()
    torch.testing.assert_close(results(model, data), expected)


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"uniform_negatives": 0}, [0.7, 0.2, 0.1]),
        ({"uniform_negatives": 200}, [0.7, 0.2, 0.1]),
        ({"uniform_negatives": 0, "log_q": False}, [1 / 3] * 3),
    ],
)
def test_log_q_recovers_the_probabilities_of_the_items(job, tmp_path, options, expected):
    items = np.repeat([0, 1, 2], [140, 40, 20])
    path = write_parquet(tmp_path / "pairs.parquet", user=0 * items, item=items)
    model = TwoTower(PAIRS, "item", hidden=[], output_dim=4, temperature=0.5, **options)
    job.fit(model, [path], batch_size=200, epochs=40, allow_unlearnable=True)
    scores = predictions(model, path)["score"][[0, 140, 180]]
    assert scores.softmax(0).tolist() == pytest.approx(expected, abs=0.02)


def test_drawn_items_have_their_own_features(job, data):
    model, _ = fit(job, "TwoTower", data, epochs=1)
    [batch] = downpour.Dataset(data, SCHEMA)
    vectors = dict(zip(batch["item"].tolist(), results(model, data)["item"], strict=True))
    drawn, _ = model.item_set.sample(24)
    keys = drawn["item"]
    assert set(keys.tolist()) == set(vectors)
    expected = torch.stack([vectors[key] for key in keys.tolist()])
    torch.testing.assert_close(model.item_vectors(drawn), expected)


def test_only_positive_samples_with_an_item_are_learned(job, tmp_path):
    columns = {"item": [1, 2, None, 3], "click": [1, 0, 1, 1], "weight": [1, 1, 1, 0]}
    path = write_parquet(tmp_path / "pairs.parquet", user=list("abcd"), **columns)
    model = TwoTower({**PAIRS, "label": SCHEMA["label"], "weight": "weight"}, "item")
    job.optimizer(model)
    before = job.table("user").read(list("abcd"))
    job.fit(model, path)
    moved = (job.table("user").read(list("abcd")) != before).any(1)
    assert moved.tolist() == [True, False, False, False]


def test_sasrec_learns_the_order_inside_of_histories(job, tmp_path):
    # The column `item` has only the items 0 and 4.
    path = write_parquet(
        tmp_path / "train.parquet", seen=[[0, 1, 2, 3], [4, 5, 6]] * 500, item=[4, 0] * 500
    )
    model, _ = fit(job, "SASRec", path, epochs=2)
    seen = [[4, 5, 6], [0], [0, 1], [0, 1, 2], [0, 1, 2, 3], [4], [4, 5]]
    vectors = results(model, write_parquet(tmp_path / "test.parquet", seen=seen, item=range(7)))
    assert (vectors["user"] @ vectors["item"].T).argmax(1).tolist() == list(range(7))


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda: DeepFM(TASKS), "use MMoE"),
        (lambda: DCNv2(PAIRS), "no label"),
        (lambda: DLRM({**SCHEMA, "key": [SEEN, {"column": "user", "dim": 2}]}), "pass `dim`"),
        (lambda: DIN(PAIRS), "needs a history"),
        (lambda: DIN(SCHEMA, histories={"seen": "user"}), "one candidate"),
        (lambda: DIN({**SCHEMA, "key": [SEEN, {"columns": ["a", "b"], "table": "item"}]}), "one"),
        (lambda: TwoTower(SCHEMA, ["item", "prize"]), "the schema has"),
        (lambda: TwoTower(PAIRS, ["item", "user"]), "leave one"),
        (lambda: TwoTower(PAIRS, "item").item_set.sample(1), "has no job"),
        (lambda: SASRec(SCHEMA), "only an item and a history"),
        (lambda: SASRec({**PAIRS, "key": [{"column": "item"}, {**SEEN, "keep": "first"}]}), "keep"),
    ],
)
def test_an_unfit_schema_is_refused(build, message):
    with pytest.raises(ValueError, match=message):
        build()


@pytest.mark.parametrize("has_batch_norm", [False, True])
def test_din_trains_on_a_quiet_stream(job, data, tmp_path, caplog, has_batch_norm):
    pq.write_table(pq.read_table(data).slice(0, 1), tmp_path / "0.parquet")
    model = MODELS["DIN"]()
    if has_batch_norm:
        model.top.append(torch.nn.BatchNorm1d(1))
    history = job.fit(model, downpour.Stream(tmp_path, follow=False))
    assert [entry["samples"] for entry in history["train"]] == [1]
    assert "network" not in caplog.text


def test_dice_normalizes_like_batch_norm():
    norm = MODELS["DIN"]().top[1].norm
    reference = torch.nn.BatchNorm1d(8, eps=1e-8, affine=False)
    inputs = torch.randn(5, 8)
    torch.testing.assert_close(norm(inputs), reference(inputs))
    torch.testing.assert_close(norm(inputs[:1]), reference.eval()(inputs[:1]))
    torch.testing.assert_close(norm.state_dict(), reference.state_dict())


@pytest.mark.parametrize("name", ["DeepFM", "DCNv2"])
def test_normalized_rankers_train_on_a_quiet_stream(job, data, tmp_path, name):
    pq.write_table(pq.read_table(data).slice(0, 1), tmp_path / "0.parquet")
    history = job.fit(MODELS[name](), downpour.Stream(tmp_path, follow=False))
    assert [entry["samples"] for entry in history["train"]] == [1]


def test_dcn_learns_interactions_by_default(job):
    random = np.random.default_rng(0)
    user, item = random.integers(100, size=(2, 30_000))
    taste = (random.normal(size=(100, 2))[user] * random.normal(size=(100, 2))[item]).sum(1)
    rows = {"user": user, "item": item, "click": taste + 2 * random.normal(size=100)[item] > 0}
    torch.manual_seed(0)
    job.fit(DCNv2({**PAIRS, "label": SCHEMA["label"]}), rows, epochs=3)
    assert job.evaluate(rows)["auc"] > 0.97


def test_only_a_tower_with_more_than_an_id_has_an_mlp():
    model = TwoTower(SCHEMA, "item")
    assert (len(model.item.mlp), model.user.mlp[-1].out_features) == (0, 4)
    assert len(TwoTower(PAIRS, "item", output_dim=4).item.mlp) == 1
    assert len(TwoTower(PAIRS, "item", hidden=[8]).item.mlp) > 1


def test_towers_without_dense_weights_export(job, data, tmp_path):
    model = TwoTower(PAIRS, "item")
    job.fit(model, data)
    job.export(tmp_path)
    scores = downpour.load(tmp_path).predict(pq.read_table(data))["score"].to_pylist()
    assert scores == pytest.approx(predictions(model, data)["score"].tolist(), abs=1e-5)


def test_job_without_normalization_refuses_a_model_with_it(job):
    job.optimizer(DeepFM(SCHEMA, batch_norm=False))
    with pytest.raises(downpour.UsageError, match="batch_norm=False"):
        job.optimizer(DeepFM(SCHEMA))


@pytest.mark.parametrize("batch_size", [1, 4, 200])
def test_batch_norm_knows_small_inputs_after_few_samples(batch_size):
    norm = MODELS["DeepFM"]().deep[1]
    inputs = 0.3 + 0.03 * torch.randn(200, 8, generator=torch.Generator().manual_seed(0))
    for batch in inputs.split(batch_size):
        assert norm(batch).abs().max() < 5
    expected = (inputs - inputs.mean(0)) / inputs.std(0)
    torch.testing.assert_close(norm.eval()(inputs), expected, atol=0.05, rtol=0.05)


@pytest.mark.parametrize("build", [downpour.models.DeepFM, downpour.models.DCNv2])
def test_regression_soon_learns_a_large_mean(job, build):
    label = {"column": "seconds", "objective": "regression"}
    schema = {"dim": 32, "key": [{"columns": ["user", "item"]}], "label": [label]}
    rows = np.arange(3200)
    data = {"user": rows % 5, "item": rows % 7, "seconds": 30.0 + rows % 5}
    torch.manual_seed(0)
    job.fit(build(schema), data, batch_size=32, progress=False)
    assert job.evaluate(data, progress=False)["rmse"] < 3


@pytest.mark.parametrize("seed", range(4))
def test_packed_histories_give_sasrec_the_gradients_of_padded_ones(job, monkeypatch, seed):
    random = np.random.default_rng(seed)
    lengths = [0, 12, *random.geometric(0.4, 30)]
    rows = {"seen": [random.integers(0, 9, length).tolist() for length in lengths]}
    schema = {"dim": 8, "key": [{"column": "item"}, {**SEEN, "max_len": 9}]}
    model = SASRec(schema, heads=2, dropout=0.0)
    optimizer = job.optimizer(model)
    [batch] = downpour.Dataset(rows | {"item": random.integers(0, 9, 32)}, schema)
    model.training_loss(batch).backward()
    optimizer.step()
    rows_seen = []
    model.blocks[0].register_forward_hook(lambda _, inputs, __: rows_seen.append(len(inputs[0])))

    def gradients():
        optimizer.zero_grad()
        (loss := model.training_loss(batch)).backward()
        found = (own.grad.flatten().tolist() for own in model.parameters() if own.grad is not None)
        return [loss.item(), *(value for own in found for value in own)]

    packed = gradients()
    monkeypatch.setattr("downpour.models._sasrec.pack", lambda *_: None)
    assert packed == pytest.approx(gradients(), abs=1e-5)
    assert rows_seen[0] < 20 and rows_seen[1] == 32


def test_sasrec_trains_only_the_items_of_short_histories(job):
    schema = {"dim": 8, "key": [{"column": "item"}, SEEN]}
    job.fit(SASRec(schema), {"seen": [["a", "b"], ["c"], []] * 8, "item": ["d"] * 24}, batch_size=8)
    keys, _ = job.table("item").to_numpy()
    assert keys.tolist() == sorted(downpour.hash_ids("item", list("abcd")).tolist())
