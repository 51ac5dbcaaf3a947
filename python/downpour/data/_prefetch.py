"""Pulls the rows of a program's own batches ahead of their steps, for `Job.prefetch`."""

import itertools
from collections import deque
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, TypeVar

import numpy as np
from torch.profiler import record_function

from downpour import _native
from downpour._model import AttachedModel
from downpour.data._keys import Keys, flatten, to_keys
from downpour.errors import DownpourError
from downpour.nn import EmbeddingBagCollection
from downpour.nn._jagged import Jagged

OwnBatch = TypeVar("OwnBatch")


def prefetch(
    model: AttachedModel,
    batches: Iterable[OwnBatch],
    ids: Callable[[OwnBatch], Any],
    depth: int | None,
) -> Generator[OwnBatch, None, None]:
    job = model.job
    job._close_loop()
    model.start_loop()
    loop = job._loop = _native.Loop.fed(model.native, list(model.tables), depth)
    # The first of these batches is the one that was yielded last, which a round may want again.
    announced: deque[OwnBatch] = deque()
    number = None
    is_waiting = False
    try:
        unread = iter(batches)
        while True:
            wanted = (depth or 1) + 2
            for batch in itertools.islice(unread, max(wanted - len(announced), 0)):
                loop.feed(_keys(model, ids(batch)))
                announced.append(batch)
            if len(announced) < wanted:
                loop.feed(None)
                unread = iter(())
            model.batch_rows = None
            is_waiting = True
            with record_function("downpour::wait"):
                arrays = loop.next()
            is_waiting = False
            if arrays is None:
                break
            if number not in (None, arrays["number"]):
                announced.popleft()
            number = arrays["number"]
            depth = arrays["depth"]
            model.start_batch(arrays, trains=True)
            yield announced[0]
    except BaseException as error:
        if is_waiting and not isinstance(error, DownpourError):
            # As for a loader, closing would wait for the call that a signal has interrupted.
            job._loop = None
        raise
    finally:
        if job._loop is loop and job._is_usable():
            job._close_loop()
        del loop
    model.end_loop()


def _keys(model: AttachedModel, ids: Any) -> list[Keys]:
    """Returns the keys of each of the model's tables, in the order in which modules ask."""
    keys = dict.fromkeys(model.tables, np.empty(0, np.int64))
    collections = [one for one in model.embeddings if isinstance(one, EmbeddingBagCollection)]
    if isinstance(ids, Mapping):
        for table, own in ids.items():
            if table not in keys:
                raise ValueError(f"ids names {table!r}, but the model's tables are {list(keys)}")
            keys[table] = flatten(to_keys(own, table, "ids"))
    elif collections:
        jagged = Jagged(ids, None)
        for module in collections:
            for table, own, _ in itertools.chain(*module._requests(jagged)):
                keys[table] = np.concatenate([keys[table], own])
    else:
        raise TypeError(f"ids must return a dictionary of IDs by table, got {type(ids).__name__}")
    return list(keys.values())
