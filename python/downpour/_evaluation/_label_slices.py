"""Turns the engine's sums for the slices of labels into metrics with confidence intervals."""

import json
import math
from collections.abc import Mapping, Sequence
from typing import Any

from downpour import _native
from downpour._evaluation import _intervals
from downpour._evaluation._intervals import Interval
from downpour._evaluation._report import Slice, metrics_of
from downpour.data._schema import Schema


class LabelSlices:
    """The metrics of each slice. It gets those that the whole report has.

    Args:
        sections: Each label's part of that report.
    """

    def __init__(
        self, sums: _native.Slices, schema: Schema, sections: Sequence[Mapping[str, object]]
    ) -> None:
        self._columns: list[list[list[dict[str, Any]]]] = json.loads(sums.finish())
        self._schema = schema
        self._names = [[name for name in metrics_of(own) if "@" not in name] for own in sections]

    def fill(self, one: Slice, column: int, code: int) -> None:
        labels = zip(self._schema.labels, self._names, self._columns[column][code], strict=True)
        for label, names, found in labels:
            prefix = prefix_of(self._schema, label)
            for name in names:
                value = one["metrics"][prefix + name] = found["scores"][name]
                if value is None or (name == "auc" and label in self._schema.classes):
                    continue
                if ends := _interval(name, value, found["sums"], is_regression=names == ["rmse"]):
                    one["intervals"][prefix + name] = ends


def prefix_of(schema: Schema, label: str) -> str:
    """Returns what comes before the names of a label's metrics in a slice."""
    return "" if label == schema.labels[0] else f"{label}."


def _interval(
    name: str, value: float, sums: Mapping[str, Any], is_regression: bool
) -> Interval | None:
    negatives, positives = sums["weights"]
    total, squares = negatives[0] + positives[0], negatives[1] + positives[1]
    count = _intervals.effective_count(total, squares)
    if name == "accuracy":
        return _intervals.of_share(value, count)
    if name == "auc":
        counts = (_intervals.effective_count(*own) for own in (positives, negatives))
        return _intervals.of_auc(value, *counts)
    if name == "calibration":
        mean = sums["labels"] / total
        low, high = _intervals.of_share(mean, count)
        return [value * mean / high, value * mean / low]
    if name == "rmse" and is_regression:
        ends = _intervals.of_loss(sums["squared_error"], total, squares)
        return ends and [math.sqrt(end) for end in ends]
    if name == "logloss":
        # A small slice may lack the rare positives that cause most of the variance. The
        # predictions tell how much they would cause.
        implied = sums["implied_variance"] / total**2
        return _intervals.of_loss(sums["log_loss"], total, squares, implied)
    return None
