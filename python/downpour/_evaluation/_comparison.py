"""The comparison of two exported models, as a dictionary, a table and a part of a web page."""

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypedDict

from downpour._base import _check, _display
from downpour._base._display import Block, Grid, number, one_line
from downpour._evaluation._page import GRAY, Page
from downpour._evaluation._report import Report, ReportView, SliceRows, SliceTable, in_order

if TYPE_CHECKING:
    import pandas

#: The most metrics whose differences are drawn.
_DRAWN_METRICS_MAX = 4
_COLUMNS = ("model", "baseline", "difference")


class Difference(TypedDict):
    """How one metric of a model differs from that of the baseline."""

    model: float
    baseline: float
    difference: float
    #: The lower and the upper end of the 95% confidence interval of `difference`.
    interval: Sequence[float] | None
    verdict: Literal["better", "worse"] | None


class ComparedSlice(SliceRows):
    """An entry of a comparison's `slices`."""

    differences: dict[str, Difference]


class Comparison(dict[str, Any]):
    """The result of `Model.compare`: a dictionary that prints as a table, also in a notebook.

    For each metric, `differences` has the values of the `model` and of the `baseline`, their
    `difference`, its paired 95% `interval`, and the `verdict` "better" or "worse" if that lacks 0.
    `by` names the column whose values were taken as independent. `slices` has the differences in
    each slice, and `model` and `baseline` are the two `Report`s (docs/reference/evaluation.md).

    Examples:
        >>> job = cluster.job("compared")
        >>> history = job.fit(Net(), "clicks.csv", schema)
        >>> summary = job.export("compared")
        >>> model = downpour.load("compared")
        >>> comparison = model.compare(model, "clicks.csv")
        >>> comparison["by"], comparison["differences"]["logloss"]["difference"]
        ('user', 0.0)
    """

    def __init__(self, fields: Mapping[str, object]) -> None:
        super().__init__(fields)
        self.update(model=Report(self["model"]), baseline=Report(self["baseline"]))

    def to_pandas(self, table: Literal["metrics", "slices"] = "metrics") -> "pandas.DataFrame":
        """Returns a table with `model`, `baseline`, `difference`, `low`, `high` and `verdict`.

        Args:
            table: "metrics" has the metrics' names as its index. "slices" has a row for each slice
                and metric, which begins with `column`, `value`, `samples` and `metric`.
        """
        _check.choice("table", table, ("metrics", "slices"))
        _display.require("pandas", "to_pandas")
        import pandas

        names = ["metric", *_COLUMNS, "low", "high", "verdict"]
        if table == "metrics":
            return pandas.DataFrame(_records(self["differences"]), columns=names).set_index(
                "metric"
            )
        rows = [
            (one["column"], one["value"], one["samples"], *record)
            for one in self["slices"]
            for record in _records(one["differences"])
        ]
        return pandas.DataFrame(rows, columns=["column", "value", "samples", *names])

    def to_html(self, path: _check.Path) -> None:
        """Writes this and both reports as one HTML file. It requires the `report` extra."""
        page = Page("Comparison")
        view = ComparisonView(self)
        page.warnings(view.warnings())
        view.draw(page, "Differences")
        page.write(path)

    def __repr__(self) -> str:
        return _display.as_text(ComparisonView(self).printed())

    def _repr_html_(self) -> str:
        return _display.as_html(ComparisonView(self).printed())


class ComparisonView:
    """Arranges the fields of a comparison as tables and charts."""

    def __init__(self, comparison: Comparison) -> None:
        self._comparison = comparison
        self._differences: dict[str, Difference] = comparison["differences"]
        self._slices = SliceTable(comparison["slices"], _slice_names, _slice_cell)

    def warnings(self) -> list[str]:
        return list(self._comparison["warnings"])

    def printed(self) -> list[Block]:
        blocks = self._summary()
        if self._comparison["slices"]:
            blocks += ["", "The differences in each slice:", *self._slices.printed()]
        return blocks + [f"warning: {message}" for message in self.warnings()]

    def draw(self, page: Page, title: str) -> None:
        page.heading(title)
        page.add(*self._summary())
        for name in in_order(self._differences)[:_DRAWN_METRICS_MAX]:
            shown = {"all rows": self._differences[name]}
            for one in self._slices.drawn():
                if name in one["differences"]:
                    label = f"{one['column']}: {one_line(one['value'], 24)}"
                    shown[label] = one["differences"][name]
            _draw_differences(page, name, shown)
        if self._comparison["slices"]:
            page.add("The differences in each slice:", self._slices.whole())
        for side in ("model", "baseline"):
            report = self._comparison[side]
            ReportView({**report, "slices": []}).draw(page, f"The {side}")

    def _summary(self) -> list[Block]:
        fields = self._comparison
        versions = [f"{side} {fields[side]['version']}" for side in ("model", "baseline")]
        rows = []
        for name in in_order(self._differences):
            found = self._differences[name]
            values = [found["model"], found["baseline"], found["difference"]]
            interval = _display.interval(found["interval"])
            rows.append([name, *map(number, values), interval, found["verdict"] or ""])
        units = "rows" if fields["by"] is None else f"values of {fields['by']!r}"
        return [
            ", ".join([f"{number(fields['samples'])} samples", *versions]),
            Grid(["metric", *_COLUMNS, "95% interval", "verdict"], rows),
            f"The intervals take the {units} as independent.",
        ]


def _records(differences: Mapping[str, Difference]) -> list[tuple[object, ...]]:
    records: list[tuple[object, ...]] = []
    for name in in_order(differences):
        found = differences[name]
        ends = found["interval"] or (math.nan, math.nan)
        values = (found["model"], found["baseline"], found["difference"])
        records.append((name, *values, *ends, found["verdict"]))
    return records


def _slice_names(one: ComparedSlice) -> list[str]:
    return list(one["differences"])


def _slice_cell(one: ComparedSlice, name: str) -> str:
    if (found := one["differences"].get(name)) is None:
        return ""
    return f"{number(found['difference'])} {_display.interval(found['interval'])}".rstrip()


def _draw_differences(page: Page, name: str, differences: Mapping[str, Difference]) -> None:
    colors = {"better": "C2", "worse": "C3", None: "C0"}
    with page.chart(f"Difference in {name}", 0.9 + 0.2 * len(differences)) as axes:
        for row, found in enumerate(differences.values()):
            color = colors[found["verdict"]]
            if found["interval"] is not None:
                axes.plot(found["interval"], [row, row], color=color)
            axes.plot([found["difference"]], [row], "o", color=color)
        axes.axvline(0, linestyle="--", color=GRAY)
        axes.set_yticks(range(len(differences)), list(differences))
        axes.set(xlabel="model minus baseline", ylim=(len(differences) - 0.5, -0.5))
        axes.locator_params(axis="x", nbins=5)
