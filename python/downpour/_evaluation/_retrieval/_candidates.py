"""Chooses the items that an evaluation ranks, and the row from which each gets its vector."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from downpour._base._device import Floats
from downpour._evaluation._retrieval._columns import Columns
from downpour._evaluation._retrieval._towers import Towers
from downpour._training._model import AttachedModel
from downpour._training.tables._item_set import Snapshot
from downpour.data._inputs import Indices, Inputs, Lists, find, last_rows
from downpour.data._keys import Keys, distinct
from downpour.data._source import Data
from downpour.errors import DataError, UsageError

#: The number of items whose vectors in `items` and in the evaluated data are compared.
_COMPARED_ITEMS = 1024


class _Source(NamedTuple):
    """Ascending keys, and a function that returns the vectors of some of them, by index."""

    keys: Keys
    vectors: Callable[[Indices], Floats]


class Candidates:
    """The ranked items. Of equal scores the earlier one wins, as in the model server.

    Attributes:
        keys: The items in the order of `items` or of the item set, followed by all others.
        warnings: What may make the metrics wrong.
    """

    def __init__(self, model: AttachedModel, columns: Columns, towers: Towers) -> None:
        self._model = model
        self._columns = columns
        self._towers = towers
        #: The first source that has an item gives its vector.
        self._sources: list[_Source] = []
        self._order = np.empty(0, np.int64)
        self._ascending = self.keys = np.empty(0, np.int64)
        self.warnings: list[str] = []

    def add_evaluated(self, keys: Keys, vectors: Floats) -> None:
        latest = last_rows(keys)
        kept = vectors[latest]
        self._sources.append(_Source(keys[latest], kept.__getitem__))
        rows = find(keys[latest], keys)
        is_steady = self._towers.agree(vectors[rows >= 0], kept[rows[rows >= 0]])
        if self._columns.items is None and not is_steady:
            self.warnings.append(
                f"rows with the same {self._columns.item!r} have different `item` vectors, so the "
                "last one was ranked; check `item_feature`, and that the vector ignores the user"
            )

    def choose(
        self, given: Data | ArrayLike | None, trained: Snapshot | None, listed: Keys
    ) -> None:
        """Decides `keys`, after `add_evaluated`. `listed` are the items of the histories."""
        evaluated = self._sources[0].keys
        if not len(evaluated):
            raise DataError(f"feature {self._columns.item!r} has no value; check its column")
        required = evaluated[:0]
        if given is not None:
            required, listed = self._read(given)
        elif trained is None:
            required = self._table_keys()
        else:
            listed = np.concatenate([trained.counts.keys, listed])
        keys = np.concatenate([required, listed, evaluated])
        ascending, first = np.unique(keys, return_index=True)
        if self._towers.suffices(self._only_ids(evaluated[:1])):
            self._add_source(ascending, lambda rows: self._only_ids(ascending[rows]))
        else:
            if trained is not None:
                self._add_trained(trained, ascending)
            unknown = self._without_source(ascending)
            self._report_unknown(unknown, required)
            first = first[find(unknown, ascending) < 0]
        self.keys = keys[np.sort(first)]
        self._order = self.keys.argsort()
        self._ascending = self.keys[self._order]

    def positions(self, keys: Keys) -> Indices:
        """Returns the index of each of `keys` among the candidates, or -1."""
        rows = find(self._ascending, keys)
        return np.where(rows < 0, -1, self._order[rows])

    def vectors(self, keys: Keys, dim: int) -> Floats:
        vectors = np.empty((len(keys), dim), np.float32)
        left = np.arange(len(keys))
        for source in self._sources:
            rows = find(source.keys, keys[left])
            if (rows >= 0).any():
                vectors[left[rows >= 0]] = source.vectors(rows[rows >= 0])
            left = left[rows < 0]
        return vectors

    def _only_ids(self, keys: Keys) -> Inputs:
        return Inputs({self._columns.item: Lists.single(keys)}, {})

    def _add_source(self, keys: Keys, inputs: Callable[[Indices], Inputs]) -> None:
        self._sources.append(_Source(keys, lambda rows: self._towers.item_vectors(inputs(rows))))

    def _without_source(self, keys: Keys) -> Keys:
        for source in self._sources:
            keys = keys[find(source.keys, keys) < 0]
        return keys

    def _add_trained(self, trained: Snapshot, ranked: Keys) -> None:
        if cut := (find(ranked, self._without_source(trained.cut)) >= 0).sum():
            self.warnings.append(
                f"{cut} items were ranked without some keys of their lists, which the item set "
                "had no room for; pass a catalog as `items`, or train with a `max_len`"
            )
        if trained.inputs is not None:
            self._add_source(trained.described, trained.inputs.take)

    def _report_unknown(self, unknown: Keys, required: Keys) -> None:
        fix = "pass data with the item's columns as `items`"
        if count := (find(unknown, required) >= 0).sum():
            other = "" if self._columns.items else ", or train with a downpour.nn.ItemSet"
            raise UsageError(
                f"items: the other features of {count} items are unknown; {fix}{other}"
            )
        if len(unknown):
            self.warnings.append(
                f"{len(unknown)} items were not ranked, because their other features are unknown, "
                f"as for those that occur only in histories; {fix}"
            )

    def _table_keys(self) -> Keys:
        """Returns the items of a job without an item set."""
        columns = self._columns
        table = columns.tables[columns.item]
        others = {name for name, own in columns.tables.items() if own == table} - {columns.item}
        if others - self._towers.history_names:
            raise UsageError(f"items is required, because table {table!r} also has other keys")
        keys, _ = self._model.native.scan_rows(table)
        if not len(keys):
            raise UsageError("items is required, because the job has not trained any")
        return np.sort(keys)

    def _read(self, data: Data | ArrayLike) -> tuple[Keys, Keys]:
        """Adds the last row of each item. Returns their keys, and those in the histories."""
        columns = self._columns
        names = None if columns.items is None else columns.items.side.names
        parts: list[Inputs] = []
        listed = np.empty(0, np.int64)

        def latest() -> Inputs:
            joined = Inputs.join(parts)
            return joined.take(np.sort(last_rows(joined.features[columns.item].last())))

        for batch in columns.read("items", data, with_users=False):
            if batch.longest[batch.locate(columns.item)[0]] > 1:
                raise DataError(f"items: column {columns.item_column!r} has lists; pass single IDs")
            for history in columns.histories(batch).values():
                listed = distinct(np.append(listed, history.keys))
            parts.append(Inputs.of(batch, names))
            # The data may be a long log of few items.
            if sum(map(len, parts)) > 4 * len(parts[0]):
                parts = [latest()]
        inputs = latest()
        keys = inputs.features[columns.item].keys
        if len(keys) and self._towers.suffices(inputs):
            order = keys.argsort()
            self._add_source(keys[order], lambda rows: inputs.take(order[rows]))
            self._sources.reverse()
            self._compare(*self._sources)
        elif names is not None and len(keys) and len(inputs.names) > 1:
            lacking = sorted(names - inputs.names)
            raise DataError(f"items lacks the item's inputs {lacking}; add them, or pass only IDs")
        return keys, listed

    def _compare(self, given: _Source, evaluated: _Source) -> None:
        rows = find(given.keys, evaluated.keys)
        shared = np.flatnonzero(rows >= 0)
        shared = shared[:: 1 + len(shared) // _COMPARED_ITEMS]
        if not len(shared):
            self.warnings.append("`items` has none of the evaluated items; check their IDs")
        elif not self._towers.agree(given.vectors(rows[shared]), evaluated.vectors(shared)):
            self.warnings.append(
                "some items have other features in `items` than in the evaluated data, and were "
                "ranked with the former; pass a current catalog"
            )
