"""Decides whether a model's results are logits or probabilities, for evaluations and exports alike.

Values alone cannot tell: the logits of a young model may all lie between 0 and 1, and those of a
rare label are all negative. So one forward pass is traced, to see which operations made a result.
"""

import enum
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Literal, NamedTuple, get_args

import torch
from torch import Tensor

from downpour import _check
from downpour._torch_private import TorchDispatchMode, pytree
from downpour.data._schema import Schema

Kind = Literal["logits", "probabilities", "values"]
Outputs = Kind | Mapping[str, str] | None

#: Tracing changes the state of the whole process, in PyTorch as well as here.
tracing_lock = threading.RLock()

#: The operations that turn a logit into a probability, its logarithm or a rate.
_SQUASHING = {"sigmoid", "special_expit", "hardsigmoid", "softmax", "exp", "softplus"}
_SQUASHING |= {"log_sigmoid", "log_sigmoid_forward", "log_softmax", "special_ndtr"}
#: The operations that bound logits as well as probabilities.
_BOUNDING = {"clamp", "clip", "hardtanh", "tanh", "erf"}
#: The operations whose result is a new score, whatever their inputs were.
_SCORING = {"linear", "addmm", "matmul", "mm", "mv", "convolution", "logit", "special_logit"}
#: The operations that only move values, besides views.
_COPYING = {"cat", "stack", "clone", "copy", "to_copy", "unsafe_view", "index", "index_select"}
#: The settings of a label that only a binary one can have.
_BINARY_SETTINGS = {"positive", "threshold", "positive_weight", "negative_weight"}
_BINARY_SETTINGS |= {"negative_sampling_rate"}
#: How far rounding may take a probability beyond 0 or 1.
_ROUNDING = 1e-3


class _Origin(enum.Enum):
    SCORE = enum.auto()
    SQUASHED = enum.auto()
    MIXED = enum.auto()


class Finding(NamedTuple):
    """What a result is, and whether that is only a guess."""

    kind: str
    is_guess: bool = False


class Trace(TorchDispatchMode):
    """Follows the results of functions such as the sigmoid through a forward pass."""

    def __init__(self) -> None:
        super().__init__()
        #: The tensors that are not scores, by address. Holding them keeps the addresses unique.
        self._origins: dict[int, tuple[_Origin, Tensor]] = {}
        #: Those among them that have new values, oldest first.
        self._computed: list[tuple[_Origin, Tensor]] = []

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        name = func.__name__.partition(".")[0].strip("_")
        origin = self._origin_after(name, _float_tensors(args))
        for tensor in _float_tensors(result) if origin != _Origin.SCORE else ():
            self._origins[_address(tensor)] = (origin, tensor)
            if not func.is_view and name not in _COPYING:
                self._computed.append((origin, tensor))
        return result

    def _origin_after(self, operation: str, inputs: list[Tensor]) -> _Origin:
        if operation in _SQUASHING:
            return _Origin.SQUASHED
        origins = {self._origins.get(_address(tensor), (_Origin.SCORE,))[0] for tensor in inputs}
        if operation in _SCORING or (origins <= {_Origin.SCORE} and operation not in _BOUNDING):
            return _Origin.SCORE
        return _Origin.SQUASHED if origins == {_Origin.SQUASHED} else _Origin.MIXED

    def _origin_of(self, values: Tensor) -> _Origin:
        """Finds the operation that computed `values`, which may be one column of a result."""
        for origin, tensor in self._computed:
            candidates = tensor.detach().to(values)
            if (candidates == values[0]).any() and torch.isin(values, candidates).all():
                return origin
        return _Origin.SCORE

    def classify(self, result: Tensor) -> Finding:
        """Returns what a result of the traced pass is, given that it predicts a binary label."""
        values = result.detach().float().flatten()
        origin = self._origin_of(values)
        if not are_probabilities(values):
            if origin != _Origin.SQUASHED:
                return Finding("logits")
            # A log-probability or a rate has only one sign.
            return Finding("logits" if values.min() < 0 < values.max() else "values", is_guess=True)
        if origin != _Origin.SCORE:
            return Finding("probabilities", is_guess=origin == _Origin.MIXED)
        # The trace misses a sigmoid that is computed outside of PyTorch.
        return Finding("logits", is_guess=len(values) >= 32 and bool(values.std() > 0.15))


def _float_tensors(values: Any) -> list[Tensor]:
    tensors = [
        leaf for leaf in pytree.tree_leaves(values) if type(leaf) in (Tensor, torch.nn.Parameter)
    ]
    dense = [
        tensor for tensor in tensors if tensor.layout == torch.strided and not tensor.is_nested
    ]
    return [
        tensor for tensor in dense if tensor.is_floating_point() and tensor.ndim and tensor.numel()
    ]


def _address(tensor: Tensor) -> int:
    return tensor.untyped_storage().data_ptr()


@contextmanager
def tracing() -> Iterator[Trace]:
    """Traces the forward pass in its block. A compiled model runs eagerly there."""
    with tracing_lock, torch.compiler.set_stance("force_eager"), Trace() as trace:
        yield trace


def may_be_squashed(result: Tensor) -> bool:
    """Returns whether a function such as the sigmoid may have made the result of a training pass.

    The caller of such a pass is the user's loop, so only its autograd graph can be examined.
    """
    nodes = [result.grad_fn]
    seen = set()
    while nodes:
        node = nodes.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        name = node.name().partition("Backward")[0].lower()
        if name in _SQUASHING or name == "compiledfunction":
            return True
        if name not in _SCORING:
            nodes.extend(source for source, _ in node.next_functions)
    return False


def are_probabilities(values: Tensor) -> bool:
    return not ((values < -_ROUNDING) | (values > 1 + _ROUNDING)).any()


def check(outputs: Outputs) -> None:
    for kind in outputs.values() if isinstance(outputs, Mapping) else [outputs or "values"]:
        _check.choice("outputs", kind, get_args(Kind))


def declared(outputs: Outputs, name: str) -> str | None:
    return outputs.get(name) if isinstance(outputs, Mapping) else outputs


def is_binary(schema: Schema, index: int, observed: Mapping[str, bool]) -> bool | None:
    """Returns whether a label is binary. Its `observed` values decide if it names no objective."""
    label = schema.spec["label"][index]
    if "objective" in label or label.keys() & _BINARY_SETTINGS:
        return bool(label.get("objective") != "regression")
    return observed.get(schema.labels[index])


def is_retrieval(result: Any) -> bool:
    """Returns True for a dictionary with the vectors `user` and `item`."""
    if not isinstance(result, Mapping):
        return False
    user = result.get("user")
    item = result.get("item")
    is_pair = isinstance(user, Tensor) and isinstance(item, Tensor)
    return is_pair and user.ndim == 2 and user.shape == item.shape  # type: ignore[union-attr]


def describe_guess(name: str, kind: str) -> str:
    return (
        f"cannot tell whether the model's results for {name!r} are logits or probabilities, and "
        f"took them as {kind}; pass outputs='logits' or outputs='probabilities'"
    )
