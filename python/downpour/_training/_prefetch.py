"""Pulls the rows of a program's own batches ahead of their steps, for `Job.prefetch`."""

import itertools
import sys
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

    def references(self) -> int:
        return sys.getrefcount(self.source)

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
    """The iterators that a job's `prefetch` has not finished."""

    def __init__(self) -> None:
        self._by_id: dict[int, ReadAhead[Any]] = {}

    def start(self, batches: Iterable[OwnBatch]) -> ReadAhead[OwnBatch]:
        """Starts a pass, or continues the one of an iterator, which cannot start over."""
        source = iter(batches)
        self._drop_discarded()
        if source is not batches:
            return ReadAhead(source)
        return self._by_id.setdefault(id(source), ReadAhead(source))

    def _drop_discarded(self) -> None:
        """Frees the iterators that the program no longer has. Many allow no weak reference."""
        unshared = ReadAhead(iter([None])).references()
        for ahead in [own for own in self._by_id.values() if own.references() <= unshared]:
            self.finish(ahead)
            if ahead.batches:
                message = (
                    f"job.prefetch had read {len(ahead.batches)} batches ahead from an iterator "
                    "that the program has discarded; if that took them from another one, pass the "
                    "other one instead, or wrap it in itertools.islice in place of a `break`"
                )
                warnings.warn(message, RuntimeWarning, stacklevel=4)

    def finish(self, ahead: ReadAhead[OwnBatch]) -> None:
        self._by_id.pop(id(ahead.source), None)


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
            model.session.training.is_interrupted = True
            raise ahead.error
        model.session.note_end_of_loop()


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
