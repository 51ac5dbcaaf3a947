"""Pulls the rows of a program's own batches ahead of their steps, for `Job.prefetch`."""

import itertools
import warnings
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, cast

import numpy as np

from downpour import _native
from downpour._training._model import AttachedModel
from downpour.data._keys import Ids, Keys, flatten, is_nested, to_keys
from downpour.nn import EmbeddingBagCollection
from downpour.nn._jagged import Jagged, JaggedFeatures

OwnBatch = TypeVar("OwnBatch")
#: The IDs of each table, or the input of an `EmbeddingBagCollection`.
BatchIds = Mapping[str, Ids] | JaggedFeatures


class ReadAhead(Generic[OwnBatch]):
    """An iterator, with the batches that were taken from it and are not yielded yet."""

    def __init__(self, source: Iterator[OwnBatch]) -> None:
        self.source = source
        self.batches: deque[OwnBatch] = deque()
        self.has_ended = False
        #: What the source has raised. It is due after `batches`.
        self.error: Exception | None = None

    def fill(self, count: int) -> None:
        while len(self.batches) < count and not self.has_ended:
            try:
                self.batches.append(next(self.source))
            except StopIteration:
                self.has_ended = True
            except Exception as error:
                self.has_ended = True
                self.error = error


class Unfinished:
    """The last iterator that a job's `prefetch` has not finished."""

    def __init__(self) -> None:
        self._last: ReadAhead[Any] | None = None

    def start(self, batches: Iterable[OwnBatch]) -> ReadAhead[OwnBatch]:
        """Starts a pass, or continues the one of an iterator, which cannot start over."""
        source = iter(batches)
        if source is not batches:
            return ReadAhead(source)
        last = self._last
        if last is not None and last.source is source:
            return last
        if last is not None and last.batches:
            message = (
                f"job.prefetch drops {len(last.batches)} batches that it had taken from another "
                "iterator; to train on only some, wrap that iterator in itertools.islice"
            )
            warnings.warn(message, RuntimeWarning, stacklevel=3)
        self._last = ReadAhead(source)
        return self._last

    def finish(self, ahead: ReadAhead[OwnBatch]) -> None:
        if self._last is ahead:
            self._last = None


@dataclass
class Prefetched(Generic[OwnBatch]):
    """The result of `Job.prefetch`. Each iteration is one training loop."""

    model: AttachedModel
    batches: Iterable[OwnBatch]
    ids: Callable[[OwnBatch], BatchIds]
    depth: int | None
    unfinished: Unfinished

    def __len__(self) -> int:
        return len(cast(Sized, self.batches))

    def __iter__(self) -> Generator[OwnBatch, None, None]:
        group = self.model.group
        return self._loop() if group is None else group.serving_requests(self._loop())

    def _loop(self) -> Generator[OwnBatch, None, None]:
        model = self.model
        step = model.step
        ahead = self.unfinished.start(self.batches)
        tables = list(model.tables)
        loop = step.start_loop(lambda job: _native.Loop.fed(job, tables, self.depth), trains=True)
        depth = self.depth or 1
        announced = 0
        number = None
        try:
            while True:
                ahead.fill(depth + 1)
                for later in itertools.islice(ahead.batches, announced, None):
                    loop.native.feed(_keys(model, self.ids(later)))
                # The end lets synchronous rounds go on, so it waits for the body of the last step.
                if ahead.has_ended and not ahead.batches:
                    loop.native.feed(None)
                event = step.receive(loop)
                if isinstance(event, _native.LoopEnd):
                    break
                assert isinstance(event, _native.LoopStep), "this loop has no validation"
                # A synchronous round may want the last batch again.
                if number != event.number:
                    batch = ahead.batches.popleft()
                announced = len(ahead.batches)
                number = event.number
                depth = event.depth
                step.load(event, trains=True)
                yield batch
        except GeneratorExit:
            step.leave_loop(loop)
            raise
        finally:
            loop.close()
        step.end_loop(event)
        model.network.check_if_trained()
        self.unfinished.finish(ahead)
        if ahead.error is not None:
            raise ahead.error


def _keys(model: AttachedModel, ids: BatchIds) -> list[Keys]:
    """Returns the keys of each of the model's tables, in the order in which modules ask."""
    keys = dict.fromkeys(model.tables, np.empty(0, np.int64))
    collections = [one for one in model.embeddings if isinstance(one, EmbeddingBagCollection)]
    if isinstance(ids, Mapping):
        for table, own in ids.items():
            if table not in keys:
                raise ValueError(f"ids names {table!r}, but the model's tables are {list(keys)}")
            if is_nested(own):
                own = list(itertools.chain(*own))
            keys[table] = flatten(to_keys(own, table, "ids"))
    elif collections:
        jagged = Jagged(ids, None)
        for module in collections:
            for table, own, _ in itertools.chain(*module.requests(jagged)):
                keys[table] = np.concatenate([keys[table], own])
    else:
        raise TypeError(f"ids must return a dictionary of IDs by table, got {type(ids).__name__}")
    return list(keys.values())
