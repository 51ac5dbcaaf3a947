"""Computes the metrics of labels for slices, with the engine's own accumulators."""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from downpour import _native, metrics
from downpour._base._device import Floats
from downpour._evaluation import _intervals
from downpour._evaluation._intervals import Doubles, Interval
from downpour._evaluation._report import Slice, metrics_of
from downpour._evaluation._slices import Division, add_ranking
from downpour.data._batch import Batch
from downpour.data._inputs import Indices
from downpour.data._keys import Keys
from downpour.data._schema import Schema, sampling_rate

#: The range to which the engine clamps a probability before it takes the logit.
_PROBABILITY_MIN = float(np.finfo(np.float32).tiny)
_PROBABILITY_MAX = 1 - float(np.finfo(np.float32).eps) / 4

#: The metrics that the native module knows by another name.
_NATIVE_NAMES = {"logloss": "log_loss", "user_auc": "auc"}
#: The metrics that depend only on the order of the scores.
_OF_ORDER = ("auc", "average_precision", "user_auc")


class _Rows(NamedTuple):
    """The evaluated rows. `users` and `groups` are empty unless the schema has them."""

    #: Shape `[rows, outputs]`.
    results: Floats
    #: Shape `[rows, labels]`.
    labels: Floats
    weights: Floats
    users: Keys
    groups: Keys


class LabelSlices:
    """Keeps the model's result for each row, and scores the slices at the end."""

    def __init__(self, schema: Schema, cutoffs: Sequence[int], is_sampled: bool) -> None:
        self._schema = schema
        self._cutoffs = cutoffs
        self._is_sampled = is_sampled
        self._parts: list[_Rows] = []

    def add(self, batch: Batch, results: Floats) -> None:
        size = len(batch)
        users, groups = (
            np.empty(0, np.int64) if ids is None else batch.on_host(ids).numpy()
            for ids in (batch.users, batch.groups)
        )
        labels = np.stack(list(batch.host_labels.values()), 1)
        weights = np.ones(size, np.float32)
        if batch.weights is not None:
            weights = batch.on_host(batch.weights).numpy()
        # A model may write its next results to the same memory.
        self._parts.append(_Rows(results.reshape(size, -1).copy(), labels, weights, users, groups))

    def slices(
        self,
        divisions: Sequence[Division],
        kinds: Sequence[str],
        sections: Sequence[Mapping[str, object]],
    ) -> list[Slice]:
        """Returns the slices, given each label's kind of results and its part of the report."""
        if not self._parts:
            return []
        schema = self._schema
        rows = _Rows(*map(np.concatenate, zip(*self._parts, strict=True)))
        self._parts.clear()
        rate = sampling_rate(schema.spec) or 1.0
        if self._is_sampled:
            factors = np.where(rows.labels[:, 0] == 0, np.float32(1 / rate), np.float32(1))
            rows = rows._replace(weights=rows.weights * factors)
        results = np.split(rows.results, np.cumsum(schema.output_widths), axis=1)
        labels = []
        for index, (kind, section) in enumerate(zip(kinds, sections, strict=True)):
            own = rows._replace(results=results[index], labels=rows.labels[:, index])
            prefix = f"{schema.labels[index]}." if index else ""
            labels.append(_Label(own, kind, rate, section, prefix))
        owners, unit = (rows.groups, "lists") if len(rows.groups) else (rows.users, "users")
        found = []
        for division in divisions:
            if self._cutoffs:
                division.require_whole(owners, unit)
            for one, members in division.slices():
                for label in labels:
                    label.score(one, members)
                    if self._cutoffs:
                        label.rank(one, members, owners, self._cutoffs)
                found.append(one)
        return found


class _Label:
    """The rows of one label, read as the engine reads them (crates/engine/src/metrics/report.rs).

    A slice gets the metrics that the whole data has, so its own labels decide no objective.
    """

    def __init__(
        self, rows: _Rows, kind: str, rate: float, whole: Mapping[str, object], prefix: str
    ) -> None:
        self._rows = rows
        self._prefix = prefix
        self._names = [name for name in metrics_of(whole) if "@" not in name]
        self._classes = rows.results.shape[1]
        self._is_covered = ~np.isnan(rows.labels) & (rows.weights != 0)
        self._shift = np.float32(math.log(rate))
        self._is_regression = self._names == ["rmse"]
        self._scores = rows.results
        if kind == "probabilities" and not self._is_regression:
            chances = rows.results.astype(np.float64).clip(_PROBABILITY_MIN, _PROBABILITY_MAX)
            odds = chances if self._classes > 1 else chances / (1 - chances)
            self._scores = np.log(odds).astype(np.float32)

    def score(self, one: Slice, members: Indices) -> None:
        members = members[self._is_covered[members]]
        scores = self._scores[members].ravel()
        labels = self._rows.labels[members]
        weights = self._rows.weights[members]
        logits = scores + self._shift
        for name in self._names:
            native_name = _NATIVE_NAMES.get(name, name)
            given = scores if name in _OF_ORDER or self._is_regression else logits
            if name == "rmse" and not self._is_regression:
                given = _sigmoid(logits.astype(np.float64)).astype(np.float32)
            if self._classes > 1:
                value = _native.class_metric(native_name, [given, labels, weights], self._classes)
            else:
                users = self._rows.users[members] if name == "user_auc" else None
                value = _native.metric(native_name, [given, labels, weights], users)
            one["metrics"][self._prefix + name] = value
            if value is not None and (ends := self._interval(name, value, given, labels, weights)):
                one["intervals"][self._prefix + name] = ends

    def rank(self, one: Slice, members: Indices, owners: Keys, cutoffs: Sequence[int]) -> None:
        if self._classes == 1:
            members = members[self._is_covered[members]]
            scores = self._rows.results[members, 0]
            grades = self._rows.labels[members]
            add_ranking(
                one, metrics.rank_lists(scores, grades, owners[members], cutoffs), self._prefix
            )

    def _interval(self, name: str, value: float, *columns: Floats) -> Interval | None:
        given, labels, weights = (column.astype(np.float64) for column in columns)
        if name == "accuracy":
            return _intervals.of_share(value, _intervals.effective_count(weights))
        if name == "auc" and self._classes == 1:
            positives = _intervals.effective_count(weights[labels == 1])
            negatives = _intervals.effective_count(weights[labels == 0])
            return _intervals.of_auc(value, positives, negatives)
        if name == "calibration":
            mean = float(np.average(labels, weights=weights))
            low, high = _intervals.of_share(mean, _intervals.effective_count(weights))
            return [value * mean / high, value * mean / low]
        if name == "rmse" and self._is_regression:
            squares = _intervals.of_loss(np.square(given - labels), weights)
            return squares and [math.sqrt(end) for end in squares]
        if name == "logloss" and self._classes > 1:
            logits = given.reshape(-1, self._classes)
            of_label = logits[np.arange(len(labels)), labels.astype(np.int64)]
            return _intervals.of_loss(np.logaddexp.reduce(logits, 1) - of_label, weights)
        if name == "logloss":
            # A small slice may lack the rare positives that cause most of the variance. The
            # predictions tell how much they would cause.
            chances = _sigmoid(given)
            expected = np.square(weights / weights.sum() * given) * chances * (1 - chances)
            losses = np.logaddexp(0, given) - given * labels
            return _intervals.of_loss(losses, weights, float(expected.sum()))
        return None


def _sigmoid(logits: Doubles) -> Doubles:
    # Unlike the exponential, the hyperbolic tangent cannot overflow.
    chances: Doubles = (1 + np.tanh(logits / 2)) / 2
    return chances
