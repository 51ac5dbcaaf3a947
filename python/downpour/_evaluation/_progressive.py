"""Takes the scores of a stream's batches from the forward passes that train on them."""

import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import TypeVar

import numpy as np
import torch
from torch import Tensor

from downpour import _native
from downpour._base._device import Floats, floats, upload
from downpour._evaluation import _outputs, _probe
from downpour._training._model import AttachedModel
from downpour._training._session import Loop
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._inputs import chosen_rows
from downpour.data._schema import VALUE_OBJECTIVES, Schema
from downpour.errors import ClosedError, UsageError
from downpour.nn._rows import EmbeddingModule

_log = logging.getLogger("downpour")

_Result = TypeVar("_Result")
_Args = tuple[object, ...]
_Kwargs = dict[str, object]

#: The most batches that wait for their forward pass.
_WAITING_MAX = 64
#: A retriever's item is compared with that of one of at least this many recent samples.
_RIVALS_MIN = 64


class ProgressiveValidation:
    """Scores each batch of one iteration at most once."""

    def __init__(self, model: AttachedModel, schema: Schema, loop: Loop, has_limit: bool) -> None:
        if has_limit and model.group is not None:
            raise UsageError(
                "a stream's quality limit repeats each forward pass, which one rank of a process "
                "group cannot do; omit the limit, and pass `validation` instead"
            )
        self._has_limit = has_limit
        self._model = model
        self._schema = schema
        self._loop = loop
        #: The first label and the weights of each batch that has no scores yet, by its number.
        self._waiting: dict[int | None, tuple[Floats, Floats]] = {}
        self._has_scored_label = any(
            schema.objectives.get(label) not in VALUE_OBJECTIVES for label in schema.labels[:1]
        )
        #: The item vectors of a retriever's latest samples.
        self._rivals: Tensor | None = None
        self._random = np.random.default_rng(0)
        #: The batch of the next forward pass, if the engine knows it.
        self._next: Batch | None = None
        self._reading: _outputs.Reading | None = None
        self._kind = "values"
        self._passes = 0
        #: Set once the model's results have turned out to be unusable, perhaps by another thread.
        self._has_given_up = False
        self._next_check = _outputs.YOUNG_STEPS
        #: The labels without an objective that have had only zeros and ones so far.
        self._seem_binary = set(schema.labels) - schema.objectives.keys()

        # A plain function, so that a copy of the model does not copy this object.
        @torch.compiler.disable
        def hook(module: torch.nn.Module, args: _Args, kwargs: _Kwargs, result: object) -> None:
            if module is model.module and isinstance(result, Tensor) and result.requires_grad:
                self._after_forward(args, kwargs, result)
            elif module is model.root and _outputs.is_retrieval(result) and torch.is_grad_enabled():
                self._score_vectors(args, kwargs, result)

        self._hooks = ExitStack()
        # The methods of a compiled model call the module inside of it.
        for module in {model.module, model.root}:
            self._hooks.enter_context(module.register_forward_hook(hook, with_kwargs=True))
        loop.cleanup.callback(self.stop_watching)

    def stop_watching(self) -> None:
        self._hooks.close()

    def expect(self, batch: Batch, columns: _native.Columns, step: _native.LoopStep) -> None:
        self._next = batch if step.is_next else None
        for label in sorted(self._seem_binary):
            values = batch.host_labels[label]
            if ((values != 0) & (values != 1) & ~np.isnan(values)).any():
                self._note_regression(label)
        if step.is_new:
            labels = columns.labels[:: len(self._schema.labels) or 1]
            self._waiting[batch.number] = (labels.copy(), columns.weights.copy())
        if len(self._waiting) > _WAITING_MAX:
            del self._waiting[next(iter(self._waiting))]

    def _note_regression(self, label: str) -> None:
        """Corrects the signature, because the start of a stream may hide a rare count."""
        self._seem_binary.remove(label)
        job = self._model.native
        before = _signature.read(job)
        after = _signature.store(job, _signature.Signature(objectives={label: "regression"}))
        self._reading = None
        if after.outputs != before.outputs:
            _log.warning(
                "label %r has values other than 0 and 1, so the model's results for it are no "
                "longer taken as binary; set its `objective` in the schema",
                label,
            )
            self._withdraw_network()

    def _withdraw_network(self) -> None:
        # A network that was converted without arguments has the same wrong kind.
        if not self._model.native.has_custom_graph():
            self._model.network.may_convert = False
            self._model.native.withdraw_graph()
            _log.warning("the job stores no network until job.export gets `outputs`")

    def score(self, batch: Batch, logits: Tensor) -> None:
        if (targets := self._waiting.pop(batch.number, None)) and self._has_scored_label:
            self._read(logits, partial(self._add_logits, targets))

    def _read(self, scores: Tensor, receive: Callable[[Floats], None]) -> None:
        """Lets the scores travel with the step's gradients, so `receive` may get another thread."""
        if self._has_limit:
            # The job must know of a breach before it trains another batch.
            receive(floats(scores))
        else:
            self._model.step.read_later(scores, receive)

    def _add_logits(self, targets: tuple[Floats, Floats], logits: Floats) -> None:
        # A signal may have ended the loop, and its last step must be pushed all the same.
        with suppress(ClosedError):
            self._loop.native.score_stream(logits, *targets)

    def _add_probabilities(self, name: str, targets: tuple[Floats, Floats], values: Floats) -> None:
        width = self._schema.output_widths[0]
        probabilities = torch.from_numpy(values).reshape(-1, width)
        try:
            _outputs.require_probabilities(name, probabilities)
        except UsageError as error:
            self._give_up(error)
        else:
            logits = probabilities.logit(1e-7) if width == 1 else probabilities.clamp(1e-7).log()
            self._add_logits(targets, logits.numpy().ravel())

    def _give_up(self, error: UsageError) -> None:
        # Training needs no scores, unless it has a quality limit, which then stops it.
        if not self._has_given_up:
            self._has_given_up = True
            _log.warning(
                "the stream gets no scores until the model has a `signature` or the loop calls "
                "loader.score(batch, logits), because %s",
                str(error).partition(";")[0],
            )

    def _waiting_batch(self, args: _Args) -> Batch | None:
        """Returns the batch of a forward pass, unless it has been scored."""
        batch = next((arg for arg in args if isinstance(arg, Batch)), self._next)
        return batch if batch is not None and batch.number in self._waiting else None

    @torch.no_grad()
    def _score_vectors(self, args: _Args, kwargs: _Kwargs, vectors: Mapping[str, Tensor]) -> None:
        """Asks a retriever which of two items a user chose: the sample's, or another sample's."""
        batch = self._waiting_batch(args)
        if batch is None or len(vectors["user"]) != len(batch):
            return
        _, weights = self._waiting.pop(batch.number)
        vectors = self._as_served(args, kwargs, vectors)
        size = len(batch)
        items = vectors["item"].float()
        rivals = items if self._rivals is None else torch.cat([items, self._rivals])
        self._rivals = rivals = rivals[: max(size, _RIVALS_MIN)].detach()
        others = np.arange(size) + self._random.integers(1, max(2, len(rivals)), size)
        chosen = upload(torch.from_numpy(others % len(rivals)), items.device)
        margins = (vectors["user"].float() * (items - rivals[chosen])).sum(1)
        # The label says whether the sample's item is the first of the two.
        labels = self._random.integers(2, size=size).astype(np.float32)
        weights = (chosen_rows(batch) * (weights if len(weights) else 1)).astype(np.float32)
        signs = 2 * labels - 1
        self._read(margins, lambda values: self._add_logits((labels, weights), values * signs))

    def _as_served(self, args: _Args, kwargs: _Kwargs, result: _Result) -> _Result:
        """Repeats a pass in evaluation mode if a quality limit depends on it."""
        if not self._has_limit:
            return result
        root = self._model.root
        with ExitStack() as undo, torch.no_grad():
            for part in root.modules():
                # The tables keep their mode, so that they use the rows that came with the batch.
                if not isinstance(part, EmbeddingModule):
                    undo.callback(setattr, part, "training", part.training)
                    part.training = False
            served: _Result = root.forward(*args, **kwargs)
        return served

    def _after_forward(self, args: _Args, kwargs: _Kwargs, result: Tensor) -> None:
        batch = self._waiting_batch(args)
        if batch is None or not self._has_scored_label or self._has_given_up:
            return
        if not _outputs.fits_labels(self._schema, result, len(batch)):
            return
        first = _outputs.per_label(self._schema, self._as_served(args, kwargs, result))[0]
        try:
            self._find_kind(batch, first, self._trials(args, kwargs, result))
        except UsageError as error:
            self._give_up(error)
            return
        values = first.columns().detach().flatten()
        if self._kind == "logits":
            self.score(batch, values)
        elif self._kind == "probabilities":
            targets = self._waiting.pop(batch.number)
            self._read(values, partial(self._add_probabilities, first.name, targets))

    def _find_kind(self, batch: Batch, result: _outputs.Result, trials: Iterator[Tensor]) -> None:
        """Decides what the results for the first label are, and checks that now and then."""
        if self._reading is None:
            self._reading = _outputs.Reading(self._model.native, self._model.module, self._schema)
            self._reading.trials = lambda result: trials
            [self._kind] = self._reading.decide([result], batch)
            self._reading.store()
        self._passes += 1
        if self._passes == self._next_check:
            self._next_check *= 2
            if message := self._reading.contradiction([result], batch):
                self._withdraw_network()
                raise UsageError(message)

    def _trials(self, args: _Args, kwargs: _Kwargs, result: Tensor) -> Iterator[Tensor]:
        """Records another pass on demand, because the user's loop has made the first."""
        if self._model.group is not None:
            raise UsageError("one rank of a process group cannot repeat a forward pass")
        module = self._model.module
        with ExitStack() as undo:
            for part in module.modules():
                # BatchNorm must not count the batch twice.
                if list(part.buffers(recurse=False)):
                    undo.callback(setattr, part, "training", part.training)
                    part.training = False
            undo.enter_context(torch.random.fork_rng([result.device] if result.is_cuda else []))
            with torch.no_grad(), _probe.recording(module) as record:
                repeated = module.forward(*args, **kwargs)
        yield from record.trials(repeated)
