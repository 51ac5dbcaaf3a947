"""Takes the engine's metric events between steps, and prints a line for each validation."""

import json
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Literal, cast

from tqdm.auto import tqdm

from downpour import _native
from downpour._base import _display, _environment
from downpour._training._session import Session
from downpour.errors import UsageError

Kind = Literal["train", "validation", "stream", "tables"]

#: The fields that the engine adds to the metrics of a validation.
_BOOKKEEPING = {"validation", "clock", "job_steps", "epoch", "monitor", "value", "best", "stop"}


@dataclass(frozen=True)
class ValidationResult:
    """A validation of the job, whichever worker has run it.

    Attributes:
        number: Its position among the validations on the job's current data, counted from 1.
        epoch: The number of complete epochs before it.
        monitor: The name of the metric that decides which model is best.
        value: The value of that metric, if it is defined.
        is_best: Whether the value is the best so far.
        stops: Whether training ends here, for lack of progress or after `Event.stop`.
        report: The result of the evaluation, with the `lr_scale` that plateaus have led to.
    """

    number: int
    epoch: int
    monitor: str
    value: float | None
    is_best: bool
    stops: bool
    report: Mapping[str, object]


@dataclass(frozen=True)
class Event:
    """The points that the curves of a run get at one step. The argument of `Callback.on_metrics`.

    Attributes:
        kind: "train" after each `log_every` interval, "validation" after each validation, "stream"
            after each window of a stream, and "tables" when the tables' rows have been counted.
        step: The number of steps that all workers have trained, over all loops and restarts.
        metrics: The defined values by name, such as "loss", "validation/auc", "stream/auc" or
            "rows/user" (docs/reference/evaluation.md#metric-events).
        validation: For a validation, an object with its `number`, `epoch`, `monitor`, `value`,
            `is_best` and `stops`, and the whole `report`. Otherwise `None`.

    Examples:
        >>> event = downpour.callbacks.Event("train", 100, {"loss": 0.5})
        >>> f"step {event.step}: loss {event.metrics['loss']}"
        'step 100: loss 0.5'
    """

    kind: Kind
    step: int
    metrics: Mapping[str, float]
    validation: ValidationResult | None = None
    _on_stop: "Callable[[Event], None] | None" = field(default=None, repr=False, compare=False)

    def stop(self) -> None:
        """Ends this `Job.fit` on all workers, once they have trained the batches that they hold.

        The run ends as it does for a `patience`: `fit` returns with `stopped_early`, and the job
        remembers the stop. A job that keeps its best model returns to it. Unless this event is a
        validation, such a job first validates its current model, which may be the best.

        Raises:
            UsageError: The event is not one that `Job.fit` has passed to a callback.

        Examples:
            >>> class Impatient(downpour.callbacks.Callback):
            ...     def on_metrics(self, event):
            ...         if event.kind == "validation":
            ...             event.stop()
            >>> options = {"epochs": 99, "validation": "clicks.csv", "callbacks": [Impatient()]}
            >>> cluster.job("stopped").fit(Net(), "clicks.csv", schema, **options)["stopped_early"]
            True
        """
        if self._on_stop is None:
            raise UsageError("only an event that job.fit passes to a callback can stop it")
        self._on_stop(self)


class EventFeed:
    """Passes the events of a training loader to its `listener`.

    Args:
        progress: The argument of `Job.loader`.
    """

    def __init__(self, session: Session, progress: bool | None) -> None:
        self._session = session
        # `psctl local` prints the validations itself.
        is_default = session.index == 0 and not _environment.is_under_psctl()
        self._prints = is_default if progress is None else progress
        self.listener: Callable[[Event], None] | None = None
        #: Whether the rows of the tables are counted from time to time.
        self.counts_rows = False
        #: The first event on which a callback has stopped the run.
        self.stopped_by: Event | None = None

    def stop(self, event: Event) -> None:
        self.stopped_by = self.stopped_by or event

    def deliver(self) -> None:
        """Passes on the new events. The listener may call the job, so no engine call may wait."""
        for native in self._session.native.take_metric_events(self.counts_rows):
            event = _parse(native)
            if event.validation is not None and self._prints:
                line = _describe(event.step, event.validation)
                tqdm.write(f"{self._session.name}: {line}", sys.stderr)
            if self.listener is not None:
                self.listener(event)
        # This is repeated, because a loop that starts again after a failure knows of no stop.
        if self.stopped_by is not None:
            self._session.native.stop_training(self.stopped_by.kind != "validation")


def _parse(native: _native.MetricEvent) -> Event:
    fields = json.loads(native.metrics)
    if native.kind != "validation":
        # JSON has null for a number that is not finite.
        defined = {name: value for name, value in fields.items() if value is not None}
        return Event(native.kind, native.step, defined)
    report = {name: value for name, value in fields.items() if name not in _BOOKKEEPING}
    result = ValidationResult(
        number=fields["validation"],
        epoch=fields["epoch"],
        monitor=fields["monitor"],
        value=fields["value"],
        is_best=fields["best"],
        stops=fields["stop"],
        report=report,
    )
    metrics = dict(_numbers("validation", report))
    # The report lacks a mean over labels, and the engine drops a report that is too large.
    if result.value is not None:
        metrics.setdefault(f"validation/{result.monitor}", result.value)
    return Event("validation", native.step, metrics, result)


def _numbers(prefix: str, value: object) -> Iterator[tuple[str, float]]:
    """Yields the numbers of a report under the names that they have in MLflow."""
    if isinstance(value, Mapping):
        for name, inner in value.items():
            if name != "coverage" or not isinstance(inner, Mapping):
                yield from _numbers(f"{prefix}/{name}", inner)
    elif isinstance(value, int | float) and not isinstance(value, bool):
        yield prefix, value


def _describe(step: int, result: ValidationResult) -> str:
    scores = [f"{result.monitor} {_display.number(result.value) or 'undefined'}"]
    # With several labels, the top level has the loss of only the first.
    loss = None if "labels" in result.report else result.report.get("logloss")
    if result.monitor != "logloss" and isinstance(loss, float):
        scores.append(f"logloss {_display.number(loss)}")
    if (scale := cast(float, result.report["lr_scale"])) != 1:
        scores.append(f"learning rate x {scale:.3g}")
    if result.is_best:
        scores.append("best so far")
    if result.stops:
        scores.append("stopping early")
    return f"validation {result.number}, epoch {result.epoch}, step {step:,}: {', '.join(scores)}"
