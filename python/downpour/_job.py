"""A job: one model on the cluster, and this process's part in training it."""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Literal, NoReturn, SupportsFloat

import torch
from numpy.typing import ArrayLike

from downpour import _export, _fit, _native
from downpour._base import _check, _gpu
from downpour._base._signals import is_failure
from downpour._evaluation import _evaluate, _retrieval
from downpour._evaluation._history import History
from downpour._evaluation._progressive import ProgressiveValidation
from downpour._evaluation._report import Report
from downpour._evaluation._slices import Slicing
from downpour._fit._compiled import CompileSource
from downpour._fit._precision import PrecisionSource
from downpour._training._loader import (
    Loader,
    LoaderOptions,
    TrainOptions,
    Validation,
    ValidationOptions,
)
from downpour._training._model import ExportArguments
from downpour._training._rejected_keys import RejectedKeys
from downpour._training._table import Table
from downpour._training._trainer import TrainerSupport
from downpour._training._worker import Worker
from downpour._training.dense._owner import Ownership, ownership_of
from downpour._training.loading._prefetch import BatchIds, OwnBatch, Prefetched, Unfinished
from downpour._training.optimizer._groups import DenseSource, RuleSource, is_for_workers
from downpour._training.optimizer._optimizer import Optimizer
from downpour.callbacks import Callback
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._schema import RANKING_OBJECTIVES, Schema, SchemaSource
from downpour.data._signature import Outputs, Signature
from downpour.data._source import Data, Source
from downpour.data._stream import Stream, as_stream
from downpour.errors import UsageError
from downpour.nn._stamp import Checkpoint
from downpour.optim import Adagrad, Adam

_SPARSE_DEFAULT = Adagrad(lr=0.05)
_DENSE_DEFAULT = Adam(lr=1e-3)


class Job:
    """A model on the cluster, which any number of workers train. Returned by `Cluster.job`.

    Use it from one thread at a time. It is closed with its cluster, or by a `with` block of its
    own.

    Attributes:
        name: The job's name.
        worker: The index of this worker.
        checkpoints: The URI of the job's checkpoint location, if it has one.
        trainer_support: The calls with which an adapter runs the job under a trainer.

    Examples:
        >>> job, model = cluster.job("clicks"), Net()
        >>> optimizer = job.optimizer(model)
        >>> for batch in job.loader("clicks.csv", schema):
        ...     loss = torch.nn.BCEWithLogitsLoss()(model(batch), batch.labels)
        ...     optimizer.zero_grad()
        ...     loss.backward()
        ...     optimizer.step()
        >>> job.evaluate("clicks.csv")["samples"]
        4
        >>> job.close()
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._session = worker.session
        self._unfinished = Unfinished()
        self.name = worker.session.name
        self.worker = worker.session.index
        self.checkpoints = worker.session.checkpoints
        self.trainer_support = TrainerSupport(worker)

    @property
    def _native(self) -> _native.Job:
        return self._session.native

    @property
    def model(self) -> torch.nn.Module | None:
        """The module that `optimizer` or `attach` has attached, if any."""
        attached = self._worker.model
        return None if attached is None else attached.module

    @property
    def closed(self) -> bool:
        """Whether this process has left the job."""
        return self._session.is_closed

    @property
    def is_chief(self) -> bool:
        """Whether this is worker 0, which should do the work that must happen only once."""
        return self.worker == 0

    @property
    def schema(self) -> Schema | None:
        """The schema that the job was trained with, or `None` if no loader has trained it."""
        return self._session.schema

    @property
    def signature(self) -> Signature:
        """What the job knows so far about its model's results and columns."""
        return _signature.read(self._native)

    @property
    def warnings(self) -> list[str]:
        """The warnings about data, loss and staleness that this worker has logged so far."""
        return self._native.warnings()

    @property
    def progress(self) -> int:
        """The number of samples that all workers have trained, over all loops and restarts.

        It drives the job's schedules and `Optimizer.follow_progress`. During a step, it is the
        number before that step, and costs nothing. It is exact with one worker and in synchronous
        rounds, and may otherwise lack the latest steps of other workers. Between steps, it waits
        for this worker's pushes and asks a server (docs/reference/training.md#progress).
        """
        return self._native.progress()

    @property
    def rejected_keys(self) -> RejectedKeys | None:
        """What the job's tables that evict have lost for lack of memory for new keys, or `None`.

        Any other table stops the run with a `ClusterError` instead.

        `dropped_updates` counts the lost row gradients, `share` is their share of all, and `remedy`
        says what helps. This waits for the worker's pushes and asks every server. A closed job has
        the figures from the end of this worker's training.
        """
        return self._session.rejected_keys()

    def loss_weights(self, weights: torch.Tensor) -> torch.Tensor:
        """Divides the sample weights of a batch by the mean weight of the whole job.

        Multiply the samples' losses by the result, and take their plain mean. Dividing by the sum
        of the batch's own weights would cancel them in small or sorted batches. Call this once for
        each training batch, because the next step adds `weights` to the job's mean. A batch of
        `loader` already has the result in `batch.loss_weights`
        (docs/reference/training.md#sample-weights).

        Args:
            weights: The sample weights, of any shape and on any device.

        Raises:
            UsageError: A weight is negative or not finite.
            ClusterTimeoutError: This is the job's first synchronous round, in which the call waits
                for the other workers, and one has not come within the job's `round_timeout`.

        Examples:
            >>> job = cluster.job("weighted")
            >>> items = downpour.nn.Embedding("item", 1)
            >>> optimizer = job.optimizer(items)
            >>> for seconds in torch.tensor([[10.0, 30.0], [60.0, 60.0]]):
            ...     losses = items(torch.tensor([7, 8]))[:, 0].square()
            ...     weights = job.loss_weights(seconds)
            ...     (losses * weights).mean().backward()
            ...     optimizer.step()
            ...     print(weights.tolist())
            [0.5, 1.5]
            [1.5, 1.5]
        """
        _check.instance("weights", weights, torch.Tensor)
        if (attached := self._worker.model) is not None:
            attached.step.prepare_own_loop()
        return self._session.loss_weights(weights)

    @property
    def staleness(self) -> float:
        """The mean number of steps whose updates this worker's gradients have missed.

        It is 0 for one worker and in synchronous rounds, and about N - 1 for N asynchronous workers
        of equal speed. Above 12, the worker warns once (docs/guides/tuning.md).
        """
        return self._native.staleness()

    @property
    def run_id(self) -> str | None:
        """The ID of the job's MLflow run, which is created if necessary (docs/guides/mlflow.md).

        It is `None` without `MLFLOW_TRACKING_URI`, and until the server has answered. The first
        access waits a few seconds for that.
        """
        return self._native.run_id()

    @property
    def consistency(self) -> str:
        """How workers wait for each other. Assigning it changes the mode for all of them.

        The modes are "async" (the default), "ssp(STEPS)", "sync", "sync(BACKUP_WORKERS)" and
        "hybrid" (docs/concepts/consistency.md).
        """
        return self._native.consistency()

    @consistency.setter
    def consistency(self, mode: str) -> None:
        self._native.set_consistency(_check.instance("consistency", mode, str))

    def optimizer(
        self,
        model: torch.nn.Module,
        sparse: RuleSource = _SPARSE_DEFAULT,
        dense: DenseSource = _DENSE_DEFAULT,
        *,
        groups: Iterable[Mapping[str, object]] = (),
        buffers: Mapping[str, Literal["last", "sum", "max"]] | None = None,
        on_nonfinite: Literal["raise", "skip"] = "raise",
    ) -> Optimizer:
        """Attaches a model to the job, and returns the optimizer that trains it.

        The first worker's dense weights initialize a new job. On all other workers, and in a job
        that exists, the model receives the job's weights. The job stores the model's buffers too.
        A job has one model at a time.

        Args:
            model: A module that may contain modules of `downpour.nn`.
            sparse: The rule for embedding tables. Default: `Adagrad(lr=0.05)`. A class of
                `torch.optim` works too, with its options given by `functools.partial`.
            dense: The servers' rule for all other parameters. Default: `Adam(lr=1e-3)`. With an
                instance of `torch.optim.Optimizer`, a list of them, or a class that the servers
                lack, the workers own these parameters. The result then steps those optimizers, and
                the program may write the parameters
                (docs/reference/optimizer.md#who-owns-the-dense-weights).
            groups: Parameter groups, as in `torch.optim`. `params` holds parameters or table names.
                Other keys override options of the rule, or replace it if the key is `rule`. A group
                with tables and dense weights needs an `lr` if their rules differ in it.
            buffers: How the workers' changes of a buffer are merged, by its name in
                `model.named_buffers()`: "sum", "max" or "last". By default, an element keeps the
                last value that a worker gave it, and the statistics of BatchNorm are averaged
                (docs/reference/optimizer.md#buffers).
            on_nonfinite: Whether `step()` raises `NonFiniteError` for a NaN or infinite gradient,
                or skips the step with a warning. The 100th skip in a row raises too.

        Raises:
            UsageError: The job has a variable of the same name with another shape, initializer
                or merge rule. Or an optimizer in `dense` needs a closure, or has a parameter that
                is not the model's. Or the model is new, and this connection has trained the job
                (see `fresh` of `Cluster.job`). Or it was trained in a job that has kept its rows.

        Examples:
            >>> job, model = cluster.job("owned"), Net()
            >>> optimizer = job.optimizer(model, dense=torch.optim.RAdam(model.parameters()))
        """
        skip = _check.choice("on_nonfinite", on_nonfinite, ("raise", "skip")) == "skip"
        buffers = {} if buffers is None else buffers
        _check.instance("buffers", buffers, Mapping, "a dictionary")  # type: ignore[type-abstract]
        for name, rule in buffers.items():
            _check.choice(f"buffers[{name!r}]", rule, ("last", "sum", "max"))
        _check.instance("model", model, torch.nn.Module, "a torch.nn.Module")
        ownership = ownership_of(model) if is_for_workers(dense) else Ownership.SERVERS
        self._worker.recover()
        self._session.lead_loops()
        attached = self._worker.new_model(model, True, ownership, buffers)
        attached.require_choice_to_continue()
        self._worker.end_training()
        attached.apply_loaded_state()
        optimizer = Optimizer(attached, sparse, dense, groups, skip)
        attached.optimizer = optimizer
        attached.dense_source = dense
        attached.check_gpu()
        return optimizer

    def fit(
        self,
        model: torch.nn.Module,
        data: Data | Stream,
        schema: SchemaSource | None = None,
        *,
        validation: Validation | Data | None = None,
        loss: Callable[[Batch], torch.Tensor] | None = None,
        outputs: Outputs = None,
        dense: DenseSource | None = None,
        precision: PrecisionSource = None,
        device: torch.device | str | int | None = None,
        compile: CompileSource = False,
        callbacks: Iterable[Callback] = (),
        **options: object,
    ) -> History:
        """Trains a model with the plain loop over `loader` (docs/guides/models.md).

        Every worker makes the same call, and a restarted program resumes. To choose the update
        rules, call `optimizer` with the model first. Otherwise its defaults apply. The gradient of
        a short batch is multiplied by `len(batch) / batch_size`, so every sample counts the same.
        A run of 20 or more steps adds to `warnings` if its last steps were no better than a
        constant prediction. With another loss than the schema's, that means that the model's
        results, if they have the shape of the labels, were not correlated with those. So does
        a run that memorizes rare IDs (docs/reference/training.md#memorized-ids).

        Args:
            model: A module that takes a `Batch`, such as those of `downpour.models`.
            data: The training data, as for `loader`.
            schema: Default: the model's attribute `schema`, or else the job's own.
            validation: Data to `evaluate` after each epoch, or a `Validation`. With data and no
                `epochs`, training stops after 2 epochs and 300 steps without a real gain, or after
                100 epochs, and keeps the best model (docs/reference/training.md#the-stop-rule). A
                retriever does not rank the items that a user has seen.
            loss: Returns the mean loss of a batch, with its `loss_weights`. Default: the model's
                method `training_loss`, or else the loss that the schema's labels define
                (docs/reference/schema.md#label).
            outputs: For the schema's loss, what the model's results are, as for `evaluate`.
            dense: The rule or optimizer for the dense weights, as for `optimizer`, which must not
                have been called for this model with another one.
            precision: "bfloat16" or "float16" to train and validate under autocast, or "float32".
                The weights keep their dtype, and "float16" scales the loss. Default: that of an
                enclosing `torch.autocast`, or else the model's (docs/reference/gpus.md#precision).
            device: Where to move the model and its batches. "cuda" is this worker's own GPU, and
                "auto" is that GPU if there is one, and otherwise the CPU. Default: where the model
                is (docs/guides/gpus.md).
            compile: `True` compiles the model and the loss into one graph, and on a GPU replays
                their forward and backward passes as one CUDA graph. "cudagraphs" does only the
                latter, and another backend of `torch.compile` only the former. A model that allows
                no single graph gets a `RuntimeWarning` (docs/reference/gpus.md#compiled-steps).
            callbacks: Objects that get the metrics on the chief, such as
                `downpour.callbacks.TensorBoard()`. They can end the run (docs/guides/results.md).
            **options: Arguments of `loader`, such as `epochs` and `batch_size`. The default batch
                size is 1,024. For small data, it is halved until an epoch has 32 steps, down to 32,
                unless the schema has a `group`.

        Returns:
            `train` has this worker's `epoch`, `samples` and mean `loss` for each epoch of this
            call. `validation` has the metrics of the validations that this worker ran, each with
            the last `epoch` that it trained, or 0. `best`, `stopped_early` and `rejected_keys`
            cover the whole job, as in `Loader`. All of them count epochs from 1.

        Raises:
            UsageError: The model's results do not fit the labels, or `device` is a missing GPU.
            NonFiniteError: As for `Optimizer.step`, or if no loss scale helps with "float16".
            DataError: As for `loader`, or if a label is neither binary nor a declared regression.

        Examples:
            >>> job = cluster.job("fitted")
            >>> history = job.fit(Net(), "clicks.csv", schema, epochs=2, validation="clicks.csv")
            >>> [(entry["epoch"], entry["samples"]) for entry in history["validation"]]
            [(1, 4), (2, 4)]
        """
        return _fit.fit(
            self._worker,
            self.optimizer,
            self.loader,
            model,
            data,
            schema,
            validation,
            loss,
            outputs,
            dense,
            precision,
            device,
            compile,
            callbacks,
            options,
        )

    def attach(self, model: torch.nn.Module) -> None:
        """Attaches a model to a trained job for predictions, and loads its dense weights.

        Rows are read at each lookup. If the job is still training, call `refresh` to update the
        dense weights too.

        Args:
            model: A module with the same tables and parameter names as the trained one.

        Raises:
            UsageError: The job lacks one of the model's tables or parameters, or a process group
                has newer dense weights than it has stored.
        """
        attached = self._worker.new_model(model, trains=False, ownership=Ownership.SERVERS)
        attached.apply_loaded_state()
        for name, rows in attached.tables.items():
            if (dim := self.table(name).dim) != rows.table.dim:
                raise UsageError(f"model: the embedding_dim of table {name!r} must be {dim}")
        self._worker.end_training()
        self._worker.require_current_weights(attached)
        attached.attach(None, False)

    def refresh(self) -> None:
        """Waits for this worker's pushes, and loads the current dense weights into the model.

        `model.eval()` and the end of a loader do this too. Until its next step, other workers
        wait for this one only in "sync" and "hybrid" mode, in which the changes of its buffers
        wait for that step too. Do not call it between a forward pass and its backward pass.
        """
        model = self._worker.require_model()
        self._worker.require_current_weights(model)
        model.step.forget_rows()
        model.step.refresh()

    def loader(
        self,
        data: Data | Stream,
        schema: SchemaSource | None = None,
        batch_size: int = 1024,
        *,
        epochs: int = 1,
        train: bool = True,
        shuffle: bool = True,
        drop_last: bool = False,
        seed: int = 0,
        device: torch.device | str | int | None = None,
        pipeline_depth: int | None = None,
        validation: Validation | None = None,
        check_schema: bool = True,
        allow_unlearnable: bool = False,
        max_malformed: float = 0.0,
        restart_schedule: bool = False,
        log_dir: _check.Path | None = None,
        log_every: str = "100steps",
        progress: bool | None = None,
    ) -> Loader:
        """Returns an iterable of batches that come with their rows and dense weights.

        All workers of the job share the data, and may join or fail at any time. The job records
        which parts are done, so a restarted program resumes. Each complete iteration trains
        `epochs` more epochs. Call `optimizer.step()` at most once per batch. The ranks of a process
        group get equally many batches (docs/reference/process-groups.md#the-loader). Between two
        iterations, the other workers wait for the chief (docs/reference/evaluation.md).

        Each iteration lists the files and checks them before its first batch. An unfinished run
        keeps the files that it started with, and a Delta table stays at the
        version of the first iteration. Each problem of the data or the loss is logged once, to the
        logger "downpour" (docs/operations/troubleshooting.md).

        Args:
            data: Files, directories, glob patterns or Delta tables, local or at `s3://`, `gs://` or
                `az://`. "PATH where day >= 2026-12-01" selects partitions, and "PATH@v3" a version
                of a table. It can also be a pandas or Polars DataFrame, an Arrow table or a
                dictionary of columns, which is copied and must be equal on all workers
                (docs/guides/data.md). A `Stream` or "kafka://BROKER/TOPIC" is trained as it grows
                (docs/guides/online-learning.md).
            schema: A `Schema`, or its path or dictionary. Default: the job's own.
            batch_size: Samples per batch. The last batch of each window of about 65,536 rows may be
                smaller (docs/guides/elastic-workers.md). So is one that had a malformed record.
            epochs: The number of passes over the data, by all workers together.
            train: With `False`, this worker reads all of the data once, in order, for predictions.
            shuffle: Whether to shuffle the rows, in windows that are drawn from all over the data.
            drop_last: Whether to skip the short last batch of each window. It keeps the short
                batches that come from resuming with another batch size.
            seed: The shuffle seed, which must be the same on all workers.
            device: Where to deliver the numbers, labels and weights, in one transfer with the rows.
                IDs stay on the CPU, where lookups need them. The names are those of `fit`.
            pipeline_depth: The number of steps in flight. Above 1, communication overlaps with
                computation, and a step still sees all earlier updates of this worker, except the
                last one on a GPU. Default: as many as hide the round trips, and at most 12 for all
                workers together.
            validation: When and how to validate, keep the best model and stop early.
            check_schema: Whether the schema must match the one that the job was trained with. Pass
                `False` to predict rows that have no label column.
            allow_unlearnable: Whether to only warn if a model cannot learn from the data, for
                example because a label's `positive` values match no row.
            max_malformed: The share of nearby records in training files that may be malformed and
                skipped, from 0 to 1. By default, the first one raises. A `Stream` has its own.
            restart_schedule: Whether each iteration starts the rules' `lr_schedule` and `warm_up`
                again, once for all workers (docs/guides/hyperparameters.md).
            log_dir: A directory of this worker for `metrics.jsonl` and `evaluations.jsonl`.
            log_every: The interval between the lines of `metrics.jsonl`, such as "10s" or "1epoch".
            progress: Whether to draw a progress bar. Default: on the chief, if it has a terminal.
                Unless this is `False`, the chief also prints a line for each validation. When
                training under `psctl local`, psctl does both instead.

        Raises:
            DataError: During iteration, if a file is missing or does not match the schema, or if a
                model cannot learn from the data.
            UsageError: During iteration, if the job is partway through other data.
        """
        resolved = self.schema if schema is None else Schema(schema)
        if resolved is None:
            raise ValueError(f"schema is required, because job {self.name!r} has none yet")
        if not train and (validation is not None or epochs != 1 or drop_last):
            raise ValueError("validation, epochs and drop_last apply only with train=True")
        # The data is read more than once, which the result of `Path.glob` does not allow.
        data = list(data) if isinstance(data, Iterator) else as_stream(data) or data
        if isinstance(data, Stream) and not train:
            raise ValueError("a stream can only be trained on; evaluate on finished data")
        if isinstance(data, Stream) and drop_last:
            raise ValueError("drop_last would skip every record of a quiet stream; leave it out")
        is_ranked = any(
            resolved.objectives.get(own) in RANKING_OBJECTIVES for own in resolved.labels[:1]
        )
        if isinstance(data, Stream) and data.has_limit and is_ranked:
            raise ValueError(
                "a stream's quality limit needs probabilities, but the first label has a ranking "
                "objective; put a binary label first, or omit the limit and pass `validation`"
            )
        if drop_last and "group" in resolved.spec:
            raise ValueError("drop_last cannot give batches of whole lists one size; leave it out")
        source = data if isinstance(data, Stream) else resolved.open(data, trains=train)
        options = LoaderOptions(
            train=bool(train),
            train_options=TrainOptions(
                batch_size=_check.integer("batch_size", batch_size, 1),
                epochs=_check.integer("epochs", epochs, 1),
                shuffle=bool(shuffle),
                seed=_check.integer("seed", seed, 0, 2**64 - 1),
                pipeline_depth=_checked_depth(pipeline_depth),
                restart_schedule=bool(restart_schedule),
                allow_unlearnable=bool(allow_unlearnable),
                max_malformed=_check.number("max_malformed", max_malformed, 0, 1),
                log_dir=None if log_dir is None else _check.path("log_dir", log_dir),
                log_every=_check.instance("log_every", log_every, str),
            ),
            drop_last=bool(drop_last),
            device=None if device is None else _gpu.resolve(device),
            validation=None if validation is None else ValidationOptions.checked(validation),
            check_schema=bool(check_schema),
            progress=progress,
            assists=validation is not None and not callable(validation.evaluate),
        )
        evaluate = None
        if validation is not None:
            # A list that fits into a training batch must fit into one of the validation too.
            size = max(
                _evaluate.batch_size(resolved), batch_size if "group" in resolved.spec else 0
            )
            load = partial(self.loader, schema=resolved, batch_size=size, train=False)
            trained_on = None if isinstance(data, Stream) else data
            evaluate = _evaluate.validator(self._worker, validation, trained_on, load)
        new_scorer = None
        if isinstance(data, Stream):
            new_scorer = partial(ProgressiveValidation, has_limit=data.has_limit)
        return Loader(self._worker, source, resolved, options, evaluate, new_scorer)

    def prefetch(
        self,
        batches: Iterable[OwnBatch],
        ids: Callable[[OwnBatch], BatchIds],
        *,
        pipeline_depth: int | None = None,
    ) -> Iterable[OwnBatch]:
        """Wraps your own training batches, so that their rows are pulled in advance.

        Pulls and pushes then overlap with computation, as with `loader`. Each iteration over the
        result is one over `batches`. It reads a few batches ahead, so they must not share their
        memory. After a `break`, the next `prefetch` of the same iterator begins with those. Call
        `optimizer.step()` at most once per batch.

        Args:
            batches: Any iterable, such as a `DataLoader`.
            ids: Returns the IDs that the model will look up for a batch: a dictionary by table
                name, or the input of an `EmbeddingBagCollection`. Other IDs cost a round trip.
            pipeline_depth: As for `loader`.

        Raises:
            UsageError: `optimizer` was not called first, or the model has no table. A loop raises
                it if a discarded wrapper of its iterator, such as a `map`, has taken batches along.

        Examples:
            >>> job, items = cluster.job("prefetched"), downpour.nn.Embedding("item", 4)
            >>> optimizer = job.optimizer(items)
            >>> data = torch.utils.data.DataLoader(range(100), batch_size=10)
            >>> for batch in job.prefetch(data, lambda batch: {"item": batch}):
            ...     items(batch).square().sum().backward()
            ...     optimizer.step()
        """
        model = self._worker.require_model()
        if not model.trains or not model.tables:
            raise UsageError("job.prefetch needs a model with tables; call job.optimizer() first")
        if not callable(ids):
            raise TypeError("ids must be a function that returns the IDs of a batch")
        if isinstance(batches, Loader):
            raise TypeError("batches is a job.loader, which prefetches already; iterate over it")
        return Prefetched(model, batches, ids, _checked_depth(pipeline_depth), self._unfinished)

    def evaluate(
        self,
        data: Data,
        schema: SchemaSource | None = None,
        predict: Callable[[Batch], torch.Tensor | Mapping[str, torch.Tensor]] | None = None,
        *,
        outputs: Outputs = None,
        sampled: bool = False,
        k: int | Sequence[int] | None = None,
        slices: str | Sequence[str] | None = None,
        unseen: str | Sequence[str] | None = None,
        items: Data | ArrayLike | None = None,
        exclude: Data | ArrayLike | None = None,
        item_feature: str | None = None,
        shared: bool | str = False,
        batch_size: int | None = None,
        progress: bool | None = None,
    ) -> Report:
        """Scores the model on all of `data`, in evaluation mode and without creating rows.

        The other workers wait meanwhile, so one version of the model scores all rows. They also let
        the chief begin each further `fit` or `loader`, so its evaluation before that call sees
        nothing of that call's data (docs/reference/evaluation.md#which-model-is-scored).

        Args:
            predict: Returns logits or probabilities for binary labels and predictions otherwise, in
                the shape of `batch.labels`. Default: the attached model, called with the batch.
                The batch is on the model's device. Its IDs stay on the CPU, unless the model was
                trained by a loader without a `device`. A retrieval model returns a dictionary with
                the vectors `user` and `item`, both `[batch, dim]`.
            outputs: Whether the results for binary and multiclass labels are "logits" or
                "probabilities", or a dictionary with one for each label. Default: as for `export`.
            sampled: Whether `data` has kept its negatives at the schema's `negative_sampling_rate`,
                like the training data. By default it is complete. The metrics describe complete
                data either way, and a warning tells if the labels contradict this argument.
            k: The cutoffs of metrics such as `ndcg@K`. A retrieval model ranks all items, by
                default at 10. Any other model ranks the rows of each `group`, or else `user`.
            slices: Columns of `data` with at most 1,000 values, which the model need not read. The
                report's `slices` has the metrics of each value, with confidence intervals.
            unseen: Features, such as the user and the item. Each gets a slice of the rows whose ID
                the model has an embedding for, and one of the others.
            items: For a retrieval model, the items to rank besides those of `data`: an array of
                IDs, or data with the item's columns. Default: the job's item set.
            exclude: For a retrieval model, the items that are not ranked for a user: (user, item)
                pairs, or data with those columns, usually the training data.
            item_feature: The feature with the item's ID. Default: the one in the job's `signature`,
                or else the feature "item", or the only one besides the schema's `user`.
            shared: Whether to divide the rows among all workers that make this call at the same
                time. Each gets the metrics of all rows. Rankings and slices are not divided. With
                `predict`, pass a name for that function. Only calls with this name share rows.
            batch_size: Default: 4,096, or fewer for long histories and wide embeddings.

        The other arguments are those of `loader`.

        Returns:
            `samples`, `auc`, `logloss`, `normalized_entropy`, `calibration`, `accuracy`, `rmse` and
            `user_auc` (the group AUC, weighted by each user's rows) of the first label. A retrieval
            model has `samples`, `items`, the metrics at `k`, and those of the most popular items in
            `popularity`. `version` names the model (docs/reference/evaluation.md).

            A metric that is undefined is `None`, and `coverage` gives the reason. With several
            labels, `labels` has the metrics of each. If the data or the loss has problems,
            `warnings` lists them. Files without the schema's `weight` column have weight 1.

        Raises:
            UsageError: The model has changed during the evaluation, or a process group without this
                process is training it.
        """
        model = self._worker.require_model()
        if shared and predict is not None and not isinstance(shared, str):
            raise ValueError(
                "shared=True cannot tell whether all workers pass the same `predict`; give that "
                'function a name, as in shared="logits"'
            )
        slicing = Slicing.checked(slices, unseen)
        resolved = self.schema if schema is None else Schema(schema)
        schema = slicing.extend(resolved) if slicing and resolved else resolved
        batch_size = _evaluate.batch_size(resolved) if batch_size is None else batch_size
        loader = self.loader(data, schema, batch_size, train=False, progress=progress)
        model.network.check_if_trained()
        retrieval = _retrieval.Options(items, exclude, item_feature)
        score = partial(_evaluate.evaluate, self._worker, loader, retrieval, predict, outputs, k)
        return Report(score(sampled=bool(sampled), shared=shared, slicing=slicing))

    def log_metrics(self, metrics: Mapping[str, SupportsFloat], step: int | None = None) -> None:
        """Adds points to curves of the job's MLflow run, without waiting for the server.

        It does nothing without `MLFLOW_TRACKING_URI`. Call it on one worker, or give each worker
        names of its own.

        Args:
            metrics: Numbers or one-element tensors by name. Characters that MLflow rejects are
                replaced, so "ndcg@10" becomes "ndcg_at_10".
            step: The position on the curves. Default: the job's current step.

        Raises:
            TypeError: A value is not a number.
        """
        values = []
        for name, value in metrics.items():
            if not isinstance(value, SupportsFloat):
                raise TypeError(f"metrics: {name!r} must be a number, got {type(value).__name__}")
            number = value.detach() if isinstance(value, torch.Tensor) else value
            values.append((str(name), float(number)))
        step = None if step is None else _check.integer("step", step, 0, 2**63 - 1)
        self._native.log_metrics(values, step)

    def log_params(self, params: Mapping[str, object]) -> None:
        """Adds parameters to the job's MLflow run, as strings and without waiting for the server.

        It does nothing without `MLFLOW_TRACKING_URI`. If the run has another value for a name, the
        new one becomes the tag `changed.NAME`.
        """
        self._native.log_params([(str(name), str(value)) for name, value in params.items()])

    def table(self, name: str) -> Table:
        """Returns an embedding table, to read, write, inspect or delete its rows.

        Raises:
            UsageError: The job has no such table. `optimizer` creates those of a model.
        """
        return self._worker.table(_check.instance("name", name, str))

    def save(self, location: _check.Path | None = None) -> str:
        """Takes a checkpoint, waits until it is complete, and returns its name.

        It has the rows, the dense weights, the optimizer state and the loader's position. In a
        process group, rank 0 must make this call (docs/reference/process-groups.md#checkpoints).

        Args:
            location: A directory or a bucket's URI that the servers can write to. Default: the
                job's `checkpoints`.
        """
        if location is None and self.checkpoints is None:
            raise ValueError("location is required, unless cluster.job() was given `checkpoints`")
        uri = _check.location("location", location or self.checkpoints).uri()
        return self._worker.save(uri).name

    def restore(self, name: str, location: _check.Path | None = None) -> None:
        """Returns the job to a checkpoint, and loads its dense weights into the attached model.

        The rows, the optimizer state and the loader's position return too. The optimizer keeps its
        rules and rates, so training can go on. Resumes and following model servers get the restored
        model. All workers must call this, and each waits up to a minute for the others.

        Args:
            name: The result of `save`, or a name from `psctl checkpoint list`.
            location: Where the checkpoint is. Default: where this object has saved it, or else the
                job's `checkpoints`.

        Raises:
            ClusterError: The checkpoint is missing. The job is unchanged.
            UsageError: Another worker went on training. The job is unchanged.

        Examples:
            >>> job = cluster.job("restored", checkpoints="checkpoints")
            >>> optimizer = job.optimizer(downpour.nn.Embedding("item", 1))
            >>> job.table("item").write([7], [[1.0]])
            >>> name = job.save()
            >>> job.table("item").write([7], [[2.0]])
            >>> job.restore(name)
            >>> job.table("item").read([7]).tolist()
            [[1.0]]
        """
        _check.instance("name", name, str)
        if not self._session.is_worker:
            raise UsageError("a job from cluster.open() cannot be restored; use cluster.job()")
        location = location or self._session.saves.location_of(name)
        if location is None:
            raise ValueError("location is required, unless cluster.job() was given `checkpoints`")
        uri = _check.location("location", location).uri()
        self._worker.restore(Checkpoint(uri, self.name, name), keeps_model=True)

    def export(
        self,
        path: _check.Path,
        example: object = None,
        *,
        predict: Callable[..., object] | None = None,
        outputs: Outputs = None,
        hashed: Mapping[str, str | None] | None = None,
        negative_sampling_rate: float | None = None,
        rows: Literal["f32", "fp16", "int8"] = "f32",
        unseen: Literal["initial", "zero"] = "initial",
        min_count: int = 0,
        data: Data | None = None,
        sampled: bool = False,
        weights_only: bool = False,
        checkpoint: str | None = None,
        register: str | None = None,
        alias: str | None = None,
    ) -> _export.Exported:
        """Exports the current model for `downpour.load`, `psctl predict` and `downpour-serve`.

        The export is made from a new checkpoint, for which a job on a local cluster needs no
        location. The network is converted to ONNX, which requires the `onnx` extra, and is compared
        with PyTorch. It is also stored with the job, so that `psctl export` and `downpour-serve
        --follow` can use later checkpoints (docs/guides/export.md).

        Args:
            path: A directory or a bucket's URI, which must be empty or not exist.
            example: The arguments of the model for a batch of at least 2 samples, as a tuple or a
                `Batch`. Default: the example, `predict` and `outputs` of the previous call, or else
                a batch of the last training loader. Without any, the stored network is exported.
            predict: A function to call with `example` in place of the model, such as
                `lambda batch: model(batch.ids(), batch.numbers)`. If the result is a dictionary
                with the vectors `user` and `item`, the export is a retrieval model, whose `score`
                is their dot product.
            outputs: "logits" to turn the model's results into probabilities with the sigmoid or the
                softmax, "probabilities" or "values" to keep them as they are, or a dictionary that
                has one of these for each prediction's name. Default: what the job's `signature`
                says, which keeps this argument. What it lacks is inferred, or else the call fails
                (docs/reference/networks.md#signatures).
            hashed: Without a schema, the table of `hash_ids` for each column of `example` that has
                its keys, or `None` for raw ones. Default: inferred, or else the call fails.
            negative_sampling_rate: Without a schema, the share of negatives that training has kept.
            rows: The precision of the exported embedding rows.
            unseen: Whether a key without a row gets its "initial" value, as in training, or zeros.
            min_count: Leaves out the rows of keys that occur less often in `data`, unless they are
                imported or frozen. Without `data`, rows that only earlier data had stay too.
            data: The data for `min_count`, the drift profile and the comparison with the training
                model, as for `loader`. Default: that of the last training loader.
            sampled: Whether the given `data` is sampled, as for `evaluate`.
            weights_only: Leaves out the network. The export can then start another job, but cannot
                score.
            checkpoint: A name from `save`, to export in place of a new checkpoint. An export of it
                that was killed continues with its finished parts.
            register: The name of an MLflow model, to which the export is added as a version.
            alias: An alias for that version, such as "champion".

        Returns:
            The result of `psctl export -o json`. If a network was converted, `predictions` maps the
            name of each prediction to a sentence that says how it is computed.

        Raises:
            UsageError: The model cannot be converted to ONNX or cannot score raw rows, or
                `register` or `alias` is invalid.
            CheckpointError: The checkpoint cannot be read, the export cannot be written, or there
                is neither an example nor a stored network.
        """
        source = None
        if data is not None:
            schema = self.schema
            source = schema.open(data, has_labels=False) if schema else Source("data", data)
        options = _export.Options(
            rows=_check.choice("rows", rows, ("f32", "fp16", "int8")),
            unseen=_check.choice("unseen", unseen, ("initial", "zero")),
            min_count=_check.integer("min_count", min_count, 0, 65535),
            data=None if source is None else source.paths,
            sampled=bool(sampled),
            weights_only=bool(weights_only),
            checkpoint=None
            if checkpoint is None
            else _check.instance("checkpoint", checkpoint, str),
            register=None if register is None else _check.instance("register", register, str),
            alias=None if alias is None else _check.instance("alias", alias, str),
        )
        if alias is not None and register is None:
            raise ValueError("alias names a registered version, so it requires `register`")
        if register is not None:
            # After a short training, the run that the version links to may not exist yet.
            self._native.run_id()
        given = ExportArguments(example, predict, outputs, hashed, negative_sampling_rate)
        destination = _check.path("path", path)
        self._session.use_model("export")
        save = self._worker.save_for_export
        return _export.export(self._worker, destination, given, options, self.refresh, save)

    def wait_for_workers(self, timeout: float | None = None) -> None:
        """Waits until all other workers have left the job, then loads the final dense weights.

        Call it on the chief before it evaluates a model that was trained without `loader`. It does
        not wait for workers that have not joined yet. Their rounds go on without the chief.

        Raises:
            TimeoutError: Workers remain after `timeout` seconds.
        """
        if not self.is_chief:
            raise UsageError("only the chief may wait for other workers; check job.is_chief first")
        limit = float("inf") if timeout is None else _check.number("timeout", timeout, 0)
        started = time.monotonic()
        self._worker.require_model().step.store_resets()
        self._native.leave_rounds()
        self._session.lead_loops(False)
        # The ranks of a sharded model cannot leave before it is stored.
        self._worker.require_model().step.store_owned_state()
        self.refresh()
        while others := self._native.other_workers():
            if time.monotonic() - started > limit:
                raise TimeoutError(f"job {self.name!r} still has the workers {', '.join(others)}")
            time.sleep(0.1)
        self.refresh()

    def close(self) -> None:
        """Waits until this worker's pushes are applied, and leaves the job.

        The model stays on the cluster. If the job has `checkpoints`, this takes a final one of any
        changes. Among the workers of a loader, only the one that finished the data does.
        """
        self._worker.close()

    def __enter__(self) -> "Job":
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is not None and is_failure(error):
            self._worker.fail(error)
        else:
            self.close()

    def __deepcopy__(self, memo: object) -> "Job":
        # Trainers copy a model's attributes and hyperparameters.
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Job cannot be pickled; call downpour.connect() in the other process")

    def __repr__(self) -> str:
        return f"<downpour.Job {self.name!r}, worker {self.worker}{', closed' * self.closed}>"


def _checked_depth(depth: int | None) -> int | None:
    return None if depth is None else _check.integer("pipeline_depth", depth, 1, 1024)
