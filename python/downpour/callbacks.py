"""Callbacks for `Job.fit`, and loggers for TensorBoard and Weights & Biases.

All workers pass the same callbacks, and only the chief calls them, so a job has one curve of each
metric (docs/guides/results.md).
"""

import posixpath
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from downpour._base import _check, _display
from downpour._training._metric_events import Event

if TYPE_CHECKING:
    import wandb
    from torch.utils.tensorboard import SummaryWriter

__all__ = ["Callback", "Event", "Start", "TensorBoard", "WeightsAndBiases"]

#: The name of the horizontal axis in Weights & Biases.
_STEP = "job_steps"


@dataclass(frozen=True)
class Start:
    """Where a call of `Job.fit` begins. The argument of `Callback.on_start`.

    Attributes:
        job: The job's name.
        id: An ID that the job keeps when it resumes. A job that starts over has another.
        step: The number of steps that all workers have trained before this call.

    Examples:
        >>> class Greeting(downpour.callbacks.Callback):
        ...     def on_start(self, start):
        ...         print(start.job, "begins at step", start.step)
        >>> history = cluster.job("new").fit(Net(), "clicks.csv", schema, callbacks=[Greeting()])
        new begins at step 0
    """

    job: str
    id: str
    step: int


class Callback:
    """Receives the metrics of `Job.fit`. Override the methods that you need.

    The chief calls them between its steps, so a slow method slows down its training. `Event.stop`
    ends the run, and an exception does not. The first one of each method is logged and added to
    `Job.warnings`. A callback whose `on_start` has failed gets no further calls.

    Examples:
        >>> class Validations(downpour.callbacks.Callback):
        ...     def on_metrics(self, event):
        ...         if event.kind == "validation":
        ...             print(event.step, event.metrics["validation/samples"])
        >>> options = {"epochs": 2, "validation": "clicks.csv", "callbacks": [Validations()]}
        >>> history = cluster.job("watched").fit(Net(), "clicks.csv", schema, **options)
        1 4
        2 4
    """

    def on_start(self, start: Start) -> None:
        """Runs before the first step. Open files and connections here."""

    def on_metrics(self, event: Event) -> None:
        """Runs for each event. The steps of one `kind` of events never decrease."""

    def on_end(self) -> None:
        """Runs after the last event, also if training has failed or was stopped by a signal."""


class TensorBoard(Callback):
    """Writes the metrics with PyTorch's `SummaryWriter`. It requires the `tensorboard` extra.

    A job that resumes continues its curves. TensorBoard hides the points of steps that are trained
    again, as after a crash, or when a job of the same name starts over.

    Args:
        directory: The `--logdir` of TensorBoard. The files go into a subdirectory with the job's
            name. If the chief can restart on another machine, choose a shared file system.

    Examples:
        >>> logger = downpour.callbacks.TensorBoard("runs")  # doctest: +SKIP
        >>> history = job.fit(Net(), "clicks.csv", schema, callbacks=[logger])  # doctest: +SKIP
    """

    def __init__(self, directory: _check.Path = "runs") -> None:
        _display.require("tensorboard", "callbacks.TensorBoard")
        self._directory = _check.source("directory", directory)
        self._start: Start | None = None
        self._writer: SummaryWriter | None = None

    def on_start(self, start: Start) -> None:
        self._start = start

    def on_metrics(self, event: Event) -> None:
        # A writer hides the points after its start, so a call that trains nothing opens none.
        if self._writer is None:
            from torch.utils.tensorboard import SummaryWriter

            assert self._start is not None
            # A name is no path, so its `..` must not leave the directory.
            parts = filter(None, self._start.job.split("/"))
            names = (part if part.strip(".") else part.replace(".", "%2E") for part in parts)
            directory = posixpath.join(self._directory, *names)
            # The points of the first step itself are from the end of the previous run.
            step = self._start.step
            self._writer = SummaryWriter(directory, purge_step=step + 1 if step else 0)
        for name, value in event.metrics.items():
            self._writer.add_scalar(name, value, event.step)
        self._writer.flush()

    def on_end(self) -> None:
        writer, self._writer = self._writer, None
        if writer is not None:
            writer.close()


class WeightsAndBiases(Callback):
    """Logs the metrics with `wandb`, over the axis `job_steps`. It requires the `wandb` extra.

    A job is one run, which it continues when it resumes. Offline, each call of `Job.fit` writes a
    directory of its own with that run's ID.

    Args:
        **options: Arguments of `wandb.init`, such as `project`, `config` and `mode`. By default,
            `name` is the job's name and `id` is `Start.id`.

    Attributes:
        run: The `wandb.Run` while the chief trains, and otherwise `None`.

    Examples:
        >>> logger = downpour.callbacks.WeightsAndBiases(project="clicks")  # doctest: +SKIP
        >>> history = job.fit(Net(), "clicks.csv", schema, callbacks=[logger])  # doctest: +SKIP
    """

    def __init__(self, **options: Any) -> None:
        _display.require("wandb", "callbacks.WeightsAndBiases")
        self._options = options
        self.run: wandb.Run | None = None

    def on_start(self, start: Start) -> None:
        import wandb

        # With "create_new", a run that the program has opened itself stays open.
        defaults = {"name": start.job, "id": start.id, "resume": "allow", "reinit": "create_new"}
        options: dict[str, Any] = defaults | self._options
        self.run = wandb.init(**options)
        # The client's own step cannot go back, which a job does when it restores a checkpoint.
        self.run.define_metric(_STEP, hidden=True)
        self.run.define_metric("*", step_metric=_STEP)

    def on_metrics(self, event: Event) -> None:
        assert self.run is not None
        self.run.log({**event.metrics, _STEP: event.step})

    def on_end(self) -> None:
        run, self.run = self.run, None
        assert run is not None
        run.finish()
