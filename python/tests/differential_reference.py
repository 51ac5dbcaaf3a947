"""Trains a `Program` in plain PyTorch. This module imports nothing of Downpour.

One model computes the gradients of each worker in turn, and their mean takes one step of
`torch.optim`. The reference departs from PyTorch only where Downpour's documentation does: it
updates only the rows that a step used, and has the job's divisor, progress and merge rules.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import astuple, dataclass, replace

import torch
from differential_programs import BUFFERS, TABLES, Options, Program, Rule, Run, Step
from differential_script import HELD_OUT, Batch, Model, Results, Script, Turn, groups_of, lookups
from torch import Tensor, nn

#: For each run, the turns of each of its rounds.
Rounds = Sequence[Sequence[Sequence[Turn]]]


@dataclass(frozen=True)
class Totals:
    """What a job has trained, or what a worker has yet to report."""

    steps: int = 0
    samples: int = 0
    weight: float = 0.0
    weighted_samples: int = 0

    @staticmethod
    def of_weights(weights: Tensor) -> "Totals":
        return Totals(weight=weights.double().sum().item(), weighted_samples=len(weights))

    def __add__(self, other: "Totals") -> "Totals":
        return Totals(*map(sum, zip(astuple(self), astuple(other), strict=True)))


class Job:
    """The job quantities, under the names that they have in `downpour.Job`."""

    def __init__(self, program: Program, model: Model) -> None:
        self.program = program
        self.model = model
        self.trained = Totals()
        self.pending: dict[int, Totals] = defaultdict(Totals)
        #: The worker whose turn it is.
        self.worker = 0
        #: The weights of all workers' first batches, which the first round divides by.
        self.first = Totals()

    @property
    def progress(self) -> int:
        return self.trained.samples

    def loss_weights(self, weights: Tensor) -> Tensor:
        self.pending[self.worker] += Totals.of_weights(weights)
        if self.program.consistency != "sync":
            known = self.trained + self.pending[self.worker]
        elif self.trained.weight > 0:
            known = self.trained
        else:
            if self.first.weight == 0:
                self.first = self.pending[self.worker]
            known = self.first
        return weights / (known.weight / known.weighted_samples or 1.0)

    def evaluate(self, data: object, schema: object, predict: Callable, outputs: object) -> None:
        self.model.eval()
        with torch.no_grad():
            predict(Batch(self.program, HELD_OUT, self.model.head.weight.dtype))
        self.model.train()

    def refresh(self) -> None:
        pass

    def save(self) -> None:
        pass


def _schedule_factor(schedule: Options, trained: Totals) -> float:
    """Returns the factor by which a schedule of the job multiplies the learning rate."""

    def position(length: int | str) -> tuple[int, int]:
        if isinstance(length, int):
            return trained.steps, length
        return trained.samples, int(length.removesuffix("samples"))

    warm_up = schedule.get("warm_up", 0)
    done, warm_up_length = position(warm_up)
    if done < warm_up_length:
        is_in_steps = isinstance(warm_up, int)
        return (done + 1) / warm_up_length if is_in_steps else max(done / warm_up_length, 1e-3)
    if "lr_schedule" not in schedule:
        return 1.0
    done, length = position(schedule["lr_steps"])
    if type(schedule["lr_steps"]) is type(warm_up):
        done -= warm_up_length
    if schedule["lr_schedule"] == "step":
        return schedule["lr_factor"] ** (done // length)
    floor = schedule["lr_floor"]
    return floor + (1 - floor) * (1 + math.cos(math.pi * min(done / length, 1))) / 2


class Update:
    """The `torch.optim` optimizer of one parameter. Its state lasts for the whole job."""

    def __init__(self, parameter: nn.Parameter, rule: Rule) -> None:
        self.parameter = parameter
        self.rule = rule
        self.optimizer = getattr(torch.optim, rule.name)([parameter], **rule.options)
        #: For a table, the rows that have received a gradient in this round.
        self.used_rows: set[int] | None = None
        self._project()

    def apply(self, group: dict, trained: Totals) -> None:
        [own_group] = self.optimizer.param_groups
        own_group.update({name: group.get(name, own) for name, own in self.rule.options.items()})
        own_group["lr"] *= _schedule_factor(self.rule.schedule, trained)
        if self.used_rows is None:
            self.optimizer.step()
        elif self.used_rows:
            self._step_used_rows()
            self._project()

    @torch.no_grad()
    def _project(self) -> None:
        options = self.rule.projection
        if "max_norm" in options:
            self.parameter.renorm_(options["norm_type"], 0, options["max_norm"])
        elif "fixed_norm" in options:
            unit = nn.functional.normalize(self.parameter, options["norm_type"])
            self.parameter.copy_(options["fixed_norm"] * unit)

    @torch.no_grad()
    def _step_used_rows(self) -> None:
        def tensors() -> dict[str, Tensor]:
            state = self.optimizer.state[self.parameter]
            return {"rows": self.parameter} | {
                name: state[name] for name in state.keys() - {"step"}
            }

        unused = [row for row in range(len(self.parameter)) if row not in self.used_rows]
        before = {name: tensor[unused] for name, tensor in tensors().items()}
        self.optimizer.step()
        for name, tensor in tensors().items():
            tensor[unused] = before.get(name, 0.0)


class Optimizer(torch.optim.Optimizer):
    """Gives schedulers and gradient scalers one list of groups for the rules of all parameters."""

    def __init__(self, job: Job, updates: dict[nn.Parameter, Update]) -> None:
        self.job = job
        self.updates = updates
        self.has_stepped = False
        self._followers: list[tuple[torch.optim.lr_scheduler.LRScheduler, int]] = []
        groups = groups_of(job.program, job.model)
        grouped = {parameter for group in groups for parameter in group["params"]}
        others = [update for parameter, update in updates.items() if parameter not in grouped]
        tables = [update.parameter for update in others if update.used_rows is not None]
        dense = [update.parameter for update in others if update.used_rows is None]
        groups += [{"params": parameters} for parameters in (tables, dense) if parameters]
        if job.program.owner == "workers":
            groups.sort(key=lambda group: updates[group["params"][0]].used_rows is None)
        for group in groups:
            first, *rest = (updates[parameter].rule.options for parameter in group["params"])
            for name, value in first.items():
                if all(options.get(name) == value for options in rest):
                    group.setdefault(name, value)
        super().__init__(groups, {})
        # A cyclic scheduler looks here for the option that it sets.
        self.defaults = job.program.dense.options.copy()

    def follow_progress(self, scheduler, samples_per_step: int) -> None:
        self._followers.append((scheduler, samples_per_step))

    def clip_grad_norm_(self, max_norm: float) -> Tensor:
        return nn.utils.clip_grad_norm_(self.updates, max_norm)

    def step(self, samples: int | None) -> None:
        for scheduler, samples_per_step in self._followers:
            while scheduler.last_epoch < self.job.progress // samples_per_step:
                scheduler.step()
        gradients = [parameter.grad for parameter in self.updates if parameter.grad is not None]
        self.has_stepped = all(gradient.isfinite().all() for gradient in gradients)
        if self.has_stepped:
            for group in self.param_groups:
                for parameter in group["params"]:
                    self.updates[parameter].apply(group, self.job.trained)


def buffers_of(model: Model) -> Results:
    return {name: buffer.clone() for name, buffer in model.named_buffers()}


def load_buffers(model: Model, values: Results) -> None:
    for name, buffer in model.named_buffers():
        buffer.copy_(values[name])


def merge(name: str, before: Tensor, changed: list[Tensor]) -> Tensor:
    """Returns the value of a buffer after a round, from the value that each worker gave it."""
    values = torch.stack(changed)
    rule = BUFFERS.get(name)
    if rule == "sum":
        return before + (values - before).sum(0)
    if rule == "max":
        return values.amax(0)
    if rule is None:
        return values.mean(0)
    differs = values != before
    if values.is_floating_point():
        merged = (values * differs).sum(0) / differs.sum(0)
    else:
        merged = values.where(differs, values.min()).amax(0)
    return merged.where(differs.any(0), before)


class Reference:
    """The state of one program, which goes through all of its runs.

    Args:
        rows: The initial weights of the tables, by their names in the state dict.
    """

    def __init__(self, program: Program, rows: Results, dtype: torch.dtype = torch.float32) -> None:
        self.program = program
        self.dtype = dtype
        self.model = Model(program, program.seed).to(dtype)
        self.model.load_state_dict(rows, strict=False)
        self.job = Job(program, self.model)
        self.updates = {}
        for name, module in self.model.named_children():
            rule = program.sparse if name in TABLES else program.dense
            for parameter in module.parameters():
                self.updates[parameter] = Update(parameter, rule)
            if name in TABLES:
                self.updates[module.weight].used_rows = set()
        #: The buffers of each worker of the current round.
        self.unmerged: dict[int, Results] = {}

    def train(self, rounds: Rounds) -> Results:
        """Trains on the batches of `rounds`, and returns what the workers must have seen."""
        results = {}
        state = None
        for number, run in enumerate(self.program.runs):
            self.model.zero_grad()
            self.job.pending.clear()
            self.job.first = Totals()
            optimizer = Optimizer(self.job, self.updates)
            loaded = state if run.loads_state else None
            script = Script(self.program, self.job, self.model, optimizer, loaded)
            for turns in rounds[number]:
                for turn in self._round(script, run, turns):
                    results |= turn.named_results(number)
            state = script.state_dict()
        return results | self.model.state_dict() | {"progress": torch.tensor(self.job.progress)}

    def _round(self, script: Script, run: Run, turns: Sequence[Turn]) -> list[Turn]:
        step = Step() if self.program.shares_loader else run.steps[turns[0].index]
        script.prepare(step)
        before = buffers_of(self.model)
        if self.program.has_weights and self.job.first.weight == 0:
            firsts = (Totals.of_weights(next(self.batches(turn)).weights) for turn in turns)
            self.job.first = sum(firsts, Totals())
        if step.style == "trial" and self.program.consistency == "async":
            before |= self._statistics_after_trial(turns[0])
        seen = self.average_gradients(script, step, turns)
        for turn in turns:
            self._note_batches(step, turn)
        script.optimizer.has_stepped = False
        shared = script.update(samples=None)
        for update in self.updates.values():
            if update.used_rows is not None:
                update.used_rows.clear()
        self._count(turns, script.optimizer.has_stepped)
        # Clipping by value makes an infinite gradient finite, unless it has become a NaN.
        has_overflowed = step.overflow is not None and not script.optimizer.has_stepped
        self._merge_buffers(before, turns, step.overflow[0] if has_overflowed else None)
        return [
            replace(turn, results=results | shared | script.finish(step, turn.worker))
            for turn, results in zip(turns, seen, strict=True)
        ]

    def _statistics_after_trial(self, turn: Turn) -> Results:
        """Outside of rounds, a pass without gradients is stored before the step begins."""
        buffers = buffers_of(self.model)
        with torch.no_grad():
            self.model(next(self.batches(turn)))
        changed = buffers_of(self.model)
        load_buffers(self.model, buffers)
        return {name: value for name, value in changed.items() if name not in BUFFERS}

    def average_gradients(self, script: Script, step: Step, turns: Sequence[Turn]) -> list[Results]:
        """Does the work of `DistributedDataParallel` with `find_unused_parameters=True`."""
        buffers = buffers_of(self.model)
        zeroed = {parameter: parameter.grad for parameter in self.updates}
        gradients = defaultdict(list)
        seen = []
        for turn in turns:
            for parameter, gradient in zeroed.items():
                parameter.grad = None if gradient is None else gradient.clone()
            load_buffers(self.model, buffers)
            self.job.worker = turn.worker
            seen.append(script.compute(step, turn.worker, self.batches(turn)))
            self.unmerged[turn.worker] = buffers_of(self.model)
            for parameter in self.updates:
                if parameter.grad is not None:
                    gradients[parameter].append(parameter.grad)
        for parameter, own in gradients.items():
            parameter.grad = sum(own) / len(turns)
        return seen

    def batches(self, turn: Turn) -> Iterator[Batch]:
        return (Batch(self.program, rows, self.dtype) for rows in turn.batches)

    def _note_batches(self, step: Step, turn: Turn) -> None:
        """Counts the samples of a turn, and marks the rows that have got their gradients."""
        kept = list(self.batches(turn))[step.style == "discard" :]
        counted = turn.batches if self.program.has_loader else kept
        self.job.pending[turn.worker] += Totals(samples=sum(map(len, counted)))
        for batch in kept:
            for name, ids in lookups(batch, step.uses_side(turn.worker)).items():
                if name != step.frozen:
                    table = self.model.get_submodule(name).weight
                    self.updates[table].used_rows.update(ids.tolist())

    def _count(self, turns: Sequence[Turn], has_stepped: bool) -> None:
        """Sample weights always wait for the next update. Samples do if a loader's scaler skips."""
        for turn in turns:
            pending = self.job.pending.pop(turn.worker)
            if has_stepped:
                self.job.trained += pending + Totals(steps=1)
            elif self.program.has_loader and self.program.scales_loss:
                self.job.pending[turn.worker] = pending
            else:
                self.job.pending[turn.worker] = replace(pending, samples=0)

    def _merge_buffers(self, before: Results, turns: Sequence[Turn], skipping: int | None) -> None:
        """Merges the changes of all workers. `skipping` is one that has overflowed."""
        own = {turn.worker: self.unmerged.pop(turn.worker) for turn in turns}
        merged = dict(before)
        for name, value in before.items():
            # A gradient scaler keeps the statistics of that worker, and `on_nonfinite` drops them.
            left_out = None if name in BUFFERS or self.program.scales_loss else skipping
            changed = [buffers[name] for worker, buffers in own.items() if worker != left_out]
            if name.endswith("num_batches_tracked"):
                merged[name] = own[turns[0].worker][name]
            elif changed:
                merged[name] = merge(name, value, changed)
        load_buffers(self.model, merged)
