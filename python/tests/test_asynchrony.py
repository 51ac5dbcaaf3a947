"""The ramp, the correction of stale gradients, and what a worker reports of them."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import pytest
import torch
from clusters import JOB, KEYS, Cluster, Counter, Follower, counts, export, push_late, wait_until

import downpour

SCHEMA = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
#: With a constant gradient, each plain step of this rule is 1.
SIGN = downpour.optim.Adam(lr=1.0, betas=(0.0, 0.0))


class Gauge:
    """Records how many threads compute at once."""

    def __init__(self):
        self.lock = threading.Lock()
        self.current = 0
        self.history = []

    def compute(self):
        with self.lock:
            self.current += 1
            self.history.append(self.current)
        time.sleep(0.05)
        with self.lock:
            self.current -= 1


@pytest.fixture
def in_workers(cluster, job):
    """Returns a function that runs `work(job)` in that many threads, each with its own session."""

    def run(count, work):
        def join(index):
            with cluster.job(job.name, worker=index + 1) as own:
                return work(own)

        with ThreadPoolExecutor(count) as pool:
            return list(pool.map(join, range(count)))

    return run


@pytest.mark.parametrize(
    ("mode", "loop"),
    [
        *[(mode, loop) for mode in ["async", "ssp(1)", "sync"] for loop in ["loader", "own"]],
        ("async", "accumulating"),
        ("async", "pipelined"),
        ("async", "pipelined and accumulating"),
        ("hybrid", "loader"),
    ],
)
def test_ramp_limits_the_steps_in_flight(job, in_workers, tmp_path, mode, loop):
    workers = 8
    steps = 48
    pd.DataFrame({"key": range(steps)}).to_parquet(tmp_path / "data.parquet")
    job.consistency = mode
    gauge = Gauge()
    ready = threading.Barrier(workers, timeout=60)

    def work(own):
        model = Counter(own)
        batches = torch.arange(steps)[own.worker - 1 :: workers, None]
        if loop != "own":
            depth = 3 if "pipelined" in loop else 1
            loader = own.loader(tmp_path, SCHEMA, 1, pipeline_depth=depth, progress=False)
            batches = (batch.ids() for batch in loader)
        ready.wait()
        is_pending = False
        for keys in batches:
            (model.unused.sum() - model.table(keys).sum()).backward()
            gauge.compute()
            is_pending = "accumulating" in loop and not is_pending
            if not is_pending:
                model.optimizer.step()
        if is_pending:
            model.optimizer.step()

    in_workers(workers, work)
    assert len(gauge.history) == steps
    if mode != "sync":
        assert counts(job, range(steps)) == [1] * steps
    if mode not in ("sync", "hybrid"):
        # Three slots, and the first two workers until they learn of the others.
        assert max(gauge.history) <= 5


def test_ramp_survives_a_failover(tmp_path):
    flags = ["--session-timeout-ms=20000"]
    with Cluster(tmp_path, servers=3, coordinator_flags=flags) as cluster:
        jobs = [cluster.job(worker=index, replicas=3, shards=1) for index in range(6)]
        victims = cluster.servers[:2]

        def work(own):
            model = Counter(own)
            for step in range(10):
                model.push()
                if own.worker == 0 and step in (3, 6):
                    server = victims.pop()
                    server.kill()
                    server.start()
            own.refresh()

        with ThreadPoolExecutor(len(jobs)) as pool:
            list(pool.map(work, jobs))
        assert set(counts(cluster.connection.open(JOB))) == {60}


@pytest.mark.parametrize("mode", ["async", "ssp(100)"])
def test_stale_rows_take_shorter_steps_and_the_job_warns(cluster, job, mode):
    def attach(own):
        table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
        return table, own.optimizer(table, sparse=SIGN)

    job.consistency = mode
    key = torch.tensor([7])
    with cluster.job(job.name, worker=1) as other:
        slow_table, slow = attach(job)
        fast_table, fast = attach(other)
        for _ in range(8):
            before = slow_table(key)
            (-before).sum().backward()
            for _ in range(13):
                (-fast_table(key)).sum().backward()
                fast.step()
            slow.step()
        # Every sample uses the row, and it has gone 13 since the pull.
        rate = 14**0.5 / (1 + 2 * 13)
        expected = before.item() + 13 + rate / (1 + 13 / rate)
        assert slow_table(key).item() == pytest.approx(expected, abs=1e-4)
        assert (job.staleness, other.staleness) == (13, 0)
        assert ["staleness is high" in text for text in job.warnings + other.warnings] == [True]


def test_job_warns_of_staleness_once(cluster, job):
    fast = Counter(job)
    warnings = []
    for worker in (1, 2):
        with cluster.job(job.name, worker=worker, staleness_correction=False) as own:
            push_late(Counter(own), fast, times=8, missed=5)
            warnings.append(sum("staleness is high" in text for text in own.warnings))
    assert warnings == [1, 0]


def test_one_switch_turns_the_correction_off(cluster, job):
    with cluster.job(job.name, worker=1, staleness_correction=False) as own:
        push_late(Counter(own, rule=SIGN), Counter(job, rule=SIGN))
    assert counts(job) == pytest.approx([16] * len(KEYS))


@pytest.mark.parametrize(("rule", "momentum"), [(SIGN, 1 / 32), (downpour.optim.SGD(lr=0.1), 0.5)])
def test_norm_statistics_follow_averaged_weights(cluster, job, rule, momentum):
    def attach(own):
        norm = torch.nn.BatchNorm1d(1, momentum=0.5)
        norm.num_batches_tracked = None
        norm.total = torch.nn.Buffer(torch.zeros(1))
        return norm, own.optimizer(norm, dense=rule, buffers={"total": "sum"})

    signs = itertools.cycle([1, -1, -1])

    def forward(norm, value):
        norm(torch.full([2, 1], value)).sum().mul(next(signs)).backward()
        norm.total += value

    with cluster.job(job.name, worker=1) as other:
        slow_norm, slow = attach(job)
        fast_norm, fast = attach(other)
        for step in range(30):
            # Only a buffer that changes is pushed.
            forward(slow_norm, 1.0 if step == 29 else 1e-6)
            for index in range(3):
                forward(fast_norm, (2 + index) * 1e-6)
                fast.step()
            slow.step()
    job.refresh()
    assert slow_norm.running_mean.item() == pytest.approx(momentum, abs=1e-3)
    assert slow_norm.total.item() == pytest.approx(1, abs=1e-3)


@pytest.mark.parametrize(
    ("corrects", "has_turned", "expected"),
    [(True, True, 4**-1.25), (True, False, 1), (False, True, 1)],
)
def test_stale_matrix_learns_common_input_slowly(cluster, job, corrects, has_turned, expected):
    # The large epsilon makes a plain step equal to the gradient.
    rule = downpour.optim.Adam(lr=1e6, betas=(0.0, 0.0), eps=1e6)
    inputs = torch.arange(8.0)
    with cluster.job(job.name, worker=1, staleness_correction=corrects) as own:
        fast_layer = torch.nn.Linear(8, 1, bias=False)
        fast = job.optimizer(fast_layer, dense=rule)
        slow_layer = torch.nn.Linear(8, 1, bias=False)
        slow = own.optimizer(slow_layer, dense=rule)
        for index in range(16):
            before = slow_layer.weight.detach().clone()
            slow_layer(-inputs if has_turned and index == 0 else inputs).backward()
            for _ in range(3):
                fast_layer(0 * inputs).backward()
                fast.step()
            slow.step()
            slow.zero_grad()
        [step] = (before - slow_layer.weight).tolist()
    assert step == pytest.approx((expected * inputs).tolist(), rel=1e-3)


def take_turns(counters, loss_of, turns):
    """Trains with two workers, each of whose steps misses one of the other."""
    for turn in range(turns):
        counter = counters[turn % 2]
        if turn >= 2:
            counter.optimizer.step()
        counter.optimizer.zero_grad()
        loss_of(counter(torch.tensor([7])) + counter.unused).sum().backward()


def counter_with(job, rule):
    """Returns a counter whose row and dense weight both have this rule."""
    counter = Counter(job, dim=1, rule=rule)
    counter.optimizer = job.optimizer(counter, sparse=rule, dense=rule)
    return counter


@pytest.mark.parametrize(
    "rule",
    [
        downpour.optim.SGD(lr=0.2, momentum=0.9),
        downpour.optim.SGD(lr=0.2, momentum=0.9, nesterov=True),
        # The large epsilon makes the rate that of the other rules.
        downpour.optim.RMSprop(lr=2e5, eps=1e6, momentum=0.9),
    ],
    ids=["heavy ball", "nesterov", "rmsprop"],
)
@pytest.mark.parametrize("corrects", [True, False])
def test_stale_momentum_converges_only_if_corrected(cluster, job, rule, corrects):
    options = {"shards": 1, "staleness_correction": corrects}
    with (
        cluster.job(f"{job.name}-pair", worker=0, **options) as first,
        cluster.job(f"{job.name}-pair", worker=1, **options) as second,
    ):
        counters = [counter_with(own, rule) for own in (first, second)]
        take_turns(counters, lambda score: (score - 1).square() / 2, turns=60)
        score = counters[0](torch.tensor([7])) + counters[0].unused
    error = abs(score.item() - 1)
    assert error < 0.01 if corrects else error > 1


def test_model_of_the_job_has_learned_from_the_last_steps(cluster, job):
    rule = downpour.optim.SGD(lr=1.0, momentum=0.1)
    with cluster.job(job.name, worker=1) as other:
        counters = [counter_with(own, rule) for own in (job, other)]
        take_turns(counters, torch.neg, turns=60)
    model = counters[0]
    model.optimizer.step()
    latest = [model(torch.tensor([7])).item(), model.unused.item()]
    stored = [model.eval()(torch.tensor([7])).item(), model.unused.item()]
    # A plain average would lag by 16 of the 59 steps.
    assert stored == pytest.approx(latest, rel=4 / 59)
    assert stored[1] < latest[1]


def test_own_assignments_are_not_steps_of_others(cluster, job):
    with cluster.job(f"{job.name}-alone", shards=1) as own:
        counter = Counter(own, rule=SIGN)
        for _ in range(6):
            (-counter(torch.as_tensor(KEYS))).sum().backward()
            for key in range(1000, 1003):
                own.table("t").write([key], [[0.0, 0.0]])
            counter.optimizer.step()
        assert counts(own) == pytest.approx([6] * len(KEYS))


def test_every_reader_gets_the_same_average(tmp_path):
    keys = torch.as_tensor(KEYS)
    saved = tmp_path / "saved"
    with Cluster(tmp_path, servers=2) as cluster:
        job = cluster.job(saved, replicas=2)
        model = Counter(job, rule=SIGN)
        with cluster.connection.job(JOB, worker=1) as other:
            push_late(model, Counter(other, rule=SIGN))
        latest_weight = model.unused.item()
        latest = model(keys).tolist()
        average = counts(job)
        assert all(mean < last for mean, last in zip(average, latest, strict=True))
        assert model.eval()(keys).tolist() == average
        assert model.unused.item() > latest_weight
        model.train()(keys)
        assert model.unused.item() == latest_weight
        model.eval()

        export(job, tmp_path / "model")
        scores = downpour.load(tmp_path / "model").predict(pd.DataFrame({"key": KEYS}))
        assert scores.iloc[:, 0].tolist() == average
        follower = Follower(tmp_path, saved)
        try:
            wait_until(follower.counts)
            assert follower.counts() == pytest.approx(average)
        finally:
            follower.kill()
        with cluster.connection.job("warm", warm_start=saved / JOB, replicas=1) as warm:
            assert Counter(warm, rule=SIGN).unused.item() == model.unused.item()
            assert counts(warm) == average

        cluster.servers[0].kill()
        job.refresh()
        assert counts(job) == average
        assert model.train()(keys).tolist() == latest
