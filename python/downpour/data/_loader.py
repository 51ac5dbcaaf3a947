"""Iterates over the engine's training and evaluation loops."""

import copy
import json
import logging
import math
import sys
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.modules.batchnorm import _BatchNorm
from tqdm.auto import tqdm

from downpour import _check, _environment, _native
from downpour._model import AttachedModel
from downpour.data._batch import Batch
from downpour.data._progressive import ProgressiveValidation
from downpour.data._schema import Schema
from downpour.data._stream import Stream
from downpour.errors import DownpourError

if TYPE_CHECKING:
    from downpour._job import Job

_log = logging.getLogger("downpour")


@dataclass(frozen=True)
class Validation:
    """Periodic validation for `Job.loader`, with optional early stopping.

    One worker validates while the others wait. The scores and the decision to stop belong to the
    job, and survive restarts (docs/guides/early-stopping.md).

    Attributes:
        evaluate: Returns a dictionary of metrics, for example `lambda: job.evaluate(path, schema)`.
        every: The interval, such as "1epoch", "2000steps" or "10m".
        monitor: The metric that decides which model is best. Add ":max" or ":min" to a name that
            `Job.evaluate` does not report. Default: "auc", or "rmse" for a regression, or "ndcg@10"
            for a retrieval model.
        min_delta: The margin by which a score must beat the best one.
        patience: Stops training after this many validations without improvement. Implies
            `keep_best`.
        keep_best: Whether to checkpoint each best model, and to restore it when training ends.
            A model that is already trained is validated first, and may stay the best.
        plateau_factor: If set, multiplies all learning rates by this factor when more than
            `plateau_patience` validations in a row bring no improvement.

    Examples:
        >>> job, model = cluster.job("validated", checkpoints="checkpoints"), Net()
        >>> optimizer = job.optimizer(model)
        >>> validation = downpour.Validation(lambda: job.evaluate("clicks.csv"), patience=1)
        >>> loader = job.loader("clicks.csv", schema, epochs=2, validation=validation)
        >>> for batch in loader:
        ...     loss = torch.nn.BCEWithLogitsLoss()(model(batch), batch.labels)
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     optimizer.step()
        >>> loader.best["metric"]
        'auc'
    """

    evaluate: Callable[[], Mapping[str, Any]]
    every: str = "1epoch"
    monitor: str | None = None
    min_delta: float = 0.0
    patience: int | None = None
    keep_best: bool = False
    plateau_factor: float | None = None
    plateau_patience: int = 10

    def _options(self) -> dict[str, Any]:
        if not callable(self.evaluate):
            raise TypeError("evaluate must be a function that returns a dictionary of metrics")
        plateau = None
        if self.plateau_factor is not None:
            factor = _check.number("plateau_factor", self.plateau_factor, 0, 1)
            plateau = (factor, _check.integer("plateau_patience", self.plateau_patience))
        return {
            "every": _check.instance("every", self.every, str),
            "monitor": self.monitor and _check.instance("monitor", self.monitor, str),
            "min_delta": _check.number("min_delta", self.min_delta, 0),
            "patience": self.patience and _check.integer("patience", self.patience),
            "keep_best": bool(self.keep_best),
            "plateau": plateau,
        }


def _plain(value: Any) -> Any:
    """Converts metrics to what JSON can hold. A number that is not finite becomes undefined."""
    if isinstance(value, Mapping):
        return {str(name): _plain(item) for name, item in value.items()}
    if hasattr(value, "item"):
        value = value.item()
    return None if isinstance(value, float) and not math.isfinite(value) else value


class Loader:
    """An iterable of `Batch` objects that come with their rows. Returned by `Job.loader`.

    Attributes:
        schema: The schema of the batches.
        best: After training with validation, the best score: a dictionary with the keys `metric`,
            `value`, `epoch` and `clock`. Otherwise `None`.
        stopped_early: Whether validation has stopped the job.
        timing: After training, where the time went. `reading`, `waiting` (for servers and other
            workers) and `computing` are shares from 0 to 1, `bottleneck` names one of them, and
            `remedy` says what helps. `pipeline_depth` is the mean depth. Otherwise `None`.

    Examples:
        >>> job = cluster.job("epochs")
        >>> optimizer = job.optimizer(Net())
        >>> loader = job.loader("clicks.csv", schema, batch_size=4, epochs=2)
        >>> [(batch.epoch, len(batch)) for batch in loader]
        [(0, 4), (1, 4)]
    """

    def __init__(
        self,
        job: "Job",
        schema: Schema,
        options: dict[str, Any],
        validation: Validation | None,
        progress: bool | None,
    ) -> None:
        self._job = job
        self._options: dict[str, Any] = {**options, "first_epoch": None}
        self._validation = validation
        self._progress = progress
        #: The data of the validations by its paths, so that all of them read the same files.
        self._validation_data: dict[tuple[str, ...], _native.Paths] = {}
        #: The versions of the Delta tables in the first iteration, which later ones keep.
        self._versions: list[int] = []
        self._loop: _native.Loop | None = None
        self._progressive: ProgressiveValidation | None = None
        self._report: dict[str, Any] = {}
        self.schema = schema
        self.best: dict[str, Any] | None = None
        self.stopped_early = False
        self.timing: dict[str, Any] | None = None

    def set_epoch(self, epoch: int) -> None:
        """Makes the next iteration begin at this epoch of the data, counted from 0.

        A resumed program can then skip its earlier iterations. Epochs that the job has done yield
        nothing, and a job that has not come so far goes on from where it is.
        """
        self._options["first_epoch"] = _check.integer("epoch", epoch)

    def state_dict(self) -> dict[str, Any]:
        """Returns the number of epochs that this program has completed, and on which data.

        The model's state dict has this too, together with the position within the epoch.
        """
        return self._job._passes() if self._options["train"] else {}

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Makes the next iteration the one that was due at `state_dict()`.

        Raises:
            UsageError: The dictionary is not that of a training loader.
        """
        if self._options["train"]:
            self._job._set_passes(state_dict)

    def score(self, batch: Batch, logits: torch.Tensor) -> None:
        """Passes the model's logits for a batch of a `Stream` to its progressive validation.

        The loader takes them from the model's result by itself if that has the shape of
        `batch.labels`. For any other model, call this before `optimizer.step()`. It does nothing
        if the data is not a stream.

        Args:
            batch: A batch of the current iteration.
            logits: The predictions of the schema's first label, with shape `[batch]`.

        Raises:
            ValueError: `logits` does not have one value per sample.
        """
        if _check.instance("logits", logits, torch.Tensor).numel() != len(batch):
            raise ValueError(f"logits must have shape [{len(batch)}], got {list(logits.shape)}")
        if self._progressive is not None:
            self._progressive.stop_watching()
            self._progressive.score(batch, logits)

    def __reduce__(self) -> Any:
        raise TypeError("a Loader cannot be pickled; give a DataLoader a downpour.Dataset instead")

    def _start(self, model: AttachedModel) -> _native.Loop:
        job = self._job
        options = self._options
        for feature in self.schema.features:
            if feature.table not in model.tables:
                raise ValueError(
                    f"schema: feature {feature.name!r} uses table {feature.table!r}, but the "
                    f"model's tables are {list(model.tables)}; set `table` in the schema"
                )
            if feature.hashed:
                job._key_kinds.add_hashed(feature.table)
        if options["train"]:
            if not model.trains:
                raise ValueError("train must be False, unless job.optimizer() was called first")
            if _environment.group_size() > 1 and not model.shares_dense:
                raise ValueError(
                    "job.loader gives workers different numbers of batches, which deadlocks "
                    "DistributedDataParallel; use a DataLoader with a DistributedSampler, or "
                    "keep the dense weights on the servers instead of passing dense=None"
                )
            job._close_loop()
            model.start_loop()
        source = options["source"]
        if isinstance(source, Stream):
            paths = source._paths(model.native)
        else:
            paths = _native.Paths(source.paths, self._versions)
            if job._validation_data is not None and not source.is_frame:
                paths = job._validation_data.setdefault(source.paths, paths)
        self.schema = Schema(self.schema._native.with_list_lengths(paths))
        loop = _native.Loop(model.native, paths, self.schema._native, options)
        self._versions = paths.versions()
        if options["train"]:
            self._options["first_epoch"] = None
            job._loop = loop
            job._training_source = source
            job._last_loss = None
            model.loader_device = options["device"]
        return loop

    def __iter__(self) -> Generator[Batch, None, None]:
        job = self._job
        trains = self._options["train"]
        model = job._attached()
        loop = self._loop = self._start(model)
        smallest = self._options["batch_size"] if self._options["drop_last"] else 1
        if trains and any(isinstance(module, _BatchNorm) for module in model.module.modules()):
            smallest = max(smallest, min(2, self._options["batch_size"]))
        # By default, only the chief draws a bar, and only on a terminal or in a notebook.
        # `psctl local` draws its own for training.
        has_other_bar = trains and _environment.is_under_psctl()
        hidden = None if job.is_chief and not has_other_bar else True
        bar = tqdm(
            desc=job.name if trains else "evaluating",
            unit=" samples",
            unit_scale=True,
            leave=trains,
            disable=hidden if self._progress is None else not self._progress,
        )
        is_waiting = False
        has_bar = not bar.disable
        longest = 1
        if isinstance(self._options["source"], Stream):
            self._progressive = ProgressiveValidation(model, self.schema, loop)
        try:
            # The previous iteration may have stopped after its last batch, without seeing the end.
            starts_over = trains and loop.is_continuation()
            while True:
                is_waiting = True
                arrays = model.wait_for_batch(loop)
                is_waiting = False
                if arrays is None:
                    break
                if not arrays:
                    self._validate(loop, model)
                    continue
                if not bar.disable:
                    _advance(bar, arrays, job._last_loss if trains else None)
                if arrays["size"] < smallest:
                    _log.info("skipped a batch of %d samples", arrays["size"])
                    loop.withhold_batch()
                    continue
                starts_over = False
                batch = Batch(self.schema, arrays)
                model.observe(self.schema, arrays["labels"])
                if self._progressive is not None:
                    self._progressive.expect(batch, arrays)
                if trains and arrays["size"] > longest:
                    # The training loop may replace the attributes of the batch that it gets.
                    model.batch = copy.copy(batch)
                    longest = arrays["size"]
                device = self._options["device"]
                model.start_batch(arrays, trains, device and partial(batch._move, device))
                yield batch
            self._report = json.loads(loop.report())
            bar.update(max((bar.total or 0) - bar.n, 0) * (not self._report.get("stopped_early")))
        except GeneratorExit:
            model.leave_loop(loop)
            raise
        except BaseException as error:
            if is_waiting and not isinstance(error, DownpourError):
                # A signal handler raised this. Closing would wait for the interrupted call, so the
                # loop ends when that call returns.
                self._loop = None
                job._loop = None if job._loop is loop else job._loop
            raise
        finally:
            bar.close()
            if self._progressive is not None:
                self._progressive.stop_watching()
                self._progressive = None
            model.batch_rows = None
            if self._loop is not None and job._is_usable():
                loop.close()
            del loop
        if starts_over and not self._report.get("skipped"):
            yield from self
        elif trains:
            self._finish(model)
            if self.timing:
                summary = f"job {job.name!r}: {self._report['timing_text']}"
                _log.info("%s", summary)
                if has_bar:
                    tqdm.write(summary, sys.stderr)

    def _validate(self, loop: _native.Loop, model: AttachedModel) -> None:
        assert self._validation is not None
        model.refresh()
        self._job._validation_data = self._validation_data
        try:
            metrics = self._validation.evaluate()
        finally:
            self._job._validation_data = None
        name = "the result of evaluate"
        expected = "a dictionary of metrics"
        _check.instance(name, metrics, Mapping, expected)  # type: ignore[type-abstract]
        loop.validated(json.dumps(_plain(metrics)))

    def _finish(self, model: AttachedModel) -> None:
        job = self._job
        report = self._report
        self.best = report.get("best")
        self.timing = None if report.get("already_done") else report.get("timing")
        self.stopped_early = report.get("stopped_early", False)
        if report.get("skipped") or report["already_done"]:
            if report.get("skipped"):
                state = "has moved on from this data"
                is_stream = isinstance(self._options["source"], Stream)
                fix = "finish the job's current data first" if is_stream else "pass another `seed`"
            elif self.stopped_early:
                state = "has already stopped early on this data"
                fix = "pass another `seed`"
            else:
                state = f"has already done {report['epochs']} epochs on this data"
                fix = "raise `epochs`"
            _log.warning(
                "job %r %s, so the loader yields nothing; to train on it again, %s",
                job.name,
                state,
                fix,
            )
        elif not report["finished_the_job"]:
            job._saved_by_others = True
        else:
            job._mark_changed()
        model.end_loop(is_restored=self.best is not None)

    def _score(self, results: torch.Tensor, probabilities: list[bool]) -> None:
        assert self._loop is not None
        self._loop.score(results.to("cpu", torch.float32).numpy().ravel(), probabilities)


def _advance(bar: Any, arrays: dict[str, Any], loss: float | None) -> None:
    # The job's count covers all workers, but lags behind this worker's own.
    done, bar.total = arrays["samples"] or (0, None)
    if bar.n == 0:
        bar.n = bar.initial = bar.last_print_n = done
    if loss is not None:
        bar.set_postfix_str(f"loss={loss:.4f}", refresh=False)
    position = min(max(done, bar.n + arrays["size"]), bar.total or math.inf)
    bar.update(position - bar.n)
