"""Divides the batches that rank 0 of a process group reads among all ranks.

One loop leases the job's tasks for the whole group, so all ranks take equally many steps, whatever
the tasks, epochs and barriers are. Each rank still pulls and pushes its own rows.
"""

import itertools
import pickle
import time
from collections.abc import Generator, Iterator, Sized
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import TypedDict, cast

import numpy as np
from numpy.typing import NDArray

from downpour import _native
from downpour._base._device import Floats
from downpour._training._session import Session
from downpour._training.loading._number_statistics import Sample
from downpour._training.ranks._group_owner import GroupOwner
from downpour._training.ranks._process_group import OutOfStepError
from downpour.data._keys import Keys
from downpour.data._schema import Spec
from downpour.errors import DownpourError

#: How often the ranks meet while rank 0 has no batch, in seconds.
_IDLE_INTERVAL_S = 0.2


class _Arrays(TypedDict):
    """The arguments of `_native.Columns`, which cannot be pickled."""

    size: int
    epoch: int
    values: Keys
    lengths: NDArray[np.int64]
    value_weights: Floats
    weighted: list[bool]
    numbers: Floats
    missing_numbers: Floats
    passthrough: list[bytes | None]
    times: NDArray[np.int64]
    parallel_floats: Floats
    labels: Floats
    weights: Floats
    users: Keys
    groups: Keys


@dataclass(frozen=True)
class Part:
    """One rank's samples of a batch."""

    arrays: _Arrays
    #: See `Batch.order`.
    order: tuple[int, NDArray[np.uint64]] | None
    number: int
    #: Whether the batch has no samples left for this rank, which then gets those of rank 0.
    is_copy: bool
    #: The job's progress through its data, in epochs.
    progress: float
    #: The factor by which plateaus have lowered the learning rates.
    plateau_scale: float

    def columns(self) -> _native.Columns:
        return _native.Columns(**self.arrays)


@dataclass(frozen=True)
class Start:
    """A loop has begun, with this schema and this batch size for each rank."""

    schema: Spec
    batch_size: int


@dataclass(frozen=True)
class End:
    """The loop has ended. The fields are those of `Loader` and of `_native.LoopEnd`."""

    best: object
    stopped_early: bool
    rejected_keys: object
    has_best_model: bool
    is_step_void: bool


@dataclass(frozen=True)
class _Validating:
    """Rank 0 validates the model. If that ends training, the job may return to its best model."""


@dataclass(frozen=True)
class _Idle:
    """Rank 0 waits for data, or for the best model."""


class Leader:
    """Rank 0's side of one iteration over a loader."""

    def __init__(self, group: GroupOwner, session: Session) -> None:
        self._group = group
        self._session = session
        self.ranks = group.ranks.size
        self._sent_at = time.monotonic()
        self._has_ended = False

    def send(self, message: object) -> None:
        self._has_ended = isinstance(message, End)
        self._group.send([message] * self.ranks)
        self._sent_at = time.monotonic()

    def divide(self, step: _native.LoopStep, smallest: int) -> Part:
        """Gives each rank its part of a batch, and returns that of rank 0."""
        progress = self._group.native.epoch_progress()
        parts = divide(step, self.ranks, smallest, progress, self._session.native.plateau_scale())
        self._group.send(parts)
        self._sent_at = time.monotonic()
        return parts[0]

    def announce_validation(self) -> None:
        self.send(_Validating())

    def on_wait(self) -> None:
        """Serves checkpoints and signals while there is no batch, as on a quiet stream."""
        if self._group.native.is_awaited():
            self._group.store_state()
        if time.monotonic() - self._sent_at > _IDLE_INTERVAL_S:
            self.send(_Idle())

    @contextmanager
    def forwarding_errors(self) -> Iterator[None]:
        """Makes the other ranks raise what the loop raises."""
        try:
            yield
        except Exception as error:
            if not (self._has_ended or isinstance(error, OutOfStepError)):
                # The cause may be a rank that has exited.
                with suppress(RuntimeError):
                    self.send(_portable(error))
            raise


def _portable(error: Exception) -> Exception:
    try:
        return cast(Exception, pickle.loads(pickle.dumps(error)))
    except Exception:
        return DownpourError(f"the loader of rank 0 has failed: {error!r}")


def follow(group: GroupOwner) -> Generator[Start | Sample | Part | End, None, None]:
    """Yields what rank 0 sends to another rank during one iteration over a loader."""
    native = group.native
    native.end_steps()
    has_validated = False
    try:
        while not isinstance(message := group.receive(), End):
            if isinstance(message, Exception):
                raise message
            if isinstance(message, _Validating):
                has_validated = True
                native.end_steps()
            elif isinstance(message, _Idle) and has_validated:
                native.follow_best_model()
            elif isinstance(message, Part):
                has_validated = False
                native.follow(message.progress, message.plateau_scale)
                group.is_counted_by_leader = True
                group.is_idle = message.is_copy
                yield message
            elif isinstance(message, Start | Sample):
                yield message
    except GeneratorExit:
        # The batches of rank 0 return to the job.
        group.is_counted_by_leader = False
        raise
    finally:
        group.is_idle = False
    native.end_steps()
    if message.has_best_model:
        native.follow_best_model()
    yield message


def divide(
    step: _native.LoopStep, ranks: int, smallest: int, progress: float, plateau_scale: float
) -> list[Part]:
    """Returns a part of `smallest` or more samples for each rank, unless the batch is smaller.

    Sizes differ by at most 1, or by as much as whole lists require.
    """
    columns = step.columns
    assert columns is not None, "this loop reads its own data"
    count = min(ranks, max(columns.size // smallest, 1))
    bounds = [-(-columns.size * rank // count) for rank in range(count + 1)]
    if len(columns.groups):
        bounds = _between_lists(bounds, columns.groups, smallest)
        count = len(bounds) - 1
    ranges = list(itertools.pairwise(bounds))
    ranges += ranges[:1] * (ranks - count)
    # The values are ordered by feature, and then by sample.
    offsets = np.concatenate([[0], columns.lengths.cumsum()])
    order = columns.order
    return [
        Part(
            _samples(columns, offsets, start, stop),
            None if order is None else (order[0], order[1][start:stop]),
            step.number,
            rank >= count,
            progress,
            plateau_scale,
        )
        for rank, (start, stop) in enumerate(ranges)
    ]


def _between_lists(bounds: list[int], groups: Keys, smallest: int) -> list[int]:
    """Moves each bound to the nearest start of a list, and removes those of too small parts."""
    size = len(groups)
    starts = np.flatnonzero(groups[1:] != groups[:-1]) + 1
    moved = [0]
    for bound in bounds[1:-1]:
        allowed = starts[(starts >= moved[-1] + smallest) & (starts <= size - smallest)]
        if len(allowed):
            moved.append(int(allowed[np.abs(allowed - bound).argmin()]))
    return [*moved, size]


def _samples(
    columns: _native.Columns, offsets: NDArray[np.int64], start: int, stop: int
) -> _Arrays:
    size = columns.size
    features = range(0, len(columns.lengths), size)
    spans = [np.arange(offsets[first + start], offsets[first + stop]) for first in features]
    positions = np.concatenate([np.empty(0, np.int64), *spans])
    has_weights = len(columns.value_weights) > 0
    passthrough = columns.passthrough

    def rows(array: Sized) -> slice:
        width = len(array) // size
        return slice(start * width, stop * width)

    return _Arrays(
        size=stop - start,
        epoch=columns.epoch,
        values=columns.values[positions],
        lengths=columns.lengths.reshape(len(features), size)[:, start:stop].ravel(),
        value_weights=columns.value_weights[positions] if has_weights else columns.value_weights,
        weighted=columns.weighted,
        numbers=columns.numbers[rows(columns.numbers)],
        missing_numbers=columns.missing_numbers[rows(columns.missing_numbers)],
        passthrough=passthrough[rows(passthrough)],
        times=columns.times[rows(columns.times)],
        parallel_floats=columns.parallel_floats[rows(columns.parallel_floats)],
        labels=columns.labels[rows(columns.labels)],
        weights=columns.weights[rows(columns.weights)],
        users=columns.users[rows(columns.users)],
        groups=columns.groups[rows(columns.groups)],
    )
