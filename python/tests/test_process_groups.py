"""Dense weights under DistributedDataParallel and FSDP2. See also test_large_networks.py."""

import copy
import itertools
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from unittest import mock

import numpy as np
import pandas as pd
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from clusters import JOB, Cluster, listed, wait_until
from ranks import Ranks, whole, wrap
from support import psctl
from torch import nn

import downpour
from downpour._training.ranks import _group_owner, _wrappers
from downpour.optim import SGD

WRAPPERS = ["ddp", "fsdp"]
#: The default tier runs a test with one wrapper, if the other would add little.
DDP_FIRST = ["ddp", pytest.param("fsdp", marks=pytest.mark.full)]
FSDP_FIRST = [pytest.param("ddp", marks=pytest.mark.full), "fsdp"]
ROWS = {"dim": 1, "key": [{"column": "row", "raw": True}]}
CLICKS = {
    "dim": 4,
    "key": [{"column": "item", "raw": True}],
    "number": [{"columns": ["price"]}],
    "label": [{"column": "click"}],
}
_numbers = itertools.count()


@pytest.fixture(scope="module")
def ranks(cluster, tmp_path_factory):
    ranks = Ranks(2, cluster.address, tmp_path_factory.mktemp("ranks"))
    yield ranks
    ranks.close()


@pytest.fixture
def name(cluster):
    name = f"group-{next(_numbers)}"
    yield name
    if name in cluster.jobs():
        cluster.delete_job(name)


def clicks(rows, inverted=False):
    random = np.random.default_rng(0)
    items = random.integers(10, size=rows)
    prices = random.random(rows, np.float32)
    return {"item": items, "price": prices, "click": (items + inverted) % 2}


class Scorer(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = nn.Embedding(10, 4)
        self.hidden = nn.Linear(5, 7)
        self.last = nn.Linear(7, 1)

    def forward(self, batch):
        inputs = torch.cat([self.item(batch["item"]), batch.numbers], 1)
        return self.last(self.hidden(inputs).tanh())[:, 0].clone()


def scorers(wrapper, **options):
    """Returns a plain model, and a converted and wrapped copy."""
    torch.manual_seed(0)
    plain = Scorer()
    return plain, wrap(downpour.convert(copy.deepcopy(plain)), wrapper, **options)


def dense_weights(model):
    return [whole(weight) for weight in model.parameters() if weight.numel() not in (0, 40)]


def loss_of(model, batch):
    return F.binary_cross_entropy_with_logits(model(batch), batch.labels)


class Counter(nn.Module):
    """Counts each sample in its row, and the samples of all steps in a dense weight."""

    def __init__(self):
        super().__init__()
        self.table = downpour.nn.Embedding("row", 1, init=downpour.init.Constant(0.0))
        self.total = nn.Linear(1, 2, bias=False)
        nn.init.zeros_(self.total.weight)

    def forward(self, rows):
        samples = torch.full([1], float(len(rows)))
        return -self.table(rows).sum() - self.total(samples).sum()


class CountingSGD(torch.optim.SGD):
    """Also sums its updates in its state."""

    @torch.no_grad()
    def step(self, closure=None):
        super().step()
        for group in self.param_groups:
            for weight in group["params"]:
                total = self.state[weight].setdefault("total", torch.zeros_like(weight))
                total -= group["lr"] * weight.grad


class Counting:
    """A job in which rows, dense weights and optimizer state count the same samples."""

    def __init__(self, cluster, name, wrapper, **options):
        self.job = cluster.job(name, shards=4, staleness_correction=False, **options)
        self.module = Counter()
        self.model = self.module if wrapper is None else wrap(self.module, wrapper)
        # The rates undo the mean over the ranks.
        ranks = dist.get_world_size() if wrapper else 1
        self.dense = CountingSGD(self.model.parameters(), lr=ranks)
        sparse = SGD(lr=ranks if self.job.consistency == "sync" else 1)
        self.optimizer = self.job.optimizer(self.model, sparse, self.dense)

    def step(self, rows):
        self.optimizer.zero_grad()
        self.model(rows).backward()
        self.optimizer.step()

    def loader(self, size, **options):
        return self.job.loader({"row": np.arange(size)}, ROWS, 2, progress=False, **options)

    def counts(self, size):
        return self.job.table("row").read(np.arange(size)).ravel()

    def totals(self, size):
        """Returns the samples according to the rows, weights, optimizer state and progress."""
        [weight] = self.dense.param_groups[0]["params"]
        state = self.dense.state[weight].get("total", torch.zeros(2))
        dense = [*whole(weight).flatten().tolist(), *whole(state).flatten().tolist()]
        return {float(self.counts(size).sum()), *dense, float(self.job.progress)}


def assert_is_of_one_moment(cluster, location, checkpoint, name, size):
    """Trains the rest of a checkpoint's data without a group. Returns the samples that it had."""
    options = ["--replace", "--yes", "--checkpoint", checkpoint]
    psctl(cluster, "checkpoint", "restore", str(location), name, *options)
    run = Counting(cluster, name, None, consistency="async", fresh=False)
    with run.job:
        [samples] = run.totals(size)
        for batch in run.loader(size):
            run.step(batch["row"])
        assert (run.counts(size) == 1).all()
        assert run.totals(size) == {size}
        stored = json.loads((location / name / checkpoint / "manifest.json").read_text())
        if stored["manifest"]["task_queue"].get("epoch"):
            assert samples == size
            # The group had other settings, so nothing has been trained with these.
            with pytest.raises(downpour.UsageError, match="already finished this data"):
                run.job.close()
    return samples


def train_beside_pytorch(cluster, name, wrapper, is_scaled):
    plain, model = scorers(wrapper)
    job = cluster.job(name, shards=4, consistency="sync")
    optimizer = job.optimizer(model, SGD(lr=0.5), torch.optim.AdamW(model.parameters(), lr=0.05))
    dense = [*plain.hidden.parameters(), *plain.last.parameters()]
    references = [torch.optim.SGD(plain.item.parameters(), 0.5), torch.optim.AdamW(dense, 0.05)]
    scaler = torch.amp.GradScaler("cpu", init_scale=64, enabled=is_scaled)
    sizes = []
    # The epochs end with batches of 3 samples, and the second loader's one with a single sample.
    loaders = [job.loader(clicks(19), CLICKS, 4, epochs=2), job.loader(clicks(9), CLICKS, 4)]
    for batch in itertools.chain(*loaders):
        optimizer.zero_grad()
        scaler.scale(loss_of(model, batch)).backward()
        scaler.unscale_(optimizer)
        norm = optimizer.clip_grad_norm_(0.2)
        scaler.step(optimizer)
        scaler.update()
        sizes.append(len(batch))
        parts = [None, None]
        dist.all_gather_object(parts, batch)
        plain.zero_grad()
        # Rank 1 adds no gradient for its copy of a single sample.
        parts = parts[:1] if parts[0].numbers.equal(parts[1].numbers) else parts
        (sum(loss_of(plain, part) for part in parts) / 2).backward()
        torch.testing.assert_close(norm, nn.utils.clip_grad_norm_(plain.parameters(), 0.2))
        for reference in references:
            reference.step()
    torch.testing.assert_close(dense_weights(model), dense_weights(plain))
    rows = torch.from_numpy(job.table("item").read(range(10)))
    torch.testing.assert_close(rows, plain.item.weight.detach())
    return sorted(sizes), job.progress, loaders[0].timing


@pytest.mark.parametrize("is_scaled", [False, True])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_synchronous_ranks_equal_pytorch(ranks, cluster, name, wrapper, is_scaled):
    results = ranks.run(train_beside_pytorch, name, wrapper, is_scaled)
    (first, progress, timing), (second, *_) = results
    assert (first, second) == ([1, 2, 2, 4, 4, 4, 4, 4], [1, 1, 1, 4, 4, 4, 4, 4])
    assert progress == 2 * 19 + 9
    assert timing["sent_bytes_per_step"] > 0


def count_few_samples(cluster, name, wrapper, mode):
    run = Counting(cluster, name, wrapper, consistency=mode)
    steps = 0
    for batch in run.loader(5, epochs=2):
        run.optimizer.zero_grad()
        run.model(batch["row"]).backward()
        run.optimizer.clip_grad_norm_(float("inf"))
        run.optimizer.step()
        steps += 1
    return steps, run.counts(5).tolist(), run.totals(5)


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("wrapper", FSDP_FIRST)
def test_batch_too_small_to_divide_counts_once(ranks, name, wrapper, mode):
    assert ranks.run(count_few_samples, name, wrapper, mode) == [(4, [2] * 5, {10})] * 2


def count_with_a_compiled_model(cluster, name):
    run = Counting(cluster, name, "ddp")
    run.model = torch.compile(run.model, backend="aot_eager")
    for batch in run.loader(5, epochs=2):
        run.step(batch["row"])
    return run.totals(5)


@pytest.mark.full
def test_compiled_model_counts_a_small_batch_once(ranks, name):
    assert ranks.run(count_with_a_compiled_model, name) == [{10}] * 2


def test_idle_rank_gets_zero_gradients_from_any_result():
    @dataclass(frozen=True)
    class Result:
        logits: torch.Tensor
        others: dict[str, torch.Tensor]

    weight = nn.Parameter(torch.ones(1))
    result, count = _wrappers.with_zero_gradient((Result(weight * 2, {"scale": weight}), 3))
    loss = result.logits + result.others["scale"] + count
    loss.backward()
    assert (loss.item(), weight.grad.item()) == (6, 0)
    weight.sum().backward()
    assert weight.grad.item() == 1


def train_through_checkpoints(cluster, name, wrapper, mode, location, size):
    options = {"checkpoints": location, "checkpoint_every": "1h", "keep_checkpoints": 0}
    run = Counting(cluster, name, wrapper, consistency=mode, **options)
    with ThreadPoolExecutor() as pool:
        for step, batch in enumerate(run.loader(size)):
            run.step(batch["row"])
            if step == 1 and run.job.is_chief:
                run.job.save()
            if step == 3 and run.job.is_chief:
                requested = pool.submit(psctl, cluster, "checkpoint", "create", name)
                wait_until(run.job._worker.model.group.native.is_awaited)
    if run.job.is_chief:
        requested.result()
    return run.totals(size)


@pytest.mark.parametrize(
    ("wrapper", "mode"),
    [
        ("fsdp", "async"),
        pytest.param("ddp", "sync", marks=pytest.mark.full),
        pytest.param("ddp", "async", marks=pytest.mark.full),
        pytest.param("fsdp", "sync", marks=pytest.mark.full),
    ],
)
def test_every_checkpoint_is_of_one_moment(ranks, cluster, name, tmp_path, wrapper, mode):
    size = 40
    assert ranks.run(train_through_checkpoints, name, wrapper, mode, tmp_path, size) == [{size}] * 2
    names = [entry["checkpoint"] for entry in listed(tmp_path)]
    samples = [assert_is_of_one_moment(cluster, tmp_path, one, name, size) for one in names]
    between = [count for count in samples if 8 < count < size]
    assert 8 in samples and between and samples[-1] == size, samples


def copy_after_each_step(cluster, name, wrapper, loop, location, event):
    """Keeps one weight equal to the other, as a program does with a target network."""
    _, model = scorers(wrapper)
    module = getattr(model, "module", model)
    source, target = module.hidden.bias, module.hidden.weight
    job = cluster.job(name, shards=4)
    optimizer = job.optimizer(model, dense=torch.optim.SGD(model.parameters(), lr=0.5))
    batches = list(downpour.Dataset(clicks(12), CLICKS, 4, shuffle=False, shard=False))
    if loop == "loader":
        batches = job.loader(clicks(24), CLICKS, 4)
    elif loop == "prefetch":
        batches = job.prefetch(batches, lambda batch: {"item": batch["item"]})
    with ThreadPoolExecutor() as pool, suppress(SystemExit):
        for step, batch in enumerate(batches):
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            if step == 1 and job.is_chief and event == "checkpoint":
                pool.submit(psctl, cluster, "checkpoint", "create", name, "--to", str(location))
                wait_until(job._worker.model.group.native.is_awaited)
            if step == 1 and job.is_chief and event == "stop":
                os.kill(os.getpid(), signal.SIGTERM)
            optimizer.step()
            with torch.no_grad():
                _wrappers.local(target)[:, 0] = _wrappers.local(source)
            if step == 1:
                expected = whole(target).tolist()
    if event == "stop":
        cluster.__exit__(SystemExit, SystemExit(143), None)
    return expected


@pytest.mark.parametrize(
    ("wrapper", "loop", "event"),
    [
        ("fsdp", "loader", "checkpoint"),
        ("ddp", "own", "checkpoint"),
        ("ddp", "prefetch", "stop"),
        pytest.param("ddp", "loader", "stop", marks=pytest.mark.full),
        pytest.param("fsdp", "own", "stop", marks=pytest.mark.full),
        pytest.param("fsdp", "prefetch", "checkpoint", marks=pytest.mark.full),
    ],
)
def test_checkpoint_has_writes_after_the_step(ranks, cluster, name, tmp_path, wrapper, loop, event):
    expected, _ = ranks.run(copy_after_each_step, name, wrapper, loop, tmp_path, event)
    if event == "stop":
        with cluster.open(name) as job:
            job.save(tmp_path)
    model = downpour.convert(Scorer())
    with cluster.open(name, checkpoint=tmp_path) as saved:
        saved.attach(model)
    assert model.hidden.weight.tolist() == expected


def save_before_forward_passes(cluster, name, location, has_loader):
    run = Counting(cluster, name, "fsdp", checkpoints=location, checkpoint_every="1h")
    own = ({"row": rows} for rows in torch.arange(12).view(3, 2, 2)[:, dist.get_rank()])
    names = []
    for batch in run.loader(12) if has_loader else own:
        if run.job.is_chief:
            names.append(run.job.save())
        run.step(batch["row"])
    return names


@pytest.mark.parametrize("has_loader", [True, False])
def test_rank_0_saves_shards_before_a_forward_pass(ranks, cluster, name, tmp_path, has_loader):
    names, _ = ranks.run(save_before_forward_passes, name, tmp_path, has_loader)
    model = Counter()
    with cluster.open(name, checkpoint=tmp_path / name / names[-1]) as saved:
        saved.attach(model)
        assert saved.table("row").read(range(12)).sum() == 8
    assert model.total.weight.tolist() == [[8], [8]]


def bring_optimizer_state(cluster, name, wrapper, location):
    model = wrap(Counter(), wrapper)
    dense = CountingSGD(model.parameters(), lr=1)
    weight = getattr(model, "module", model).total.weight
    dense.state[weight]["total"] = torch.full_like(weight, 7)
    job = cluster.job(name, shards=4)
    job.optimizer(model, dense=dense)
    return psctl(cluster, "checkpoint", "create", name, "--to", location) if job.is_chief else None


@pytest.mark.parametrize("wrapper", FSDP_FIRST)
def test_brought_optimizer_state_is_saved_at_once(ranks, cluster, name, tmp_path, wrapper):
    ranks.run(bring_optimizer_state, name, wrapper, str(tmp_path))
    psctl(cluster, "checkpoint", "restore", str(tmp_path), name, "--replace", "--yes")
    run = Counting(cluster, name, None)
    with run.job:
        [state] = run.dense.state.values()
        assert state["total"].tolist() == [[7], [7]]


def train_while_servers_restart(_, address, wrapper, mode, clips, directory):
    with downpour.connect(address) as cluster:
        options = {"checkpoints": directory / "checkpoints", "checkpoint_every": "1h"}
        run = Counting(cluster, JOB, wrapper, consistency=mode, **options)
        for batch in run.loader(2000):
            run.optimizer.zero_grad()
            run.model(batch["row"]).backward()
            if clips:
                run.optimizer.clip_grad_norm_(float("inf"))
            run.optimizer.step()
            (directory / "started").touch()
            has_restarted = torch.tensor(int((directory / "hurry").exists()))
            dist.broadcast(has_restarted, 0)
            if has_restarted:
                break
        return run.totals(2000), set(run.counts(2000).tolist())


@pytest.mark.parametrize(
    ("wrapper", "mode", "clips", "order"),
    [
        ("ddp", "sync", False, "in turn"),
        pytest.param("fsdp", "sync", True, "together", marks=pytest.mark.full),
        pytest.param("ddp", "async", False, "together", marks=pytest.mark.full),
    ],
)
def test_planned_restart_of_servers_loses_nothing(ranks, tmp_path, wrapper, mode, clips, order):
    with Cluster(tmp_path, servers=2) as cluster, ThreadPoolExecutor() as pool:
        arguments = (cluster.address, wrapper, mode, clips, tmp_path)
        training = pool.submit(ranks.run, train_while_servers_restart, *arguments)
        wait_until(lambda: (tmp_path / "started").exists() or training.done())
        for servers in [cluster.servers] if order == "together" else zip(cluster.servers):
            cluster.stop(*servers)
        assert not training.done()
        cluster.restart_servers()
        (tmp_path / "hurry").touch()
        for totals, counts in training.result():
            assert len(totals) == 1 and counts == {0, 1}


def crash_on_another_cluster(_, address, location):
    with downpour.connect(address) as cluster:
        train_until_crash(cluster, JOB, "ddp", location, 3)


@pytest.mark.full
def test_server_does_not_wait_for_a_group_that_has_ended(ranks, tmp_path):
    with Cluster(tmp_path, server_flags=["--save-timeout-ms=600000"]) as cluster:
        ranks.run(crash_on_another_cluster, cluster.address, tmp_path / "checkpoints")
        [server] = cluster.servers
        server.child.terminate()
        assert server.child.wait(120) == 1
        assert server.count("a process group has ended without storing")


class CrashError(Exception):
    pass


def train_until_crash(cluster, name, wrapper, location, steps):
    run = Counting(cluster, name, wrapper, checkpoints=location, checkpoint_every="1000steps")
    [start] = run.totals(40)
    with suppress(CrashError), run.job:
        for step, batch in enumerate(run.loader(40)):
            if step == steps:
                raise CrashError
            run.step(batch["row"])
            if step == 1 and start == 0 and location:
                run.job.save()
        return start, run.totals(40), set(run.counts(40).tolist())
    return start


@pytest.mark.parametrize("wrapper", DDP_FIRST)
def test_restarted_group_returns_to_the_last_checkpoint(ranks, cluster, name, tmp_path, wrapper):
    assert ranks.run(train_until_crash, name, wrapper, tmp_path, 5) == [0, 0]
    with cluster.open(name) as job, pytest.raises(downpour.DownpourError, match="without storing"):
        job.save(tmp_path)
    assert ranks.run(train_until_crash, name, wrapper, tmp_path, 3) == [8, 8]
    assert ranks.run(train_until_crash, name, wrapper, tmp_path, None) == [(8, {40}, {1})] * 2


def test_lost_weights_without_a_checkpoint_are_refused(ranks, cluster, name):
    ranks.run(train_until_crash, name, "ddp", None, 2)
    with cluster.open(name) as job, pytest.raises(downpour.UsageError, match="older than its rows"):
        job.attach(Counter())
    with cluster.job(name) as job, pytest.raises(downpour.UsageError, match="fresh=True"):
        job.optimizer(Counter())


def train_until_stopped(cluster, name, wrapper, location):
    run = Counting(cluster, name, wrapper, checkpoints=location, checkpoint_every="1000steps")
    with pytest.raises(SystemExit, match="143"), run.job:
        for step, batch in enumerate(run.loader(40)):
            if step == 2 and dist.get_rank() == 1:
                os.kill(os.getpid(), signal.SIGTERM)
            run.step(batch["row"])
    # The connection would otherwise end the process.
    cluster.__exit__(SystemExit, SystemExit(143), None)
    return step


@pytest.mark.parametrize("wrapper", FSDP_FIRST)
def test_sigterm_of_one_rank_stops_all_after_a_step(ranks, cluster, name, tmp_path, wrapper):
    assert ranks.run(train_until_stopped, name, wrapper, tmp_path) == [2, 2]
    with cluster.open(name) as job:
        checkpoint = job.save(tmp_path)
    assert assert_is_of_one_moment(cluster, tmp_path, checkpoint, name, 40) == 12


def skip_faulty_steps(cluster, name, wrapper, mode):
    torch.manual_seed(0)
    module = nn.Sequential(downpour.nn.Embedding("item", 4), nn.Linear(4, 1))
    model = wrap(module, wrapper)
    job = cluster.job(name, shards=4, consistency=mode)
    dense = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = job.optimizer(model, SGD(lr=0.1), dense, on_nonfinite="skip")
    scaler = torch.amp.GradScaler("cpu", init_scale=4)
    changes = []
    for scaled, is_faulty in itertools.product([True, False], repeat=2):
        rows, weight = job.table("item").read([0, 1]), dense_weights(module[1])[0]
        optimizer.zero_grad()
        # Only the rows of rank 1 overflow, so the all-reduce does not tell rank 0.
        factor = torch.inf if is_faulty and dist.get_rank() == 1 else 1
        with module[0].register_forward_hook(scaling_gradient(factor)):
            loss = model(torch.tensor([dist.get_rank()])).sum()
        (scaler.scale(loss) if scaled else loss).backward()
        if scaled:
            scaler.step(optimizer)
            scaler.update()
        else:
            optimizer.step()
        moved = (job.table("item").read([0, 1]) != rows).any(axis=1).tolist()
        changes.append([*moved, not dense_weights(module[1])[0].equal(weight)])
    return changes, scaler.get_scale()


def fit_in_float16(cluster, name, wrapper):
    _, model = scorers(wrapper)
    job = cluster.job(name, shards=4, consistency="sync")
    job.optimizer(model, SGD(lr=0.5), torch.optim.Adam(model.parameters(), lr=0.05))
    data = clicks(64)
    options = {"batch_size": 4, "epochs": 3, "validation": data, "precision": "float16"}
    return job.fit(model, data, CLICKS, **options)["best"]["value"], dense_weights(model)


@pytest.mark.parametrize("wrapper", DDP_FIRST)
def test_ranks_fit_in_float16(ranks, name, wrapper):
    (auc, first), (_, second) = ranks.run(fit_in_float16, name, wrapper)
    assert auc > 0.95
    torch.testing.assert_close(first, second, rtol=0, atol=0)


def default_batch_sizes(cluster, name):
    _, model = scorers("ddp")
    sizes = []

    def loss(batch):
        sizes.append(len(batch))
        return loss_of(model, batch)

    job = cluster.job(name, shards=4)
    job.fit(model, clicks(4096), CLICKS, loss=loss, dense=torch.optim.SGD(model.parameters(), 0.1))
    return sizes


def test_ranks_share_the_default_batch_size(ranks, name):
    assert list(ranks.run(default_batch_sizes, name)) == [[64] * 32] * 2


def scaling_gradient(factor):
    def hook(module, args, rows):
        rows.register_hook(lambda gradient: gradient * factor)

    return hook


@pytest.mark.parametrize("mode", ["sync", "async"])
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_all_ranks_skip_a_step_that_one_cannot_take(ranks, name, wrapper, mode):
    expected = ([[False] * 3, [True] * 3] * 2, 2)
    assert ranks.run(skip_faulty_steps, name, wrapper, mode) == [expected] * 2


def make_mistakes(cluster, name):
    rank = dist.get_rank()
    job = cluster.job(name, shards=4)
    model = Counter()
    optimizer = job.optimizer(model, dense=torch.optim.SGD(model.parameters(), lr=1))
    model(torch.arange(rank + 1)).backward()
    with pytest.raises(downpour.UsageError, match=r"total.weight or its gradient differs"):
        optimizer.step()
    assert not job.table("row").read([0]).any()

    # The wrapper may come after the optimizer.
    wrapped = wrap(model, "ddp")
    optimizer.zero_grad()
    wrapped(torch.arange(rank + 1)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), 1)
    with pytest.raises(downpour.UsageError, match=r"optimizer.clip_grad_norm_"):
        optimizer.step()
    assert not job.table("row").read([0]).any()
    optimizer.zero_grad()
    wrapped(torch.arange(rank + 1)).backward()
    optimizer.step()
    with pytest.raises(
        downpour.UsageError, match=r"rank 1 calls optimizer.step.. while rank 0 clips"
    ):
        optimizer.step() if rank else optimizer.clip_grad_norm_(1)
    with pytest.raises(downpour.DataError, match=r"missing.parquet"):
        list(job.loader("missing.parquet", ROWS))
    for wrapper in WRAPPERS:
        with pytest.raises(ValueError, match=r"torch.optim.Adam"):
            job.optimizer(wrap(Counter(), wrapper))
    job.consistency = "sync(1)"
    with pytest.raises(downpour.UsageError, match="backup worker"):
        job.optimizer(model, dense=torch.optim.SGD(model.parameters(), lr=1))


def test_mistakes_raise_on_all_ranks(ranks, name):
    ranks.run(make_mistakes, name)


def fit_and_overfit(cluster, name, wrapper, directory, exports):
    _, model = scorers(wrapper)
    job = cluster.job(name, shards=4, checkpoints=directory / "checkpoints")
    # The more the model learns, the worse it does on these.
    opposite = clicks(16, inverted=True)
    validation = downpour.Validation(opposite, monitor="logloss", patience=2)
    dense = torch.optim.Adam(model.parameters(), lr=0.03)
    options = {"batch_size": 4, "epochs": 9, "validation": validation, "dense": dense}
    history = job.fit(model, clicks(16), CLICKS, **options)
    assert history["stopped_early"]
    assert history["best"]["epoch"] == 1
    assert {float(state["step"]) for state in dense.state.values()} == {2}
    [batch] = downpour.Dataset(opposite, CLICKS, shuffle=False, shard=False)
    with torch.no_grad():
        assert loss_of(model, batch).item() == pytest.approx(history["best"]["value"], abs=1e-5)
        scores = model(batch).sigmoid().tolist()
    if job.is_chief:
        assert job.evaluate(opposite)["logloss"] == pytest.approx(history["best"]["value"])
        if exports:
            job.export(directory / "model")
    # The model still trains after one rank has run it alone.
    job.fit(model, clicks(8), CLICKS, batch_size=4, seed=1)
    return scores


@pytest.mark.parametrize("wrapper", FSDP_FIRST)
def test_all_ranks_return_to_the_best_model(ranks, name, tmp_path, wrapper):
    first, second = ranks.run(fit_and_overfit, name, wrapper, tmp_path, False)
    assert first == second


@pytest.mark.full
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_exports_score_as_the_model_does(ranks, cluster, name, tmp_path, wrapper):
    scores, _ = ranks.run(fit_and_overfit, name, wrapper, tmp_path, True)
    rows = clicks(16, inverted=True)
    exported = downpour.load(tmp_path / "model").predict(rows)["click"]
    np.testing.assert_allclose(exported, scores, atol=1e-5)
    # The job has the network, so that later checkpoints can be exported and followed too.
    with cluster.open(name) as job:
        job.export(tmp_path / "later")
        model = downpour.convert(Scorer()).eval()
        job.attach(model)
        [batch] = downpour.Dataset(rows, CLICKS, shuffle=False)
        expected = model(batch).sigmoid().detach()
    later = downpour.load(tmp_path / "later").predict(rows)["click"]
    np.testing.assert_allclose(later, expected, atol=1e-5)
    assert not np.allclose(later, scores, atol=1e-5)


def train_on_stream(cluster, name, wrapper, folder, location):
    run = Counting(cluster, name, wrapper, checkpoints=location, checkpoint_every="1h")
    stream = downpour.Stream(folder, max_delay="10ms")
    for steps, batch in enumerate(run.job.loader(stream, ROWS, 2), start=1):
        run.step(batch["row"])
        if steps == 4:
            break
    return run.totals(16)


@pytest.mark.full
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_quiet_stream_is_saved(ranks, cluster, name, tmp_path, wrapper):
    folder, location = tmp_path / "stream", tmp_path / "checkpoints"
    folder.mkdir()

    def add(first):
        pd.DataFrame({"row": np.arange(first, first + 8)}).to_parquet(tmp_path / "new")
        (tmp_path / "new").rename(folder / f"{first}.parquet")

    def progress():
        with suppress(downpour.NotFoundError), cluster.open(name) as job:
            return job.progress

    add(0)
    with ThreadPoolExecutor() as pool:
        training = pool.submit(ranks.run, train_on_stream, name, wrapper, folder, location)
        try:
            wait_until(lambda: progress() == 8 or training.done())
            psctl(cluster, "checkpoint", "create", name)
            with cluster.open(name, checkpoint=location) as saved:
                model = Counter()
                saved.attach(model)
        finally:
            add(8)
        assert training.result() == [{16}] * 2
    assert model.total.weight.tolist() == [[8], [8]]


def train_under_an_operator(cluster, name, wrapper, mode, directory):
    options = {"checkpoints": directory / "checkpoints", "checkpoint_every": "5s"}
    run = Counting(cluster, name, wrapper, consistency=mode, keep_checkpoints=0, **options)
    for batch in run.loader(400):
        run.step(batch["row"])
        (directory / "started").touch()
        time.sleep(0 if (directory / "hurry").exists() else 0.5)
    return run.totals(400), set(run.counts(400).tolist())


@pytest.mark.full
@pytest.mark.parametrize(("wrapper", "mode"), [("ddp", "async"), ("fsdp", "sync")])
def test_operator_pauses_and_reshards_a_group(ranks, cluster, name, tmp_path, wrapper, mode):
    with ThreadPoolExecutor() as pool:
        training = pool.submit(ranks.run, train_under_an_operator, name, wrapper, mode, tmp_path)
        try:
            wait_until(lambda: (tmp_path / "started").exists() or training.done())
            wait_until(lambda: len(listed(tmp_path / "checkpoints")) >= 2)
            # Each of these may meet a periodic checkpoint.
            psctl(cluster, "job", "reshard", name, "6")
            psctl(cluster, "job", "pause", name)
            psctl(cluster, "checkpoint", "create", name)
            psctl(cluster, "job", "resume", name)
        finally:
            (tmp_path / "hurry").touch()
        assert training.result() == [({400}, {1})] * 2
    for entry in listed(tmp_path / "checkpoints"):
        location = tmp_path / "checkpoints" / name / entry["checkpoint"]
        with cluster.open(name, checkpoint=location) as saved:
            model = Counter()
            saved.attach(model)
            assert saved.table("row").read(range(400)).sum() == model.total.weight[0]


def use_other_features(cluster, name, wrapper, location):
    """Uses a ready model with BatchNorm and its own loss, a scheduler, and a state dict."""
    torch.manual_seed(0)
    schema = {**CLICKS, "weight": "price"}
    module = downpour.models.DeepFM(schema, batch_norm=True)
    module.training_loss = lambda batch: loss_of(module, batch)
    model = wrap(module, wrapper)
    job = cluster.job(name, shards=4, checkpoints=location, consistency="sync")
    optimizer = job.optimizer(model, dense=torch.optim.AdamW(model.parameters(), lr=0.1))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
    optimizer.follow_progress(scheduler, samples_per_step=8)
    job.fit(model, clicks(19), schema, batch_size=4)
    assert optimizer.param_groups[-1]["lr"] == 0.025
    with torch.no_grad():
        for weight in optimizer.param_groups[-1]["params"]:
            weight.clamp_(-0.01, 0.01)
    state = copy.deepcopy(model.state_dict())
    before = job.table("item").read(range(10))
    job.fit(model, clicks(19), schema, batch_size=4, seed=1)
    states = [state if wrapper == "ddp" else None]
    dist.broadcast_object_list(states)
    names = [None if not job.is_chief else listed(location / "state-dicts")[-1]["checkpoint"]]
    dist.broadcast_object_list(names)
    if wrapper == "ddp":
        model.load_state_dict(states[0])
    else:
        job.restore(names[0], location / "state-dicts")
    assert (job.table("item").read(range(10)) == before).all()
    return max(weight.abs().max().item() for weight in dense_weights(model))


@pytest.mark.full
@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_writes_schedulers_and_restores(ranks, name, tmp_path, wrapper):
    assert ranks.run(use_other_features, name, wrapper, tmp_path) == pytest.approx([0.01] * 2)


def delete_during_a_step(cluster, name, mode):
    run = Counting(cluster, name, "ddp", consistency=mode)
    with run.job:
        run.step(torch.arange(4))
        run.optimizer.zero_grad()
        run.model(torch.arange(4)).backward()
        if run.job.is_chief:
            run.job.table("row").delete([1])
        dist.barrier()
        run.optimizer.step()
        run.counts(4)
        dist.barrier()
        return run.counts(4).tolist()


@pytest.mark.parametrize("mode", ["sync", "async"])
def test_no_rank_restores_a_deleted_row(ranks, name, mode):
    assert ranks.run(delete_during_a_step, name, mode) == [[4, 0, 4, 4]] * 2


def train_in_bfloat16(cluster, name):
    from torch.distributed.fsdp import MixedPrecisionPolicy

    torch.manual_seed(0)
    module = nn.Sequential(downpour.nn.Embedding("item", 4), nn.Linear(4, 4), nn.Linear(4, 1))
    model = wrap(module, "fsdp", mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    job = cluster.job(name, shards=4)
    optimizer = job.optimizer(model, dense=torch.optim.Adam(model.parameters(), lr=0.05))
    losses = []
    for items in job.prefetch([torch.arange(4)] * 20, lambda items: {"item": items}):
        optimizer.zero_grad()
        loss = (model(items)[:, 0].float() - items).square().mean()
        loss.backward()
        optimizer.clip_grad_norm_(1)
        optimizer.step()
        losses.append(loss.item())
    return losses[-1] / losses[0]


@pytest.mark.full
def test_mixed_precision_on_own_batches(ranks, name):
    assert max(ranks.run(train_in_bfloat16, name)) < 0.5


def write_after_training(cluster, name, location):
    _, model = scorers("ddp")
    job = cluster.job(name, shards=4)
    job.fit(model, clicks(8), CLICKS, batch_size=4, dense=torch.optim.RAdam)
    hidden = model.module.hidden
    for is_new in (False, True):
        flipped = hidden.bias.data.flip(0)
        if is_new:
            hidden.bias = nn.Parameter(flipped)
        else:
            hidden.bias.data = flipped
        if job.is_chief:
            job.save(location)
            with cluster.open(name) as opened:
                stored = downpour.convert(Scorer())
                opened.attach(stored)
            assert stored.hidden.bias.equal(flipped)


def test_permuted_and_assigned_weights_are_saved(ranks, name, tmp_path):
    ranks.run(write_after_training, name, tmp_path)


def store_after_a_warning(cluster, name, warned):
    run = Counting(cluster, name, "fsdp")
    run.step(torch.arange(2))
    with (
        mock.patch.object(_group_owner, "_SILENT_WAIT_S", 0),
        mock.patch.object(_group_owner._log, "warning", warned.write_text),
    ):
        if not run.job.is_chief:
            wait_until(warned.exists)
        run.job.close()


def test_rank_0_says_why_it_waits_for_shards(ranks, name, tmp_path):
    ranks.run(store_after_a_warning, name, tmp_path / "warned")
    assert "waits for the other ranks' shards" in (tmp_path / "warned").read_text()


def fit_numbers_and_text(cluster, name, wrapper):
    frame = pd.DataFrame(clicks(100))
    frame.loc[frame["item"] == 3, "price"] = None
    frame["title"] = frame["item"].astype(str)
    schema = CLICKS | {"passthrough": [{"column": "title"}]}
    model = downpour.models.DLRM(schema, hidden=[4])
    wrapped = wrap(model, wrapper)

    def loss(batch):
        assert batch.passthrough("title") == list(map(str, batch["item"].tolist()))
        assert batch.missing_numbers[:, 0].bool().equal(batch["item"] == 3)
        return loss_of(wrapped, batch)

    with cluster.job(name, shards=2) as job:
        job.optimizer(wrapped, dense=torch.optim.Adam(wrapped.parameters()))
        if wrapper == "fsdp":
            with pytest.raises(downpour.UsageError, match="quantiles of numbers"):
                model.numbers(next(iter(downpour.Dataset(frame, schema, shard=False))))
        job.fit(wrapped, frame, schema, batch_size=16, loss=loss)
    expected = downpour.nn.NumberEncoder(schema)
    expected.fit(frame[["price"]].to_numpy())
    torch.testing.assert_close(model.numbers.statistics, expected.statistics)


@pytest.mark.parametrize("wrapper", FSDP_FIRST)
def test_all_ranks_get_quantiles_flags_and_text(ranks, name, wrapper):
    ranks.run(fit_numbers_and_text, name, wrapper)
