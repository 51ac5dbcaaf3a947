"""Finds the range of a model's result, by repeating a forward pass with random weights and rows.

The real values cannot tell what a result is: a young model's logits may all lie between 0 and 1.
But a probability stays there whatever the weights are, and a logit takes both signs.

The pass is repeated from a record of its operators, on copies of its tensors. So the user's code
does not run again, and neither the model nor the random number generators change.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import NamedTuple

import torch
from torch import Tensor

from downpour._base._torch_private import Operator, TorchDispatchMode, pytree
from downpour.nn import KeyedTensor
from downpour.nn._rows import EmbeddingModule

#: Tracing changes the state of the whole process, in PyTorch as well as here.
tracing_lock = threading.RLock()

#: The standard deviation of the weights in each trial. Large ones overcome a constant offset, and
#: small ones do not overflow. A logit shows its other sign in at least half of the trials.
_SCALES = (1.0, 10.0, 0.3, 100.0) * 6
#: How far rounding, also to bfloat16, may take a probability beyond 0 or 1.
_ROUNDING = 1e-2

#: A stream runs its trials within the pass that `Job.fit` records, which must not keep them.
_is_repeating = ContextVar("is_repeating", default=False)


class _Call(NamedTuple):
    """A call of an operator, or else the rows that an embedding module returned."""

    operator: Callable[..., object] | None
    #: The positional and the keyword arguments.
    arguments: tuple[Sequence[object], Mapping[str, object]] | None
    result: object


class Recording(TorchDispatchMode):
    """The operators of a forward pass."""

    supports_higher_order_operators = True

    def __init__(self) -> None:
        super().__init__()
        #: The calls hold their tensors, which keeps the `id` of each unique.
        self._calls: list[_Call] = []
        self._lookup_start = 0
        self._thread = threading.get_ident()

    def __torch_dispatch__(
        self,
        func: Operator,
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        result = func(*args, **(kwargs or {}))
        # Other operators, such as collectives, may have effects beyond their tensors.
        is_wanted = func.namespace == "aten" and not _is_repeating.get()
        if is_wanted and any(map(_is_repeated, pytree.tree_leaves(result))):
            options = {name: value for name, value in (kwargs or {}).items() if name != "generator"}
            self._calls.append(_Call(func, (args, options), result))
        return result

    def begin_lookup(self, module: object, args: object) -> None:
        if threading.get_ident() == self._thread:
            self._lookup_start = len(self._calls)

    def end_lookup(self, module: object, args: object, result: object) -> None:
        rows = result.values() if isinstance(result, KeyedTensor) else result
        if threading.get_ident() == self._thread and isinstance(rows, Tensor):
            self._calls[self._lookup_start :] = [_Call(None, None, rows)]

    def trials(self, result: Tensor) -> Iterator[Tensor]:
        """Yields what a result of the pass would have been with other weights and rows."""
        for seed, scale in enumerate(_SCALES):
            token = _is_repeating.set(True)
            try:
                with (
                    torch.no_grad(),
                    torch.random.fork_rng([result.device] if result.is_cuda else []),
                    torch.autocast("cuda" if result.is_cuda else "cpu", enabled=False),
                ):
                    repeated = self._repeat(seed, scale).get(id(result))
            except (RuntimeError, IndexError):
                # A shape depends on the values, or an operator rejects them.
                continue
            finally:
                _is_repeating.reset(token)
            if repeated is not None and repeated.shape == result.shape:
                yield repeated

    def _repeat(self, seed: int, scale: float) -> dict[int, Tensor]:
        """Returns the new tensors by the `id` of the recorded ones."""
        generator = torch.Generator("cpu").manual_seed(seed)
        tensors: dict[int, Tensor] = {}
        weights: dict[int, Tensor] = {}

        def random_like(tensor: Tensor) -> Tensor:
            values = torch.randn(tensor.shape, generator=generator, device="cpu")
            return torch.empty_like(tensor).copy_(scale * values)

        def substitute(tensor: Tensor) -> Tensor:
            if isinstance(tensor, torch.nn.Parameter) and tensor.is_floating_point():
                if id(tensor) not in weights:
                    weights[id(tensor)] = random_like(tensor)
                # The pass may have begun by loading the current weights into the parameter.
                return weights[id(tensor)].clone()
            if id(tensor) not in tensors:
                tensors[id(tensor)] = tensor.clone()
            return tensors[id(tensor)]

        for operator, arguments, recorded in self._calls:
            if operator is None:
                assert isinstance(recorded, Tensor)
                repeated: object = random_like(recorded)
            else:
                args, options = pytree.tree_map_only(Tensor, substitute, arguments)
                repeated = operator(*args, **options)
            pairs = zip(pytree.tree_leaves(recorded), pytree.tree_leaves(repeated), strict=False)
            tensors.update({id(old): new for old, new in pairs if _is_repeated(old)})
        return tensors


def _is_repeated(value: object) -> bool:
    # Integers keep their recorded values, because an index out of range makes a GPU unusable.
    return isinstance(value, Tensor) and (value.is_floating_point() or value.dtype == torch.bool)


@contextmanager
def recording(model: torch.nn.Module) -> Iterator[Recording]:
    """Records the forward pass in its block. A compiled model runs eagerly there."""
    record = Recording()
    with tracing_lock, torch.compiler.set_stance("force_eager"), ExitStack() as hooks:
        for module in model.modules():
            if isinstance(module, EmbeddingModule):
                hooks.enter_context(module.register_forward_pre_hook(record.begin_lookup))
                hooks.enter_context(module.register_forward_hook(record.end_lookup))
        with record:
            yield record


def are_probabilities(values: Tensor) -> bool:
    return not ((values < -_ROUNDING) | (values > 1 + _ROUNDING)).any()


def kind_by_range(values: Tensor, trials: Iterator[Tensor]) -> str | None:
    """Returns "logits", "probabilities", or `None` if the range is that of neither.

    A log-probability or a rate has only one sign. If no trial changes the result, it was computed
    outside of PyTorch, and its range is unknown.
    """
    seen = values.flatten()
    has_changed = False
    while not ((seen < -_ROUNDING).any() and (seen > _ROUNDING).any()):
        if (trial := next(trials, None)) is None:
            return "probabilities" if has_changed and are_probabilities(seen) else None
        has_changed |= bool(((trial - values).abs() > 0).any())
        seen = torch.cat([seen, trial.flatten()])
    return "logits"
