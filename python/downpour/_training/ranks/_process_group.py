"""The exchanges between the ranks of `torch.distributed`. This module knows no job."""

import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from enum import IntEnum
from typing import TYPE_CHECKING, TypeVar, cast

import torch
import torch.distributed as dist

from downpour._base import _signals
from downpour.errors import UsageError

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup

_Object = TypeVar("_Object")

#: A rank waits for as long as a pause or a validation lasts. One that exits is noticed at once.
_TIMEOUT = timedelta(days=7)
#: The most values of one exchange.
_VALUES_MAX = 3

#: The gloo group of each default group. It keeps these exchanges off the GPUs, and out of the order
#: of the model's own.
_groups: "weakref.WeakKeyDictionary[ProcessGroup, ProcessGroup]" = weakref.WeakKeyDictionary()


class Point(IntEnum):
    """A point of the program at which the ranks meet."""

    ATTACH = 0
    BATCH = 1
    CLIP = 2
    SCALE = 3
    SCHEDULE = 4
    STEP = 5
    PUSHED = 6
    STORE = 7
    FORWARD = 8
    #: The program has ended a step, during which a checkpoint or a stop was requested.
    BETWEEN_STEPS = 9

    def __str__(self) -> str:
        return _ACTIVITIES.get(self, "calls optimizer.step()")


_ACTIVITIES = {
    Point.ATTACH: "calls job.optimizer()",
    Point.BATCH: "iterates over job.loader",
    Point.CLIP: "clips its gradients",
    Point.SCALE: "calls a GradScaler's step()",
    Point.STORE: "saves, evaluates, exports or closes the job",
    Point.FORWARD: "calls the model",
    Point.BETWEEN_STEPS: "begins its next step",
}
#: Where a rank may be while rank 0 stores the weights.
_STORING_POINTS = (Point.STORE, Point.BATCH, Point.FORWARD, Point.BETWEEN_STEPS)


class OutOfStepError(UsageError):
    """The ranks have made different calls. All of them raise this."""


class Meeting:
    """What all ranks have brought to an exchange.

    Attributes:
        points: Where each rank is.
        must_stop: Whether any rank has received SIGTERM.
    """

    def __init__(self, rows: list[list[float]]) -> None:
        self.points = [Point(int(row[0])) for row in rows]
        self.must_stop = any(row[1] for row in rows)
        self._values = [row[2:] for row in rows]

    def values(self, index: int = 0) -> list[float]:
        """Returns one of the values, for each rank."""
        return [own[index] for own in self._values]

    def check(self) -> None:
        """Fails if a rank is at another point than rank 0."""
        first = self.points[0]
        allowed = _STORING_POINTS if first is Point.STORE else (first,)
        for rank, point in enumerate(self.points):
            if point not in allowed:
                raise OutOfStepError(
                    f"rank {rank} {point!s} while rank 0 {first!s}; make the same calls on all "
                    "ranks of a process group"
                )


def _patient_group() -> "ProcessGroup":
    """Returns the gloo group of the default group. All ranks must make the first call together."""
    world = cast("ProcessGroup", dist.group.WORLD)
    if world not in _groups:
        try:
            # The default timeout applies to a rank that never comes here.
            group = cast("ProcessGroup", dist.new_group(backend="gloo"))
        except RuntimeError as error:
            if "connect" not in str(error).lower():
                raise
            raise UsageError(
                f"the ranks cannot connect through gloo ({error}); set GLOO_SOCKET_IFNAME to the "
                "network interface over which their machines reach each other"
            ) from error
        group.set_timeout(_TIMEOUT)
        _groups[world] = group
    return _groups[world]


def barrier() -> None:
    """Waits for all ranks. NCCL would abort one that waits for more than ten minutes."""
    dist.barrier(group=_patient_group())


class Ranks:
    """The processes of the default group. All of them must create this object together."""

    def __init__(self) -> None:
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        self._world = cast("ProcessGroup", dist.group.WORLD)
        self._group = _patient_group()

    @contextmanager
    def _communicating(self) -> Iterator["ProcessGroup"]:
        if not dist.is_initialized() or dist.group.WORLD is not self._world:
            raise UsageError(
                "the process group that trains this model has been destroyed; call job.close() "
                "before torch.distributed.destroy_process_group()"
            )
        try:
            yield self._group
        except RuntimeError:
            # Another rank has probably obeyed the same signal.
            _signals.stop_deferring()
            raise

    def exchange(self, point: Point, *values: float) -> Meeting:
        """Waits for all ranks. Call it before `gather` or `scatter`, which notice no mismatch."""
        padding = [0.0] * (_VALUES_MAX - len(values))
        row = [point, _signals.is_deferred(), *values, *padding]
        own = torch.tensor(row, dtype=torch.float64, device="cpu")
        rows = [torch.empty_like(own) for _ in range(self.size)]
        with self._communicating() as group:
            dist.all_gather(rows, own, group=group)
        meeting = Meeting([row.tolist() for row in rows])
        meeting.check()
        return meeting

    def gather(self, own: _Object) -> list[_Object]:
        """Returns the object of each rank."""
        objects = [own] * self.size
        with self._communicating() as group:
            dist.all_gather_object(objects, own, group=group)
        return objects

    def scatter(self, objects: list[object] | None) -> object:
        """Gives each rank one of the objects of rank 0."""
        received: list[object] = [None]
        with self._communicating() as group:
            dist.scatter_object_list(received, objects, src=0, group=group)
        return received[0]
