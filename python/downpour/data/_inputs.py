"""Some of the inputs of a batch as NumPy arrays, whose rows can be selected and joined."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np
from numpy.typing import NDArray

from downpour._base._device import Floats
from downpour._native import PADDING, Columns
from downpour.data._batch import Batch
from downpour.data._keys import Keys
from downpour.data._schema import Parallel, Schema, require_choices

Indices = NDArray[np.int64]
Mask = NDArray[np.bool_]
#: Times or floats.
Matrix = NDArray[np.generic]
_Value = TypeVar("_Value", np.int64, np.float32)


def ranges(starts: Indices, lengths: Indices) -> Indices:
    """Concatenates `range(start, start + length)` for each start and length."""
    joined: Indices = (starts + lengths - lengths.cumsum()).repeat(lengths)
    return joined + np.arange(len(joined))


def find(ascending: Keys, keys: Keys) -> Indices:
    """Returns the index of each of `keys` in `ascending`, or -1."""
    if not len(ascending):
        return np.full(keys.shape, -1)
    indices = np.searchsorted(ascending, keys).clip(max=len(ascending) - 1)
    return np.where(ascending[indices] == keys, indices, -1)


def last_rows(keys: Keys) -> Indices:
    """Returns the index of the last occurrence of each key but padding, by ascending key."""
    distinct, from_end = np.unique(keys[::-1], return_index=True)
    rows: Indices = len(keys) - 1 - from_end[distinct != PADDING]
    return rows


class Lists:
    """A list of keys for each row, with optional weights."""

    def __init__(self, keys: Keys, lengths: Indices, weights: Floats | None = None) -> None:
        self.keys = keys
        self.lengths = lengths
        self.weights = weights
        self.starts = lengths.cumsum() - lengths

    @staticmethod
    def single(keys: Keys) -> "Lists":
        is_present = keys != PADDING
        return Lists(keys[is_present], is_present.astype(np.int64))

    @staticmethod
    def join(parts: Sequence["Lists"]) -> "Lists":
        has_weights = any(part.weights is not None for part in parts)
        return Lists(
            np.concatenate([part.keys for part in parts]),
            np.concatenate([part.lengths for part in parts]),
            np.concatenate([part.weights_or_ones() for part in parts]) if has_weights else None,
        )

    def weights_or_ones(self) -> Floats:
        return np.ones(len(self.keys), np.float32) if self.weights is None else self.weights

    def rows(self) -> Indices:
        """Returns the row of each key."""
        return np.arange(len(self.lengths)).repeat(self.lengths)

    def last(self) -> Keys:
        """Returns each row's last key, or padding."""
        keys = np.full(len(self.lengths), PADDING)
        has_key = self.lengths > 0
        keys[has_key] = self.keys[(self.starts + self.lengths - 1)[has_key]]
        return keys

    def take(self, rows: Indices) -> "Lists":
        lengths = self.lengths[rows]
        return self._select(ranges(self.starts[rows], lengths), lengths)

    def where(self, keep: Mask) -> "Lists":
        """Returns the same rows, with only the keys that `keep` marks."""
        return self._select(keep, np.bincount(self.rows()[keep], minlength=len(self.lengths)))

    def _select(self, chosen: Indices | Mask, lengths: Indices) -> "Lists":
        weights = None if self.weights is None else self.weights[chosen]
        return Lists(self.keys[chosen], lengths, weights)


@dataclass(frozen=True)
class Inputs:
    """At least one feature, and `[rows, width]` numbers and parallel columns, by name.

    A missing number is NaN.
    """

    features: dict[str, Lists]
    numbers: dict[str, Floats]
    parallel: dict[str, Matrix] = field(default_factory=dict)

    @staticmethod
    def of(batch: Batch, names: Collection[str] | None = None) -> "Inputs":
        """Returns the inputs of a batch, or those of them that `names` lists."""
        features = {}
        for name in (own.name for own in batch.features if names is None or own.name in names):
            keys, _, weights = batch.bags(name)
            _, span, lengths = batch.locate(name)
            floats = None
            if weights is not None and (joined := batch.sparse.weights_or_none()) is not None:
                floats = batch.on_host(joined)[span].float().numpy()
            features[name] = Lists(keys.cpu().numpy(), lengths.cpu().numpy(), floats)
        numbers = {}
        wanted = [name for name in set(batch.number_names) if names is None or name in names]
        if wanted:
            matrix = batch.host_numbers()
            columns = np.array(batch.number_names)
            numbers = {name: matrix[:, columns == name] for name in wanted}
        parallel = {
            name: batch[name].detach().cpu().reshape(len(batch), -1).numpy()
            for name in batch.parallel
            if names is None or name in names
        }
        return Inputs(features, numbers, parallel)

    @staticmethod
    def join(parts: Sequence["Inputs"]) -> "Inputs":
        first = parts[0]
        return Inputs(
            {name: Lists.join([part.features[name] for part in parts]) for name in first.features},
            {name: np.vstack([part.numbers[name] for part in parts]) for name in first.numbers},
            {name: np.vstack([part.parallel[name] for part in parts]) for name in first.parallel},
        )

    def __len__(self) -> int:
        return len(next(iter(self.features.values())).lengths)

    def __or__(self, other: "Inputs") -> "Inputs":
        return Inputs(
            self.features | other.features,
            self.numbers | other.numbers,
            self.parallel | other.parallel,
        )

    @property
    def names(self) -> set[str]:
        return {*self.features, *self.numbers, *self.parallel}

    def take(self, rows: Indices) -> "Inputs":
        return Inputs(
            {name: lists.take(rows) for name, lists in self.features.items()},
            {name: values[rows] for name, values in self.numbers.items()},
            {name: values[rows] for name, values in self.parallel.items()},
        )

    def keep_items(self, schema: Schema, history: str, keep: Mask) -> "Inputs":
        """Keeps only the marked keys of a feature, and their values in its parallel columns."""
        index = [feature.name for feature in schema.features].index(history)
        names = [history, *(own.name for own in schema.features if own.along == index)]
        features = {name: self.features[name].where(keep) for name in names}
        parallel = {}
        for own in schema.parallel:
            if own.along == history and not own.is_now:
                old = self.parallel[own.name]
                places = np.arange(old.shape[1])
                kept = old[places < self.features[history].lengths[:, None]][keep]
                parallel[own.name] = new = np.full_like(old, _padding(own))
                new[places < features[history].lengths[:, None]] = kept
        return self | Inputs(features, {}, parallel)

    def to_batch(self, schema: Schema) -> Batch:
        """Returns a batch in which the other features are missing, and all else is 0."""
        size = len(self)
        missing = Lists.single(np.full(size, PADDING))
        features = [self.features.get(feature.name, missing) for feature in schema.features]
        joined = Lists.join(features)
        numbers = np.zeros((size, len(schema.numbers)), np.float32)
        for name, values in self.numbers.items():
            numbers[:, np.array(schema.numbers) == name] = values
        is_missing = np.isnan(numbers)
        defaults = np.array(schema.native.number_defaults(), np.float32)
        times = [own for own in schema.parallel if own.kind == "time"]
        floats = [own for own in schema.parallel if own.kind != "time"]
        absent = np.empty(0, np.float32)
        columns = Columns(
            size=size,
            epoch=0,
            values=joined.keys,
            lengths=joined.lengths,
            value_weights=absent if joined.weights is None else joined.weights,
            weighted=[lists.weights is not None for lists in features],
            numbers=np.where(is_missing, defaults, numbers),
            missing_numbers=is_missing.astype(np.float32),
            passthrough=[],
            times=self._joined(times, np.int64),
            parallel_floats=self._joined(floats, np.float32),
            labels=np.zeros(size * len(schema.labels), np.float32),
            weights=absent,
            users=np.zeros(size if "user" in schema.spec else 0, np.int64),
            groups=np.zeros(size if "group" in schema.spec else 0, np.int64),
        )
        return Batch(schema, columns)

    def _joined(self, columns: Sequence[Parallel], dtype: type[_Value]) -> NDArray[_Value]:
        matrix = np.empty((len(self), columns[-1].stop if columns else 0), dtype)
        for own in columns:
            matrix[:, own.start : own.stop] = self.parallel.get(own.name, _padding(own))
        return matrix


def _padding(column: Parallel) -> float:
    return np.nan if column.kind == "label" else 0


def chosen_rows(batch: Batch) -> Mask:
    """Marks the samples whose first label and weight are above 0, as far as they have them."""
    require_choices(batch.spec)
    labels = next(iter(batch.host_labels.values()), np.ones(len(batch)))
    is_chosen: Mask = labels > 0
    if batch.weights is not None:
        is_chosen &= (batch.on_host(batch.weights) > 0).numpy()
    return is_chosen
