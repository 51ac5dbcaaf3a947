"""Pulls the rows of a program's own batches ahead of their steps, for `Job.prefetch`."""

import gc
import io
import itertools
import sys
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sized
from dataclasses import dataclass
from inspect import getattr_static
from types import CellType, GeneratorType
from typing import Any, Generic, TypeVar, cast

import numpy as np

from downpour import _native
from downpour._base import _torch_private
from downpour._training._model import AttachedModel
from downpour.data._keys import Ids, Keys, flatten, is_nested, to_keys
from downpour.errors import UsageError
from downpour.nn import EmbeddingBagCollection
from downpour.nn._batch_rows import Request
from downpour.nn._jagged import Jagged, JaggedFeatures

OwnBatch = TypeVar("OwnBatch")
#: The IDs of each table, or the input of an `EmbeddingBagCollection`.
BatchIds = Mapping[str, Ids] | JaggedFeatures
#: A longer container in an iterator holds data, and not the iterators that it wraps.
_WRAPPED_MAX = 64


def _wrapped(source: Iterator[object]) -> list[Iterator[object]]:
    """Returns the iterators from which `map`, a generator or the like may take its items."""
    found: dict[int, Iterator[object]] = {}
    seen = {id(source)}
    holders: list[object] = [source]
    for holder in holders:
        members = gc.get_referents(holder)
        if isinstance(holder, GeneratorType) and (frame := holder.gi_frame) is not None:
            names = frame.f_code.co_names
            members += [*frame.f_locals.values(), *map(frame.f_globals.get, names)]
            # A method may call `next(self.source)`.
            members += [getattr_static(own, name, None) for own in members for name in names]
        for member in (own for own in members if id(own) not in seen):
            seen.add(id(member))
            if issubclass(kind := type(member), Iterator):
                is_output = isinstance(member, io.IOBase) and (member.closed or member.writable())
                if not (is_output or _torch_private.is_reset_by_its_loader(member)):
                    found[id(member)] = member
                    holders.append(member)
            elif kind is CellType or (kind in (tuple, list, dict) and len(member) <= _WRAPPED_MAX):
                holders.append(member)
    return list(found.values())


class ReadAhead(Generic[OwnBatch]):
    """An iterator, with the batches that were taken from it and are not yielded yet."""

    def __init__(self, source: Iterator[OwnBatch]) -> None:
        self.source = source
        self.batches: deque[OwnBatch] = deque()
        self.has_ended = False
        #: What the source has raised. It is due after `batches`.
        self.error: Exception | None = None
        #: The number of batches that were read ahead through a wrapper, which is gone with them.
        self.lost = 0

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
        # Freeing one iterator may leave those that it has wrapped without an owner.
        while key := next(
            (key for key, own in self._by_id.items() if own.references() <= unshared), None
        ):
            self._discard(self._by_id.pop(key))

    def _discard(self, ahead: ReadAhead[Any]) -> None:
        for inner in _wrapped(ahead.source) if ahead.batches else ():
            self._by_id.setdefault(id(inner), ReadAhead(inner)).lost += len(ahead.batches)

    def require_no_gap(self, ahead: ReadAhead[OwnBatch]) -> None:
        """Fails once if a pass goes on with an iterator that has lost batches.

        Call it after a `fill`, because a generator finds its iterators only when it runs.
        """
        if not any(own.lost for own in self._by_id.values()):
            return
        known = [self._by_id.get(id(own)) for own in (ahead.source, *_wrapped(ahead.source))]
        gaps = [own for own in known if own is not None and own.lost]
        if gaps:
            lost = max(own.lost for own in gaps)
            for own in gaps:
                own.lost = 0
            raise UsageError(
                f"job.prefetch had read {lost} batches ahead through a wrapper of this iterator, "
                "which the program has discarded, so they would never be trained; keep the wrapper "
                "and pass it again, or limit it with itertools.islice in place of a `break`"
            )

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
        loop = step.start_loop(
            lambda job: _native.Loop.fed(job, tables, self.depth, step.awaits_push), trains=True
        )
        depth = self.depth or 1
        announced = 0
        number = None
        try:
            ahead.fill(1)
            self.unfinished.require_no_gap(ahead)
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
            for table, own in itertools.chain(*map(Request.by_table, module.requests(jagged))):
                keys[table] = np.concatenate([keys[table], own])
    else:
        raise TypeError(f"ids must return a dictionary of IDs by table, got {type(ids).__name__}")
    return list(keys.values())
