"""Measures what a model's `forward` computes, in a way that any later program can repeat.

A network that was exported with `predict` cannot be compared with the model by a worker that lacks
that function. Such a worker compares the model with what it was at the export. All weights, rows
and arguments are synthetic, so the results depend only on the model's code and attributes.
"""

from collections.abc import Iterable
from typing import TypedDict

import numpy as np
import torch
from torch import Tensor

from downpour._base._torch_private import pytree
from downpour._export import _onnx
from downpour._export._modes import Copies
from downpour._export._values import are_close, probe
from downpour._training._model import AttachedModel
from downpour.data._batch import Batch
from downpour.errors import ClusterError

Arguments = tuple[object, ...]

_ROWS = 3
#: The most values that are kept of each result.
_VALUES_MAX = 256
_TOLERANCE = 1e-3


class Response(TypedDict):
    """The field `response` of a network (docs/reference/export-format.md)."""

    arguments: str
    results: list[list[float]]


def measure(
    model: AttachedModel, copies: Copies, calls: Iterable[Arguments | None]
) -> Response | None:
    """Returns the response for the first of these arguments that allow one."""
    for arguments in calls:
        if arguments is not None and (results := _results(model, copies, arguments)):
            values = [result.tolist() for result in results]
            return Response(arguments=_describe(arguments), results=values)
    return None


def matches(model: AttachedModel, copies: Copies, stored: Response | None) -> bool | None:
    """Returns whether the model still has a response, or `None` if that cannot be measured."""
    if stored is None:
        return None
    is_batch = stored["arguments"] == _describe((model.batch,))
    arguments = (model.batch,) if is_batch else model.first_call
    if arguments is None or _describe(arguments) != stored["arguments"]:
        return None
    results = _results(model, copies, arguments)
    if results is None:
        # Unlike a loader's batch, the first call may have had a single sample.
        return False if is_batch else None
    earlier = [np.array(values, np.float32) for values in stored["results"]]
    return len(earlier) == len(results) and are_close(earlier, results, _TOLERANCE)


def _describe(arguments: Arguments) -> str:
    def describe(value: object) -> str:
        if isinstance(value, Tensor):
            return f"{'float' if value.is_floating_point() else 'int'}{list(value.shape[1:])}"
        if isinstance(value, Batch):
            return "Batch"
        return repr(value) if isinstance(value, _onnx.SETTING) else type(value).__name__

    return ", ".join(map(describe, pytree.tree_leaves(arguments, is_leaf=_onnx.is_ids)))


def _results(model: AttachedModel, copies: Copies, arguments: Arguments) -> list[Tensor] | None:
    try:
        dense = _onnx.Dense(model, copies, arguments, None, has_own_schema=True)
        dense.record()
        dense.arrange_lookups()
        values = {}
        for name, tensor in dense.example().items():
            is_weight = name in dense.variables
            shape = tensor.shape if is_weight else (_ROWS, *tensor.shape[1:])
            synthetic = probe(name, tuple(shape), is_weight)
            # Only 0 and 1 are safe for an integer that the model may use as an index.
            values[name] = synthetic if tensor.is_floating_point() else (synthetic > 0).long()
        results = [result.flatten()[:_VALUES_MAX] for result in dense.run(values)]
    except ClusterError:
        raise
    except Exception:
        # With `predict`, the model's own `forward` need not be fit for an export.
        return None
    # JSON has no other numbers.
    return [torch.nan_to_num(result, 0.0, 0.0, 0.0) for result in results]
