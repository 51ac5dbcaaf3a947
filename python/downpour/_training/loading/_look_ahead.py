"""Lets a program that fetches batches ahead train those of an epoch before it is validated.

Such a program trains a batch only once it has the next one, which the job hands out only after the
validation. So the program gets one placeholder for each batch of its `Loader.look_ahead`. If no
batch follows, they repeat the last one, and the engine drops their steps.
"""

import copy
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import dataclass
from typing import SupportsIndex

from downpour._training.step._step import Step
from downpour.data._batch import Batch


@dataclass(frozen=True)
class Postponed:
    """A validation that runs when the next event is requested."""

    step: Step
    #: The number of batches that the program has yet to train.
    held: int


Events = Generator[Batch | Postponed, None, None]


class _Placeholder(Batch):
    """Turns into a batch, at the latest when the program looks at it."""

    def __init__(self, fill_all: Callable[[], None]) -> None:
        self._fill_all = fill_all

    def become(self, batch: Batch) -> None:
        self.__dict__ = vars(batch)
        self.__class__ = Batch  # type: ignore[assignment]

    def __getattr__(self, name: str) -> object:
        self._fill_all()
        return object.__getattribute__(self, name)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        self._fill_all()
        return object.__reduce_ex__(self, protocol)


def batches_of(events: Events) -> Generator[Batch, None, None]:
    with closing(events):
        for event in events:
            if isinstance(event, Batch):
                latest = event
                yield latest
            else:
                yield from _placeholders(events, event, copy.copy(latest))


def _placeholders(
    events: Events, postponed: Postponed, spare: Batch
) -> Generator[Batch, None, None]:
    empty: list[_Placeholder] = []

    def fill_all() -> None:
        while empty:
            batch = next((event for event in events if isinstance(event, Batch)), None)
            if batch is None:
                # Training has ended, or other workers have taken the rest of the data.
                postponed.step.repeat_batch()
                batch = copy.copy(spare)
            empty.pop(0).become(batch)

    for _ in range(postponed.held):
        empty.append(_Placeholder(fill_all))
        yield empty[-1]
        if not empty:
            return
    fill_all()
