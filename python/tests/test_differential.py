"""Trains generated programs with Downpour and with plain PyTorch, and compares the results.

One worker must equal PyTorch, and several synchronous ones `DistributedDataParallel`. The only
other outcome allowed is a `UsageError`. `DIFFERENTIAL_PROGRAMS` sets the length of the full run.
"""

import copy
import itertools
import os
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from differential_programs import Pause, Program, Rule, Run, Scheduler, Step, programs
from differential_reference import Reference, buffers_of
from differential_script import Results, own_turns
from differential_workers import Training, initial_rows
from hypothesis import HealthCheck, Phase, given, note, settings
from torch.nn.parallel import DistributedDataParallel

import downpour

pytestmark = [
    # Schedulers warn about a step that was skipped, and about one that catches up with the job.
    pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step"),
    pytest.mark.filterwarnings("error:the rows of"),
]

TOLERANCE = 1e-5


def differences(actual: Results, expected: Results) -> dict[str, float]:
    gaps = {name: (actual[name].double() - expected[name]).abs().max() for name in actual}
    return {name: gap.nan_to_num(nan=torch.inf).item() for name, gap in gaps.items()}


def check_drawn(check: Callable[[Program], None], strategy, count: int, is_random: bool) -> None:
    """Checks `count` programs, and shrinks the first one that fails."""
    seeds = set()
    has_failed = False

    @settings(
        max_examples=10 * count,
        derandomize=not is_random,
        phases=[Phase.generate, Phase.shrink],
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        report_multiple_bugs=False,
    )
    @given(strategy)
    def check_if_new(program):
        nonlocal has_failed
        # Hypothesis follows each new program with several near copies, which keep its seed.
        if has_failed or (program.seed not in seeds and len(seeds) < count):
            seeds.add(program.seed)
            try:
                check(program)
            except Exception:
                has_failed = True
                note(repr(program))
                raise

    check_if_new()
    assert len(seeds) == count


class Comparison:
    """Trains programs on both sides, and counts how well they agree."""

    def __init__(self, cluster: downpour.Cluster, directory: Path) -> None:
        self.cluster = cluster
        self.directory = directory
        self.rows = initial_rows(cluster)
        self.verdicts = Counter()

    def check(self, program: Program) -> None:
        self.verdicts[self.verdict(program)] += 1

    def verdict(self, program: Program) -> str:
        """Fails unless both sides agree, or Downpour refuses the program."""
        try:
            outcome = Training(program, self.cluster, self.directory).run()
        except downpour.UsageError:
            return "refused"
        expected = Reference(program, self.rows).train(outcome.rounds)
        assert outcome.results.keys() <= expected.keys()
        if not program.has_one_worker:
            # Each worker counts its own batches, and the last writer wins.
            outcome.results.pop("norm.num_batches_tracked", None)
        gaps = differences(outcome.results, expected)
        if max(gaps.values()) <= TOLERANCE:
            return "equal"
        if program.autocast:
            verdict = "within half precision"
            tolerance = torch.finfo(getattr(torch, program.autocast)).eps
        else:
            verdict = "within the reference's rounding"
            precise = Reference(program, self.rows, torch.float64).train(outcome.rounds)
            tolerance = max(10 * max(differences(expected, precise).values()), TOLERANCE)
        wrong = {name: gap for name, gap in gaps.items() if gap > tolerance}
        assert not wrong, f"{wrong} exceed the tolerance of {tolerance:.1e}"
        return verdict


def test_some_programs_equal_pytorch(cluster, tmp_path):
    comparison = Comparison(cluster, tmp_path)
    check_drawn(comparison.check, programs(), 20, is_random=False)
    assert comparison.verdicts["refused"] <= 5


@pytest.mark.parametrize(
    ("source", "workers", "step"),
    [
        ("prefetch", 1, Step(batches=2, style="discard")),
        ("own", 1, Step(overflow=(0, "head"))),
        ("own", 2, Step(overflow=(1, "head"))),
    ],
    ids=["discarded batch", "last step overflows", "one member overflows"],
)
def test_buffers_outlast_a_step_without_a_push(cluster, tmp_path, source, workers, step):
    rule = Rule("SGD", {"lr": 0.1})
    steps = (Step(), step) if workers == 1 else (step, Step())
    program = Program(
        runs=(Run(steps, workers),),
        sparse=rule,
        dense=rule,
        source=source,
        scales_loss=True,
        has_batch_norm=True,
        buffers=("seen",),
    )
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


@pytest.mark.parametrize(
    ("source", "scales_loss", "steps"),
    [
        ("own", False, (Step(style="trial"), Step(style="trial"))),
        ("prefetch", False, (Step(pause=Pause("predict", 1)), Step(resets_buffers=True))),
        ("own", True, (Step(overflow=(0, "head"), pause=Pause("save")), Step())),
        ("prefetch", True, (Step(), Step(overflow=(1, "head"), resets_buffers=True))),
        ("own", False, (Step(), Step(overflow=(1, "head")))),
        ("prefetch", True, (Step(overflow=(1, "head"), pause=Pause("predict", 1)), Step())),
    ],
    ids=[
        "trial",
        "reset",
        "overflow before a save",
        "last step overflows",
        "rejected step",
        "overflow before a prediction",
    ],
)
def test_buffers_do_not_depend_on_the_speed_of_members(
    cluster, tmp_path, source, scales_loss, steps
):
    rule = Rule("SGD", {"lr": 0.1})
    program = Program(
        runs=(Run(steps, workers=2),),
        sparse=rule,
        dense=rule,
        source=source,
        clipping="optimizer",
        scales_loss=scales_loss,
        has_batch_norm=True,
        buffers=("center", "seen", "peak"),
    )
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


@pytest.mark.parametrize("consistency", ["async", "sync"])
def test_a_skipped_step_follows_a_pass_without_gradients(cluster, tmp_path, consistency):
    rule = Rule("SGD", {"lr": 0.1})
    runs = (Run((Step(), Step(style="trial", overflow=(0, "user")), Step())),)
    program = Program(runs, rule, rule, consistency=consistency, has_batch_norm=True)
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


def test_rounds_wait_until_a_member_has_left_its_loop(cluster, tmp_path):
    rule = Rule("SGD", {"lr": 0.1})
    steps = (Step(pause=Pause("predict", 1)), Step(), Step())
    program = Program((Run(steps, workers=2, shortfall=2),), rule, rule, source="prefetch")
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


def test_a_run_whose_only_step_overflows_is_saved(cluster, tmp_path):
    rule = Rule("SGD", {"lr": 0.1})
    runs = (Run((Step(overflow=(0, "head")),), workers=2), Run((Step(),), is_restored=True))
    program = Program(runs, rule, rule, scales_loss=True, has_batch_norm=True, buffers=("seen",))
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


def test_rounds_do_not_make_a_lone_owner_stale(cluster, tmp_path):
    rule = Rule("SGD", {"lr": 0.1, "momentum": 0.9})
    runs = (Run((Step(),) * 3),)
    program = Program(runs, rule, rule, shards=2, owner="workers", clamps=True, has_weights=True)
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


def test_a_restart_keeps_the_momentum_that_a_scheduler_sets(cluster, tmp_path):
    rule = Rule("SGD", {"lr": 0.1, "momentum": 0.0})
    scheduler = Scheduler("one cycle", samples_per_step=10, cycles_momentum=True)
    program = Program((Run((Step(),)),) * 2, rule, rule, scheduler=scheduler, has_weights=True)
    assert Comparison(cluster, tmp_path).verdict(program) == "equal"


@pytest.mark.full
@pytest.mark.timeout(0)
def test_many_programs_equal_pytorch(cluster, tmp_path):
    count = int(os.environ.get("DIFFERENTIAL_PROGRAMS", 1000))
    comparison = Comparison(cluster, tmp_path)
    check_drawn(comparison.check, programs(), count, is_random=True)
    print(dict(comparison.verdicts))
    assert comparison.verdicts["refused"] <= count / 10


def gloo_group(store: dist.Store, rank: int, size: int) -> dist.ProcessGroup:
    """Joins a group on loopback. `init_process_group` would allow only one rank per process."""
    options = dist.ProcessGroupGloo._Options()
    options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
    options._timeout = timedelta(seconds=60)
    backend = dist.ProcessGroupGloo(store, rank, size, options)
    group = dist.ProcessGroup(store, rank, size)
    group._register_backend(torch.device("cpu"), dist.ProcessGroup.BackendType.GLOO, backend)
    group._set_default_backend(dist.ProcessGroup.BackendType.GLOO)
    return group


class DistributedReference(Reference):
    """Takes each round's gradients from `DistributedDataParallel`, with one thread per rank."""

    def average_gradients(self, script, step, turns):
        store = dist.HashStore()

        def compute(rank, turn):
            own = copy.copy(script)
            own.model = model = copy.deepcopy(self.model)
            for theirs, ours in zip(model.parameters(), self.model.parameters(), strict=True):
                theirs.grad = copy.deepcopy(ours.grad)
            own.job = copy.copy(self.job)
            own.job.worker = turn.worker
            # This optimizer only zeroes gradients.
            own.optimizer = torch.optim.SGD(model.parameters())
            own.forward = DistributedDataParallel(
                model,
                process_group=gloo_group(store, rank, len(turns)),
                broadcast_buffers=False,
                find_unused_parameters=True,
            )
            results = own.compute(step, turn.worker, self.batches(turn))
            self.unmerged[turn.worker] = buffers_of(model)
            return own, results

        # A scaler makes its state at its first use, and the copies must share that.
        script.scaler.scale(torch.ones(()))
        with ThreadPoolExecutor(len(turns)) as pool:
            ranks = list(pool.map(compute, itertools.count(), turns))
        last = ranks[-1][0].model
        for ours, theirs in zip(self.model.parameters(), last.parameters(), strict=True):
            ours.grad = theirs.grad
        return [results for _, results in ranks]


@pytest.mark.parametrize("count", [6, pytest.param(100, marks=pytest.mark.full)])
def test_the_reference_equals_distributed_data_parallel(count):
    def check(program):
        rounds = []
        for number, run in enumerate(program.runs):
            workers = [own_turns(program, number, worker) for worker in range(run.workers)]
            rounds.append([list(filter(None, turns)) for turns in itertools.zip_longest(*workers)])
        expected = DistributedReference(program, {}, torch.float64).train(rounds)
        actual = Reference(program, {}, torch.float64).train(rounds)
        assert max(differences(actual, expected).values()) < 1e-7

    def is_supported(program):
        return all(step.style != "autograd" for run in program.runs for step in run.steps)

    strategy = programs(workers=(2, 3), sources=("own",)).filter(is_supported)
    check_drawn(check, strategy, count, is_random=False)
