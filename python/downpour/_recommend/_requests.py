"""Turns values and logged events into requests for recommendations."""

import json
import numbers
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour import _native
from downpour._labeled_rows import label_schema, read_targets, takeable
from downpour.data import _frames
from downpour.data._schema import Schema
from downpour.data._source import Data
from downpour.errors import DataError, UsageError

#: The columns that the first stage gives a ranker (crates/predict/src/recommend/answer.rs).
RETRIEVAL_COLUMNS = ("retrieval_rank", "retrieval_score")
#: The requests of one call, which share their passes over the items.
_BATCH_QUERIES = 256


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


def _text(value: object) -> str | None:
    """Returns an ID as a request has it. A column with missing integers has them as floats."""
    value = plain(value)
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    return None if value is None or value == "" else str(value)


class Query(NamedTuple):
    """The events that make the same request."""

    user: dict[str, object]
    #: The events' rows in `Events.table`, and each one's row in the catalog, or else -1.
    events: list[int]
    items: list[int]
    #: The catalog's rows to leave out.
    excluded: set[int]


class Found(NamedTuple):
    """The answer to a query, best first."""

    items: NDArray[np.int64]
    scores: NDArray[np.float32]


class Events:
    """The rows of some data in which a user chose an item, as requests to a recommender.

    Args:
        models: The first stage, and any ranker. The events must have their users' columns.
        keep: Further columns to read.

    Attributes:
        table: The columns that were read.
        user_columns: Those that a request sends.
        seen_targets: The number of events that were left out because their item is excluded.
        absent_targets: The number of those whose item is not in the catalog.
    """

    def __init__(
        self,
        native: _native.Recommender,
        models: Sequence[_native.Model],
        data: Data,
        exclude: Data | None,
        keep: Sequence[str] = (),
    ) -> None:
        self._native = native
        self.schema = schema = Schema(models[0].schema())
        self._aliases = models[0].aliases()
        self.catalog = takeable_rows(native.catalog())
        self._item = native.id_column()
        self._user = schema.spec.get("user")
        if exclude is not None and self._user is None:
            raise UsageError("exclude needs the column of user IDs; set `user` in the schema")
        inputs = dict.fromkeys(name for model in models for name, _, _ in model.inputs())
        given = {*self.catalog.column_names, *RETRIEVAL_COLUMNS}
        self.user_columns = [name for name in inputs if name not in given]
        # The model may know the items by another column than the catalog's IDs.
        features = [own.name for own in schema.features if own.name in self.catalog.column_names]
        self._listed = self._item if self._item in features else next(iter(features), self._item)
        sharing = schema.sharing_keys_with(self._listed) if features else set()
        self._histories = [name for name in self.user_columns if name in sharing]
        required = [self._item, *self.user_columns, *keep]
        self.table, chosen = self._read("data", data, required)
        self.seen_targets = 0
        self.queries = self._queries(chosen, None if exclude is None else self._seen(exclude))
        self.absent_targets = sum(query.items.count(-1) for query in self.queries)
        if self.absent_targets and all(set(query.items) == {-1} for query in self.queries):
            raise DataError(
                f"the catalog has none of the items of data; write the IDs in {self._item!r} alike"
            )
        if not self.queries:
            raise DataError(
                f"data has no event to predict, after leaving out {self.seen_targets} whose item "
                "is excluded; pass events that are later than those of `exclude`"
            )

    def _read(self, name: str, data: Data, required: list[str]) -> tuple[pa.Table, list[int]]:
        """Returns the columns, and the rows whose first label, if the data has it, is above 0."""
        schema = self.schema
        label = next(iter(schema.labels), None)
        others = [self._user, *self._histories, *label_schema(schema, label).native.columns()]
        wanted = list(dict.fromkeys(filter(None, [*required, *others])))
        source = schema.open_columns(name, data, wanted, set(wanted) - set(required))
        rows = _native.read_stored(source.paths, schema.native, wanted)
        if rows is None:
            raise DataError(f"{name} has no rows")
        table = takeable_rows(rows)
        if absent := [column for column in required if column not in table.column_names]:
            raise DataError(f"{name} lacks the columns {absent}; add them, or rename its own")
        if label is not None and schema.spec["label"][0]["column"] not in table.column_names:
            label = None
        targets = read_targets(schema, self._aliases, label, table, len(table))
        ids = table[self._item].to_pylist()
        return table, [row for row in targets.rows[targets.labels > 0].tolist() if _text(ids[row])]

    def _positions(self, ids: Iterable[object]) -> list[int]:
        texts = list(map(_text, ids))
        distinct = [text for text in set(texts) if text is not None]
        found: dict[str | None, int] = dict(zip(distinct, self._native.find(distinct), strict=True))
        return [found.get(text, -1) for text in texts]

    def _history_items(self, table: pa.Table) -> list[list[int]]:
        """Returns for each row the catalog's rows of the items in its histories."""
        lists: list[list[object]] = [[] for _ in range(len(table))]
        for name in (name for name in self._histories if name in table.column_names):
            for own, value in zip(lists, table[name].to_pylist(), strict=True):
                own += value if isinstance(value, list) else [value]
        values = (value for own in lists for value in own)
        if self._listed == self._item:
            positions = iter(self._positions(values))
        else:
            listed = map(_text, self.catalog[self._listed].to_pylist())
            rows = {text: row for row, text in enumerate(listed) if text is not None}
            positions = (rows.get(_text(value) or "", -1) for value in values)
        return [list(islice(positions, len(own))) for own in lists]

    def _users(self, table: pa.Table) -> list[str | None]:
        if self._user not in table.column_names:
            return [None] * len(table)
        return list(map(_text, table[self._user].to_pylist()))

    def _seen(self, exclude: Data) -> Mapping[str | None, set[int]]:
        assert self._user is not None
        table, chosen = self._read("exclude", exclude, [self._user, self._item])
        seen: defaultdict[str | None, set[int]] = defaultdict(set)
        users = self._users(table)
        items = self._positions(table[self._item].to_pylist())
        for row in chosen:
            seen[users[row]].add(items[row])
        for user, history in zip(users, self._history_items(table), strict=True):
            seen[user].update(history)
        seen.pop(None, None)
        return seen

    def _queries(
        self, chosen: list[int], seen: Mapping[str | None, set[int]] | None
    ) -> list[Query]:
        table = self.table
        values = {name: list(map(plain, table[name].to_pylist())) for name in self.user_columns}
        users = self._users(table)
        items = self._positions(table[self._item].to_pylist())
        histories = None if seen is None else self._history_items(table)
        queries: dict[object, Query] = {}
        for row in chosen:
            user = {name: column[row] for name, column in values.items()}
            key = row if users[row] is None else (users[row], json.dumps(user))
            if key not in queries:
                excluded = set()
                if seen is not None and histories is not None:
                    excluded = {*seen.get(users[row], ()), *histories[row]} - {-1}
                queries[key] = Query(user, [], [], excluded)
            if items[row] in queries[key].excluded:
                self.seen_targets += 1
            else:
                queries[key].events.append(row)
                queries[key].items.append(items[row])
        return [query for query in queries.values() if query.events]

    def answers(self, **fields: object) -> Iterator[Found]:
        """Yields the items that each query gets, with these further fields in its request."""
        ids = list(map(_text, self.catalog[self._item].to_pylist()))
        for start in range(0, len(self.queries), _BATCH_QUERIES):
            requests = [
                {"user": query.user, "exclude": [ids[item] for item in query.excluded], **fields}
                for query in self.queries[start : start + _BATCH_QUERIES]
            ]
            for items, scores in self._native.search(json.dumps(requests)):
                yield Found(np.array(items, np.int64), np.array(scores, np.float32))


def takeable_rows(rows: _native.PlainRows) -> pa.Table:
    table = pa.table(rows)
    return takeable(table, table.column_names)
