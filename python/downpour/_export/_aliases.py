"""Finds constants of a graph that are views of dense variables.

Such a view follows the training in PyTorch. A graph would keep its current values, also in later
exports of the stored network and on a server that follows the job.
"""

import torch
from torch import Tensor

from downpour._training._model import AttachedModel
from downpour.errors import UsageError


class Aliases:
    """Knows the memory of a model's variables. Create it before an export replaces their `data`."""

    def __init__(self, model: AttachedModel) -> None:
        mirror = model.stored_mirror
        variables = [*mirror.variables, *mirror.exact_buffers]
        self._sources = [(variable.tensor.detach(), variable.path) for variable in variables]
        stored = {id(variable.tensor) for variable in variables}
        for buffer in model.module.buffers():
            # The export gives a buffer other memory, so the buffer itself must be kept.
            if id(buffer) not in stored and (path := self._source_of(buffer)) is not None:
                self._sources.append((buffer, path))

    def _source_of(self, tensor: Tensor) -> str | None:
        own = _addresses(tensor)
        for source, path in self._sources:
            other = _addresses(source)
            overlaps = max(own.start, other.start) < min(own.stop, other.stop)
            if overlaps and source.device == tensor.device:
                return path
        return None

    def check(self, constant: Tensor) -> None:
        if (path := self._source_of(constant)) is not None:
            raise UsageError(
                f"model cannot be exported, because it keeps a view of {path}, of which the graph "
                "would have a copy of the current values; make the view in every forward pass"
            )


def _addresses(tensor: Tensor) -> range:
    """Returns the bytes from a tensor's first element to its last."""
    if tensor.layout != torch.strided or not tensor.numel() or not tensor.data_ptr():
        return range(0)
    steps = zip(tensor.shape, tensor.stride(), strict=True)
    span = 1 + sum((size - 1) * stride for size, stride in steps)
    return range(tensor.data_ptr(), tensor.data_ptr() + span * tensor.itemsize)
