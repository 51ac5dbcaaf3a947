"""Iterates over the engine's training and evaluation loops."""

import json
import logging
import math
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any, NoReturn, Protocol, TypedDict, cast

import torch
from tqdm.auto import tqdm

from downpour import _native
from downpour._base import _check, _device, _environment
from downpour._base._device import Upload
from downpour._training._metric_events import EventFeed
from downpour._training._model import AttachedModel
from downpour._training._rejected_keys import RejectedKeys, rejected_keys_of
from downpour._training._reruns import Settings
from downpour._training._session import Loop
from downpour._training._single_samples import has_batch_norm
from downpour._training._worker import Worker
from downpour._training.loading._look_ahead import Events, Postponed, batches_of
from downpour._training.loading._number_statistics import NumberStatistics, Sample, encoded_numbers
from downpour._training.ranks import _dispatch
from downpour._training.ranks._dispatch import Leader
from downpour._training.ranks._group_owner import GroupOwner
from downpour.data import _signature
from downpour.data._batch import Batch, example_batch, move_floats
from downpour.data._keys import Keys
from downpour.data._schema import Schema
from downpour.data._source import Data, Source
from downpour.data._stream import Stream
from downpour.errors import UsageError

_log = logging.getLogger("downpour")


@dataclass(frozen=True)
class Validation:
    """Periodic validation for `Job.loader`, with optional early stopping.

    No worker trains during a validation. The scores and the decision to stop belong to the job, and
    survive restarts (docs/guides/early-stopping.md).

    Attributes:
        evaluate: The data for `Job.evaluate`, which all workers score together. It can also be a
            function that returns a dictionary of metrics, which only one worker calls.
        every: The interval, such as "1epoch", "2000steps" or "10m".
        monitor: The metric that decides which model is best. Add ":max" or ":min" to a name that
            `Job.evaluate` does not report. Default: "auc", or "rmse" for a regression, or "ndcg@10"
            for a retrieval model or a ranking objective. A name such as "ndcg@5" or "recall@50"
            also selects the cutoff.
        min_delta: The margin by which a score must beat the best one.
        patience: Stops training after this many validations without a gain. Implies `keep_best`.
        patience_steps: A stop also needs this many steps without a gain, by all workers together.
        min_gain: An improvement is a gain if it beats the last gain by this share of all gains so
            far. A smaller one is still kept as the best (docs/reference/training.md#the-stop-rule).
        keep_best: Whether to checkpoint each best model, and to restore it when training ends.
            A model that is already trained is validated first, and may stay the best.
        plateau_factor: Multiplies all learning rates by this factor on a plateau. Default: 0.1 if
            `plateau_patience` is set. Without either, the rates stay as they are.
        plateau_patience: A plateau is more than this many validations in a row without
            improvement. Default: 10.
        plateau_floor: The lowest rate that plateaus lead to, as a fraction of `lr`. Default: 0.
        predict: With data, the argument of `Job.evaluate`.

    Examples:
        >>> job, model = cluster.job("validated", checkpoints="checkpoints"), Net()
        >>> optimizer = job.optimizer(model)
        >>> validation = downpour.Validation("clicks.csv", patience=1)
        >>> loader = job.loader("clicks.csv", schema, epochs=2, validation=validation)
        >>> for batch in loader:
        ...     loss = torch.nn.BCEWithLogitsLoss()(model(batch), batch.labels)
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     optimizer.step()
        >>> loader.best["metric"]
        'auc'
    """

    evaluate: Data | Callable[[], Mapping[str, object]]
    every: str = "1epoch"
    monitor: str | None = None
    min_delta: float = 0.0
    patience: int | None = None
    keep_best: bool = False
    plateau_factor: float | None = None
    plateau_patience: int | None = None
    plateau_floor: float | None = None
    predict: Callable[[Batch], torch.Tensor | Mapping[str, torch.Tensor]] | None = None
    patience_steps: int = 0
    min_gain: float = 0.0


#: A worker's role in an evaluation that several divide, with the evaluation's ID.
Sharing = dict[str, int]


@dataclass(frozen=True, kw_only=True)
class ValidationOptions:
    """The fields of a `Validation`, as the native module takes them."""

    every: str
    monitor: str | None
    min_delta: float
    patience: int | None
    patience_steps: int
    min_gain: float
    keep_best: bool
    plateau_factor: float | None
    plateau_patience: int | None
    plateau_floor: float | None

    @staticmethod
    def checked(given: Validation) -> "ValidationOptions":
        _check.instance("validation", given, Validation, "a downpour.Validation")
        if callable(given.evaluate) and given.predict is not None:
            raise ValueError("predict applies only if `evaluate` is data; pass it to job.evaluate")
        return ValidationOptions(
            every=_check.instance("every", given.every, str),
            monitor=given.monitor and _check.instance("monitor", given.monitor, str),
            min_delta=_check.number("min_delta", given.min_delta, 0),
            patience=given.patience and _check.integer("patience", given.patience),
            patience_steps=_check.integer("patience_steps", given.patience_steps),
            min_gain=_check.number("min_gain", given.min_gain, 0),
            keep_best=bool(given.keep_best),
            plateau_factor=_check.optional_fraction("plateau_factor", given.plateau_factor),
            plateau_patience=_check.optional_integer("plateau_patience", given.plateau_patience),
            plateau_floor=_check.optional_fraction("plateau_floor", given.plateau_floor),
        )


@dataclass(frozen=True, kw_only=True)
class TrainOptions:
    """The checked arguments of `Job.loader` that make up the engine's struct of this name."""

    batch_size: int
    epochs: int
    shuffle: bool
    seed: int
    pipeline_depth: int | None
    restart_schedule: bool
    allow_unlearnable: bool
    max_malformed: float
    log_dir: str | None
    log_every: str


@dataclass(frozen=True, kw_only=True)
class LoaderOptions:
    """The checked arguments of `Job.loader`."""

    train: bool
    train_options: TrainOptions
    drop_last: bool
    device: torch.device | None
    validation: ValidationOptions | None
    check_schema: bool
    progress: bool | None
    #: The argument of `Loader.set_epoch`.
    first_epoch: int | None = None
    #: Whether a loop that does not train computes metrics.
    has_metrics: bool = False
    #: Whether the steps of a training loop report the loss that the schema defines.
    has_schema_loss: bool = False
    #: The argument of `Job.evaluate`.
    sampled: bool = False
    #: Whether a training loop helps with the validations of other workers.
    assists: bool = False
    #: Whether other workers let the chief begin even their first training loop.
    awaits_chief: bool = False
    #: The size of the pieces in which a batch is tried after it has failed twice.
    smallest_batch: int = 1
    #: The columns of the numbers that the model scales by itself.
    normalized_numbers: tuple[str, ...] = ()
    #: If set, the batch size of small data is halved down to this.
    batch_size_min: int | None = None
    sharing: Sharing | None = None


class BestScore(TypedDict):
    """See `Loader.best`."""

    metric: str
    maximize: bool
    value: float
    epoch: int
    clock: int
    saved: bool


class Timing(TypedDict):
    """See `Loader.timing`."""

    reading: float
    waiting: float
    computing: float
    device: float
    bottleneck: str
    remedy: str
    pipeline_depth: float
    received_bytes_per_step: int
    sent_bytes_per_step: int


def _best_score(best: _native.BestScore) -> BestScore:
    return BestScore(
        metric=best.metric,
        maximize=best.maximize,
        value=best.value,
        epoch=best.epoch,
        clock=best.clock,
        saved=best.saved,
    )


def _timing(timing: _native.LoopTiming) -> Timing:
    return Timing(
        reading=timing.reading,
        waiting=timing.waiting,
        computing=timing.computing,
        device=timing.device,
        bottleneck=timing.bottleneck,
        remedy=timing.remedy,
        pipeline_depth=timing.pipeline_depth,
        received_bytes_per_step=timing.received_bytes_per_step,
        sent_bytes_per_step=timing.sent_bytes_per_step,
    )


def _plain(value: object) -> object:
    """Converts metrics to what JSON can hold. A number that is not finite becomes undefined."""
    if isinstance(value, Mapping):
        return {str(name): _plain(item) for name, item in value.items()}
    if hasattr(value, "item"):
        value = value.item()
    return None if isinstance(value, float) and not math.isfinite(value) else value


class _DeviceWaits:
    """Measures how long the steps of one iteration wait for the model's accelerator."""

    def __init__(self, model: AttachedModel) -> None:
        self._model = model
        self._earlier_pushes = model.step.pushes
        self._earlier_late_pushes = model.step.late_pushes
        self.seconds = 0.0

    def added_to(self, timing: _native.LoopTiming | None) -> _native.LoopTiming | None:
        if timing is None or self._model.device.type == "cpu":
            return timing
        pushes = self._model.step.pushes - self._earlier_pushes
        late_pushes = self._model.step.late_pushes - self._earlier_late_pushes
        return timing.with_device(self.seconds, is_overlapped=2 * late_pushes > pushes)


class StreamScorer(Protocol):
    """Takes the scores of a stream's batches during one iteration."""

    def expect(self, batch: Batch, columns: _native.Columns, step: _native.LoopStep) -> None: ...

    def score(self, batch: Batch, logits: torch.Tensor) -> None: ...

    def stop_watching(self) -> None: ...


class Loader:
    """An iterable of `Batch` objects that come with their rows. Returned by `Job.loader`.

    Attributes:
        schema: The schema of the batches.
        train: The argument of `Job.loader`.
        best: After training with validation, the best score: a dictionary with the keys `metric`,
            `value`, `epoch` and `clock`. Otherwise `None`.
        stopped_early: Whether a validation or a callback has stopped the job.
        rejected_keys: `Job.rejected_keys` at the end of training, and `None` until then.
        timing: After training, where the time went. `reading`, `waiting` (for servers and other
            workers), `computing` and `device` (waiting for a GPU) are shares from 0 to 1.
            `bottleneck` names one of them or "network", and `remedy` says what helps. On a GPU,
            "main thread" stands for `computing`. `pipeline_depth`, `received_bytes_per_step` and
            `sent_bytes_per_step` are means. Otherwise `None`.

    Examples:
        >>> job = cluster.job("epochs")
        >>> optimizer = job.optimizer(Net())
        >>> loader = job.loader("clicks.csv", schema, batch_size=4, epochs=2)
        >>> [(batch.epoch, len(batch)) for batch in loader]
        [(0, 4), (1, 4)]
    """

    def __init__(
        self,
        worker: Worker,
        source: Source | Stream,
        schema: Schema,
        options: LoaderOptions,
        evaluate: Callable[[Sharing | None], Mapping[str, object]] | None = None,
        new_scorer: Callable[[AttachedModel, Schema, Loop], StreamScorer] | None = None,
    ) -> None:
        self._worker = worker
        self._session = worker.session
        self._evaluate = evaluate
        self._new_scorer = new_scorer
        #: Receives the metrics of each validation of which this worker was in charge.
        self.on_validated: Callable[[Mapping[str, object]], None] = lambda metrics: None
        #: Returns the context in which a validation runs.
        self.validating: Callable[[], AbstractContextManager[None]] = nullcontext
        self.metric_events = EventFeed(worker.session, options.progress)
        self.source = source
        self.options = options
        self.train = options.train
        #: The size of this worker's full batches. The start of a loop may lower it for small data.
        self.batch_size = options.train_options.batch_size
        #: The data of the validations by its paths, so that all of them read the same files.
        self._validation_data: dict[tuple[str, ...], _native.Paths] = {}
        #: The versions of the Delta tables in the first iteration, which later ones keep.
        self._versions: list[int] = []
        #: The data of the iteration that is starting.
        self._paths: _native.Paths | None = None
        self._loop: Loop | None = None
        self._progressive: StreamScorer | None = None
        self._end: _native.LoopEnd | None = None
        self._look_ahead: int | None = None
        #: Whether the job has gone on to other data, so that this one may be gone.
        self.is_left_behind = False
        self.schema = schema
        self.best: BestScore | None = None
        self.stopped_early = False
        self.rejected_keys: RejectedKeys | None = None
        self.timing: Timing | None = None

    @property
    def look_ahead(self) -> int | None:
        """The number of batches that the program fetches beyond the one that it trains.

        Set it before the loop if the program has fetched, but not trained, that many batches at
        each `optimizer.step()`. Those batches return to the job if the worker stops. Too high a
        value then trains some batches twice, and too low a value skips some. `Job.fit` and the
        adapters for Lightning and Transformers set it themselves.

        The default of `None` counts as 0, but a step raises `UsageError` if the program may have
        fetched ahead (docs/reference/loader.md#fetching-ahead).

        Examples:
            >>> import itertools
            >>> job, model = cluster.job("ahead"), Net()
            >>> optimizer = job.optimizer(model)
            >>> loader = job.loader("clicks.csv", schema, batch_size=2)
            >>> loader.look_ahead = 1
            >>> for batch, upcoming in itertools.pairwise(itertools.chain(loader, [None])):
            ...     model(batch).sum().backward()
            ...     optimizer.step()
        """
        return self._look_ahead

    @look_ahead.setter
    def look_ahead(self, batches: int | None) -> None:
        self._look_ahead = _check.optional_integer("look_ahead", batches)

    def set_epoch(self, epoch: int) -> None:
        """Makes the next iteration begin at this epoch of the data, counted from 0.

        A resumed program can then skip its earlier iterations. Epochs that the job has done yield
        nothing, and a job that has not come so far goes on from where it is.
        """
        self.options = replace(self.options, first_epoch=_check.integer("epoch", epoch))

    def state_dict(self) -> dict[str, object]:
        """Returns the number of epochs that this program has completed, and on which data.

        The model's state dict has this too, together with the position within the epoch.
        """
        return self._session.passes() if self.train else {}

    def load_state_dict(self, state_dict: Mapping[str, object]) -> None:
        """Makes the next iteration the one that was due at `state_dict()`.

        Raises:
            UsageError: The dictionary is not that of a training loader.
        """
        if self.train:
            self._session.set_passes(state_dict)

    def score(self, batch: Batch, logits: torch.Tensor) -> None:
        """Passes the model's logits for a batch of a `Stream` to its progressive validation.

        The loader takes them from the model's result by itself if that has a column for each label
        or class. For any other model, call this before `optimizer.step()`. It does nothing if the
        data is not a stream.

        Args:
            batch: A batch of the current iteration.
            logits: The predictions of the schema's first label, with shape `[batch]`, or
                `[batch, classes]` if it is multiclass.

        Raises:
            ValueError: `logits` has another shape.
        """
        _check.instance("logits", logits, torch.Tensor)
        width = next(iter(self.schema.output_widths), 1)
        shape = [len(batch)] if width == 1 else [len(batch), width]
        if (list(logits.shape) if width > 1 else [logits.numel()]) != shape:
            raise ValueError(f"logits must have shape {shape}, got {list(logits.shape)}")
        if self._progressive is not None:
            self._progressive.stop_watching()
            self._progressive.score(batch, logits)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Loader cannot be pickled; give a DataLoader a downpour.Dataset instead")

    def _check_model(self, model: AttachedModel) -> None:
        for feature in self.schema.features:
            if feature.table not in model.tables:
                raise ValueError(
                    f"schema: feature {feature.name!r} uses table {feature.table!r}, but the "
                    f"model's tables are {list(model.tables)}; set `table` in the schema"
                )
            if feature.hashed:
                self._session.key_kinds.add_hashed(feature.table)
        if self.train:
            if not model.trains:
                raise ValueError("train must be False, unless job.optimizer() was called first")
            if model.group is not None and self._look_ahead:
                raise UsageError("look_ahead must be 0 in a process group; fetch no batch ahead")
        else:
            self._session.use_model("evaluate")
            # An evaluation has a check of its own, which covers all of its time.
            if not self.options.has_metrics:
                self._worker.require_current_weights(model)

    def _settings(self) -> Settings | None:
        """Returns what decides the result of a loop over files, as far as the job can see it."""
        if isinstance(self.source, Stream):
            return None
        model = self._worker.require_model()
        ranks = 1 if model.group is None else model.group.ranks.size
        # A size that `Job.fit` has halved would depend on the number of ranks.
        size = None if self.options.batch_size_min else ranks * self.batch_size
        return {**model.settings, "the batch size": size or "the default"}

    def _start(self, model: AttachedModel, leader: Leader | None) -> Loop:
        self._check_model(model)
        # BatchNorm needs two samples, and so does a retriever that takes its negatives from them.
        is_paired = has_batch_norm(model.module) or hasattr(model.root, "item_vectors")
        options = replace(
            self.options,
            smallest_batch=2 if is_paired else 1,
            normalized_numbers=encoded_numbers(model.module),
        )
        if leader is not None:
            # The rows of a part are pulled when the model asks for them, so nothing overlaps.
            size = leader.ranks * options.train_options.batch_size
            for_all = replace(options.train_options, batch_size=size, pipeline_depth=1)
            size_min = options.batch_size_min and leader.ranks * options.batch_size_min
            options = replace(options, train_options=for_all, batch_size_min=size_min)
            # The start of a loop may take a checkpoint.
            model.step.store_owned_state()
        if self.train:
            model.network.check_if_trained()
        loop = model.step.start_loop(partial(self._open, options), self.train)
        if self.train:
            if options.batch_size_min and (chosen := loop.native.batch_size()):
                self.batch_size = chosen if leader is None else chosen // leader.ranks
            self.options = replace(self.options, first_epoch=None)
            self._worker.training_source = self.source
            model.loader_device = self.options.device
            _signature.adopt(model.native, model.module)
        return loop

    def _open(self, options: LoaderOptions, job: _native.Job) -> _native.Loop:
        source = self.source
        self.is_left_behind = False
        if isinstance(source, Stream):
            paths = source.open(job)
        else:
            order = self.options.train_options
            seed = order.seed if order.shuffle else None
            schema = self.schema.native
            if self.train and (skipped := _native.Loop.skipping(job, source.paths, schema, seed)):
                self.is_left_behind = True
                return skipped
            paths = _native.Paths(source.paths, self._versions)
            if self._worker.validation_data is not None and not source.is_frame:
                paths = self._worker.validation_data.setdefault(source.paths, paths)
            job.open_paths(paths, self.schema.native)
        self.schema = Schema(self.schema.native.with_list_lengths(paths))
        pending = (self._look_ahead, self._worker.require_model().step.awaits_push)
        loop = _native.Loop(job, paths, self.schema.native, asdict(options), *pending)
        self._versions = paths.versions()
        self._paths = paths
        return loop

    def __iter__(self) -> Generator[Batch, None, None]:
        batches = batches_of(self._events_of_rank())
        model = self._worker.model
        group = model.group if model is not None and self.train else None
        return batches if group is None else group.serving_requests(batches)

    def _events_of_rank(self) -> Events:
        model = self._worker.require_model()
        group = model.group
        with self._session.running_loader() if self.train else nullcontext():
            if group is None or not self.train:
                yield from self._events(None)
            elif group.is_leader:
                leader = Leader(group, self._session)
                with leader.forwarding_errors():
                    yield from self._events(leader)
            else:
                yield from self._follow(model, group)

    def _follow(self, model: AttachedModel, group: GroupOwner) -> Events:
        """Yields this rank's parts of the batches that rank 0 reads."""
        self._session.close_loop()
        with closing(_dispatch.follow(group)) as messages:
            for message in messages:
                if isinstance(message, _dispatch.Start):
                    self.schema = Schema(message.schema)
                    self.batch_size = message.batch_size
                    self._check_model(model)
                    self._worker.training_source = self.source
                    model.loader_device = self.options.device
                    statistics = NumberStatistics(model.module, self.schema, model.native.warn)
                    longest = 0
                elif isinstance(message, Sample):
                    statistics.apply(message)
                elif isinstance(message, _dispatch.Part):
                    columns = message.columns()
                    batch = self._batch(columns, message.number, message)
                    if columns.size > longest:
                        model.batch = example_batch(self.schema, columns)
                        longest = columns.size
                    if self.options.device is not None:
                        upload = Upload()
                        move_floats(batch, self.options.device, upload)
                        upload.send()
                    yield batch
                else:
                    self.best = cast("BestScore | None", message.best)
                    self.stopped_early = message.stopped_early
                    self.rejected_keys = cast("RejectedKeys | None", message.rejected_keys)
                    model.step.end_loop(message)

    def _batch(self, columns: _native.Columns, number: int, part: _dispatch.Part | None) -> Batch:
        batch = Batch(self.schema, columns, number)
        if part is not None and part.order is not None:
            batch.order = part.order
        # With batches of one sample only, a norm would never get any statistics.
        if self.train and columns.size == 1 < self.options.train_options.batch_size:
            self._worker.require_model().allow_single_samples()
        if self.train and batch.weights is not None:
            batch.loss_weights = self._session.loss_weights(batch.weights)
        return batch

    def _events(self, leader: Leader | None) -> Events:
        trains = self.train
        model = self._worker.require_model()
        step = model.step
        loop = self._loop = self._start(model, leader)
        smallest = 1
        if trains and has_batch_norm(model.module):
            smallest = min(2, self.options.train_options.batch_size)
        # By default, only the chief draws a bar, and only on a terminal or in a notebook.
        # `psctl local` draws its own for training.
        has_other_bar = trains and _environment.is_under_psctl()
        hidden = None if self._session.index == 0 and not has_other_bar else True
        bar = tqdm(
            desc=self._session.name if trains else "evaluating",
            unit=" samples",
            unit_scale=True,
            leave=trains,
            disable=hidden if self.options.progress is None else not self.options.progress,
        )
        has_bar = not bar.disable
        longest = 0
        # The example before the latest one, and the number of steps at that change.
        earlier_example = None
        example_pushes = step.pushes
        is_first_batch = trains
        if self._new_scorer is not None:
            self._progressive = self._new_scorer(model, self.schema, loop)
        on_wait = None if leader is None else leader.on_wait
        device_waits = _DeviceWaits(model)
        statistics = None
        paths, self._paths = self._paths, None
        if trains and paths is not None:
            is_stream = isinstance(self.source, Stream)
            warn = model.native.warn
            statistics = NumberStatistics(model.module, self.schema, warn, paths, is_stream)
        try:
            if leader is not None:
                leader.send(_dispatch.Start(self.schema.spec, self.batch_size))
            # The previous iteration may have stopped after its last batch, without seeing the end.
            starts_over = trains and loop.native.is_continuation()
            while not isinstance(event := step.receive(loop, on_wait), _native.LoopEnd):
                if event is None:
                    model.network.check_if_due()
                    self.metric_events.deliver()
                    continue
                if isinstance(event, _native.ValidationDue):
                    if event.held:
                        yield Postponed(step, event.held)
                    if leader is not None:
                        leader.announce_validation()
                    self._validate(model, loop, event)
                    continue
                columns = event.columns
                assert columns is not None, "this loop reads its own data"
                size = columns.size
                if not bar.disable:
                    _advance(bar, size, event.job_samples, step.last_loss if trains else None)
                if columns.is_leftover and self.options.drop_last:
                    _log.info("skipped a batch of %d samples", size)
                    loop.native.withhold_batch()
                    continue
                starts_over = False
                if is_first_batch:
                    is_first_batch = False
                    self._session.records.note_first_batch(model.native, self._settings())
                if statistics and leader is not None and (sample := statistics.update(columns)):
                    leader.send(sample)
                part = None if leader is None else leader.divide(event, smallest)
                columns = columns if part is None else part.columns()
                batch = self._batch(columns, event.number, part)
                if self._progressive is not None:
                    self._progressive.expect(batch, columns, event)
                if trains and size > longest:
                    if earlier_example is None or step.pushes > example_pushes:
                        earlier_example = model.batch
                    example_pushes = step.pushes
                    # The training loop may replace the attributes of the batch that it gets.
                    model.batch = example_batch(self.schema, columns)
                    longest = size
                device = self.options.device
                move = None if device is None else partial(move_floats, batch, device)
                waited_s = _device.waited_s()
                step.load(event, trains, move)
                if trains:
                    self.metric_events.deliver()
                if statistics and leader is None:
                    statistics.update(columns)
                yield batch
                device_waits.seconds += _device.waited_s() - waited_s
            end = self._end = event
            if trains:
                self.metric_events.deliver()
            bar.update(max((bar.total or 0) - bar.n, 0) * (not end.has_stopped_early))
        except GeneratorExit:
            # The model may have failed on that batch, and so would each conversion and check.
            if earlier_example is not None and step.pushes == example_pushes:
                model.batch = earlier_example
            step.leave_loop(loop)
            raise
        finally:
            # A job that has already finished would leave a bar of "0.00 samples".
            bar.leave = trains and bar.n > 0
            bar.close()
            self._progressive = None
            loop.close()
        if end.is_stalled or (starts_over and not end.is_skipped):
            yield from self._events(leader)
        elif trains:
            timing = device_waits.added_to(end.timing)
            self._finish(end, timing)
            if leader is not None:
                result = (self.best, self.stopped_early, self.rejected_keys)
                leader.send(_dispatch.End(*result, end.has_best_model, end.is_step_void))
            step.end_loop(end)
            model.network.check_if_trained()
            if timing is not None:
                summary = f"job {self._session.name!r}: {timing.text}"
                _log.info("%s", summary)
                if has_bar:
                    tqdm.write(summary, sys.stderr)

    def _validate(self, model: AttachedModel, loop: Loop, due: _native.ValidationDue) -> None:
        assert self._evaluate is not None
        role = "assistant" if due.is_assistant else "validator"
        model.step.refresh()
        # The validation may save the best model.
        model.step.store_owned_state()
        model.network.check_if_trained()
        self._worker.validation_data = self._validation_data
        try:
            with model.running_alone(), self.validating():
                metrics = self._evaluate(None if due.id is None else {role: due.id})
        finally:
            self._worker.validation_data = None
        if due.is_assistant:
            return
        name = "the result of evaluate"
        expected = "a dictionary of metrics"
        _check.instance(name, metrics, Mapping, expected)  # type: ignore[type-abstract]
        self.on_validated(metrics)
        loop.native.validated(json.dumps(_plain(metrics)))

    def _finish(self, end: _native.LoopEnd, timing: _native.LoopTiming | None) -> None:
        self.best = None if end.best is None else _best_score(end.best)
        self.timing = None if timing is None else _timing(timing)
        self.stopped_early = end.has_stopped_early
        self.rejected_keys = rejected_keys_of(end.rejected_keys)
        self._session.note_rejected_keys(self.rejected_keys)
        is_stream = isinstance(self.source, Stream)
        records, native = self._session.records, self._session.native
        if end.is_already_done and not end.is_skipped and (settings := self._settings()):
            records.note_done_before(native, settings)
        records.note_end(native, is_stream)
        if end.has_best_model:
            # The return to that model has replaced the session.
            self._session.lead_loops()
        if self.is_left_behind:
            _log.warning(
                "job %r has moved on from this data, so it is skipped; only if the path now has "
                "other rows that must be trained, pass another `seed`",
                self._session.name,
            )
        elif end.is_already_done and is_stream:
            _log.warning(
                "the chief of job %r has already finished this loop over the stream, so the loader "
                "yields nothing",
                self._session.name,
            )
        elif end.is_skipped or end.is_already_done:
            if end.is_skipped:
                state = "has moved on from this data"
                fix = "finish the job's current data first" if is_stream else "pass another `seed`"
            elif self.stopped_early:
                state = "has already stopped early on this data"
                fix = "pass another `seed`"
            else:
                state = f"has already done {end.epochs} epochs on this data"
                fix = "raise `epochs`"
            _log.warning(
                "job %r %s, so the loader yields nothing; to train on it again, %s",
                self._session.name,
                state,
                fix,
            )
        else:
            records.note_work()
            self._session.saves.note_end_of_data(is_finisher=end.has_finished_the_job)


class ScoredLoader(Loader):
    """The loader of `Job.evaluate`, whose loop computes metrics from the model's results."""

    @property
    def report(self) -> dict[str, Any]:
        """The metrics of the last complete iteration."""
        assert self._end is not None and self._end.metrics is not None
        report: dict[str, Any] = json.loads(self._end.metrics)
        return report

    def slice(self, slicer: _native.Slicer) -> list[Keys]:
        """Returns for each column the code of each row's slice, in the current batch."""
        assert self._loop is not None
        return self._loop.native.slice(slicer)

    def add_results(
        self,
        results: torch.Tensor,
        kinds: list[str],
        breakdown: _native.Breakdown,
        codes: list[Keys],
    ) -> None:
        assert self._loop is not None
        values = results.to("cpu", torch.float32).numpy().ravel()
        self._loop.native.score(values, kinds, breakdown, codes)


def _advance(
    bar: "tqdm[NoReturn]", size: int, job_samples: tuple[int, int | None], loss: float | None
) -> None:
    # The job's count covers all workers, but lags behind this worker's own.
    done, bar.total = job_samples
    if bar.n == 0:
        bar.n = bar.initial = bar.last_print_n = done
    if loss is not None:
        bar.set_postfix_str(f"loss={loss:.4f}", refresh=False)
    position = min(max(done, bar.n + size), bar.total or math.inf)
    bar.update(position - bar.n)
