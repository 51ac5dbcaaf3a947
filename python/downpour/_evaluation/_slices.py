"""Divides the rows of an evaluation into slices (docs/reference/evaluation.md#slices)."""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from downpour import _native
from downpour._base import _check
from downpour._evaluation import _intervals
from downpour._evaluation._report import Slice
from downpour.data._batch import Batch
from downpour.data._inputs import Indices, Inputs
from downpour.data._keys import Keys
from downpour.data._schema import Schema
from downpour.errors import UsageError

#: The most values of one column.
VALUES_MAX = 1000
#: The most keys in one request to the servers.
_LOOKUP_KEYS = 1 << 16
#: The ways in which a passthrough column has no value.
_MISSING = (None, "", b"")

Names = str | Sequence[str] | None


class Slicing(NamedTuple):
    """The arguments `slices` and `unseen` of `Job.evaluate`."""

    columns: tuple[str, ...]
    features: tuple[str, ...]

    @staticmethod
    def checked(slices: Names, unseen: Names) -> "Slicing | None":
        slicing = Slicing(_names("slices", slices), _names("unseen", unseen))
        return slicing if slicing.columns or slicing.features else None

    def extend(self, schema: Schema) -> Schema:
        """Returns a schema whose batches also have the values of the columns."""
        known = [feature.name for feature in schema.features]
        for name in self.features:
            if name not in known:
                raise ValueError(f"unseen names {name!r}, but the schema's features are {known}")
        spec = schema.to_dict()
        added = [name for name in self.columns if name not in schema.passthrough]
        sections = [{"column": name, "type": "bytes"} for name in added]
        return Schema(spec | {"passthrough": [*spec.get("passthrough", ()), *sections]})


def _names(argument: str, given: Names) -> tuple[str, ...]:
    names = () if given is None else given if isinstance(given, list | tuple) else [given]
    expected = "a name or a list of names"
    return tuple(dict.fromkeys(_check.instance(argument, name, str, expected) for name in names))


class Division(NamedTuple):
    """The slices of one column."""

    column: str
    #: For each evaluated row, a number that stands for its value.
    codes: Indices
    #: The values with their codes, in the order of the report.
    values: list[tuple[str | None, int]]

    def slices(self) -> Iterable[tuple[Slice, Indices]]:
        """Yields each slice that has rows, still without metrics, and those rows."""
        # NumPy sorts 16-bit integers in linear time.
        order = self.codes.astype(np.int16).argsort(kind="stable")
        counts = np.bincount(self.codes, minlength=len(self.values))
        parts = np.split(order, counts.cumsum())
        for value, code in self.values:
            if samples := len(parts[code]):
                one = Slice(
                    column=self.column, value=value, samples=samples, metrics={}, intervals={}
                )
                yield one, parts[code]

    def require_whole(self, owners: Keys, unit: str) -> None:
        """Checks that the rows of each list or user are in one slice."""
        _, first_rows, owner_of = np.unique(owners, return_index=True, return_inverse=True)
        is_apart = self.codes != self.codes[first_rows][owner_of]
        if count := len(np.unique(owner_of[is_apart])):
            raise UsageError(
                f"the slices of {self.column!r} split {count:,} of {len(first_rows):,} {unit}, but "
                "a metric at k ranks all rows of each; slice by a column that is the same for "
                "those rows, or pass k=[] to get only the metrics of single rows"
            )


class Slicer:
    """Notes the slices of each evaluated row."""

    def __init__(self, job: _native.Job, schema: Schema, slicing: Slicing) -> None:
        self._job = job
        self._tables = {feature.name: feature.table for feature in schema.features}
        self._code_of: dict[str, dict[str | bytes | None, int]] = {
            column: defaultdict(itertools.count(1).__next__, dict.fromkeys(_MISSING, 0))
            for column in slicing.columns
        }
        self._codes: dict[str, list[Indices]] = {column: [] for column in slicing.columns}
        self._keys: dict[str, list[Keys]] = {feature: [] for feature in slicing.features}

    def add(self, batch: Batch) -> None:
        for column, code_of in self._code_of.items():
            codes = map(code_of.__getitem__, batch.passthrough(column))
            self._codes[column].append(np.fromiter(codes, np.int64, len(batch)))
            if len(code_of) - len(_MISSING) > VALUES_MAX:
                raise UsageError(
                    f"slices names {column!r}, which has more than {VALUES_MAX:,} values; add a "
                    "column that groups them, or for new IDs pass the feature as `unseen`"
                )
        for feature, parts in self._keys.items():
            lists = Inputs.of(batch, [feature]).features[feature]
            if lists.lengths.max() > 1:
                raise UsageError(
                    f"unseen names {feature!r}, which has several values in a row; name a feature "
                    "with one, such as the ID of the user or the item"
                )
            parts.append(lists.last())

    def divisions(self) -> list[Division]:
        """Returns the slices of all rows so far. The caller must still hold the model."""
        by_value = [self._by_value(column) for column, parts in self._codes.items() if parts]
        by_row = [self._by_row(feature) for feature, parts in self._keys.items() if parts]
        return by_value + by_row

    def _by_value(self, column: str) -> Division:
        texts = [
            (value if isinstance(value, str) else value.decode(errors="backslashreplace"), code)
            for value, code in self._code_of[column].items()
            if value
        ]
        texts.sort(key=lambda pair: _place(pair[0]))
        return Division(column, np.concatenate(self._codes[column]), [*texts, (None, 0)])

    def _by_row(self, feature: str) -> Division:
        keys = np.concatenate(self._keys[feature])
        is_present = keys != _native.PADDING
        distinct = np.unique(keys[is_present])
        absent = [
            self._job.missing_keys(self._tables[feature], part)
            for part in np.array_split(distinct, len(distinct) // _LOOKUP_KEYS + 1)
        ]
        codes = is_present.astype(np.int64) + np.isin(keys, np.concatenate(absent))
        return Division(f"{feature} in training", codes, [("seen", 1), ("unseen", 2), (None, 0)])


def _place(text: str) -> tuple[float, str]:
    """Sorts numbers by their values, and before all other texts."""
    try:
        number = float(text)
    except ValueError:
        number = math.inf
    return math.inf if math.isnan(number) else number, text


def add_ranking(one: Slice, ranking: _native.Ranking, prefix: str = "") -> None:
    """Adds the metrics at k to a slice."""
    covered = ranking.coverage().covered
    for name, value in ranking.by_name().items():
        one["metrics"][prefix + name] = value
        if value is not None:
            one["intervals"][prefix + name] = _intervals.of_share(value, covered)
