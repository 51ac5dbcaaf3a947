"""Compression rounds what a training step sends, and nothing else."""

import json

import numpy as np
import pytest
import torch
from clusters import Cluster, run_psctl
from support import write_parquet

import downpour
from downpour.optim import SGD, Adam

DIM = 64
KEYS = torch.arange(200)
SCHEMA = {"dim": DIM, "key": [{"column": "t", "raw": True}], "label": [{"column": "click"}]}
ROWS = {"t": np.tile(KEYS, 6), "click": np.tile(KEYS % 2, 6)}


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.table = downpour.nn.Embedding("t", DIM, init=downpour.init.Normal(std=0.5))
        self.layer = torch.nn.Linear(DIM, 512)
        self.register_buffer("statistic", torch.randn(5000))

    def forward(self, t):
        return self.layer(self.table(t)).mean(1)


@pytest.fixture
def compressed(cluster, job):
    with cluster.job(f"{job.name}-compressed", shards=4, compression="on") as own:
        yield own
    cluster.delete_job(own.name)


def rows(job):
    return torch.from_numpy(job.table("t").read(KEYS))


def stored(cluster, job):
    """Returns a model with the exact weights of the servers."""
    with cluster.open(job.name) as reader:
        model = Model().eval()
        reader.attach(model)
    return model


def descend(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()
    return loss.item()


def fit(job, depth=1, after_step=lambda step: None):
    model = Model()
    optimizer = job.optimizer(model, Adam(0.01), Adam(0.01))
    loader = job.loader(ROWS, SCHEMA, len(KEYS), epochs=3, shuffle=False, pipeline_depth=depth)
    for step, batch in enumerate(loader):
        descend(optimizer, (model(batch["t"]) - batch.labels).square().mean())
        after_step(step)
    return model, loader.timing


def test_steps_are_smaller_and_learn_the_same(job, compressed):
    exact, exact_timing = fit(job)
    model, timing = fit(compressed)
    assert timing["received_bytes_per_step"] < 0.35 * exact_timing["received_bytes_per_step"]
    assert timing["sent_bytes_per_step"] < 0.3 * exact_timing["sent_bytes_per_step"]
    assert (model.eval()(KEYS) - exact.eval()(KEYS)).abs().mean() < 0.02


def test_overlap_pulls_the_dense_state_only_once(cluster, job, compressed):
    model, timing = fit(compressed, depth=3)
    assert timing["received_bytes_per_step"] < 2 * 4 * model.layer.weight.numel()
    assert (model.eval()(KEYS) - fit(job)[0].eval()(KEYS)).abs().mean() < 0.02


def test_only_large_trained_variables_are_rounded(compressed):
    model = Model()
    before = Model()
    optimizer = compressed.optimizer(model, SGD(1.0), SGD(1.0))
    descend(optimizer, 0 * model(KEYS).sum())
    assert 0 < (model.table(KEYS) - rows(compressed)).abs().max() < 0.02
    assert model.layer.bias.equal(before.layer.bias)
    assert model.statistic.equal(before.statistic)
    model.table.requires_grad_(False)
    model.layer.weight.requires_grad_(False)
    for _ in range(2):
        descend(optimizer, 0 * model(KEYS).sum())
    assert model.table(KEYS).equal(rows(compressed))
    assert model.layer.weight.equal(before.layer.weight)
    for is_trained, steps in ((True, 1), (False, 21)):
        model.layer.weight.requires_grad_(is_trained)
        for _ in range(steps):
            descend(optimizer, 0 * model(KEYS).sum())
        assert model.layer.weight.equal(before.layer.weight) != is_trained


def test_small_values_beside_a_large_one_stay_precise(compressed):
    torch.manual_seed(0)
    values = 0.02 * torch.randn(len(KEYS), 17)
    values[::2, 0] = 5.0
    model = torch.nn.Module()
    # Two packs, so that the longer rows of the first must not shift those of the second.
    model.narrow = downpour.nn.Embedding.from_pretrained("narrow", values, freeze=False)
    model.wide = downpour.nn.Embedding.from_pretrained("wide", values.repeat(1, 5), freeze=False)
    model.dense = torch.nn.Parameter(values.repeat(2, 1))
    optimizer = compressed.optimizer(model, SGD(1.0), SGD(1.0))
    for keys in compressed.prefetch([KEYS] * 2, lambda keys: {"narrow": keys, "wide": keys}):
        pulled = torch.cat([model.narrow(keys), model.wide(keys), model.dense[: len(KEYS)]], 1)
        error = (pulled - values.repeat(1, 7)).abs()[values.repeat(1, 7) < 1]
        assert 0 < error.max() < 5e-4
        descend(optimizer, 0 * pulled.sum())


def test_small_gradients_beside_a_large_one_stay_precise(compressed):
    table = downpour.nn.Embedding("t", 17, init=downpour.init.Constant(0.0))
    optimizer = compressed.optimizer(table, SGD(1.0))
    gradient = 1e-6 * (1 + torch.rand(len(KEYS), 17))
    gradient[:, 0] = 5.0
    descend(optimizer, (table(KEYS) * gradient).sum())
    assert 0 < (rows(compressed) / -gradient - 1).abs().max() < 0.25


def test_limit_on_the_norm_survives_compression(compressed):
    table = downpour.nn.Embedding("t", 16, max_norm=0.999, init=downpour.init.Normal(std=1.0))
    optimizer = compressed.optimizer(table, SGD(1.0))
    for _ in range(2):
        pulled = table(KEYS)
        assert not pulled.equal(rows(compressed))
        assert pulled.double().norm(dim=1).max() <= np.float32(0.999)
        descend(optimizer, 0 * pulled.sum())


def test_trained_model_and_its_export_are_exact(cluster, compressed, tmp_path):
    model, _ = fit(compressed)
    expected = stored(cluster, compressed).layer(rows(compressed)).mean(1).detach()
    assert model.eval()(KEYS).equal(expected)
    compressed.export(tmp_path / "model", predict=lambda batch: model(batch["t"]), outputs="logits")
    [scores] = downpour.load(tmp_path / "model").predict({"t": KEYS.numpy()}).values()
    np.testing.assert_allclose(scores, expected.sigmoid(), atol=1e-6)


@pytest.mark.parametrize("has_loader", [False, True])
def test_evaluation_is_exact_anywhere_in_a_step(cluster, compressed, has_loader):
    model = Model()
    optimizer = compressed.optimizer(model)

    @torch.no_grad()
    def evaluate():
        scores = model.eval()(KEYS)
        assert scores.equal(stored(cluster, compressed).layer(rows(compressed)).mean(1))
        model.train()

    for step, _ in enumerate(compressed.loader(ROWS, SCHEMA, 200) if has_loader else range(6)):
        if step == 1:
            evaluate()
        loss = model(KEYS).square().sum()
        if step == 3:
            evaluate()
        descend(optimizer, loss)
        if step == 4:
            evaluate()


def test_model_without_tables_shows_exact_weights(compressed):
    model = torch.nn.Linear(DIM, 512)
    expected = model.weight.detach().clone()
    optimizer = compressed.optimizer(model, dense=SGD(1.0))
    inputs = torch.zeros(DIM)
    for action in (model.state_dict, lambda: model.eval()(inputs), compressed.close):
        descend(optimizer, model.train()(inputs).sum())
        assert not model.weight.equal(expected)
        action()
        assert model.weight.equal(expected)


def test_synchronous_training_is_exact(job, compressed):
    for own in (job, compressed):
        own.consistency = "sync"
        fit(own)
    assert rows(job).equal(rows(compressed))


def test_zeros_stay_and_tiny_gradients_arrive_but_nan_does_not(compressed):
    table = downpour.nn.Embedding("t", DIM, init=downpour.init.Constant(0.0))
    optimizer = compressed.optimizer(table, SGD(1.0))
    gradient = 1e-30 * (torch.arange(DIM) % 2)
    descend(optimizer, (table(KEYS) * gradient).sum())
    with pytest.raises(downpour.NonFiniteError):
        descend(optimizer, (table(KEYS) / gradient).sum())
    np.testing.assert_allclose(rows(compressed), -gradient.expand(len(KEYS), -1), rtol=0.02)


def test_failover_changes_no_bit(compressed, tmp_path):
    with Cluster(tmp_path, servers=2) as cluster:

        def restart_a_server(step):
            if step == 8:
                cluster.servers[0].kill()
                cluster.servers[0].start()

        replicated = cluster.job(shards=4, replicas=2, compression="on")
        fit(replicated, after_step=restart_a_server)
        fit(compressed)
        assert rows(replicated).equal(rows(compressed))


def test_estimate_matches_the_measured_bytes(job, compressed, tmp_path):
    data = write_parquet(tmp_path / "data.parquet", **ROWS)
    schema = tmp_path / "schema.toml"
    schema.write_text(f'dim = {DIM}\n[[key]]\ncolumn = "t"\n[[label]]\ncolumn = "click"\n')
    flags = ["--workers=100", "--link-mbit=1000", f"--dense-weights={512 * DIM}", "-o", "json"]
    report = json.loads(run_psctl("data", "inspect", data, "--schema", schema, *flags).stdout)
    for name, own in (("exact", job), ("compressed", compressed)):
        estimate = report["network"][name]
        measured = fit(own)[1]
        for field in ("received_bytes_per_step", "sent_bytes_per_step"):
            assert estimate[field] == pytest.approx(measured[field], rel=0.2)
    assert report["network"]["exact"]["servers"] > 3 * report["network"]["compressed"]["servers"]


@pytest.mark.parametrize("source", ["own", "loader"])
def test_codes_are_exact_or_refused(compressed, source):
    model = Model()
    model.memory = downpour.nn.Embedding("memory", 4)
    optimizer = compressed.optimizer(model)
    codes = torch.randint(1000, (len(KEYS), DIM))
    compressed.table("t").write(KEYS, codes.float())

    def train():
        batches = [{"t": KEYS}] if source == "own" else compressed.loader(ROWS, SCHEMA, 600)
        for batch in batches:
            optimizer.zero_grad()
            found = model.table(batch["t"]).long()
            model.memory(found).sum().backward()
            optimizer.step()
            assert found.equal(codes[batch["t"]])

    with pytest.raises(downpour.UsageError, match=r"table 't' has whole numbers.*requires_grad_"):
        train()
    model.table.requires_grad_(False)
    optimizer = compressed.optimizer(model)
    train()
