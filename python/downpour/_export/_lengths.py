"""Keeps the batch size variable in a model that writes `len(x)` for `x.shape[0]`.

Python turns the result of `len` into a plain integer, which would fix the size. So in the trace,
`len` reports a batch of `PLACEHOLDER` samples, and that number becomes the symbolic size again when
the model passes it to PyTorch. If the model uses it in another way, the trace fails or the graph
disagrees with the model, and the export is refused.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.fx.experimental.symbolic_shapes import is_concrete_int, statically_known_true

#: Any large number will do that models are unlikely to contain.
PLACEHOLDER = 70_919
#: How much a model may add to a multiple of the batch size, as in `arange(1, len(x) + 1)`.
_OFFSET_MAX = 256
#: The trace makes a few calls that the eager passes do not, but a loop makes `PLACEHOLDER`.
_EXTRA_CALLS_MAX = 1000


class LoopError(Exception):
    """The model repeats something `len(x)` times."""


class Lengths:
    """Sees the calls of PyTorch in the eager passes of a model, and then in its trace."""

    def __init__(self) -> None:
        self._size: torch.SymInt | None = None
        #: The integers of the eager passes, which cannot come from the placeholder.
        self._constants: set[int] = set()
        self._calls_left = _EXTRA_CALLS_MAX
        #: Whether the model has received the placeholder.
        self.is_used = False

    def begin_pass(self, size: int | torch.SymInt) -> None:
        self._size = size if isinstance(size, torch.SymInt) else None

    def of(self, tensor: Tensor) -> int | None:
        """Returns what `len(tensor)` reports to the model, unless that is the true length."""
        if self._size is not None and tensor.ndim and not is_concrete_int(tensor.shape[0]):
            factor = tensor.shape[0] // self._size
            is_multiple = statically_known_true(tensor.shape[0] == factor * self._size)
            if is_multiple and is_concrete_int(factor):
                self.is_used = True
                return int(factor) * PLACEHOLDER
        return None

    def restore(
        self, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> tuple[Sequence[object], Mapping[str, object]]:
        """Returns the arguments of one call, with the symbolic size for the placeholder."""
        if self._size is None:
            self._calls_left += 2
            _map_integers(self._note, (args, kwargs))
        elif self.is_used:
            self._calls_left -= 1
            if self._calls_left < 0 or any(map(_has_item_per_sample, args)):
                raise LoopError
            return _map_integers(self._symbolic, args), _map_integers(self._symbolic, kwargs)
        return args, kwargs

    def _note(self, number: int) -> int:
        self._constants.add(number)
        return number

    def _symbolic(self, number: int) -> int | torch.SymInt:
        assert self._size is not None
        factor = (number + _OFFSET_MAX) // PLACEHOLDER
        offset = number - factor * PLACEHOLDER
        if factor == 0 or offset > _OFFSET_MAX or number in self._constants:
            return number
        size = self._size if factor == 1 else self._size * factor
        return size + offset if offset else size


def _has_item_per_sample(value: object) -> bool:
    return isinstance(value, list | tuple) and len(value) > 0 and len(value) % PLACEHOLDER == 0


def _map_integers(change: Callable[[int], int | torch.SymInt], value: Any) -> Any:
    if type(value) is int:
        return change(value)
    if type(value) in (list, tuple, torch.Size):
        return type(value)([_map_integers(change, item) for item in value])
    if type(value) is dict:
        return {name: _map_integers(change, item) for name, item in value.items()}
    if type(value) is slice:
        return slice(*_map_integers(change, (value.start, value.stop, value.step)))
    return value
