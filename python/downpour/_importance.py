"""Measures how much an export relies on each column (docs/reference/evaluation.md#importance)."""

from collections.abc import Mapping, Sequence
from typing import TypedDict

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour import _native
from downpour._base import _check
from downpour._labeled_rows import Targets, read_targets, takeable
from downpour.data import _frames
from downpour.data._schema import RANKING_OBJECTIVES, Schema
from downpour.errors import DataError, ModelError, UsageError

_Floats = NDArray[np.float32]
_Integers = NDArray[np.int64]
Groups = Mapping[str, str | Sequence[str]]

#: The metrics for each objective. The first is the default.
_METRICS = {
    "binary": ("logloss", "auc"),
    "multiclass": ("logloss", "auc"),
    "regression": ("rmse",),
    **dict.fromkeys(RANKING_OBJECTIVES, ("ndcg@10",)),
}
_LOSSES = ("logloss", "rmse")
#: A 32-bit probability that is closer to 1 than this is rounded to 1.
_PROBABILITY_GAP = float(np.finfo(np.float32).eps) / 4


class ColumnImportance(TypedDict):
    """How much worse a metric becomes when a column is shuffled."""

    #: The name of the group, or else the first of `columns`.
    name: str
    #: The columns that were shuffled together.
    columns: list[str]
    importance: float
    std: float


class ImportanceReport(TypedDict):
    """The result of `Model.importance`."""

    label: str
    metric: str
    baseline: float
    rows: int
    features: list[ColumnImportance]


class Importance:
    """The permutation importance for one label of an export (Breiman, "Random Forests", 2001)."""

    def __init__(self, model: _native.Model, label: str | None, metric: str | None) -> None:
        self._model = model
        self._schema = Schema(model.schema())
        self._aliases = model.aliases()
        outputs = [name for name, _, _ in model.outputs()]
        labels = list(self._schema.labels)
        predicted = [name for name in labels if name in outputs]
        if not predicted:
            raise UsageError(
                f"importance needs an output that is named after a label, but the labels are "
                f"{labels} and the outputs {outputs}; export a model that predicts a label"
            )
        self.label = predicted[0] if label is None else label
        if self.label not in predicted:
            raise UsageError(f"the model predicts no label {label!r}; it predicts {predicted}")
        self._output = outputs.index(self.label)
        self._objective = (model.objectives() | self._schema.objectives).get(self.label, "binary")
        known = _METRICS[self._objective]
        self._metric = known[0] if metric is None else metric
        if self._metric not in known:
            raise ValueError(
                f"metric must be one of {list(known)} for the {self._objective} label "
                f"{self.label!r}, got {metric!r}"
            )

    def measure(self, frame: object, groups: Groups, repeats: int, seed: int) -> ImportanceReport:
        present = _frames.column_names(frame, "frame")
        inputs = self._model.columns_for([self._output])
        table = takeable(frame, _frames.spellings(inputs, self._aliases, present))
        shuffled = self._grouped(groups, table.column_names)
        targets = self._targets(frame, len(table))
        table = table.take(targets.rows)
        predictions = self._predict(table)
        baseline = self._score(predictions, targets)
        sign = 1 if self._metric in _LOSSES else -1
        features = []
        for name, columns in shuffled:
            # All columns get the same shuffles, which makes their differences less noisy.
            random = np.random.default_rng(seed)
            starts, unit_of_row = self._units(table, columns, targets, predictions)
            changes = []
            for _ in range(repeats):
                order = random.permutation(starts)[unit_of_row]
                score = self._score(self._predict(_moved(table, columns, order)), targets)
                changes.append(sign * (score - baseline))
            mean = float(np.mean(changes))
            std = float(np.std(changes, ddof=1))
            features.append(ColumnImportance(name=name, columns=columns, importance=mean, std=std))
        features.sort(key=lambda feature: -feature["importance"])
        return ImportanceReport(
            label=self.label,
            metric=self._metric,
            baseline=baseline,
            rows=len(table),
            features=features,
        )

    def _units(
        self, table: pa.Table, columns: Sequence[str], targets: Targets, predictions: _Floats
    ) -> tuple[_Integers, _Integers]:
        """Returns the first row of each unit that a shuffle moves, and the unit of each row."""
        rows = np.arange(len(table))
        if self._objective in RANKING_OBJECTIVES:
            # A column such as the user has one value in each list. With one for each row, a mere
            # offset of the user's scores would reorder the list, and look important.
            starts = targets.list_starts()
            list_of_row = starts.searchsorted(rows, "right") - 1
            uniform = _moved(table, columns, starts[list_of_row])
            if np.array_equal(self._predict(uniform), predictions):
                return starts, list_of_row
        return rows, rows

    def _targets(self, frame: object, count: int) -> Targets:
        with_lists = self._objective in RANKING_OBJECTIVES
        targets = read_targets(self._schema, self._aliases, self.label, frame, count, with_lists)
        if not len(targets.rows):
            raise DataError(f"frame: no row has the label {self.label!r} and a positive weight")
        return targets

    def _grouped(self, groups: Groups, present: Sequence[str]) -> list[tuple[str, list[str]]]:
        """Returns the name and the columns of each group, and of each column that is in none."""
        linked = self._linked(present)
        found = []
        for name, given in groups.items():
            listed = given if isinstance(given, list | tuple) else [given]
            names = [_check.instance(f"groups[{name!r}]", one, str, "columns") for one in listed]
            spelled = _frames.spellings(names, self._aliases, present)
            members = [_frames.parent(one, present) for one in spelled]
            if not members or None in members:
                raise ValueError(
                    f"groups[{name!r}] must name some of the model's columns {list(present)}, "
                    f"got {names}"
                )
            joined = (own for member in members for own in linked if member in own)
            found.append((name, list(dict.fromkeys(column for own in joined for column in own))))
        grouped = {column for _, columns in found for column in columns}
        alone = [(own[0], own) for own in linked if own[0] not in grouped]
        if taken := [name for name, _ in alone if name in groups]:
            raise ValueError(
                f"groups[{taken[0]!r}] is named like a column that it lacks; rename it"
            )
        return found + alone

    def _linked(self, present: Sequence[str]) -> list[list[str]]:
        """Groups the columns whose values make sense only in the same row."""
        # A selection has one section for each key column, in the order of the features.
        schema = Schema(self._schema.native.select(self._schema.native.all_columns()))
        keys = dict(
            zip(
                (own.name for own in schema.features), schema.to_dict().get("key", ()), strict=False
            )
        )
        column_of = {name: section["columns"] for name, section in keys.items()}
        links = [[name] for name in self._aliases]
        for name, section in keys.items():
            weights = section.get("weights", "").replace("{column}", column_of[name])
            links.append([column_of.get(section.get("along"), ""), column_of[name], weights])
        for section in schema.spec.get("parallel", ()):
            links.append([column_of[section["along"]], section["column"], section.get("now", "")])
        groups = [[name] for name in present]
        for link in links:
            spelled = _frames.spellings([name for name in link if name], self._aliases, present)
            members = [_frames.parent(name, present) for name in spelled]
            joined = [group for member in members for group in groups if member in group]
            if joined:
                groups = [group for group in groups if group not in joined]
                groups.append(list(dict.fromkeys(name for group in joined for name in group)))
        return groups

    def _predict(self, table: pa.Table) -> _Floats:
        [predictions] = self._model.predict(table.__arrow_c_stream__(), [self._output])
        if not np.isfinite(predictions).all():
            raise ModelError(f"the model's output {self.label!r} has a value that is not finite")
        return predictions

    def _score(self, predictions: _Floats, targets: Targets) -> float:
        name = "log_loss" if self._metric == "logloss" else self._metric
        classes = len(self._schema.classes.get(self.label, ()))
        if predictions.size != len(targets.rows) * (classes or 1):
            raise UsageError(f"the model's output {self.label!r} lacks the shape of that label")
        if self._objective in RANKING_OBJECTIVES:
            ranking = _native.Ranking([int(self._metric.partition("@")[2])])
            lengths = np.diff(targets.list_starts(), append=len(predictions))
            ranking.add_lists([predictions.ravel(), targets.labels, targets.weights], lengths)
            value = ranking.by_name()[name]
        elif self._objective == "regression":
            value = _native.metric(name, [predictions, targets.labels, targets.weights], None)
        else:
            columns = [self._logits(predictions, targets), targets.labels, targets.weights]
            if classes:
                value = _native.class_metric(name, columns, classes)
            else:
                value = _native.metric(name, columns, None)
        if value is None:
            raise DataError(f"frame: {self._metric} is undefined, because all labels are equal")
        return value

    def _logits(self, predictions: _Floats, targets: Targets) -> _Floats:
        if predictions.min() < 0 or predictions.max() > 1:
            raise UsageError(
                f"the model's output {self.label!r} is not a probability; export it without "
                "outputs='values'"
            )
        chances = predictions.ravel().astype(np.float64)
        chances = chances.clip(np.finfo(np.float32).tiny, 1 - _PROBABILITY_GAP)
        if self._objective == "binary":
            is_valid = (targets.labels >= 0) & (targets.labels <= 1)
            if self._metric == "auc":
                is_valid = np.isin(targets.labels, (0, 1))
            if not is_valid.all():
                raise DataError(f"frame: the binary label {self.label!r} must be 0 or 1")
            chances /= 1 - chances
        return np.log(chances).astype(np.float32)


def _moved(table: pa.Table, columns: Sequence[str], sources: _Integers) -> pa.Table:
    """Returns a table in which `columns` have the values of the rows `sources`."""
    for name in columns:
        index = table.column_names.index(name)
        table = table.set_column(index, table.field(name), table[name].take(sources))
    return table
