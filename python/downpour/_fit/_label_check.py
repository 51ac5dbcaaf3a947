"""Detects a run with a custom loss that has ended no better than a constant prediction.

The scale of such a loss is unknown, so the check asks whether the model's results are correlated
with the labels. The engine judges the schema's loss by its value.
"""

import math
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from downpour.data._batch import Batch

#: The check covers the last steps that have this many rows, and at most half of the run.
_END_ROWS = 10_000
#: Fewer steps or rows than this can look unrelated by chance.
_STEPS_MIN = 20
_ROWS_MIN = 100
#: A correlation counts from this many standard errors on.
_STANDARD_ERRORS = 2.0

#: The results of the running loss, by the `id` of its model. Copies of a model share its hooks.
_results: dict[int, list[Tensor]] = {}


@torch.compiler.disable
def _keep_result(module: nn.Module, _: object, result: object) -> None:
    if isinstance(result, Tensor) and (results := _results.get(id(module))) is not None:
        results.append(result.detach())


class LabelCheck:
    """A custom loss that remembers the labels of its last steps, and the model's results."""

    def __init__(self, module: nn.Module, loss: Callable[[Batch], Tensor]) -> None:
        self._module = module
        self._loss = loss
        self._steps = 0
        #: The results and the labels of each step, both with shape `[batch, labels]`.
        self._recent: deque[tuple[Tensor, Tensor]] = deque()
        self._recent_rows = 0

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Lets the loss see the model's results during a `with` block."""
        with self._module.register_forward_hook(_keep_result):
            yield

    def __call__(self, batch: Batch) -> Tensor:
        # The loss may replace the attributes of its batch.
        labels = batch.labels
        labels = labels[:, None] if labels.dim() == 1 else labels
        shapes = (labels.shape, batch.labels.shape)
        results: list[Tensor] = []
        _results[id(self._module)] = results
        try:
            loss = self._loss(batch)
        finally:
            del _results[id(self._module)]
        fitting = [result for result in results if result.shape in shapes]
        if len(fitting) == 1:
            self._remember(fitting[0].reshape(labels.shape), labels)
        return loss

    def _remember(self, results: Tensor, labels: Tensor) -> None:
        self._steps += 1
        self._recent.append((results, labels))
        self._recent_rows += len(labels)
        while self._recent_rows - len(self._recent[0][1]) >= _END_ROWS:
            _, oldest = self._recent.popleft()
            self._recent_rows -= len(oldest)

    def warning(self) -> str | None:
        """Returns a warning if no result of the last steps is correlated with its label."""
        if self._steps < _STEPS_MIN:
            return None
        last = list(self._recent)[-math.ceil(self._steps / 2) :]
        results, labels = (torch.cat(parts).cpu().double() for parts in zip(*last, strict=True))
        verdicts = {_is_correlated(*pair) for pair in zip(results.T, labels.T, strict=True)}
        if True in verdicts or False not in verdicts:
            return None
        return (
            "training has ended with results that are not correlated with the labels, so their "
            "loss is no better than that of a constant prediction: check that the inputs can "
            "predict the label, try other learning rates or fewer workers, or train for more epochs"
        )


def _is_correlated(results: Tensor, labels: Tensor) -> bool | None:
    """Returns `None` if the labels are too few, or all the same."""
    is_known = labels.isfinite() & results.isfinite()
    results = results[is_known]
    labels = labels[is_known]
    if len(labels) < _ROWS_MIN or labels.min() == labels.max():
        return None
    # The results may be distances, which fall with the label. A constant gives NaN.
    correlation = torch.corrcoef(torch.stack([results, labels]))[0, 1].abs()
    return bool(correlation * math.sqrt(len(labels)) >= _STANDARD_ERRORS)
