"""Divides the rows of an evaluation into slices (docs/reference/evaluation.md#slices)."""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from downpour import _native
from downpour._base import _check
from downpour._evaluation import _intervals
from downpour._evaluation._report import Slice
from downpour.data._batch import Batch
from downpour.data._inputs import Indices, Inputs
from downpour.data._schema import Schema
from downpour.errors import UsageError

#: The most values of one column.
VALUES_MAX = 1000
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


def rows_by_code(codes: Indices) -> dict[int, Indices]:
    """Returns the positions of each code that occurs."""
    # NumPy sorts 16-bit integers in linear time.
    order = codes.astype(np.int16).argsort(kind="stable")
    parts = np.split(order, np.bincount(codes).cumsum())
    return {code: rows for code, rows in enumerate(parts) if len(rows)}


class Slicer:
    """Gives each evaluated row a code for its slice in each column.

    Attributes:
        columns: The names of the columns in the report.
    """

    def __init__(self, job: _native.Job, schema: Schema, slicing: Slicing) -> None:
        self._job = job
        tables = {feature.name: feature.table for feature in schema.features}
        self._tables = {feature: tables[feature] for feature in slicing.features}
        self._code_of: dict[str, dict[str | bytes | None, int]] = {
            column: defaultdict(itertools.count(1).__next__, dict.fromkeys(_MISSING, 0))
            for column in slicing.columns
        }
        self.columns = [*slicing.columns, *(f"{name} in training" for name in slicing.features)]
        self._samples: list[Counter[int]] = [Counter() for _ in self.columns]

    def add(self, batch: Batch) -> list[Indices]:
        """Returns the codes of each column. The caller must hold the model."""
        codes = [self._by_value(batch, column) for column in self._code_of]
        codes += [self._by_row(batch, feature) for feature in self._tables]
        for samples, own in zip(self._samples, codes, strict=True):
            samples.update(dict(enumerate(np.bincount(own).tolist())))
        return codes

    def slices(self) -> Iterator[tuple[Slice, int, int]]:
        """Yields each slice that has rows, still without metrics, with its column and its code."""
        values = [self._values(column) for column in self._code_of]
        values += [[("seen", 1), ("unseen", 2)]] * len(self._tables)
        for index, column in enumerate(self.columns):
            for value, code in [*values[index], (None, 0)]:
                if samples := self._samples[index][code]:
                    one = Slice(
                        column=column, value=value, samples=samples, metrics={}, intervals={}
                    )
                    yield one, index, code

    def _values(self, column: str) -> list[tuple[str, int]]:
        texts = [
            (value if isinstance(value, str) else value.decode(errors="backslashreplace"), code)
            for value, code in self._code_of[column].items()
            if value
        ]
        return sorted(texts, key=lambda pair: _place(pair[0]))

    def _by_value(self, batch: Batch, column: str) -> Indices:
        code_of = self._code_of[column]
        values = batch.passthrough(column)
        codes = np.fromiter(map(code_of.__getitem__, values), np.int64, len(batch))
        if len(code_of) - len(_MISSING) > VALUES_MAX:
            raise UsageError(
                f"slices names {column!r}, which has more than {VALUES_MAX:,} values; add a "
                "column that groups them, or for new IDs pass the feature as `unseen`"
            )
        return codes

    def _by_row(self, batch: Batch, feature: str) -> Indices:
        lists = Inputs.of(batch, [feature]).features[feature]
        if lists.lengths.max() > 1:
            raise UsageError(
                f"unseen names {feature!r}, which has several values in a row; name a feature "
                "with one, such as the ID of the user or the item"
            )
        keys = lists.last()
        is_present = keys != _native.PADDING
        absent = self._job.missing_keys(self._tables[feature], np.unique(keys[is_present]))
        codes: Indices = is_present.astype(np.int64) + np.isin(keys, absent)
        return codes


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
