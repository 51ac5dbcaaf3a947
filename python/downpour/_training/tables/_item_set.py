"""Writes and reads the tables of a job's item set (docs/internals/protocol.md 2.19)."""

import logging
import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from downpour import _native
from downpour._base._device import Floats
from downpour._training import _migration
from downpour._training._session import Session
from downpour.data._batch import Batch
from downpour.data._inputs import Indices, Inputs, Lists, chosen_rows, find, last_rows
from downpour.data._item_side import IS_CUT, SPARE_KEYS, ItemSide
from downpour.data._keys import Keys
from downpour.errors import ClusterError

_log = logging.getLogger("downpour")

#: All counts halve once their sum exceeds this many per item, and the minimum.
_WINDOW_PER_ITEM = 32
_WINDOW_MIN = 1 << 17
#: The usual number of steps between two reads of the item set by a worker.
_READ_STEPS = 64
#: The maximum number of items that a worker reads per trained sample.
_READ_ITEMS_PER_SAMPLE = 4
#: Bounds the memory of a program that runs forward passes without ever taking a step.
_PENDING_BATCHES_MAX = 4096
#: The period, how often the item was chosen, and how often it occurred.
_COUNTS_DIM = 3


def list_features(batch: Batch, names: Sequence[str]) -> list[str]:
    """Returns those of the features `names` that are lists."""
    return [
        feature.name
        for feature, longest in zip(batch.features, batch.longest, strict=True)
        if feature.name in names and (feature.max_len or feature.pooling != "sum" or longest > 1)
    ]


class Counts(NamedTuple):
    """Ascending keys, and how often each was chosen and has occurred."""

    keys: Keys
    chosen: Floats
    occurred: Floats

    @staticmethod
    def summed(parts: Sequence["Counts"]) -> "Counts":
        keys, *counts = map(np.concatenate, zip(*parts, strict=True))
        keys, inverse = np.unique(keys, return_inverse=True)
        return Counts(keys, *(np.bincount(inverse, own).astype(np.float32) for own in counts))

    def of(self, keys: Keys) -> "Counts":
        """Returns the counts of any `keys`, in their order."""
        if not len(self.keys):
            return Counts(keys, *np.zeros((2, *keys.shape), np.float32))
        rows = find(self.keys, keys)
        return Counts(keys, self.chosen[rows] * (rows >= 0), self.occurred[rows] * (rows >= 0))


class Snapshot(NamedTuple):
    """A copy of the item set."""

    counts: Counts
    #: The sum of the occurrences.
    total: float
    period: int
    #: The ascending keys of the items whose inputs are known, and those inputs unless they are IDs.
    described: Keys
    inputs: Inputs | None
    #: The items of which a list was cut.
    cut: Keys


class _Observation(NamedTuple):
    counts: Counts
    inputs: Inputs
    order: tuple[int, NDArray[np.integer]]


class SharedItems:
    """A worker's side of the item set. Its observations travel with the step's gradients."""

    def __init__(self, session: Session, side: ItemSide, counts_histories: bool) -> None:
        self.side = side
        self._session = session
        self._counts_histories = counts_histories
        self._counts_table, self._inputs_name = _native.item_set_tables(side.table, side.layout)
        self._inputs_table = self._inputs_name
        self._pending: deque[_Observation] = deque(maxlen=_PENDING_BATCHES_MAX)
        self._latest: _Observation | None = None
        self._epoch = 0
        self._snapshot: Snapshot | None = None
        self._steps_since_read = 0
        self._occurrences_since_read = 0.0
        self._has_warned = False
        #: The job's revision and its last change of rows, when they were last compared.
        self._revision = 0
        self._row_change: int | None = None

    def _find_inputs_table(self) -> None:
        self._inputs_table = _migration.inputs_table(self._session, self._inputs_name, self.side)

    def definitions(self) -> list[tuple[str, int]]:
        self._find_inputs_table()
        inputs = [(self._inputs_table, self.side.dim)] if self.side.has_inputs else []
        return [(self._counts_table, _COUNTS_DIM), *inputs]

    def observe(self, batch: Batch) -> None:
        # Copies of a batch share this object, so a second forward pass counts nothing.
        if self._latest is not None and self._latest.order is batch.order:
            return
        inputs = Inputs.of(batch, self.side.names)
        histories = Inputs.of(batch, list_features(batch, self.side.user_items)).features
        is_chosen = chosen_rows(batch)
        parts = []
        for name, lists in {self.side.id: inputs.features[self.side.id], **histories}.items():
            is_counted = self._counts_histories or name == self.side.id
            occurred = np.full(len(lists.keys), is_counted, np.float32)
            parts.append(Counts(lists.keys, occurred * is_chosen[lists.rows()], occurred))
        self._latest = _Observation(Counts.summed(parts), inputs, batch.order)
        self._pending.append(self._latest)
        # A run that resumes at an epoch then has the same copy as one that went on.
        if batch.epoch != self._epoch:
            self._epoch = batch.epoch
            self.forget()

    def updates(self) -> list[tuple[str, Keys, Floats]]:
        """Returns the rows that the current step pushes."""
        if not any(len(seen.counts.keys) for seen in self._pending):
            return []
        snapshot = self._current()
        parts = [seen.counts for seen in self._pending]
        keys, chosen, occurred = parts[0] if len(parts) == 1 else Counts.summed(parts)
        rows = np.stack([np.full_like(chosen, snapshot.period), chosen, occurred], 1)
        updates = [(self._counts_table, keys, rows.ravel())]
        self._steps_since_read += 1
        self._occurrences_since_read += float(occurred.sum())
        has_doubled = self._occurrences_since_read >= snapshot.total
        is_paid = self._occurrences_since_read * _READ_ITEMS_PER_SAMPLE >= len(snapshot.counts.keys)
        if is_paid and (has_doubled or self._steps_since_read >= _READ_STEPS):
            self.forget()
        return updates + self._latest_inputs() if self.side.has_inputs else updates

    def _latest_inputs(self) -> list[tuple[str, Keys, Floats]]:
        inputs = Inputs.join([seen.inputs for seen in self._pending])
        orders = [seen.order for seen in self._pending]
        data = np.concatenate([np.full(len(own), data >> 40) for data, own in orders])
        positions = np.concatenate([own for _, own in orders]).astype(np.int64)
        keys = inputs.features[self.side.id].last()
        by_position = positions.argsort(kind="stable")
        latest = by_position[last_rows(keys[by_position])]
        rows = self.side.encode(inputs.take(latest), data[latest], positions[latest])
        if rows[:, IS_CUT].any() and not self._has_warned:
            self._has_warned = True
            _log.warning(
                "the item set keeps only about %d keys of an item's lists, so some negatives lack "
                "the others; set `max_len` for those features in the schema",
                SPARE_KEYS,
            )
        return [(self._inputs_table, keys[latest], rows.ravel())] if len(latest) else []

    def end_step(self) -> None:
        self._pending.clear()

    def forget(self) -> None:
        """Makes the next use read the set again."""
        self._snapshot = None

    def _forget_after_deletion(self) -> None:
        """A deleted item that the copy still has would be drawn, and so get a row again."""
        native = self._session.native
        if (revision := native.revision()) == self._revision:
            return
        self._revision = revision
        try:
            row_change = native.last_row_change()
        except ClusterError:
            row_change = -revision
        if row_change != self._row_change:
            self._row_change = row_change
            self.forget()

    def _without_deleted_keys(self, snapshot: Snapshot) -> Snapshot:
        """A drawn item would give a row to a deleted ID among its inputs, such as its seller."""
        if self._row_change is None or snapshot.inputs is None:
            return snapshot
        native = self._session.native
        features = dict(snapshot.inputs.features)
        tables = native.variables()
        for own in self.side.schema.features:
            if own.name in features and own.name != self.side.id and own.table in tables:
                lists = features[own.name]
                missing = native.missing_keys(own.table, lists.keys)
                features[own.name] = lists.where(~np.isin(lists.keys, missing))
        return snapshot._replace(inputs=replace(snapshot.inputs, features=features))

    def _current(self) -> Snapshot:
        self._forget_after_deletion()
        if self._snapshot is None:
            self._snapshot = self._without_deleted_keys(self.read())
            self._steps_since_read = 0
            self._occurrences_since_read = 0.0
        return self._snapshot

    def read(self) -> Snapshot:
        keys, rows = self._scan(self._counts_table, _COUNTS_DIM)
        period = int(rows[:, 0].max(initial=0))
        counts = (rows[:, 1:] * np.exp2(rows[:, :1] - period)).T
        window = max(_WINDOW_MIN, _WINDOW_PER_ITEM * len(keys))
        halvings = math.ceil(math.log2(max(1, counts[1].sum() / window)))
        chosen, occurred = counts / 2**halvings
        described = keys
        inputs = None
        cut = keys[:0]
        if self.side.has_inputs:
            self._find_inputs_table()
            described, rows = self._scan(self._inputs_table, self.side.dim)
            described, rows = _migration.with_old_items(
                self._session, self._inputs_name, self.side, described, rows
            )
            inputs = self.side.decode(described, rows)
            cut = described[rows[:, IS_CUT] > 0]
        total = float(occurred.sum())
        return Snapshot(
            Counts(keys, chosen, occurred), total, period + halvings, described, inputs, cut
        )

    def _scan(self, table: str, dim: int) -> tuple[Keys, Floats]:
        native = self._session.native
        # A model that only predicts defines no table, and older jobs have no item set.
        if table not in native.variables():
            return np.empty(0, np.int64), np.empty((0, dim), np.float32)
        keys, rows = native.scan_rows(table)
        order = keys.argsort()
        return keys[order], rows.reshape(-1, dim)[order]

    def inputs(self, snapshot: Snapshot, rows: Indices) -> Inputs:
        """Returns the inputs of some of the `described` items."""
        if snapshot.inputs is not None:
            return snapshot.inputs.take(rows)
        return Inputs({self.side.id: Lists.single(snapshot.described[rows])}, {})

    def size(self) -> int:
        return len(self._current().counts.keys)

    def shares(self, keys: Keys) -> Floats:
        snapshot = self._current()
        counts = snapshot.counts.of(keys).occurred
        own = np.zeros_like(counts)
        size = 1.0
        if self._latest is not None:
            own = self._latest.counts.of(keys).occurred
            size = max(size, float(self._latest.counts.occurred.sum()))
        # The batch reveals a new hit long before the counts do.
        evident = (own - 2) / (2 * size)
        shares: Floats = np.maximum((counts + own).clip(min=1) / (snapshot.total + size), evident)
        return shares

    def draw(self, count: int) -> tuple[Inputs, float]:
        """Returns uniformly drawn items, and how often each item is expected among them."""
        snapshot = self._current()
        items = len(snapshot.described)
        if not items:
            nothing = Inputs({self.side.id: Lists.single(np.array([_native.PADDING]))}, {})
            return nothing, 0.0
        if items <= count:
            rows = np.arange(items)
        else:
            # Workers thus draw differently, and a repeated run draws the same.
            seed = 0 if self._latest is None else int(self._latest.counts.keys.sum()) % 2**64
            random = np.random.default_rng([self._epoch, self._steps_since_read, seed])
            rows = random.choice(items, count, replace=False, shuffle=False)
        return self.inputs(snapshot, rows), len(rows) / items
