"""The network that a job stores must compute what its workers' model does, from few columns."""

import itertools
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from clusters import current, run_psctl, wait_until
from ranks import Ranks, wrap
from test_serve import call, serve
from test_streams import Folder

import downpour
from downpour._export import _graph
from downpour._training import _attributes
from downpour.errors import UsageError

SCHEMA = {"dim": 4, "key": [{"column": "item"}], "label": [{"column": "click"}]}
LOG = pd.DataFrame({"item": np.arange(256) % 16, "click": np.arange(256) % 2})
_numbers = itertools.count()


class Annealed(torch.nn.Module):
    def __init__(self, temperature=5.0):
        super().__init__()
        self.item = downpour.nn.Embedding("item", 4, init=downpour.init.Normal(std=1.0))
        self.top = torch.nn.Linear(4, 1)
        self.temperature = temperature

    def forward(self, batch):
        return self.top(self.item(batch["item"]))[:, 0] / self.temperature


def example():
    return next(iter(downpour.Dataset(LOG, SCHEMA, shuffle=False, shard=False)))


def step(model, optimizer, batch):
    optimizer.zero_grad()
    F.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
    optimizer.step()


def still_optimizer(job, model):
    """Leaves the weights as they are, so that any checkpoint can be compared with the model."""
    rule = downpour.optim.SGD(lr=1e-12)
    return job.optimizer(model, rule, rule)


def live_scores(model):
    scores = model.eval()(example()).sigmoid().detach().numpy()
    model.train()
    return pytest.approx(scores, abs=1e-4)


def saved_scores(name, location, checkpoint):
    """Returns the scores of a checkpoint with its own network, or `None` if it has none."""
    path = location.parent / f"export-{next(_numbers)}"
    flags = ["--from", location, "--checkpoint", checkpoint, "--to", path]
    result = run_psctl("export", name, *flags, check=False)
    if result.returncode:
        assert "stored no network" in result.stderr
        return None
    return downpour.load(path).predict(LOG).iloc[:, 0].to_numpy()


def operator_saves(address, name, location):
    flags = ["--to", location, "--coordinators", address, "-o", "json"]
    return json.loads(run_psctl("checkpoint", "create", name, *flags).stdout)["checkpoint"]


@pytest.fixture
def conversions(monkeypatch):
    calls = []
    build = _graph.build

    def counting(*args):
        calls.append(None)
        return build(*args)

    monkeypatch.setattr(_graph, "build", counting)
    return calls


def test_every_save_has_the_current_network(cluster, job, tmp_path, conversions):
    location = tmp_path / "checkpoints"
    model = Annealed()
    optimizer = still_optimizer(job, model)
    batch = example()
    job.export(tmp_path / "start", batch, outputs="logits")
    step(model, optimizer, batch)
    assert saved_scores(job.name, location, job.save(location)) == live_scores(model)
    assert len(conversions) == 1

    step(model, optimizer, batch)
    model.temperature = 2.0
    with ThreadPoolExecutor(1) as pool:
        saving = pool.submit(operator_saves, cluster.address, job.name, location)
        while not saving.done():
            step(model, optimizer, batch)
    assert saved_scores(job.name, location, saving.result()) == live_scores(model)

    model.temperature = 1.0
    assert saved_scores(job.name, location, job.save(location)) == live_scores(model)
    assert len(conversions) == 3


@pytest.mark.full
@pytest.mark.parametrize("slow_part", ["step", "data"])
def test_a_save_waits_for_a_slow_worker(cluster, job, tmp_path, slow_part):
    location = tmp_path / "checkpoints"
    model = Annealed()
    optimizer = still_optimizer(job, model)
    batch = example()
    job.export(tmp_path / "start", batch, outputs="logits")
    step(model, optimizer, batch)
    time.sleep(4 if slow_part == "data" else 0)
    model.temperature = 2.0
    step(model, optimizer, batch)
    with ThreadPoolExecutor(1) as pool:
        saving = pool.submit(operator_saves, cluster.address, job.name, location)
        time.sleep(4 if slow_part == "data" else 0)
        loss = model(batch).sum()
        time.sleep(4 if slow_part == "step" else 0)
        loss.backward()
        optimizer.step()
    assert saved_scores(job.name, location, saving.result()) == live_scores(model)


def test_a_save_in_a_pause_is_not_exported_after_a_change(cluster, job, tmp_path, caplog):
    location = tmp_path / "checkpoints"
    model = Annealed()
    optimizer = still_optimizer(job, model)
    batch = example()
    job.export(tmp_path / "start", batch, outputs="logits")
    for _ in range(4):
        step(model, optimizer, batch)
    unchanged = operator_saves(cluster.address, job.name, location)
    before = live_scores(model)
    assert saved_scores(job.name, location, unchanged) == before

    model.temperature = 1.0
    changed = operator_saves(cluster.address, job.name, location)
    flags = ["--from", location, "--checkpoint", changed, "--to", tmp_path / "stale"]
    assert "attributes had changed" in run_psctl("export", job.name, *flags, check=False).stderr
    wait_until(lambda: "neither served nor exported" in caplog.text)
    with serve(tmp_path / "log", f"--follow={location}", f"--job={job.name}") as [address]:
        assert json.loads(call(address, f"/v2/models/{job.name}"))["versions"] == [unchanged]
    assert saved_scores(job.name, location, job.save(location)) == live_scores(model)


def test_a_change_withdraws_a_network_that_has_no_comparison(job, tmp_path):
    location = tmp_path / "checkpoints"
    batch = example()
    exported = Annealed()
    job.optimizer(exported)
    job.export(tmp_path / "start", batch, predict=lambda batch: exported(batch), outputs="logits")
    model = Annealed()
    optimizer = still_optimizer(job, model)
    # The worker sees no call of the model that it could repeat.
    optimizer.zero_grad()
    model.forward(batch).sum().backward()
    optimizer.step()
    assert saved_scores(job.name, location, job.save(location)) == live_scores(model)
    model.temperature = 2.0
    assert saved_scores(job.name, location, job.save(location)) is None


MARGINS = {"click": 0.5}


class Configured(Annealed):
    def forward(self, batch):
        return super().forward(batch) - MARGINS["click"]


def test_a_snapshot_changes_with_settings_but_not_weights(monkeypatch):
    scale = 1.0
    model = Configured()
    model.config = SimpleNamespace(gains=[1.0], mask=torch.ones(2))

    def predict(batch):
        return scale * model(batch)

    snapshots = []

    def has_changed():
        snapshots.append(_attributes.snapshot(model, predict))
        return snapshots[-1] not in snapshots[-2:-1]

    has_changed()
    model.eval()
    model.top.weight.data += 1
    assert not has_changed()
    model.config.gains[0] = 2.0
    assert has_changed()
    model.config.mask *= 2
    assert has_changed()
    monkeypatch.setitem(MARGINS, "click", 0.1)
    assert has_changed()
    scale = 2.0
    assert has_changed()


def test_a_worker_without_the_predict_function_withholds(job, tmp_path, caplog):
    location = tmp_path / "checkpoints"
    exported = Annealed()
    job.optimizer(exported)
    job.export(
        tmp_path / "start",
        example(),
        predict=lambda batch: -exported(batch).sigmoid(),
        outputs="values",
    )
    events = Folder(tmp_path / "events")
    events.add(**LOG)
    with pytest.raises(UsageError, match="export this model before"):
        job.fit(Annealed(2.0), events.new(), SCHEMA)
    model = Annealed()
    job.fit(model, events.new(), SCHEMA)
    assert -saved_scores(job.name, location, job.save(location)) == live_scores(model)
    assert "network" not in caplog.text
    model.temperature = 2.0
    assert saved_scores(job.name, location, job.save(location)) is None
    assert "model servers keep their version" in caplog.text


@pytest.mark.full
def test_the_worker_that_can_convert_answers_for_all(cluster, job, tmp_path):
    location = tmp_path / "checkpoints"
    batch = example()
    model = Annealed()
    optimizer = still_optimizer(job, model)
    job.export(tmp_path / "start", batch, outputs="logits")
    with cluster.job(job.name, worker=1) as other, ThreadPoolExecutor(1) as pool:
        twin = Annealed()
        twin_optimizer = still_optimizer(other, twin)
        step(twin, twin_optimizer, batch)
        step(twin, twin_optimizer, batch)
        model.temperature = twin.temperature = 1.0
        saving = pool.submit(operator_saves, cluster.address, job.name, location)
        while not saving.done():
            step(twin, twin_optimizer, batch)
            step(model, optimizer, batch)
    assert saved_scores(job.name, location, saving.result()) == live_scores(model)


class Picky(Annealed):
    """Cannot compute a record whose price is negative."""

    def forward(self, batch):
        return super().forward(batch) + torch.zeros(1)[(batch.numbers[:, 0] < 0).long()]


@pytest.mark.full
@pytest.mark.parametrize("is_first", [False, True])
def test_a_record_that_fails_does_not_cost_the_network(cluster, tmp_path, is_first):
    location = tmp_path / "checkpoints"
    schema = SCHEMA | {"number": [{"column": "price", "transform": "raw"}]}
    events = Folder(tmp_path / "events")
    model = Picky()
    with cluster.job("picky", shards=1, checkpoints=location, fresh=True) as job:
        if not is_first:
            events.add(**LOG[:20].assign(price=1.0))
            job.fit(model, events.new(), schema, shuffle=False)
        events.add(**LOG[:32].assign(price=[-1.0] + [1.0] * 31))
        for _ in range(3):
            with suppress(IndexError):
                job.fit(model, events.new(), schema, shuffle=False)
                break
    run_psctl("export", "picky", "--from", location, "--to", tmp_path / "model")


class Fading(Annealed):
    """Counts its steps in a Python number, and never stops changing."""

    def forward(self, batch):
        self.temperature += 0.5 * self.training
        return super().forward(batch)


@pytest.mark.full
def test_periodic_saves_of_a_quiet_stream_are_checked(cluster, tmp_path):
    location = tmp_path / "checkpoints"
    events = Folder(tmp_path / "events")
    events.add(**LOG)
    done = threading.Event()
    with cluster.job("quiet", shards=1, checkpoints=location, checkpoint_every="1s") as job:
        model = Fading()
        optimizer = still_optimizer(job, model)
        job.export(tmp_path / "start", example())
        model.temperature = 7.0
        expected = live_scores(model)
        model.temperature = 5.0

        def is_served():
            return saved_scores(job.name, location, current(location)) == expected

        def watch():
            try:
                wait_until(is_served)
            finally:
                done.set()
                events.add(**LOG)

        with ThreadPoolExecutor(1) as pool:
            watching = pool.submit(watch)
            for batch in job.loader(downpour.Stream(events.path), SCHEMA, 64):
                if done.is_set():
                    break
                step(model, optimizer, batch)
        watching.result()


@pytest.mark.full
def test_a_quality_limit_approves_the_final_network(cluster, tmp_path):
    location = tmp_path / "checkpoints"
    events = Folder(tmp_path / "events")
    events.add(**pd.concat([LOG] * 40))
    with cluster.job("limited", shards=1, checkpoints=location) as job:
        model = Fading()
        job.optimizer(model, downpour.optim.Adagrad(lr=1.0))
        job.fit(model, events.new(min_auc=0.7), SCHEMA, batch_size=256)
        expected = live_scores(model)
    run_psctl("export", "limited", "--from", location, "--to", tmp_path / "model")
    assert downpour.load(tmp_path / "model").predict(LOG)["click"].to_numpy() == expected


def _train_in_group(cluster, name, wrapper, directory):
    with cluster.job(name, shards=1, consistency="sync") as job, ThreadPoolExecutor(1) as pool:
        module = Annealed()
        model = wrap(module, wrapper)
        dense = torch.optim.SGD(model.parameters(), lr=1e-12)
        optimizer = job.optimizer(model, downpour.optim.SGD(lr=1e-12), dense)
        batch = example()
        if job.is_chief:
            job.export(directory / "start", batch, outputs="logits")
        step(model, optimizer, batch)
        step(model, optimizer, batch)
        module.temperature = 1.0
        if job.is_chief:
            saving = pool.submit(operator_saves, cluster.address, name, directory / "checkpoints")
        is_done = torch.zeros(1)
        while not is_done:
            step(model, optimizer, batch)
            is_done += job.is_chief and saving.done()
            torch.distributed.all_reduce(is_done)
        return saving.result() if job.is_chief else None


@pytest.mark.full
def test_rank_zero_checks_the_network_of_its_group(cluster, tmp_path):
    ranks = Ranks(2, cluster.address, tmp_path)
    try:
        for wrapper in ("ddp", "fsdp"):
            directory = tmp_path / wrapper
            [checkpoint, _] = ranks.run(_train_in_group, wrapper, wrapper, directory)
            start = downpour.load(directory / "start").predict(LOG)["click"].to_numpy()
            expected = torch.tensor(start).logit().mul(5).sigmoid().numpy()
            scores = saved_scores(wrapper, directory / "checkpoints", checkpoint)
            assert scores == pytest.approx(expected, abs=1e-4)
    finally:
        ranks.close()


class Debiased(torch.nn.Module):
    """Uses an item's position, its slot and its bid only in training."""

    def __init__(self, schema):
        super().__init__()
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
        self.top = torch.nn.Linear(5, 1)

    def forward(self, batch):
        rows = self.tables(batch.sparse)
        logits = self.top(torch.cat([rows["user"], rows["item"], batch.numbers[:, 1:]], 1))[:, 0]
        logits = logits + (batch.ids()[:, 0] % 2)
        if self.training:
            return logits + (rows["position"] * rows["slot"]).sum(1) + batch.numbers[:, 0]
        return logits


def test_an_export_needs_only_the_columns_that_it_depends_on(job, tmp_path):
    keys = ["user", "position", "item", "slot"]
    schema = SCHEMA | {"dim": 2, "key": [{"columns": keys}]}
    schema = downpour.Schema(schema | {"number": [{"columns": ["bid", "price"]}]})
    random = np.random.default_rng(0)
    log = pd.DataFrame({name: random.integers(8, size=2000) for name in [*keys, "bid", "price"]})
    log["click"] = log.item % 2
    model = Debiased(schema)
    job.fit(model, log, schema, outputs="logits")
    job.export(tmp_path / "model", outputs="logits")
    exported = downpour.load(tmp_path / "model")
    needed = ["user", "item", "price"]
    assert [column.name for column in exported.inputs] == needed
    [batch] = downpour.Dataset(log, schema, batch_size=2000, shuffle=False)
    expected = model.eval()(batch).sigmoid().detach().numpy()
    assert exported.predict(log[needed])["click"].to_numpy() == pytest.approx(expected, abs=1e-5)
    report = exported.drift(log.assign(position=0, bid=0))
    assert [drift["name"] for drift in report["features"]] == needed
    assert not report["alerts"]
