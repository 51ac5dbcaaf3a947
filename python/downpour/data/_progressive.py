"""Takes the scores of a stream's batches from the forward passes that train on them."""

from typing import Any

import torch
from torch import Tensor

from downpour import _outputs
from downpour._model import AttachedModel
from downpour._session import Loop
from downpour.data._batch import Batch
from downpour.data._schema import Schema

#: The most batches that wait for their forward pass.
_WAITING_MAX = 64


class ProgressiveValidation:
    """Scores each batch of one iteration at most once."""

    def __init__(self, model: AttachedModel, schema: Schema, loop: Loop) -> None:
        self._model = model
        self._schema = schema
        self._loop = loop
        #: The first label and the weights of each batch that has no scores yet, by its number.
        self._waiting: dict[int | None, tuple[Any, Any]] = {}
        self._latest: Batch | None = None
        self._fetched = 0
        #: Whether the program fetches a batch before it has trained the previous one.
        self._fetches_ahead: bool | None = None
        self._has_logits = False

        # A plain function, so that a copy of the model does not copy this object.
        @torch.compiler.disable
        def hook(module: torch.nn.Module, args: tuple[Any, ...], result: Any) -> None:
            if module is model.module and isinstance(result, Tensor) and result.requires_grad:
                self._after_forward(args, result)

        self._hook = model.module.register_forward_hook(hook)
        loop.cleanup.callback(self.stop_watching)

    def stop_watching(self) -> None:
        self._hook.remove()

    def expect(self, batch: Batch, arrays: dict[str, Any]) -> None:
        self._latest = batch
        self._fetched += 1
        if arrays["wants_scores"]:
            labels = arrays["labels"][:: len(self._schema.labels)]
            self._waiting[batch.number] = (labels.copy(), arrays["weights"].copy())
        if len(self._waiting) > _WAITING_MAX:
            del self._waiting[next(iter(self._waiting))]

    def score(self, batch: Batch, logits: Tensor) -> None:
        if (targets := self._waiting.pop(batch.number, None)) is not None:
            values = logits.detach().to("cpu", torch.float32).numpy().ravel()
            self._loop.native.score_stream(values, *targets)

    def _after_forward(self, args: tuple[Any, ...], result: Tensor) -> None:
        if self._fetches_ahead is None:
            self._fetches_ahead = self._fetched > 1
        latest = None if self._fetches_ahead else self._latest
        batch = next((arg for arg in args if isinstance(arg, Batch)), latest)
        if batch is None or batch.number not in self._waiting:
            return
        shape = (len(batch), len(self._schema.labels))
        is_binary = _outputs.is_binary(self._schema, 0, self._model.is_binary)
        if is_binary and result.shape in (shape, batch.labels.shape):
            values = result.detach().reshape(shape)[:, 0].to("cpu", torch.float32)
            self.score(
                batch, values.logit(1e-7) if self._is_probability(result, values) else values
            )

    def _is_probability(self, result: Tensor, values: Tensor) -> bool:
        if kind := self._model.declared_kind(self._schema.labels[0], None, True):
            return kind == "probabilities"
        self._has_logits = self._has_logits or not _outputs.are_probabilities(values)
        return not self._has_logits and _outputs.may_be_squashed(result)
