"""The models that `test_stateful.py` trains, its oracle, and what it reads from a job."""

from dataclasses import dataclass, field

import clusters
import pandas as pd
import torch
from clusters import KEYS

import downpour
from downpour._training.dense import _exact, _packing

#: The rows are wide enough to be compressed, which leaves small counts as they are. Three of them
#: fill a segment of a disk.
DIM = 4096
SCHEMA = {"dim": DIM, "key": [{"column": "key", "table": "t", "raw": True}]}
#: The sums start just below a carry through all their digits.
SEEN_OFFSET = 2**48 - 2


class Counter(clusters.Counter):
    """A counter with an item set, which sees the batches of the stream.

    Its buffer `seen` sums the training lookups of each key, even while the table is frozen.
    """

    def attach(self, job, rule):
        self.items = downpour.nn.ItemSet(SCHEMA, "key")
        self.seen = torch.nn.Buffer(torch.full([len(KEYS)], SEEN_OFFSET))
        self.table.register_forward_pre_hook(self.count_lookups)
        self.optimizer = job.optimizer(
            self, sparse=rule, dense=self.dense(), buffers={"seen": "sum"}
        )

    def dense(self):
        return downpour.optim.Adam()

    def count_lookups(self, table, arguments):
        if table.training and torch.is_grad_enabled():
            self.seen += torch.bincount(arguments[0].flatten() - KEYS[0], minlength=len(KEYS))

    def learn(self, batch):
        self.items.observe(batch)
        self.push(batch["key"])


class Marking(torch.optim.Optimizer):
    """Subtracts the gradients. It has no rate to be lowered, and a number as its state."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.data -= parameter.grad
                # Not every loop calls `zero_grad`, which the rows do not need.
                parameter.grad = None


class OwningCounter(Counter):
    """A counter whose workers own the dense weights. The weight `trained` counts as `seen` does."""

    def dense(self):
        self.trained = torch.nn.Parameter(torch.zeros(len(KEYS)))
        self.marking = Marking(self.parameters())
        return self.marking

    def count_lookups(self, table, arguments):
        before = self.seen.clone()
        super().count_lookups(table, arguments)
        if table.training and torch.is_grad_enabled():
            self.trained.backward((before - self.seen).float())


@dataclass(frozen=True)
class Model:
    life: int
    rows: dict[int, int]
    #: The number of the stream's files that the job has read.
    streamed: int = 0
    #: Whether the stored network negates the counts.
    negated: bool = False
    #: The column of item IDs in the job's signature.
    item_id: str = "key"
    #: The keys that the item set has counted.
    items: list[int] = field(default_factory=list)
    #: How often each of `KEYS` has been in a step.
    seen: tuple[int, ...] = (0,) * len(KEYS)
    #: The samples that the job has trained.
    progress: int = 0
    #: The optimizer state of an `OwningCounter`.
    mark: int | None = None

    def counts(self):
        return [self.rows.get(key, 0) for key in KEYS]

    def scores(self):
        return [-count if self.negated else count for count in self.counts()]


def items(job):
    keys, rows = job.table("t.item_set.counts").to_numpy()
    return keys.repeat(rows[:, 1].astype(int)).tolist()


def seen(job):
    [parts] = job._native.read_dense([f"model/seen{_exact.SUFFIX}"])
    sums = _exact.decode(torch.from_numpy(parts).view(len(KEYS), -1), torch.int64)
    return tuple((sums - SEEN_OFFSET).tolist())


def owned(job):
    """Returns the weight and the optimizer state of an `OwningCounter`, as the job has them."""
    [trained] = job._native.read_dense(["model/trained"])
    state = _packing.unpack(job._native.optimizer_state())
    return tuple(trained.tolist()), state["trained"]["state"].get("mark")


def scores(path):
    return downpour.load(path).predict(pd.DataFrame({"key": KEYS})).iloc[:, 0].tolist()
