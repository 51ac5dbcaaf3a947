"""`sync` gives the result of DistributedDataParallel: members, overflows and clipping."""

import copy
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import pytest
import torch
from support import Net, batches, difference, loss_of, psctl, twin
from torch import nn

import downpour
from downpour.optim import SGD, Adam

LOOPS = ["own", "prefetch"]
#: Gives a worker that does not wait enough time to show that. A correct run never depends on it.
HEAD_START = 0.2
SCHEMA = {"dim": 1, "key": [{"column": "key", "table": "t", "raw": True}]}


@pytest.fixture
def in_members(cluster, job):
    """Returns a function that runs `work(job)` in two threads, which are the members of rounds."""
    job.consistency = "sync"
    name = job.name
    job.close()

    def run(work, **options):
        def join(index):
            with cluster.job(name, worker=index, workers=2, fresh=False, **options) as own:
                return work(own)

        with ThreadPoolExecutor(2) as pool:
            return list(pool.map(join, range(2)))

    return run


def feed(job, loop, data):
    return data if loop == "own" else job.prefetch(data, lambda batch: {"t": batch[0]})


class Counter:
    """Rows to which a round adds the mean of what its members add."""

    def __init__(self, job, **options):
        self.table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant())
        self.optimizer = job.optimizer(self.table, SGD(1.0), **options)

    def add(self, keys, amount=1.0):
        (-amount * self.table(keys).sum()).backward()
        self.optimizer.step()


def rows(cluster, job, count=1):
    with cluster.open(job.name) as opened:
        return opened.table("t").read(range(count)).flatten().tolist()


@pytest.mark.parametrize("loop", LOOPS)
def test_late_start_and_evaluation_make_the_others_wait(cluster, job, in_members, loop):
    def work(own):
        counter = Counter(own)
        time.sleep(0 if own.is_chief else HEAD_START)
        for _ in range(2):
            for step, (keys,) in enumerate(feed(own, loop, [(torch.tensor([0]),)] * 3)):
                counter.add(keys)
                if own.is_chief and step == 1:
                    counter.table.eval()
                    time.sleep(HEAD_START)
                    counter.table.train()
            time.sleep(HEAD_START if own.is_chief else 0)

    # The second run finds the seats of the first.
    for run in (1, 2) if loop == "own" else (1,):
        in_members(work)
        assert rows(cluster, job) == [6 * run]


def test_next_pass_waits_for_a_member_with_more_batches(cluster, job, in_members):
    def work(own):
        counter = Counter(own)
        for first in (0, 3):
            data = [(torch.tensor([first + step]),) for step in range(1 if own.is_chief else 3)]
            for (keys,) in feed(own, "prefetch", data):
                counter.add(keys, 2.0 if own.is_chief else 4.0)

    in_members(work)
    assert rows(cluster, job, 6) == [3, 4, 4, 3, 4, 4]


def test_restarted_last_member_does_not_wait_for_finished_ones(cluster, job, in_members, caplog):
    def work(own):
        counter = Counter(own)
        counter.add(torch.tensor([0]))
        if not own.is_chief:
            counter.add(torch.tensor([0]))
            raise RuntimeError("the worker fails")

    with pytest.raises(RuntimeError, match="the worker fails"):
        in_members(work)
    with cluster.job(job.name, worker=1, workers=2, round_timeout=30) as own:
        Counter(own).add(torch.tensor([0]))
    assert rows(cluster, job) == [3]
    assert "do not wait for worker-0" in caplog.text

    def start_late(own):
        counter = Counter(own)
        time.sleep(HEAD_START if own.is_chief else 0)
        counter.add(torch.tensor([0]))

    in_members(start_late, round_timeout=30)
    assert rows(cluster, job) == [4]


@pytest.mark.parametrize("delay", [0, 0.05])
def test_members_begin_each_epoch_together(in_members, tmp_path, delay):
    size = 48
    pd.DataFrame({"key": range(size)}).to_parquet(tmp_path / "data.parquet", row_group_size=2)

    def work(own):
        counter = Counter(own)
        starts = {}
        for batch in own.loader(tmp_path, SCHEMA, 2, epochs=4, progress=False):
            starts.setdefault(own.progress // size, own.progress)
            time.sleep(0 if own.is_chief else delay)
            counter.add(batch.ids())
        return starts

    chief, other = in_members(work, round_timeout=30)
    assert len(chief.keys() & other.keys()) > 1
    assert all(start % size == 0 for start in [*chief.values(), *other.values()])


@pytest.mark.parametrize("loaders", [1, 2])
def test_barrier_takes_no_member_of_a_loader_away(cluster, job, in_members, loaders, tmp_path):
    """With one loader, the other member stands for one that takes a step after its loader."""
    data = tmp_path / "data.parquet"
    pd.DataFrame({"key": range(20_000)}).to_parquet(data, row_group_size=100)
    is_training = threading.Event()
    seen = [[], []]
    last = []

    def operate():
        try:
            assert is_training.wait(60)
            psctl(cluster, "checkpoint", "create", job.name, "--barrier", "--within", "30s")
            psctl(cluster, "job", "reshard", job.name, "3")
        finally:
            last.append(max(seen[0], default=0) + 8)

    def work(own):
        counter = Counter(own)
        if own.worker < loaders:
            loader = own.loader(data, SCHEMA, 1, shuffle=False, progress=False)
            keys = (batch.ids() for batch in loader)
        else:
            keys = itertools.repeat(torch.tensor([0]))
        for ids in keys:
            loss = counter.table(ids).sum()
            seen[own.worker].append(own.progress)
            if last and own.progress >= last[0]:
                break
            loss.backward()
            counter.optimizer.step()
            is_training.set()
            time.sleep(0.02 * own.worker)

    with ThreadPoolExecutor(1) as pool:
        operator = pool.submit(operate)
        in_members(work, checkpoints=tmp_path / "checkpoints", round_timeout=60)
        operator.result()
    assert seen[0] == seen[1] == list(range(0, last[0] + 1, 2))


def test_loader_waits_for_a_member_that_starts_late(cluster, job, in_members, tmp_path):
    pd.DataFrame({"key": range(32)}).to_parquet(tmp_path / "data.parquet", row_group_size=4)

    def work(own):
        counter = Counter(own)
        time.sleep(0 if own.is_chief else HEAD_START)
        trained = []
        for batch in own.loader(tmp_path, SCHEMA, 1, progress=False):
            counter.add(batch.ids())
            trained += batch.ids().flatten().tolist()
        return trained

    chief, other = in_members(work)
    assert sorted(chief + other) == list(range(32))
    assert rows(cluster, job, 32)[chief[0]] == 0.5


def test_rounds_go_on_without_a_member_that_gets_no_task(cluster, job, in_members):
    def work(own):
        counter = Counter(own)
        # So little data makes only one task.
        for batch in own.loader({"key": [0, 1, 2]}, SCHEMA, 1, progress=False):
            counter.add(batch.ids())

    in_members(work, round_timeout=30)
    assert rows(cluster, job, 3) == [1, 1, 1]


def test_reset_of_a_member_without_a_task_loses_no_counts(in_members):
    def work(own):
        model = nn.Sequential(downpour.nn.Embedding("t", 1))
        model.register_buffer("steps", torch.zeros(1))
        optimizer = own.optimizer(model, buffers={"steps": "sum"})
        for _ in range(2):
            model.steps.zero_()
            for batch in own.loader({"key": [0, 1, 2]}, SCHEMA, 1, progress=False):
                model(batch.ids()).sum().backward()
                model.steps += 1
                optimizer.step()
            ended.wait()
        own.refresh()
        return model.steps.item()

    ended = threading.Barrier(2, timeout=60)
    assert in_members(work, round_timeout=30) == [3, 3]


@pytest.mark.parametrize("loop", LOOPS)
def test_members_that_accumulate_differently_share_each_round(cluster, job, in_members, loop):
    def work(own):
        counter = Counter(own)
        group = own.worker + 1
        for index, (keys,) in enumerate(feed(own, loop, [(torch.tensor([0]),)] * 3 * group)):
            (-counter.table(keys).sum()).backward()
            if (index + 1) % group == 0:
                counter.optimizer.step()

    in_members(work)
    assert rows(cluster, job) == [3 * 1.5]


@pytest.mark.parametrize("has_joined", [False, True])
def test_member_that_never_comes_is_named(cluster, job, has_joined):
    job.consistency = "sync"
    if has_joined:
        Counter(job).table(torch.tensor([0]))
    workers = None if has_joined else 2
    with cluster.job(job.name, worker=1, workers=workers, round_timeout=0.2) as own:
        counter = Counter(own)
        with pytest.raises(downpour.ClusterTimeoutError, match=r"for worker-0\. .*round_timeout"):
            counter.add(torch.tensor([0]))


@pytest.mark.parametrize("loop", LOOPS)
def test_pause_barrier_and_reshard_keep_the_members(cluster, job, in_members, loop, tmp_path):
    is_training = threading.Event()
    last = []

    def operate():
        try:
            assert is_training.wait(60)
            psctl(cluster, "job", "pause", job.name, "--yes")
            psctl(cluster, "job", "resume", job.name, "--yes")
            psctl(cluster, "checkpoint", "create", job.name, "--barrier", "--within", "30s")
            psctl(cluster, "job", "reshard", job.name, "3")
        finally:
            last.append(max(fetched) + 2)

    def data():
        step = 0
        while not last or step < last[0]:
            fetched.append(step)
            yield (torch.tensor([0, 1, 2, 3]),)
            step += 1

    def work(own):
        counter = Counter(own)
        for (keys,) in feed(own, loop, data()):
            counter.add(keys, 2.0 if own.is_chief else 4.0)
            is_training.set()
            time.sleep(0.02 * own.worker)

    fetched = [0]
    with ThreadPoolExecutor(1) as pool:
        operator = pool.submit(operate)
        in_members(work, checkpoints=tmp_path)
        operator.result()
    assert rows(cluster, job, 4) == [3 * last[0]] * 4


@pytest.mark.cpu
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("scales", [False, True], ids=["skipping", "GradScaler"])
def test_clipping_and_overflow_follow_the_combined_batch(cluster, job, in_members, loop, scales):
    initial = Net()
    attached = threading.Barrier(2, timeout=60)
    overflow = 2

    def work(own):
        model = copy.deepcopy(initial)
        optimizer = own.optimizer(model, SGD(0.5), SGD(0.5), on_nonfinite="skip")
        reference = twin(own, model)
        attached.wait()
        scaler = torch.amp.GradScaler("cpu", init_scale=8.0, enabled=scales)
        norms = []
        for step, batch in enumerate(feed(own, loop, list(batches(5, own.worker)))):
            factor = torch.inf if (step, own.worker) == (overflow, 1) else 1.0
            optimizer.zero_grad()
            scaler.scale(loss_of(model, batch) * factor).backward()
            scaler.unscale_(optimizer)
            norms.append(optimizer.clip_grad_norm_(0.01))
            scaler.step(optimizer)
            scaler.update()
        assert scaler.get_scale() == (4.0 if scales else 1.0)

        plain = torch.optim.SGD(reference.parameters(), 0.5)
        for step, pair in enumerate(zip(batches(5, 0), batches(5, 1), strict=True)):
            if step == overflow:
                assert norms[step] == torch.inf
                continue
            plain.zero_grad()
            (sum(loss_of(reference, batch) for batch in pair) / 2).backward()
            norm = nn.utils.clip_grad_norm_(reference.parameters(), 0.01)
            torch.testing.assert_close(norms[step], norm)
            assert norm > 0.01
            plain.step()
        assert difference(own, model, reference) < 1e-6

    in_members(work)


def test_members_of_a_hybrid_round_clip_by_one_factor(cluster, job, in_members):
    def work(own):
        own.consistency = "hybrid"
        counter = Counter(own)
        has_changed.wait()
        amount = 6.0 if own.is_chief else 8.0
        (-amount * counter.table(torch.tensor([own.worker])).sum()).backward()
        norm = counter.optimizer.clip_grad_norm_(2.5)
        counter.optimizer.step()
        return norm.item()

    has_changed = threading.Barrier(2, timeout=60)
    assert in_members(work, round_timeout=30) == [5, 5]
    assert rows(cluster, job, 2) == pytest.approx([3, 4])


@pytest.mark.parametrize("mode", ["async", "sync"])
def test_adam_counts_the_steps_of_a_table_on_all_shards(cluster, job, mode, tmp_path):
    job.consistency = mode
    reference = nn.Embedding.from_pretrained(torch.zeros(8, 1), freeze=False, sparse=True)
    plain = torch.optim.SparseAdam(reference.parameters(), 0.1, eps=1e-12)

    def train(own, keys):
        table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant())
        optimizer = own.optimizer(table, Adam(0.1, eps=1e-12))
        data = [torch.tensor([key]) for key in keys]
        # The pipeline replays its own pushes, so the worker must count as the shards do.
        for ids in own.prefetch(data, lambda ids: {"t": ids}, pipeline_depth=3):
            for model, own_optimizer in [(table, optimizer), (reference, plain)]:
                own_optimizer.zero_grad()
                (model(ids) - 1).square().sum().backward()
                own_optimizer.step()
        trained = torch.from_numpy(own.table("t").read(range(8)))
        torch.testing.assert_close(trained, reference.weight.detach())

    train(job, [0, 1, 2, 2, 3, 3, 0])
    psctl(cluster, "job", "reshard", job.name, "7", "--to", str(tmp_path))
    train(job, [4, 4, 5, 1])
    name = f"{job.name}-warm"
    with cluster.job(name, shards=16, warm_start=job.name) as other:
        train(other, [6, 7, 7, 2])
    cluster.delete_job(name)


@pytest.mark.parametrize("mode", ["async", "sync", "hybrid"])
@pytest.mark.parametrize("dense", [SGD(0.5), torch.optim.RAdam], ids=["shared", "own"])
def test_one_worker_clips_as_pytorch_does(job, mode, dense):
    job.consistency = mode
    model = Net()
    optimizer = job.optimizer(model, SGD(0.5), dense)
    reference = twin(job, model)
    batch = next(batches(1))
    other = nn.Parameter(torch.ones(2))
    loss_of(reference, batch).backward()
    other.grad = torch.ones(2)
    expected = nn.utils.clip_grad_norm_([*reference.parameters(), other], 0.1)
    clipped = other.grad
    loss_of(model, batch).backward()
    other.grad = torch.ones(2)
    norm = optimizer.clip_grad_norm_(0.1, others=[other])
    torch.testing.assert_close(norm, expected, check_device=False)
    torch.testing.assert_close(other.grad, clipped)
    gradients = [own.mlp[0].weight.grad for own in (model, reference)]
    torch.testing.assert_close(*gradients, check_device=False)


def test_infinite_limit_gives_the_norm_without_clipping(job):
    counter = Counter(job)
    (-3 * counter.table(torch.tensor([0])).sum()).backward()
    assert counter.optimizer.clip_grad_norm_(float("inf")) == 3
    counter.optimizer.step()
    assert job.table("t").read([0]).item() == 3


@pytest.mark.parametrize("part", ["", "1"], ids=["all", "dense"])
def test_clipping_of_one_members_gradient_is_refused(in_members, part):
    def work(own):
        model = nn.Sequential(downpour.nn.Embedding("t", 1), nn.Linear(1, 1))
        optimizer = own.optimizer(model)
        model(torch.tensor([0])).sum().backward()
        nn.utils.clip_grad_norm_(model.get_submodule(part).parameters(), 1.0)
        with pytest.raises(downpour.UsageError, match=r"call optimizer\.clip_grad_norm_"):
            optimizer.step()
        optimizer.zero_grad()
        model(torch.tensor([0])).sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), float("inf"))
        optimizer.step()
        assert type(model[1].weight) is nn.Parameter
        return own.progress

    assert in_members(work) == [2, 2]


def test_trainer_clips_the_averaged_gradient_or_refuses(cluster, job, in_members, monkeypatch):
    monkeypatch.setattr(type(job.trainer_support), "is_distributed", True)

    def work(own):
        counter = Counter(own)
        support = own.trainer_support
        parameters = list(counter.table.parameters())
        (-(6 + 2 * own.worker) * counter.table(torch.tensor([own.worker])).sum()).backward()
        assert support.averages(parameters) and not support.averages([torch.zeros(1)])
        with pytest.raises(downpour.UsageError, match="clip by the norm instead"):
            support.check_value_clipping(parameters)
        for given, norm_type in [(parameters, 1), ([], 2)]:
            with pytest.raises(downpour.UsageError, match="L2 norm over all parameters"):
                support.clip_grad_norm_(given, 1.0, norm_type)
        assert support.clip_grad_norm_(parameters, 1.0) == 5
        counter.optimizer.step()

    in_members(work)
    assert rows(cluster, job, 2) == pytest.approx([0.6, 0.8])


def test_trainer_waits_for_a_member_with_more_steps(cluster, job, in_members, monkeypatch):
    barrier = threading.Barrier(2, timeout=60)
    monkeypatch.setattr("downpour._training.ranks._process_group.barrier", barrier.wait)
    monkeypatch.setattr(type(job.trainer_support), "is_distributed", True)

    def work(own):
        counter = Counter(own)
        for first in (0, 2):
            for step in range(1 if own.is_chief else 2):
                counter.add(torch.tensor([first + step]), 2.0 if own.is_chief else 4.0)
            own.trainer_support.synchronize()
            time.sleep(HEAD_START if own.is_chief else 0)

    in_members(work)
    assert rows(cluster, job, 4) == [3, 4, 3, 4]
