"""Turns values and logged events into requests for recommendations."""

import numbers
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour import _native
from downpour._evaluation._exports import open_data
from downpour._labeled_rows import takeable
from downpour.data import _frames
from downpour.data._schema import Schema
from downpour.data._source import Data

#: The columns that the first stage gives a ranker (crates/predict/src/recommend/answer.rs).
RETRIEVAL_COLUMNS = ("retrieval_rank", "retrieval_score")
#: The requests of one call, which its threads divide.
_BATCH_QUERIES = 1024


def plain(value: object) -> object:
    """Converts a value to what JSON can hold, without changing its key."""
    if isinstance(value, Mapping):
        return {str(plain(name)): plain(item) for name, item in value.items()}
    if isinstance(value, bytes):
        return value.decode()
    if isinstance(value, Iterable) and not isinstance(value, str):
        # `tolist` would turn timestamps in nanoseconds into integers of another unit.
        has_timestamps = getattr(getattr(value, "dtype", None), "kind", None) == "M"
        if hasattr(value, "tolist") and not has_timestamps:
            return plain(value.tolist())
        return list(map(plain, value))
    if _frames.is_missing(value):
        return None
    if isinstance(value, numbers.Integral) and not isinstance(value, bool):
        return int(value)
    if isinstance(value, numbers.Real) and not isinstance(value, bool):
        # A 32-bit float counts as its shortest decimal, as in training.
        return float(str(value))
    return value if isinstance(value, bool) else _frames.to_text(value)


class Query(NamedTuple):
    """The events that make the same request."""

    #: The events' rows in `Events.table`, and each one's row in the catalog, or else -1.
    events: list[int]
    items: list[int]


class Found(NamedTuple):
    """The answer to a query, best first."""

    items: NDArray[np.int64]
    scores: NDArray[np.float32]


class Events:
    """The rows of some data in which a user chose an item, as requests to a retriever.

    Args:
        keep: Further columns to read.

    Attributes:
        table: The columns that describe the user or are in `keep`, unless the catalog has them.
    """

    def __init__(
        self,
        native: _native.Recommender,
        model: _native.Model,
        data: Data,
        exclude: Data | None,
        keep: Sequence[str],
    ) -> None:
        self.schema = Schema(model.schema())
        self.catalog = takeable_rows(native.catalog())
        item = native.id_column()
        wanted = [*native.user_columns(), *keep]
        source = open_data("data", data, [model], [item, *wanted])
        seen = None if exclude is None else open_data("exclude", exclude, [model], [item])
        user = self.schema.spec.get("user")
        if user is not None and user in self.schema.native.columns_in(source.paths):
            wanted.insert(0, user)
        kept = [name for name in dict.fromkeys(wanted) if name not in self.catalog.column_names]
        excluded = None if seen is None else seen.paths
        self._native = _native.Events(native, source.paths, excluded, kept)
        rows = self._native.table()
        self.table = pa.table({}) if rows is None else takeable_rows(rows)
        self.queries = list(map(Query._make, self._native.queries()))

    def answers(self, k: int) -> Iterator[Found]:
        """Yields the items that each query gets."""
        for start in range(0, len(self.queries), _BATCH_QUERIES):
            for items, scores in self._native.answers(start, _BATCH_QUERIES, k):
                yield Found(np.array(items, np.int64), np.array(scores, np.float32))


def takeable_rows(rows: _native.PlainRows) -> pa.Table:
    table = pa.table(rows)
    return takeable(table, table.column_names)
