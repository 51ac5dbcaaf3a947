"""The training loop of `Job.fit`, and the loss that a schema defines."""

import logging
import math
import traceback
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import TypedDict

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from downpour import _recorder
from downpour._base import _check, _gpu, _torch_private
from downpour._evaluation import _outputs, _retrieval
from downpour._evaluation._history import History
from downpour._export._stored import storing_network
from downpour._fit import _list_losses, _precision
from downpour._fit._compiled import CompiledLoss, CompileSource, Method
from downpour._fit._label_check import LabelCheck
from downpour._fit._precision import Precision, PrecisionSource
from downpour._training._loader import BestScore, Loader, Validation
from downpour._training._model import AttachedModel
from downpour._training._session import may_be_caused_by_batch
from downpour._training._worker import Worker
from downpour._training.optimizer._groups import DenseSource
from downpour._training.optimizer._optimizer import Optimizer
from downpour._training.ranks import _wrappers
from downpour.callbacks import Callback
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._dataset import Dataset
from downpour.data._schema import RANKING_OBJECTIVES, VALUE_OBJECTIVES, Schema, SchemaSource
from downpour.data._signature import Output, Outputs, Signature
from downpour.data._source import Data
from downpour.data._stream import Stream, as_stream
from downpour.errors import DataError, UsageError

_log = logging.getLogger("downpour")

#: The stop rule without `epochs` (docs/reference/training.md#the-stop-rule).
_PATIENCE = 2
_PATIENCE_STEPS = 300
_MIN_GAIN = 0.01
_EPOCHS_MAX = 100
#: The smallest default batch. The batch norm of the ready models needs this many samples.
_BATCH_SIZE_MIN = 32


class EpochLoss(TypedDict):
    epoch: int
    samples: int
    loss: float


def fit(
    worker: Worker,
    new_optimizer: Callable[..., Optimizer],
    new_loader: Callable[..., Loader],
    module: torch.nn.Module,
    data: Data | Stream,
    schema: SchemaSource | None,
    validation: Validation | Data | None,
    loss: Callable[[Batch], Tensor] | None,
    outputs: Outputs,
    dense: DenseSource | None,
    precision: PrecisionSource,
    device: torch.device | str | int | None,
    compile: CompileSource,
    callbacks: Iterable[Callback],
    options: dict[str, object],
) -> History:
    for name in options.keys() & {"groups", "lr", "optimizer", "sparse"}:
        raise TypeError(f"fit has no argument {name!r}; call job.optimizer(model, ...) before it")
    if isinstance(loss, torch.nn.Module) or not (loss is None or callable(loss)):
        raise TypeError("loss must be a function that takes a batch and calls the model")
    _check.instance("model", module, torch.nn.Module, "a torch.nn.Module")
    callbacks = _recorder.checked(callbacks)
    inner = module if _wrappers.replicator(module) is None else _wrappers.unwrapped(module)
    if loss is None and (method := getattr(inner, "training_loss", None)) is not None:
        loss = _wrappers.synchronizing(module, method)
    if loss is not None and outputs is not None:
        raise ValueError("outputs applies only to the schema's loss; pass it to job.evaluate")
    schema = getattr(inner, "schema", None) if schema is None else schema
    # The data is read more than once, which the result of `Path.glob` does not allow.
    data = list(data) if isinstance(data, Iterator) else as_stream(data) or data
    dtype = _precision.parse(precision)
    compilation = Method.parse(compile, module)
    device = None if device is None else _gpu.resolve(device)
    optimizer = _own_optimizer(worker.model, module, dense)
    has_moved = device is not None and _move(module, device)
    if optimizer is None:
        optimizer = new_optimizer(module) if dense is None else new_optimizer(module, dense=dense)
    model = worker.require_model()
    if has_moved:
        # An optimizer of PyTorch moves the state that it loads to the devices of its parameters.
        optimizer.load_state_dict(optimizer.state_dict())
        model.check_gpu()
    device = model.device if device is None else device
    casting = Precision(dtype, module, device)
    is_open_ended = False
    if validation is not None:
        has_no_end = "epochs" not in options and not isinstance(data, Stream)
        if not isinstance(validation, Validation):
            every = "10m" if isinstance(data, Stream) else "1epoch"
            validation = Validation(validation, every)
            if has_no_end:
                validation = replace(
                    validation,
                    patience=_PATIENCE,
                    patience_steps=_PATIENCE_STEPS,
                    min_gain=_MIN_GAIN,
                )
        is_open_ended = has_no_end and validation.patience is not None
    if is_open_ended:
        options = {"epochs": _EPOCHS_MAX, **options}
    options = {"device": device, **options}
    loader = new_loader(data, schema, train=True, validation=validation, **options)
    loader.options = replace(
        loader.options, has_schema_loss=loss is None, awaits_chief=bool(callbacks)
    )
    recorder = _recorder.Recorder(worker.session, loader.metric_events, callbacks)
    run = Run(model, casting, recorder)
    has_lists = "group" in loader.schema.spec
    # A list must fit into one batch, and its length is not known yet.
    if "batch_size" not in options and not has_lists:
        loader.options = replace(loader.options, batch_size_min=_BATCH_SIZE_MIN)
    loader.look_ahead = 0
    loader.on_validated = run.record_validation
    loader.validating = casting.autocast
    # A model in training mode may have parts that the user has put into evaluation mode.
    if not module.training:
        module.train()
    loss = loss or SchemaLoss(module, model, loader, outputs)
    with recorder.recording(), ExitStack() as cleanup:
        if compilation is not None:
            size = None if has_lists else lambda: loader.batch_size
            compiled = CompiledLoss(loss, compilation, model, size, device, casting.scaled)
            loss = cleanup.enter_context(closing(compiled))
        check = None
        if loader.schema.labels and not loader.options.has_schema_loss:
            check = LabelCheck(module, loss)
            cleanup.enter_context(check.watching())
        fields = run.train(loader, partial(_batches, worker, loader), optimizer, check or loss)
        for warning in filter(None, [casting.warning(), check.warning() if check else None]):
            model.native.warn(warning)
        # Tiny data may use up the epochs before the steps of its patience, long after its best.
        is_improving = loader.best is not None and loader.best["epoch"] > _EPOCHS_MAX // 2
        has_hit_limit = not loader.stopped_early and run.validated_epochs == _EPOCHS_MAX
        if is_open_ended and has_hit_limit and is_improving:
            _log.warning(
                "job %r has trained %d epochs without stopping early; to go on, pass more `epochs`",
                worker.session.name,
                _EPOCHS_MAX,
            )
    has_network = loader.is_left_behind and model.native.graph() is not None
    if model.batch is None and not isinstance(data, Stream) and not has_network:
        # An earlier run or the other workers have done all the work, but an export needs a batch.
        with suppress(DataError) if loader.is_left_behind else nullcontext():
            rows = Dataset(data, loader.schema, loader.batch_size, shard=False, skip_malformed=1.0)
            for batch in islice(rows, 1):
                model.batch = batch
    return History(fields, replace(recorder.record, timing=loader.timing))


def _batches(worker: Worker, loader: Loader, is_first: bool) -> Generator[Batch, None, None]:
    """Iterates over a loader. `is_first` is false if a failed loop has already taken a step."""
    model = worker.require_model()
    stores_network = is_first and isinstance(loader.source, Stream)
    try:
        with closing(iter(loader)) as read:
            yield from storing_network(model, read) if stores_network else read
    except GeneratorExit:
        if not model.step.has_pushed:
            # The model has failed on its first batch, which is thus no example for its network.
            model.batch = None
        raise


def _move(module: torch.nn.Module, device: torch.device) -> bool:
    """Moves a model, unless the program has spread it over devices. Returns whether it has."""
    devices = {parameter.device for parameter in module.parameters()}
    if devices == {device} or (len(devices) > 1 and device in devices):
        return False
    if _wrappers.replicator(module) is not None or _wrappers.sharded_modules(module):
        raise UsageError(
            f"device is {device}, but a model cannot move after DistributedDataParallel or "
            "fully_shard has wrapped it; move it before that"
        )
    module.to(device)
    return True


def _own_optimizer(
    model: AttachedModel | None, module: torch.nn.Module, dense: DenseSource | None
) -> Optimizer | None:
    """Returns the optimizer that the user has made for the module, if there is one."""
    if model is None or not isinstance(model.optimizer, Optimizer):
        return None
    if model.root is not _torch_private.uncompiled(module):
        return None
    if dense is not None and dense != model.dense_source:
        raise UsageError(
            "dense: the model already has another optimizer, whose `sparse` and `groups` would be "
            "lost; call job.optimizer(model, dense=...) before job.fit instead"
        )
    return model.optimizer


class Run:
    """One call of `Job.fit`, which records this worker's losses and validations."""

    def __init__(
        self, model: AttachedModel, precision: Precision, recorder: _recorder.Recorder
    ) -> None:
        self._recorder = recorder
        self._model = model
        self._step = model.step
        self._precision = precision
        self._group = model.group
        self._epoch = 0
        self._epochs: dict[int, EpochLoss] = {}
        self._validations: list[dict[str, object]] = []
        #: The last epoch after which this worker has validated.
        self.validated_epochs = 0

    def record_validation(self, metrics: Mapping[str, object]) -> None:
        self.validated_epochs = max(self.validated_epochs, self._epoch)
        self._validations.append({**metrics, "epoch": self._epoch})

    def train(
        self,
        loader: Loader,
        read: Callable[[bool], Generator[Batch, None, None]],
        optimizer: Optimizer,
        loss_of: Callable[[Batch], Tensor],
    ) -> dict[str, object]:
        def compute(batch: Batch) -> Tensor:
            if loader.options.has_schema_loss:
                _check_labels(loader.schema, batch)
            optimizer.zero_grad()
            with self._precision.autocast():
                loss = loss_of(batch)
            # The loss is a mean, so a few leftover samples would otherwise count as a whole batch.
            # A quiet stream consists of such batches.
            share = len(batch) / loader.batch_size
            self._precision.scaled(loss if share == 1 else loss * share).backward()
            return loss

        def run_loop() -> None:
            batches = read(self._epoch == 0)
            with closing(batches), torch.enable_grad(), self._precision.suspended():
                for batch in batches:
                    is_applied = self._precision.step(optimizer, compute(batch))
                    # `Loader.best` counts epochs from 1 too.
                    self._epoch = batch.epoch + 1
                    if is_applied:
                        # The step copies the loss to the host, together with the gradients.
                        self._step.after_push(partial(self._record, self._epoch, len(batch)))

        session = self._model.session
        # The ranks of a group cannot leave a step on their own.
        if self._group is None:
            session.native.set_retries(True)
        try:
            self._repeat_after_failures(run_loop, loader)
        finally:
            if self._group is None and session.is_usable:
                session.native.set_retries(False)
        self._compare_with_popularity(loader.best)
        return {
            "train": list(self._epochs.values()),
            "validation": self._validations,
            "best": loader.best,
            "stopped_early": loader.stopped_early,
            "rejected_keys": loader.rejected_keys,
        }

    def _compare_with_popularity(self, best: BestScore | None) -> None:
        """Warns if the retriever that remains has validated worse than the popular items."""
        if best is None or not self._validations:
            return
        report = self._validations[-1]
        # The best model is restored if it was saved, and another worker may have validated last.
        if best["saved"] or report["epoch"] != self._epoch:
            report = report | {best["metric"]: best["value"]}
        _retrieval.warn_below_popularity(self._model, report, [best["metric"]], "validation")

    def _repeat_after_failures(self, run_loop: Callable[[], None], loader: Loader) -> None:
        """Runs the loop to its end. The job divides and skips the batches that fail."""
        failure: Exception | None = None
        while True:
            try:
                return run_loop()
            except Exception as error:
                if failure is not None and self._step.require_job().has_too_many_failures():
                    raise failure from error
                if not self._goes_on_after(error, loader, has_retried=failure is not None):
                    raise
                # Its frames hold the tensors of the step, which may have used up the memory.
                traceback.clear_frames(error.__traceback__)
                failure = error

    def _goes_on_after(self, error: Exception, loader: Loader, has_retried: bool) -> bool:
        """Counts a failure for the current batch. Returns whether the loop should start again."""
        if not may_be_caused_by_batch(error):
            return False
        native = self._step.require_job()
        # CUDA does not recover.
        if is_fatal := "CUDA error" in str(error):
            native.set_retries(False)
        counted = native.report_failure()
        if counted is None or self._group is not None or is_fatal:
            return False
        self._step.discard()
        # A stream's worker may run unattended, so it retries instead of exiting.
        is_unattended = isinstance(loader.source, Stream) and self._step.has_pushed
        if not (counted == "record" or has_retried or is_unattended):
            return False
        _log.warning("training has failed on a batch, and tries again: %r", error)
        return True

    def _record(self, epoch: int, samples: int, loss: float | None) -> None:
        if loss is not None and math.isfinite(loss):
            entry = self._epochs.setdefault(epoch, {"epoch": epoch, "samples": 0, "loss": 0.0})
            entry["samples"] += samples
            self._recorder.add_loss(samples, loss)
            entry["loss"] += (loss - entry["loss"]) * samples / entry["samples"]


class SchemaLoss:
    """The weighted sum of the labels' mean losses (docs/reference/schema.md#label)."""

    def __init__(
        self,
        predict: Callable[[Batch], object],
        model: AttachedModel,
        loader: Loader,
        outputs: Outputs,
    ) -> None:
        schema = loader.schema
        if not schema.labels:
            raise UsageError("the schema has no label to compute a loss from; pass `loss`")
        _outputs.check(outputs)
        for name in outputs.keys() - set(schema.labels) if isinstance(outputs, Mapping) else ():
            raise ValueError(f"outputs names {name!r}, but the labels are {list(schema.labels)}")
        for name in schema.labels:
            has_values = schema.objectives.get(name) in VALUE_OBJECTIVES
            if _outputs.declared(outputs, name) == "values" and name in schema.classes:
                raise ValueError(
                    f"outputs is 'values' for the multiclass label {name!r}; pass 'logits' or "
                    "'probabilities', or pass `loss`"
                )
            if _outputs.declared(outputs, name) == "values" and not has_values:
                raise ValueError(
                    f"outputs is 'values' for the binary label {name!r}; set `objective = "
                    '"regression"` in the schema, or pass `loss`'
                )
        self._predict = predict
        self._model = model
        self._schema = schema
        self._outputs = outputs
        self._is_stream = isinstance(loader.source, Stream)
        self._lists = _list_losses.ListLosses(model, loader)
        #: What the result for each label is, from the first batch on.
        self._kinds: list[str] = []

    def __call__(self, batch: Batch) -> Tensor:
        results = self._run(batch) if self._kinds else self._run_first(batch)
        # On a GPU, autocast refuses the cross-entropy of probabilities.
        with torch.autocast(results.device.type, enabled=False):
            return self._mean_loss(batch, results)

    def _mean_loss(self, batch: Batch, results: Tensor) -> Tensor:
        labels = batch.labels.reshape(len(results), -1).to(results)
        weights = (~labels.isnan()).to(results)
        weights = weights / weights.sum(0).clamp(min=1)
        if batch.loss_weights is not None:
            weights = weights * batch.loss_weights.to(results).unsqueeze(1)
        losses = [
            self._losses(index, batch, columns.squeeze(1), labels[:, index])
            for index, columns in enumerate(results.split(list(self._schema.output_widths), 1))
        ]
        return (torch.stack(losses, 1) * weights).sum()

    def _run(self, batch: Batch) -> Tensor:
        results = self._predict(batch)
        size = len(batch)
        if not isinstance(results, Tensor) or not _outputs.fits_labels(self._schema, results, size):
            got = list(results.shape) if isinstance(results, Tensor) else type(results).__name__
            expected = _outputs.describe_shape(self._schema, size)
            raise UsageError(
                f"model must return a tensor of the labels' {expected}, got {got}; for other "
                "results, pass `loss`"
            )
        return results.reshape(size, -1).float()

    def _run_first(self, batch: Batch) -> Tensor:
        model = self._model
        given = {}
        for name in self._schema.labels:
            kind = _outputs.declared(self._outputs, name)
            if kind and self._schema.objectives.get(name) not in VALUE_OBJECTIVES:
                given[name] = Output(kind, name)
        # A stream reads the signature during the forward pass. Otherwise, `decide` checks it first.
        if given and self._is_stream:
            _signature.store(model.native, Signature(given))
        reading = _outputs.Reading(model.native, model.module, self._schema, self._outputs)
        with reading.recording():
            results = self._run(batch)
        columns = _outputs.per_label(self._schema, results)
        self._kinds = reading.decide(columns, batch, for_loss=True)
        reading.store()
        return results

    def _losses(self, index: int, batch: Batch, results: Tensor, labels: Tensor) -> Tensor:
        """Returns the loss of each sample for one label, with its class and loss weights."""
        spec = self._schema.spec["label"][index]
        factor: float = spec.get("loss_weight", 1.0)
        if (objective := spec.get("objective")) in RANKING_OBJECTIVES:
            return factor * self._lists.of_batch(objective, batch, results, labels)
        labels = labels.nan_to_num()
        if self._kinds[index] == "values":
            return factor * F.mse_loss(results, labels, reduction="none")
        if "classes" in spec:
            if self._kinds[index] == "probabilities":
                results = results.clamp(min=torch.finfo(results.dtype).tiny).log()
            return factor * F.cross_entropy(results, labels.long(), reduction="none")
        # With class weights, the loss is a multiple of the cross-entropy of another target.
        positive: Tensor = spec.get("positive_weight", 1.0) * labels
        total: Tensor = positive + spec.get("negative_weight", 1.0) * (1 - labels)
        if self._kinds[index] == "logits":
            losses = F.binary_cross_entropy_with_logits(results, positive / total, reduction="none")
        else:
            # PyTorch's loss refuses NaN, on a GPU by an assertion that ends the use of the device.
            is_finite = results.isfinite()
            valid = results.where(is_finite, 0.5)
            losses = F.binary_cross_entropy(valid, positive / total, reduction="none")
            losses = losses + results * torch.where(is_finite, 0.0, torch.nan)
        return factor * total * losses


def _check_labels(schema: Schema, batch: Batch) -> None:
    for name, labels in batch.host_labels.items():
        objective = schema.objectives.get(name)
        if objective in RANKING_OBJECTIVES and np.any(labels < 0):
            raise DataError(
                f"label {name!r} has negative values, but the {objective} loss needs grades of at "
                "least 0; add a constant, or list a mark of unlabeled rows in `missing`"
            )
        # The usual batch has only zeros and ones, which takes few operations to see.
        if objective not in (None, "binary") or (labels == labels.astype(bool)).all():
            continue
        is_invalid = (labels < 0) | (labels > 1)
        if objective is None:
            is_invalid |= (labels > 0) & (labels < 1)
        if np.any(is_invalid):
            raise DataError(
                f"label {name!r} has values other than 0 and 1; in the schema, set `objective "
                '= "regression"`, `classes` or a `threshold`, or `objective = "binary"` for values '
                "from 0 to 1"
            )
