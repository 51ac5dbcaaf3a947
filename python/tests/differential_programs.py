"""The small training programs of `test_differential.py`, and the strategy that draws them.

A `Program` is only data. `differential_script.py` turns it into calls.
"""

import functools
from dataclasses import dataclass, field, fields, replace
from typing import Literal

from hypothesis import strategies as st

TABLES = ("user", "items", "tag")
LAYERS = ("hidden", "side", "head")
#: The model's buffers, with the merge rule of each.
BUFFERS = {"center": "last", "latest": "last", "total": "sum", "seen": "sum", "peak": "max"}

Options = dict[str, float | bool | str | tuple[float, float]]


class Brief:
    """Prints only the fields of a dataclass that differ from their defaults."""

    def __repr__(self) -> str:
        defaults = {own.name: own.default for own in fields(self)}
        given = [
            f"{name}={value!r}" for name, value in vars(self).items() if value != defaults[name]
        ]
        return f"{type(self).__name__}({', '.join(given)})"


@dataclass(frozen=True)
class Rule:
    """A class of `torch.optim` with its options, a schedule of the job, and a projection."""

    name: str
    options: Options
    schedule: Options = field(default_factory=dict)
    projection: Options = field(default_factory=dict)


@dataclass(frozen=True)
class Group:
    """A parameter group of whole modules."""

    modules: tuple[str, ...]
    options: Options


@dataclass(frozen=True)
class Scheduler:
    name: str
    #: With a value, the scheduler follows the job's progress. Otherwise the program steps it.
    samples_per_step: int | None = None
    cycles_momentum: bool = False


@dataclass(frozen=True)
class Pause:
    """Work besides training, which one worker does while the others go on."""

    work: Literal["predict", "evaluate", "refresh", "save"]
    worker: int = 0
    #: Whether it comes between the backward pass and the optimizer's step, and not after both.
    is_inside_step: bool = False


@dataclass(frozen=True, repr=False)
class Step(Brief):
    #: The number of batches whose gradients each worker accumulates.
    batches: int = 1
    #: What the program does besides one forward and one backward pass for each batch.
    style: Literal["plain", "trial", "discard", "halve", "tasks", "sources", "autograd"] = "plain"
    #: The worker whose gradients overflow, and the module that they come from.
    overflow: tuple[int, str] | None = None
    #: The workers that use the table "tag" and the layer "side".
    side_users: Literal["all", "chief", "none"] = "all"
    frozen: str | None = None
    #: The index of a parameter group, one of its options, and the value that the program assigns.
    assignment: tuple[int, str, float] | None = None
    #: Whether the program first sets its "sum" and "max" buffers to zero.
    resets_buffers: bool = False
    pause: Pause | None = None

    def uses_side(self, worker: int) -> bool:
        return self.side_users == "all" or (self.side_users == "chief" and worker == 0)


@dataclass(frozen=True, repr=False)
class Run(Brief):
    """One start of the program. Each later one resumes the job."""

    steps: tuple[Step, ...]
    workers: int = 1
    #: The number of steps by which the last worker has less data than the others.
    shortfall: int = 0
    #: Whether the cluster has lost the job, so that it is restored from its checkpoint.
    is_restored: bool = False
    #: Whether the program loads the state dicts of its optimizer, scheduler and scaler.
    loads_state: bool = False

    def steps_of(self, worker: int) -> tuple[Step, ...]:
        is_last = worker == self.workers - 1
        return self.steps[: len(self.steps) - self.shortfall * is_last]


@dataclass(frozen=True, repr=False)
class Program(Brief):
    runs: tuple[Run, ...]
    sparse: Rule
    dense: Rule
    #: The seed of the data and of the initial weights.
    seed: int = 0
    source: Literal["own", "prefetch", "loader", "fit"] = "own"
    consistency: Literal["async", "sync"] = "sync"
    shards: int = 1
    #: Who updates the dense weights.
    owner: Literal["servers", "workers"] = "servers"
    #: Whether the program limits the weights of a layer after each step, through `data`.
    clamps: bool = False
    groups: tuple[Group, ...] = ()
    scheduler: Scheduler | None = None
    #: The call that clips: the optimizer's method, or a function of `torch.nn.utils`.
    clipping: Literal["optimizer", "norm", "value"] | None = None
    zeroing: Literal["optimizer", "model", "in place"] = "optimizer"
    autocast: Literal["bfloat16", "float16"] | None = None
    scales_loss: bool = False
    has_weights: bool = False
    has_missing_labels: bool = False
    has_batch_norm: bool = False
    buffers: tuple[str, ...] = ()

    @property
    def follows_progress(self) -> bool:
        return self.scheduler is not None and self.scheduler.samples_per_step is not None

    @property
    def has_loader(self) -> bool:
        return self.source in ("loader", "fit")

    @property
    def has_one_worker(self) -> bool:
        return all(run.workers == 1 for run in self.runs)

    @property
    def shares_loader(self) -> bool:
        """Whether the job decides which workers have a batch for a round."""
        return self.has_loader and not self.has_one_worker


@functools.lru_cache(maxsize=None, typed=True)
def _one_of(*values):
    return st.sampled_from(values)


def _chance(draw, one_in: int) -> bool:
    """Returns true in one of so many draws. Hypothesis shrinks the result to false."""
    return draw(_one_of(*[False] * (one_in - 1), True))


_RATES = _one_of(0.1, 0.03, 0.3)
_DECAYS = _one_of(0.0, 0.1)
_LENGTHS = _one_of(2, 5, "10samples", "40samples")


def _schedule(draw) -> Options:
    schedule = {"warm_up": draw(_LENGTHS)} if _chance(draw, 2) else {}
    decay = draw(_one_of("cosine", "step", None))
    if decay == "cosine":
        schedule |= {"lr_schedule": decay, "lr_steps": draw(_LENGTHS), "lr_floor": 0.2}
    elif decay == "step":
        schedule |= {"lr_schedule": decay, "lr_steps": draw(_LENGTHS), "lr_factor": 0.7}
    return schedule


def _rule(draw, is_half: bool) -> Rule:
    # SGD is the most frequent, because an adaptive rule hides a gradient of the wrong scale.
    name = draw(_one_of("SGD", "SGD", "SGD", "Adagrad", "RMSprop", "Adam", "AdamW"))
    options = {"lr": draw(_RATES), "weight_decay": draw(_DECAYS)}
    if name != "SGD":
        # A small epsilon would turn the rounding of a half-precision gradient into a whole step.
        options["eps"] = 0.1 if is_half else draw(_one_of(0.1, 1e-3, 1e-8))
    if name in ("SGD", "RMSprop"):
        options["momentum"] = draw(_one_of(0.0, 0.5, 0.9))
    if name == "SGD" and options["momentum"]:
        options["nesterov"] = _chance(draw, 2)
    if name == "RMSprop":
        options["alpha"] = 0.5
    if name == "Adagrad":
        options["initial_accumulator_value"] = draw(_one_of(0.0, 0.1))
    if name in ("Adam", "AdamW"):
        options["betas"] = draw(_one_of((0.9, 0.999), (0.5, 0.8)))
    return Rule(name, options, _schedule(draw) if _chance(draw, 4) else {})


def _groups(draw) -> tuple[Group, ...]:
    modules = [*TABLES, *LAYERS]
    groups = []
    for _ in range(draw(_one_of(0, 1, 2))):
        size = draw(_one_of(1, 2, 3))
        members = tuple(modules.pop(draw(st.integers(0, len(modules) - 1))) for _ in range(size))
        options = {"lr": draw(_RATES)}
        if _chance(draw, 2):
            options["weight_decay"] = draw(_DECAYS)
        groups.append(Group(members, options))
    return tuple(groups)


def _owned_by_workers(draw, program: Program) -> Program:
    """A worker's optimizer may be of any class, but has no tables and no schedule of the job."""
    name = program.dense.name
    if name == "Adam":
        name = draw(_one_of("Adam", "Adamax", "NAdam", "RAdam"))
    groups = [
        Group(modules, group.options)
        for kind in (TABLES, LAYERS)
        for group in program.groups
        if (modules := tuple(module for module in group.modules if module in kind))
    ]
    return replace(
        program,
        owner="workers",
        dense=Rule(name, program.dense.options),
        groups=tuple(groups),
        clamps=program.source != "fit" and _chance(draw, 2),
    )


def _scheduler(draw, program: Program) -> Scheduler:
    names = ["cosine", "one cycle", "step", "exponential", "lambda", "cyclic", "sequential"]
    must_follow = program.shares_loader or program.source == "fit"
    if must_follow or _chance(draw, 2):
        scheduler = Scheduler(draw(_one_of(*names)), samples_per_step=draw(_one_of(4, 10)))
    else:
        scheduler = Scheduler(draw(_one_of(*names, "plateau")))
    options = program.sparse.options.keys() & program.dense.options.keys()
    if scheduler.name in ("one cycle", "cyclic") and options & {"momentum", "betas"}:
        return replace(scheduler, cycles_momentum=not _chance(draw, 4))
    return scheduler


def _step(draw, program: Program, workers: int, is_final: bool) -> Step:
    """`is_final` says whether some worker has no step after this one."""
    any_worker = _one_of(*range(workers))
    step = Step(batches=draw(_one_of(1, 1, 2, 3)))
    if _chance(draw, 5):
        step = replace(step, style=draw(_one_of("trial", "discard", "halve", "tasks")))
    elif _chance(draw, 70):
        # Downpour may refuse these.
        step = replace(step, style=draw(_one_of("sources", "autograd")))
    if step.style in ("tasks", "autograd"):
        step = replace(step, batches=1)
    elif step.style in ("discard", "sources"):
        step = replace(step, batches=2)
    if _chance(draw, 4):
        step = replace(step, side_users=draw(_one_of("chief", "none")))
    if _chance(draw, 10):
        step = replace(step, frozen=draw(_one_of("items", "hidden")))
    if _chance(draw, 6):
        option = "weight_decay" if program.follows_progress or _chance(draw, 2) else "lr"
        value = draw(_one_of(0.0, 0.05, 0.2))
        step = replace(step, assignment=(draw(_one_of(0, 1, 2, 3)), option, value))
    if program.buffers and _chance(draw, 8):
        step = replace(step, resets_buffers=True)
    if _chance(draw, 4):
        work = draw(_one_of("predict", "predict", "predict", "evaluate", "refresh", "save"))
        is_inside_step = work == "predict" and _chance(draw, 3)
        step = replace(step, pause=Pause(work, draw(any_worker), is_inside_step))
    # A resumed loader would yield the batches of a skipped last step again.
    must_push = is_final and program.has_loader and len(program.runs) > 1
    if not must_push and _chance(draw, 6):
        step = replace(step, overflow=(draw(any_worker), draw(_one_of("user", "head"))))
    return step


def _run(draw, program: Program, workers: int) -> Run:
    count = draw(_one_of(3, 2, 4, 5) if len(program.runs) == 1 else _one_of(2, 1, 3))
    shortfall = 0
    if program.shares_loader or program.source == "fit":
        steps = [Step()] * count
    else:
        if workers > 1 and _chance(draw, 4):
            shortfall = draw(_one_of(*range(count)))
        final = (count - 1, count - 1 - shortfall)
        steps = [_step(draw, program, workers, index in final) for index in range(count)]
    return Run(tuple(steps), workers, shortfall, _chance(draw, 2), _chance(draw, 2))


@st.composite
def programs(draw, workers=(1, 1, 2, 3), sources=("own", "own", "prefetch", "loader", "fit")):
    """Draws a program whose result does not depend on the timing of its workers."""
    counts = [draw(_one_of(*workers)) for _ in range(draw(_one_of(1, 1, 2)))]
    source = draw(_one_of(*sources))
    is_half = source != "fit" and _chance(draw, 6)
    sparse = _rule(draw, is_half)
    program = Program(
        runs=tuple(Run((), count) for count in counts),
        sparse=sparse,
        dense=_rule(draw, is_half) if _chance(draw, 2) else sparse,
        seed=draw(st.integers(0, 2**20)),
        source=source,
        consistency="sync" if max(counts) > 1 or _chance(draw, 3) else "async",
        shards=draw(_one_of(1, 2, 5)),
        groups=_groups(draw),
        autocast=draw(_one_of("bfloat16", "float16")) if is_half else None,
        has_weights=_chance(draw, 2),
        has_missing_labels=_chance(draw, 2),
        has_batch_norm=_chance(draw, 3),
    )
    if program.has_one_worker and _chance(draw, 2):
        program = _owned_by_workers(draw, program)
    if _chance(draw, 2):
        program = replace(program, buffers=tuple(name for name in BUFFERS if _chance(draw, 2)))
    if source != "fit":
        # The functions of `torch.nn.utils` see only one worker's gradients.
        calls = ("optimizer", "norm", "value") if program.has_one_worker else ("optimizer",)
        program = replace(
            program,
            clipping=draw(_one_of(*calls)) if _chance(draw, 3) else None,
            zeroing=draw(_one_of("optimizer", "optimizer", "model", "in place")),
            scales_loss=not program.shares_loader and _chance(draw, 3),
        )
    if _chance(draw, 2):
        program = replace(program, scheduler=_scheduler(draw, program))
    if _chance(draw, 4):
        projection = {
            draw(_one_of("max_norm", "fixed_norm")): 0.7,
            "norm_type": draw(_one_of(2, 1)),
        }
        program = replace(program, sparse=replace(program.sparse, projection=projection))
    return replace(program, runs=tuple(_run(draw, program, count) for count in counts))
