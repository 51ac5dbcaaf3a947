"""The result of `Job.evaluate`, as a dictionary, a table and a part of a web page."""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Generic, Literal, TypedDict, TypeVar

from downpour import _native
from downpour._base import _check, _display
from downpour._base._display import Block, Grid, number, one_line
from downpour._evaluation._page import GRAY, Page

if TYPE_CHECKING:
    import pandas

#: The order of the metrics in tables. Others follow by their names.
_ORDER = (
    *("auc", "ndcg", "recall", "hr", "mrr", "map", "logloss", "user_auc", "average_precision"),
    *("normalized_entropy", "calibration", "accuracy", "rmse"),
)
#: The most slices of one column, and metrics of a slice, that a report prints.
_PRINTED_SLICES_MAX = 20
_PRINTED_METRICS_MAX = 2
_PRINTED_CHARACTERS_MAX = 40
#: The most slices of one column in a chart.
_DRAWN_SLICES_MAX = 30
_DRAWN_CHARACTERS_MAX = 24


class SliceRows(TypedDict):
    """The rows in which a column has one value."""

    column: str
    value: object
    samples: int


_Rows = TypeVar("_Rows", bound=SliceRows)


class Slice(SliceRows):
    """An entry of a report's `slices`."""

    #: An undefined metric is `None`.
    metrics: dict[str, float | None]
    #: The lower and the upper end of the 95% confidence interval, for the metrics that have one.
    intervals: dict[str, Sequence[float]]


def in_order(names: Iterable[str]) -> list[str]:
    """Returns the distinct names of metrics, with the most telling ones first."""

    def place(name: str) -> tuple[int, str, int, str]:
        family, _, cutoff = name.partition("@")
        rank = _ORDER.index(family) if family in _ORDER else len(_ORDER)
        return rank, family, len(cutoff), cutoff

    return sorted(set(names), key=place)


def metrics_of(fields: Mapping[str, object]) -> dict[str, float]:
    """Returns the defined metrics among the fields of a report. Its counts are integers."""
    found = {name: value for name, value in fields.items() if isinstance(value, float)}
    return {name: found[name] for name in in_order(found)}


def _constant(section: Mapping[str, object]) -> dict[str, float]:
    """Returns the metrics of always predicting the mean label of the evaluated data."""
    known = {name: value for name, value in metrics_of(section).items() if math.isfinite(value)}
    return _native.constant_metrics(
        {**known, "calibration_curve": section.get("calibration_curve")}
    )


class Report(dict[str, Any]):
    """The result of an evaluation: a dictionary that prints as a table, also in a notebook.

    The table has the defined metrics beside those of a baseline, which is a `constant` prediction
    of the mean label, or a retriever's ranking by `popularity`. With several labels, it has
    both columns for each. `dict(report)` shows all fields (docs/reference/evaluation.md).

    Examples:
        >>> job = cluster.job("reported")
        >>> history = job.fit(Net(), "clicks.csv", schema)
        >>> report = job.evaluate("clicks.csv")
        >>> report["samples"]
        4
        >>> print(report)
        4 samples, model step-1-...
        metric               model  constant
        auc                 ...    0.5000
        logloss             ...    0.6931
        ...
    """

    def to_pandas(self, table: Literal["metrics", "slices"] = "metrics") -> "pandas.DataFrame":
        """Returns a table of the report as a DataFrame.

        Args:
            table: "metrics" is the printed table, with the metrics' names as its index. "slices"
                has a row for each slice, with its `column`, `value`, `samples` and metrics. The
                confidence interval of `auc` is in `auc_low` and `auc_high`, and so on.
        """
        _check.choice("table", table, ("metrics", "slices"))
        _display.require("pandas", "to_pandas")
        import pandas

        view = ReportView(self)
        if table == "metrics":
            frame = pandas.DataFrame(view.columns(), index=view.names(), dtype=float)
            return frame.rename_axis("metric")
        rows = []
        for one in view.slices():
            row = {"column": one["column"], "value": one["value"], "samples": one["samples"]}
            for name in in_order(one["metrics"]):
                value = one["metrics"][name]
                row[name] = math.nan if value is None else value
                if name in one["intervals"]:
                    row[f"{name}_low"], row[f"{name}_high"] = one["intervals"][name]
            rows.append(row)
        return pandas.DataFrame(rows or {"column": [], "value": [], "samples": []})

    def to_html(self, path: _check.Path) -> None:
        """Writes the report as one HTML file. For the curves too, use `History.to_html`.

        It requires the `report` extra.
        """
        page = Page("Evaluation")
        view = ReportView(self)
        page.warnings(view.warnings())
        view.draw(page, "Metrics")
        page.write(path)

    def __repr__(self) -> str:
        return _display.as_text(ReportView(self).printed())

    def _repr_html_(self) -> str:
        return _display.as_html(ReportView(self).printed())


class ReportView:
    """Arranges the fields of a report as tables and charts.

    The function of a `Validation` may use a field's name, such as `coverage`, for its own metric.
    """

    def __init__(self, report: Mapping[str, Any]) -> None:
        self._report = report

    def draw(self, page: Page, title: str) -> None:
        page.heading(title)
        page.add(*self._summary())
        if self._report.get("calibration_curve"):
            page.heading("Calibration")
            page.add(
                "Each point is a group of samples with similar predictions. Above the line, the "
                "model predicts too little. The bars span two standard errors."
            )
            self._draw_calibration(page)
        if slices := self.slices():
            page.heading("Slices")
            page.add("Bars and brackets are 95% confidence intervals.", *self._first_label_note())
            for column, of_column in _by_column(slices).items():
                # The slices of a label's own column have no AUC.
                for name in _defined_names(of_column)[:1]:
                    self._draw_slices(page, column, of_column, name)
            page.add(SliceTable(slices, _names_of, _cell).whole())

    def warnings(self) -> list[str]:
        return list(self._report.get("warnings", ()))

    def slices(self) -> list[Slice]:
        slices = self._report.get("slices")
        return slices if isinstance(slices, list) else []

    def labels(self) -> dict[str, dict[str, float]]:
        """Returns the metrics of each label, or nothing if there is only one."""
        sections = self._section("labels").items()
        return {name: metrics_of(one) for name, one in sections if isinstance(one, Mapping)}

    def metrics(self) -> dict[str, float]:
        """Returns all metrics of the model. With several labels, they are named like `buy.auc`."""
        labels = self.labels()
        names = in_order(name for metrics in labels.values() for name in metrics)
        of_labels = {
            f"{label}.{name}": metrics[name]
            for name in names
            for label, metrics in labels.items()
            if name in metrics
        }
        own = metrics_of(self._report)
        return of_labels | {name: value for name, value in own.items() if name not in names}

    def columns(self) -> dict[str, dict[str, float]]:
        """Returns the metrics of the model or of each label, and those of the baselines."""
        columns = {}
        for label, metrics in self.labels().items():
            columns[label] = metrics
            if constant := _constant(self._section("labels")[label]):
                columns[f"{label} constant"] = constant
        return columns or {"model": metrics_of(self._report)} | self.baselines()

    def baselines(self) -> dict[str, dict[str, float]]:
        if self.labels():
            return {}
        found = {name: self._section(name) for name in ("retriever", "popularity")}
        found = {"constant": _constant(self._report), **found}
        return {name: metrics_of(fields) for name, fields in found.items() if fields}

    def names(self) -> list[str]:
        return in_order(name for metrics in self.columns().values() for name in metrics)

    def _section(self, name: str) -> Mapping[str, Any]:
        section = self._report.get(name)
        return section if isinstance(section, Mapping) else {}

    def _first_label(self) -> str | None:
        """Returns the label that the top level describes, if there are several."""
        own = metrics_of(self._report).items()
        labels = self.labels().items()
        return next((name for name, metrics in labels if metrics and metrics.items() <= own), None)

    def _first_label_note(self) -> list[str]:
        label = self._first_label()
        return [] if label is None else [f"Metrics that name no label are those of {label}."]

    def _summary(self) -> list[Block]:
        facts = [
            f"{number(self._report[name])} {name}"
            for name in ("samples", "items")
            if isinstance(self._report.get(name), int)
        ]
        if "version" in self._report:
            facts.append(f"model {self._report['version']}")
        columns = self.columns()
        rows = [
            [name, *(number(metrics.get(name)) for metrics in columns.values())]
            for name in self.names()
        ]
        undefined: dict[str, list[str]] = {}
        for name, coverage in self._section("coverage").items():
            if not isinstance(coverage, Mapping):
                continue
            # A metric that does not apply to the label has not counted anything.
            if coverage.get("undefined") and coverage["covered"] + coverage["left_out"] > 0:
                undefined.setdefault(coverage["undefined"], []).append(name)
        notes = [f"no {', '.join(names)}: {reason}" for reason, names in undefined.items()]
        return [", ".join(facts), Grid(["metric", *columns], rows), *notes]

    def printed(self) -> list[Block]:
        blocks = self._summary()
        if slices := self.slices():
            grid, *notes = SliceTable(slices, _names_of, _cell).printed()
            blocks += ["", grid, *self._first_label_note(), *notes]
        return blocks + [f"warning: {message}" for message in self.warnings()]

    def _draw_calibration(self, page: Page) -> None:
        points = self._report["calibration_curve"]
        predictions = [point["prediction"] for point in points]
        labels = [point["label"] for point in points]
        # Sample weights have no unit, so the number of samples is estimated from their shares.
        coverage = self._section("coverage").get("calibration", {})
        rows = coverage.get("covered", self._report["samples"])
        scale = rows / sum(point["weight"] for point in points)
        errors = [
            2 * math.sqrt(max(label * (1 - label), 0) / (scale * point["weight"]))
            for label, point in zip(labels, points, strict=True)
        ]
        with page.chart(f"Mean {self._first_label() or 'label'} by prediction", 3.4) as axes:
            ends = [min(predictions + labels), max(predictions + labels)]
            axes.plot(ends, ends, "--", color=GRAY, label="calibrated")
            axes.errorbar(predictions, labels, errors, marker="o", label="model")
            axes.set(xlabel="predicted probability", ylabel="mean label")
            axes.legend()

    def _draw_slices(self, page: Page, column: str, slices: list[Slice], name: str) -> None:
        title = f"{name} by {column}"
        if len(slices) > _DRAWN_SLICES_MAX:
            title += f", the {_DRAWN_SLICES_MAX} largest of {len(slices):,} slices"
            slices = _largest(slices, _DRAWN_SLICES_MAX)
        with page.chart(title, 0.9 + 0.2 * len(slices)) as axes:
            for row, one in enumerate(slices):
                if name in one["intervals"]:
                    axes.plot(one["intervals"][name], [row, row], color="C0")
                if (value := one["metrics"].get(name)) is not None:
                    axes.plot([value], [row], "o", color="C0")
            if (whole := (metrics_of(self._report) | self.metrics()).get(name)) is not None:
                axes.axvline(whole, linestyle="--", color=GRAY)
            values = [one_line(one["value"], _DRAWN_CHARACTERS_MAX) for one in slices]
            axes.set_yticks(range(len(slices)), values)
            axes.set(xlabel=f"{name} (dashed: all rows)", ylim=(len(slices) - 0.5, -0.5))


class SliceTable(Generic[_Rows]):
    """Arranges slices as the rows of a table.

    Args:
        names_of: Returns the names of the metrics that a slice has.
        cell: Returns the text for a slice and a name.
    """

    def __init__(
        self,
        slices: Sequence[_Rows],
        names_of: Callable[[_Rows], Iterable[str]],
        cell: Callable[[_Rows, str], str],
    ) -> None:
        self._slices = slices
        self._names = in_order(name for one in slices for name in names_of(one))
        self._cell = cell

    def whole(self) -> Grid:
        return self._grid(self._slices, self._names, None)

    def drawn(self) -> list[_Rows]:
        """Returns as many slices as fit into one chart."""
        return _largest(self._slices, _DRAWN_SLICES_MAX)

    def printed(self) -> list[Block]:
        """Returns a table that fits a terminal, and a note if it lacks slices."""
        shown = [
            one
            for of_column in _by_column(self._slices).values()
            for one in _largest(of_column, _PRINTED_SLICES_MAX)
        ]
        grid = self._grid(shown, self._names[:_PRINTED_METRICS_MAX], _PRINTED_CHARACTERS_MAX)
        note = (
            f"These are the {_PRINTED_SLICES_MAX} largest slices of each column. "
            f'to_pandas("slices") has all {len(self._slices):,}.'
        )
        return [grid, note] if len(shown) < len(self._slices) else [grid]

    def _grid(self, slices: Sequence[_Rows], names: Sequence[str], length_max: int | None) -> Grid:
        rows = [
            [one["column"], one_line(one["value"], length_max), number(one["samples"])]
            + [self._cell(one, name) for name in names]
            for one in slices
        ]
        return Grid(["column", "value", "samples", *names], rows, names=2)


def _names_of(one: Slice) -> Iterable[str]:
    return metrics_of(one["metrics"])


def _cell(one: Slice, name: str) -> str:
    interval = _display.interval(one["intervals"].get(name))
    return f"{number(one['metrics'].get(name))} {interval}".rstrip()


def _defined_names(slices: Sequence[Slice]) -> list[str]:
    return in_order(name for one in slices for name in _names_of(one))


def _by_column(slices: Sequence[_Rows]) -> dict[str, list[_Rows]]:
    columns: dict[str, list[_Rows]] = {}
    for one in slices:
        columns.setdefault(one["column"], []).append(one)
    return columns


def _largest(slices: Sequence[_Rows], count: int) -> list[_Rows]:
    """Returns the slices with the most rows, in their order."""
    by_size = sorted(range(len(slices)), key=lambda index: -slices[index]["samples"])
    return [slices[index] for index in sorted(by_size[:count])]
