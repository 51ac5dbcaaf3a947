"""The data, the model and the training code of a `Program`.

Both sides of `test_differential.py` run this code. It imports nothing of Downpour, and gets the
job and the optimizer as arguments.
"""

import copy
import itertools
import math
import random
from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

import torch
import torch.nn.functional as F
from differential_programs import BUFFERS, Pause, Program, Step
from torch import Tensor, nn
from torch.optim import lr_scheduler

BATCH_SIZE = 4
#: The number of rows of each table. A batch uses only some of them.
IDS = 8
POSITIVE_WEIGHT = 2.0
PRICE_WEIGHT = 0.5
#: The samples that a pause scores.
HELD_OUT = (0, 1, 2, 3)

SCHEMA = {
    "dim": 3,
    "key": [{"column": "user", "raw": True}, {"column": "items", "raw": True}],
    "number": [{"column": "row"}, {"column": "x"}],
    "label": [
        {"column": "click", "objective": "binary", "positive_weight": POSITIVE_WEIGHT},
        {"column": "price", "objective": "regression", "loss_weight": PRICE_WEIGHT},
    ],
}

#: The indices of a batch's samples.
Rows = tuple[int, ...]
#: What a program has seen, or what it has left in its model.
Results = dict[str, Tensor]


@dataclass(frozen=True)
class Turn:
    """A step of one worker. `index` counts that worker's steps in its run."""

    worker: int
    index: int
    batches: tuple[Rows, ...]
    results: Results

    def named_results(self, run: int) -> Results:
        prefix = f"run {run}, step {self.index}, worker {self.worker}"
        return {f"{prefix}: {name}": value for name, value in self.results.items()}


def columns(program: Program, rows: Iterable[int]) -> dict[str, list]:
    """Returns the values of some samples, each of which depends only on its index and the seed."""
    samples = [_sample(program, row) for row in rows]
    return {name: [sample[name] for sample in samples] for name in samples[0]}


def _sample(program: Program, row: int) -> dict[str, object]:
    generator = random.Random(program.seed * 10_000 + row)
    # A loader refuses data in which a label is always missing.
    is_missing = program.has_missing_labels and row % 16 > 1 and generator.random() < 0.6
    return {
        "row": row,
        "user": generator.randrange(IDS),
        "items": [generator.randrange(IDS) for _ in range(generator.randint(0, 3))],
        "x": generator.gauss(0, 1),
        "click": row % 2 if row % 16 < 2 else generator.randrange(2),
        "price": math.nan if is_missing else generator.gauss(0, 1),
        "weight": generator.choice([0.0, 0.25, 1.0, 1.0, 3.0, 10.0]) if row % 2 else 2.0,
    }


def own_turns(program: Program, run: int, worker: int) -> list[Turn]:
    """Returns the steps of a worker that has no loader. Their batches differ in size."""
    generator = random.Random(f"{program.seed} {run} {worker}")
    turns = []
    for index, step in enumerate(program.runs[run].steps_of(worker)):
        sizes = [generator.randint(3, 5) for _ in range(step.batches)]
        batches = tuple(tuple(generator.sample(range(1000), size)) for size in sizes)
        turns.append(Turn(worker, index, batches, {}))
    return turns


class Batch:
    """Samples with the accessors of a loader's batch."""

    def __init__(self, program: Program, rows: Rows, dtype: torch.dtype = torch.float32) -> None:
        def floats(*names: str) -> Tensor:
            return torch.tensor([self._columns[name] for name in names]).T.contiguous().to(dtype)

        self._columns = columns(program, rows)
        self.numbers = floats("row", "x")
        self.labels = floats("click", "price")
        self.weights = floats("weight")[:, 0] if program.has_weights else None

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, name: str) -> Tensor:
        return torch.tensor(self._columns[name])

    def bags(self, name: str) -> tuple[Tensor, Tensor]:
        bags = self._columns[name]
        offsets = [0, *itertools.accumulate(map(len, bags))][:-1]
        return torch.tensor(list(itertools.chain(*bags)), dtype=torch.int64), torch.tensor(offsets)


def rows_of(batch: Batch) -> Rows:
    return tuple(batch.numbers[:, 0].long().tolist())


def lookups(batch: Batch, uses_side: bool = False) -> dict[str, Tensor]:
    """Returns the IDs that the model looks up in each table."""
    ids = {"user": batch["user"], "items": batch.bags("items")[0]}
    return ids | ({"tag": (batch["user"] + 1) % IDS} if uses_side else {})


class Model(nn.Module):
    """Predicts a click and a price. Every buffer affects the results."""

    def __init__(self, program: Program, seed: int) -> None:
        super().__init__()
        self.user = nn.Embedding(IDS, 3)
        self.items = nn.EmbeddingBag(IDS, 3, mode="mean")
        self.tag = nn.Embedding(IDS, 2)
        # Before a batch norm, the gradient of a bias is only rounding noise.
        self.hidden = nn.Linear(7, 4, bias=not program.has_batch_norm)
        self.norm = nn.BatchNorm1d(4, eps=0.1) if program.has_batch_norm else nn.Identity()
        self.side = nn.Linear(2, 4)
        self.head = nn.Linear(4, 2)
        self.buffer_names = program.buffers
        for name in program.buffers:
            dtype = torch.int64 if name in ("latest", "seen") else torch.float32
            self.register_buffer(name, torch.zeros(4, dtype=dtype))
        # Threads share the global generator.
        generator = torch.Generator().manual_seed(seed)
        for parameter in self.parameters():
            nn.init.normal_(parameter, std=0.5, generator=generator)

    def forward(self, batch: Batch, uses_side: bool = True, overflow: str | None = None) -> Tensor:
        numbers = batch.numbers[:, 1:]
        user = self.user(batch["user"])
        items = self.items(*batch.bags("items"))
        hidden = self.norm(self.hidden(torch.cat([user, items, numbers], 1)))
        if uses_side:
            hidden = hidden + self.side(self.tag((batch["user"] + 1) % IDS))
        if self.training:
            self._observe(batch["user"], numbers[:, 0])
        for name in self.buffer_names:
            hidden = hidden + 0.05 * self.get_buffer(name).to(numbers.dtype)
        results = self.head(hidden.tanh()).to(numbers.dtype)
        if overflow is not None:
            source = user if overflow == "user" else results
            source.register_hook(lambda gradient: gradient * math.inf)
        return results

    def _observe(self, users: Tensor, numbers: Tensor) -> None:
        """Changes only some elements of each buffer."""
        slots = users % 4
        for name in self.buffer_names:
            buffer = self.get_buffer(name)
            if name == "center":
                buffer[slots[0]] = 0.5 * buffer[slots[0]] + numbers.mean()
            elif name == "latest":
                buffer[slots[0]] = users[1]
            elif name == "total":
                buffer.index_add_(0, slots, numbers)
            elif name == "seen":
                buffer += torch.bincount(slots, minlength=4)
            elif name == "peak":
                buffer.scatter_reduce_(0, slots, numbers, "amax")


def groups_of(program: Program, model: Model) -> list[dict[str, object]]:
    groups = []
    for group in program.groups:
        modules = nn.ModuleList(map(model.get_submodule, group.modules))
        groups.append({"params": list(modules.parameters()), **group.options})
    return groups


def _scheduler(program: Program, optimizer: torch.optim.Optimizer):
    name = program.scheduler.name
    rates = [group["lr"] for group in optimizer.param_groups]
    cycles_momentum = program.scheduler.cycles_momentum
    if name == "cosine":
        return lr_scheduler.CosineAnnealingLR(optimizer, T_max=50)
    if name == "step":
        return lr_scheduler.StepLR(optimizer, step_size=2, gamma=0.7)
    if name == "exponential":
        return lr_scheduler.ExponentialLR(optimizer, gamma=0.9)
    if name == "lambda":
        warm_ups = [partial(_warm_up, length=2 + index) for index in range(len(rates))]
        return lr_scheduler.LambdaLR(optimizer, warm_ups)
    if name == "one cycle":
        return lr_scheduler.OneCycleLR(
            optimizer, rates, total_steps=100, pct_start=0.04, cycle_momentum=cycles_momentum
        )
    if name == "cyclic":
        return lr_scheduler.CyclicLR(
            optimizer, 0.01, rates, step_size_up=2, cycle_momentum=cycles_momentum
        )
    if name == "sequential":
        warm_up = lr_scheduler.LinearLR(optimizer, start_factor=0.1, total_iters=2)
        decay = lr_scheduler.CosineAnnealingWarmRestarts(optimizer, T_0=3)
        return lr_scheduler.SequentialLR(optimizer, [warm_up, decay], milestones=[2])
    return lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0)


def _warm_up(step: int, length: int) -> float:
    return min(step / length, 1.0)


class Script:
    """What each worker of a program does. A step is `prepare`, `compute`, `update` and `finish`.

    Args:
        job: A `downpour.Job`, or the reference's stand-in.
        state: The `state_dict` of an earlier run.
    """

    def __init__(self, program: Program, job, model: Model, optimizer, state: dict | None) -> None:
        self.program = program
        self.job = job
        self.model = model
        #: What computes the model's results in training, such as a wrapper of it.
        self.forward = model
        self.optimizer = optimizer
        self.scaler = torch.amp.GradScaler(
            "cpu", init_scale=16, growth_interval=2, enabled=program.scales_loss
        )
        self.scheduler = program.scheduler and _scheduler(program, optimizer)
        if state is not None:
            for name, part in self._stateful_parts().items():
                part.load_state_dict(copy.deepcopy(state[name]))
        if program.follows_progress:
            optimizer.follow_progress(self.scheduler, program.scheduler.samples_per_step)

    def _stateful_parts(self) -> dict:
        parts = {"scaler": self.scaler}
        # The job's progress restores a scheduler that follows it, and with it the groups.
        if not self.program.follows_progress:
            parts |= {"optimizer": self.optimizer, "scheduler": self.scheduler}
        return {name: part for name, part in parts.items() if part is not None}

    def state_dict(self) -> dict:
        return {name: part.state_dict() for name, part in self._stateful_parts().items()}

    def prepare(self, step: Step) -> None:
        for name in ("items", "hidden"):
            self.model.get_submodule(name).requires_grad_(name != step.frozen)
        if step.assignment is not None:
            index, option, value = step.assignment
            groups = self.optimizer.param_groups
            groups[index % len(groups)][option] = value
        if step.resets_buffers:
            for name in self.program.buffers:
                if BUFFERS[name] != "last":
                    self.model.get_buffer(name).zero_()
        self._zero_grad()

    def _zero_grad(self) -> None:
        if self.program.zeroing == "model":
            self.model.zero_grad()
        else:
            self.optimizer.zero_grad(set_to_none=self.program.zeroing != "in place")

    def compute(self, step: Step, worker: int, batches: Iterable[Batch]) -> Results:
        """Leaves a worker's gradients in the model. Each batch is fetched when it is needed."""
        if step.style in ("tasks", "sources"):
            self._combine_by_hand(step, worker, batches)
        else:
            for index, batch in enumerate(batches):
                self._accumulate(step, worker, batch)
                if step.style == "discard" and index == 0:
                    self._zero_grad()
        if step.style == "halve":
            for parameter in self.model.parameters():
                if parameter.grad is not None:
                    parameter.grad = parameter.grad / 2
        results = {"progress": torch.tensor(self.job.progress)}
        if step.pause and step.pause.is_inside_step:
            results |= self._pause(step.pause, worker)
        return results

    def _accumulate(self, step: Step, worker: int, batch: Batch) -> None:
        if step.style == "trial":
            with torch.no_grad():
                self.model(batch)
        loss = self.scaler.scale(self._losses(step, worker, batch, self._weights(batch)).sum())
        if step.style != "autograd":
            loss.backward()
            return
        parameters = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        gradients = torch.autograd.grad(loss, parameters, allow_unused=True)
        for parameter, gradient in zip(parameters, gradients, strict=True):
            parameter.grad = gradient

    def _combine_by_hand(self, step: Step, worker: int, batches: Iterable[Batch]) -> None:
        """Takes one gradient for each task or for each batch, and assigns a weighted sum."""
        totals = {}
        for batch in batches:
            weights = self._weights(batch)
            for task, factor in enumerate([1.0, 0.5] if step.style == "tasks" else [1.0]):
                self.model.zero_grad()
                self.scaler.scale(self._losses(step, worker, batch, weights)[task]).backward()
                for parameter in self.model.parameters():
                    if parameter.grad is not None:
                        totals[parameter] = totals.get(parameter, 0) + factor * parameter.grad
        for parameter, total in totals.items():
            parameter.grad = total

    def _weights(self, batch: Batch) -> Tensor:
        if not self.program.has_weights:
            return torch.ones_like(batch.labels[:, 0])
        if hasattr(batch, "loss_weights"):
            return batch.loss_weights
        return self.job.loss_weights(batch.weights)

    def _losses(self, step: Step, worker: int, batch: Batch, weights: Tensor) -> Tensor:
        """Returns the loss of each label, as the schema defines it."""
        overflow = step.overflow[1] if step.overflow and step.overflow[0] == worker else None
        autocast = self.program.autocast
        with torch.autocast("cpu", getattr(torch, autocast or "bfloat16"), enabled=bool(autocast)):
            logits, prices = self.forward(batch, step.uses_side(worker), overflow).unbind(1)
        clicks, true_prices = batch.labels.unbind(1)
        click_losses = F.binary_cross_entropy_with_logits(
            logits, clicks, pos_weight=torch.tensor(POSITIVE_WEIGHT), reduction="none"
        )
        has_price = ~true_prices.isnan()
        price_losses = PRICE_WEIGHT * (prices - true_prices.nan_to_num()).square() * has_price
        click_loss = (click_losses * weights).mean()
        price_loss = (price_losses * weights).sum() / has_price.sum().clamp(min=1)
        share = len(batch) / BATCH_SIZE if self.program.source == "fit" else 1.0
        return torch.stack([click_loss, price_loss]) * share

    def update(self, samples: int | None) -> Results:
        results = self._clip() if self.program.clipping else {}
        self.scaler.step(self.optimizer, samples=samples)
        self.scaler.update()
        if self.program.clamps:
            self.model.hidden.weight.data.clamp_(-0.2, 0.2)
        if isinstance(self.scheduler, lr_scheduler.ReduceLROnPlateau):
            self.scheduler.step(1.0)
        elif self.scheduler and not self.program.follows_progress:
            self.scheduler.step()
        return results | {"scale": torch.tensor(self.scaler.get_scale())}

    def _clip(self) -> Results:
        self.scaler.unscale_(self.optimizer)
        if self.program.clipping == "value":
            nn.utils.clip_grad_value_(self.model.parameters(), 0.1)
            return {}
        if self.program.clipping == "norm":
            norm = nn.utils.clip_grad_norm_(self.model.parameters(), 0.5)
        else:
            norm = self.optimizer.clip_grad_norm_(0.5)
        return {"norm": norm.nan_to_num(nan=-1.0, posinf=-1.0)}

    def finish(self, step: Step, worker: int) -> Results:
        if step.pause and not step.pause.is_inside_step:
            return self._pause(step.pause, worker)
        return {}

    def _pause(self, pause: Pause, worker: int) -> Results:
        results = {}

        def predict(batch: Batch) -> Tensor:
            results["predictions"] = self.model(batch)
            return results["predictions"]

        if worker != pause.worker:
            return results
        if pause.work == "predict":
            self.model.eval()
            with torch.no_grad():
                predict(Batch(self.program, HELD_OUT, self.model.head.weight.dtype))
            self.model.train()
        elif pause.work == "evaluate":
            data = columns(self.program, HELD_OUT)
            self.job.evaluate(data, SCHEMA, predict, outputs={"click": "logits"})
        elif pause.work == "refresh":
            self.job.refresh()
        else:
            self.job.save()
        return results
