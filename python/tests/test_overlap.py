"""A lone worker computes the same bits whether or not its steps overlap."""

import itertools
import signal
import weakref
from collections.abc import Iterator
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from clusters import Cluster
from support import DIM, IDS, SCHEMA, Net, batches, loss_of, train, write_clicks

import downpour
from downpour import optim

STEPS = 30
BATCH = 8


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", STEPS * BATCH)


def fit(job, data, depth, rule, between=None):
    """Returns the loss of each step. `between(job, model, optimizer, step)` ends the step."""
    torch.manual_seed(0)
    model = Net(norm=True)
    optimizer = job.optimizer(model, rule, optim.Adam(0.01))
    # The servers already have optimizer state when the loader starts.
    train(model, optimizer)
    losses = []
    for step, batch in enumerate(job.loader(data, SCHEMA, BATCH, pipeline_depth=depth)):
        losses.append(loss_of(model, batch))
        losses[-1].backward()
        (between or plain)(job, model, optimizer, step)
    assert job.staleness == 0 or between is write_rows
    return [loss.item() for loss in losses]


def plain(job, model, optimizer, step):
    optimizer.step()
    optimizer.zero_grad()


def accumulate(job, model, optimizer, step):
    if step % 3 == 2:
        plain(job, model, optimizer, step)


def schedule(job, model, optimizer, step):
    for group in optimizer.param_groups:
        group["lr"] *= 0.9
        group["eps"] *= 1000 if step % 10 == 9 else 1
    plain(job, model, optimizer, step)


def sample_negatives(job, model, optimizer, step):
    model.bag(torch.randint(IDS, (4, 1))).square().sum().backward()
    plain(job, model, optimizer, step)


def write_rows(job, model, optimizer, step):
    plain(job, model, optimizer, step)
    if step % 7 == 6:
        job.table("t").write(np.arange(10), np.full((10, DIM), step / 100))


def freeze(job, model, optimizer, step):
    plain(job, model, optimizer, step)
    model.bag.requires_grad_(not 10 < step < 20)


@pytest.mark.parametrize(
    ("rule", "between"),
    [
        (optim.SGD(0.1), plain),
        (optim.RowwiseAdagrad(0.1), plain),
        (optim.AdamW(0.1), plain),
        (optim.Ftrl(0.1), plain),
        *[
            (optim.Adam(0.1), between)
            for between in (accumulate, schedule, sample_negatives, write_rows, freeze)
        ],
    ],
)
def test_overlap_changes_no_loss(cluster, job, clicks, rule, between):
    losses = []
    for depth in (1, 5, None):
        # With this many shards, a push leaves some out.
        with cluster.job(f"{job.name}-{depth}", shards=16) as own:
            losses.append(fit(own, clicks, depth, rule, between))
        cluster.delete_job(own.name)
    assert losses[0] == losses[1] == losses[2]


def test_overlap_changes_no_loss_across_a_failover(job, clicks, tmp_path):
    with Cluster(tmp_path, servers=2) as cluster:

        def restart_a_server(job, model, optimizer, step):
            plain(job, model, optimizer, step)
            if step == STEPS // 2:
                cluster.servers[0].kill()
                cluster.servers[0].start()

        replicated = cluster.job(shards=4, replicas=2)
        rule = optim.Adam(0.1)
        assert fit(replicated, clicks, 4, rule, restart_a_server) == fit(job, clicks, 1, rule)


def test_a_step_does_not_wait_for_the_previous_push(clicks, tmp_path):
    with Cluster(tmp_path) as cluster:
        job = cluster.job(timeout=20)
        model = Net()
        optimizer = job.optimizer(model)
        steps = iter(job.loader(clicks, SCHEMA, BATCH, pipeline_depth=3))
        first = next(steps)
        # The two pulls that began with the first one have ended by then.
        job.save(tmp_path / "checkpoints")
        cluster.servers[0].child.send_signal(signal.SIGSTOP)
        try:
            train(model, optimizer, itertools.chain([first], itertools.islice(steps, 2)))
        finally:
            cluster.servers[0].child.send_signal(signal.SIGCONT)


@pytest.mark.parametrize("mode", ["async", "ssp(1)", "sync"])
@pytest.mark.parametrize("count", [0, 1, 20])
def test_prefetch_yields_each_batch_once(job, mode, count):
    job.consistency = mode
    table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(table, optim.SGD(1.0))
    data = [torch.tensor([0, step + 1]) for step in range(count)]
    for step, keys in enumerate(job.prefetch(data, lambda keys: {"t": keys})):
        rows = table(keys)
        assert keys is data[step] and rows.tolist() == [[step], [0]]
        (-rows.sum()).backward()
        optimizer.step()
    assert job.table("t").read([0]).item() == count


def test_prefetch_can_be_left_and_checks_its_ids(job, clicks):
    model = Net()
    optimizer = job.optimizer(model)
    with pytest.raises(ValueError, match="the model's tables are"):
        list(job.prefetch([0], lambda batch: {"other": batch}))
    for data in (job.prefetch(batches(9), lambda batch: {}), job.loader(clicks, SCHEMA, BATCH)):
        train(model, optimizer, itertools.islice(data, 2))
        bias = model.mlp[0].bias.clone()
        job.refresh()
        assert model.mlp[0].bias.equal(bias)
        train(model, optimizer)


def test_prefetch_loses_no_batch_that_it_has_read_ahead(job):
    def stream():
        yield from range(8)
        raise OSError("the disk is gone")

    def prefetch(source):
        return job.prefetch(source, lambda key: {"t": [[key], [1, 2]]}, pipeline_depth=4)

    job.optimizer(Net())
    epochs = prefetch(range(3))
    assert [*epochs, *epochs] == [0, 1, 2] * 2
    source = stream()
    seen = []
    with pytest.raises(OSError, match="the disk is gone"):
        for _ in range(3):
            seen.extend(itertools.islice(prefetch(source), 3))
    assert seen == list(range(8))


@pytest.mark.filterwarnings("error")
def test_prefetch_keeps_what_it_has_read_from_each_iterator(job):
    job.optimizer(Net())
    tasks = [iter(range(10)), (row for row in range(10, 20))]
    seen = []
    for task in tasks * 4:
        seen += itertools.islice(job.prefetch(task, lambda row: {"t": [row]}), 3)
    assert sorted(seen) == list(range(20))


@pytest.mark.filterwarnings("error")
def test_prefetch_frees_an_iterator_that_the_program_has_discarded(job):
    job.optimizer(Net())
    rows = (row for row in range(10))
    reference = weakref.ref(rows)
    next(iter(job.prefetch(rows, lambda row: {"t": [row]})))
    del rows
    list(job.prefetch([1], lambda row: {"t": [row]}))
    assert reference() is None


def generated(holder):
    for row in holder.rows:
        yield row + 1


def taken_one_by_one(holder):
    for step in range(50):
        yield next(holder.rows) if isinstance(holder.rows, Iterator) else step


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(
    "wrap",
    [
        lambda holder: map(abs, holder.rows),
        lambda holder: (row for _, row in enumerate(holder.rows)),
        lambda holder: itertools.chain(holder.rows, [1]),
        generated,
        taken_one_by_one,
    ],
)
def test_prefetch_refuses_to_skip_what_a_wrapper_has_taken(job, wrap, is_shared):
    def first():
        return list(itertools.islice(job.prefetch(wrap(holder), lambda row: {"t": [row]}), 2))

    job.optimizer(Net())
    holder = SimpleNamespace(rows=iter(range(50)) if is_shared else range(50))
    rows = first()
    if is_shared:
        with pytest.raises(downpour.UsageError, match="keep the wrapper"):
            first()
    else:
        assert first() == rows


def test_the_loader_and_the_profiler_show_where_time_goes(job, clicks):
    model = Net()
    optimizer = job.optimizer(model)
    loader = job.loader(clicks, SCHEMA, STEPS)
    with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
        train(model, optimizer, loader)
    events = {event.key: event.count for event in profile.key_averages()}
    assert all(events[f"downpour::{name}"] >= BATCH for name in ("wait", "lookup", "push"))
    shares = {name: loader.timing[name] for name in ("reading", "waiting", "computing")}
    assert sum(shares.values()) == pytest.approx(1) and loader.timing["bottleneck"] in shares
