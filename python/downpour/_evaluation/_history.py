"""The result of `Job.fit`, as a dictionary, a table and a web page."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

from downpour._base import _check, _display
from downpour._base._display import Block, Grid, number
from downpour._evaluation._comparison import Comparison, ComparisonView
from downpour._evaluation._page import GRAY, Page
from downpour._evaluation._report import ReportView
from downpour._training._loader import Timing
from downpour._training._metric_events import Event, Kind, ValidationResult

if TYPE_CHECKING:
    import pandas
    from matplotlib.axes import Axes

#: A longer table prints only its ends and its best row.
_PRINTED_ROWS_MAX = 12
#: The most metrics of a validation that are printed, and that are drawn.
_PRINTED_METRICS_MAX = 3
_DRAWN_METRICS_MAX = 3
_DRAWN_TABLES_MAX = 8
#: A curve with fewer points marks each of them.
_MARKED_POINTS_MAX = 40

Row = dict[str, float | None]


@dataclass
class Record:
    """What one worker has seen during one call of `Job.fit`."""

    job: str = ""
    seconds: float = 0.0
    events: dict[Kind, list[Event]] = field(default_factory=dict)
    #: For each validation, this worker's mean loss since the previous one.
    losses: list[float | None] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)
    timing: Timing | None = None


class History(dict[str, Any]):
    """The result of `Job.fit`: a dictionary that prints as a table, also in a notebook.

    The table has a row for each validation of the job during the call, whichever worker has run
    it. `step` counts the steps of all workers, and `loss` is this worker's mean since the previous
    row. With several labels, the metrics are named like `buy.auc`. Without validations, it has a
    row for each epoch. `dict(history)` shows all fields.

    Examples:
        >>> job = cluster.job("summarized")
        >>> history = job.fit(Net(), "clicks.csv", schema, epochs=2, validation="clicks.csv")
        >>> print(history)
        epoch  step    loss     auc  logloss  average_precision
            1     1  ...
            2     2  ...
        best auc: ... at epoch ...
        >>> history.to_pandas()["step"].tolist()
        [1, 2]
    """

    def __init__(self, fields: Mapping[str, object], record: Record | None = None) -> None:
        super().__init__(fields)
        self._record = record or Record()

    @property
    def warnings(self) -> list[str]:
        """The warnings that this worker has logged during the call, and `Job.warnings`."""
        return self._record.warnings

    def to_pandas(self, table: Literal["summary", "curves"] = "summary") -> "pandas.DataFrame":
        """Returns a table of the run as a DataFrame.

        Args:
            table: "summary" is the printed table, with all rows and metrics. "curves" has a row
                with the `step`, `metric` and `value` of each point that a callback would get.
        """
        _check.choice("table", table, ("summary", "curves"))
        _display.require("pandas", "to_pandas")
        import pandas

        if table == "summary":
            return pandas.DataFrame(self._rows())
        events = [event for of_kind in self._record.events.values() for event in of_kind]
        events.sort(key=lambda event: event.step)
        points = [(event.step, *point) for event in events for point in event.metrics.items()]
        return pandas.DataFrame(points, columns=["step", "metric", "value"])

    def to_html(self, path: _check.Path, evaluation: Mapping[str, object] | None = None) -> None:
        """Writes a report of this call as one HTML file, which needs no cluster and no network.

        It has the warnings, the curves, the metrics beside their baselines, the calibration, any
        slices, the growth of the tables and the bottleneck. Call it on the chief, because only the
        chief counts the tables' rows. It requires the `report` extra (docs/guides/results.md).

        Args:
            path: A local file, which is overwritten.
            evaluation: A result of `Job.evaluate`, for the metrics, the calibration and the slices,
                or one of `Model.compare`. Default: the validation of the model that the job has
                kept, or else the last one.
        """
        if not isinstance(evaluation, Mapping | None):
            raise TypeError(
                f"evaluation must be a result of job.evaluate, got {type(evaluation).__name__}"
            )
        record = self._record
        page = Page(f"Training of {record.job}")
        samples = sum(epoch["samples"] for epoch in self["train"])
        page.add(f"This worker has trained {samples:,} samples in {record.seconds:,.1f} seconds.")
        view: ComparisonView | ReportView | None = None
        if isinstance(evaluation, Comparison):
            view = ComparisonView(evaluation)
        elif evaluation is not None:
            view = ReportView(evaluation)
        of_evaluation = [] if view is None else view.warnings()
        page.warnings(list(dict.fromkeys([*record.warnings, *of_evaluation])))
        page.heading("Curves")
        self._draw_curves(page)
        page.add(*self._summary(is_short=False))
        if view is not None:
            view.draw(page, "Evaluation")
        elif (result := self._final_validation()) is not None:
            ReportView(_scores(result)).draw(page, f"Validation {result.number}")
        if counts := record.events.get("tables"):
            _draw_tables(page, counts)
        if record.timing is not None:
            _draw_timing(page, record.timing)
        page.write(path)

    def __repr__(self) -> str:
        return _display.as_text(self._printed())

    def _repr_html_(self) -> str:
        return _display.as_html(self._printed())

    def _validations(self) -> list[tuple[int, ValidationResult]]:
        events = self._record.events.get("validation", [])
        return [(event.step, event.validation) for event in events if event.validation]

    def _best_index(self) -> int | None:
        """Returns the row of the job's best score, unless an earlier call has reached that."""
        results = [result for _, result in self._validations()]
        improved = [index for index, result in enumerate(results) if result.is_best]
        return improved[-1] if improved else None

    def _final_validation(self) -> ValidationResult | None:
        results = [result for _, result in self._validations()]
        if self["best"] and self["best"]["saved"]:
            index = self._best_index()
            return None if index is None else results[index]
        return results[-1] if results else None

    def _rows(self) -> list[Row]:
        rows: list[Row] = []
        for (step, result), loss in zip(self._validations(), self._record.losses, strict=True):
            row: Row = {"epoch": result.epoch, "step": step, "loss": loss}
            for name, value in _metrics(result).items():
                # A function may report a validation loss under the name of the training loss.
                row[f"validation/{name}" if name in row else name] = value
            rows.append(row)
        return rows or [dict(epoch) for epoch in self["train"]]

    def _summary(self, is_short: bool) -> list[Block]:
        rows = self._rows()
        blocks: list[Block] = ["this worker has trained nothing"]
        if rows:
            names = list(dict.fromkeys(name for row in rows for name in row))
            names = names[: 3 + _PRINTED_METRICS_MAX] if is_short else names
            cells = [[number(row.get(name)) for name in names] for row in rows]
            if is_short and len(cells) > _PRINTED_ROWS_MAX:
                cells = _shortened(cells, self._best_index())
            blocks = [Grid(names, cells, names=0)]
        if best := self["best"]:
            facts = [f"best {best['metric']}: {number(best['value'])} at epoch {best['epoch']}"]
            facts += ["the job has kept that model"] if best["saved"] else []
            facts += ["stopped early"] if self["stopped_early"] else []
            blocks.append("; ".join(facts))
        elif self.get("stopped_early"):
            blocks.append("stopped early")
        return blocks

    def _printed(self) -> list[Block]:
        return self._summary(is_short=True) + [f"warning: {message}" for message in self.warnings]

    def _draw_curves(self, page: Page) -> None:
        events = self._record.events
        intervals = [event for event in events.get("train", []) if "loss" in event.metrics]
        epochs = self["train"]
        if len(intervals) >= max(len(epochs), 1):
            with page.chart("Training loss") as axes:
                _plot_events(axes, intervals, "loss")
        elif epochs:
            with page.chart("Training loss") as axes:
                _plot(axes, [(epoch["epoch"], epoch["loss"]) for epoch in epochs], "epoch")
        if self._validations():
            self._draw_validations(page)
        windows = events.get("stream", [])
        for name in ("stream/auc", "stream/log_loss", "stream/lag_records"):
            if any(name in window.metrics for window in windows):
                with page.chart(name) as axes:
                    _plot_events(axes, windows, name)

    def _draw_validations(self, page: Page) -> None:
        validations = self._validations()
        best = self._best_index()
        _, last = validations[-1]
        baselines = ReportView(_scores(last)).baselines()
        scores = [_metrics(result) for _, result in validations]
        for name in list(scores[-1])[:_DRAWN_METRICS_MAX]:
            values = [metrics.get(name) for metrics in scores]
            points = [(step, value) for (step, _), value in zip(validations, values, strict=True)]
            with page.chart(f"Validation {name}") as axes:
                _plot(axes, points, "step", "model")
                if best is not None and (value := values[best]) is not None:
                    axes.plot(
                        points[best][0], value, "*", markersize=12, label=f"best {last.monitor}"
                    )
                for baseline, metrics in baselines.items():
                    if name in metrics:
                        axes.axhline(metrics[name], linestyle="--", color=GRAY, label=baseline)
                axes.legend()


def _scores(result: ValidationResult) -> dict[str, object]:
    return {name: value for name, value in result.report.items() if name != "lr_scale"}


def _metrics(result: ValidationResult) -> Row:
    """Returns the metrics of a validation, beginning with the monitored one."""
    return {result.monitor: result.value, **ReportView(_scores(result)).metrics()}


def _shortened(rows: Sequence[list[str]], best: int | None) -> list[list[str]]:
    end = _PRINTED_ROWS_MAX // 3
    kept = []
    gap = ["..."] * len(rows[0])
    for index, row in enumerate(rows):
        if index < end or index >= len(rows) - end or index == best:
            kept.append(row)
        elif kept[-1] is not gap:
            kept.append(gap)
    return kept


def _plot(
    axes: "Axes", points: Sequence[tuple[int, float | None]], unit: str, label: str | None = None
) -> None:
    defined = [(position, value) for position, value in points if value is not None]
    axes.plot(
        [position for position, _ in defined],
        [value for _, value in defined],
        marker="o" if len(defined) <= _MARKED_POINTS_MAX else None,
        label=label,
    )
    axes.set_xlabel(unit)
    axes.locator_params(axis="x", integer=True, min_n_ticks=1, nbins=6)


def _plot_events(axes: "Axes", events: Sequence[Event], name: str, label: str = "") -> None:
    _plot(axes, [(event.step, event.metrics.get(name)) for event in events], "step", label)


def _draw_tables(page: Page, counts: Sequence[Event]) -> None:
    # The last count is that of the model that the job has kept, which may be an earlier one.
    final = counts[-1].metrics
    names = sorted(final, key=lambda name: -final[name])
    if not names:
        return
    page.heading("Tables")
    title = "Rows"
    if len(names) > _DRAWN_TABLES_MAX:
        title += f" of the {_DRAWN_TABLES_MAX} largest tables"
    by_step = sorted(counts, key=lambda count: count.step)
    with page.chart(title) as axes:
        for name in names[:_DRAWN_TABLES_MAX]:
            _plot_events(axes, by_step, name, name.removeprefix("rows/"))
        axes.set_ylim(0, 1.05 * axes.get_ylim()[1])
        axes.legend(loc="upper left", bbox_to_anchor=(1, 1))
    rows = [[name.removeprefix("rows/"), number(final[name])] for name in names]
    page.add(Grid(["table", "rows at the end"], rows))


def _draw_timing(page: Page, timing: Timing) -> None:
    page.heading("Bottleneck")
    page.add(
        f"This worker's bottleneck: {timing['bottleneck']}. To train faster, {timing['remedy']}.",
        f"A step receives {timing['received_bytes_per_step']:,} bytes and sends "
        f"{timing['sent_bytes_per_step']:,}.",
    )
    shares = {
        "reading": timing["reading"],
        "waiting for servers": timing["waiting"],
        "computing": timing["computing"],
    }
    if timing["device"]:
        shares["waiting for the device"] = timing["device"]
    with page.chart("Time, without validations", 1.6) as axes:
        bars = axes.barh(list(shares), [100 * share for share in shares.values()])
        axes.bar_label(bars, fmt="%.0f%%", padding=3)
        axes.set(xlim=(0, 110), xticks=range(0, 101, 25), xlabel="%")
        axes.invert_yaxis()
