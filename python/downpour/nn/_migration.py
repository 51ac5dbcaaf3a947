"""How the layers of earlier releases become today's (docs/reference/compatibility.md).

The ready models of format version 1 took each number as the batch has it. They go on doing so, and
the flags and pieces of `NumberEncoder` start with weights of zero.
"""

from collections.abc import Iterator, Mapping, MutableMapping
from typing import NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor

from downpour.nn._inputs import (
    Columns,
    Input,
    Inputs,
    axes,
    own_inputs,
    source_columns,
    take_columns,
    total_width,
)
from downpour.nn._numbers import unencoded_statistics

#: The path of the buffer that a model of version 1 lacks.
STATISTICS = "numbers.statistics"


@runtime_checkable
class Ready(Protocol):
    """A ready model, or a tower of one."""

    #: The factor with which the model multiplies the result of its `NumberEncoder`.
    number_scale: float

    def named_inputs(self, inputs: Inputs) -> Mapping[str, Columns]: ...


class Widening(NamedTuple):
    """The inputs of a weight in version 1 and today."""

    old: list[Input]
    new: list[Input]

    def fits(self, shape: torch.Size | list[int]) -> bool:
        """Returns whether a stored weight has the old inputs."""
        return list(shape[-1:]) == [total_width(self.old)]

    def lift(self, old: Tensor, default: float = 0) -> Tensor:
        return take_columns(old, source_columns(self.old, self.new), default)

    def undo(self, weight: Tensor) -> Tensor:
        if weight.shape[-1] != total_width(self.new):
            return weight
        return take_columns(weight, source_columns(self.new, self.old))


def _described(module: Ready, inputs: Inputs | None) -> Mapping[str, Columns]:
    assert isinstance(module, torch.nn.Module)
    return module.named_inputs(inputs or own_inputs(module))


def widenings(module: Ready, inputs: Inputs | None = None) -> dict[str, Widening]:
    """Returns the weights that have gained inputs, by their path. Default: the module's own."""
    found = {}
    for path, columns in _described(module, inputs).items():
        new = list(axes(columns, 1)[-1] or ())
        old = [own for own in new if own.kind not in ("flag", "pieces")]
        if old != new:
            found[path] = Widening(old, new)
    return found


def statistics(module: Ready, inputs: Inputs | None = None) -> Tensor:
    """Returns the buffer with which the old weights get their old inputs."""
    numbers = axes(_described(module, inputs)[STATISTICS], 2)[0]
    return unencoded_statistics(len(numbers or ()), 1 / module.number_scale)


def ready_modules(root: torch.nn.Module) -> Iterator[tuple[str, Ready]]:
    """Yields the ready models and towers, each with the prefix of its paths."""
    for path, module in root.named_modules():
        if isinstance(module, Ready):
            yield f"{path}." if path else "", module


def lift_state_dict(
    module: Ready, state: MutableMapping[str, Tensor], prefix: str, *_: object
) -> None:
    """A hook before `load_state_dict`, which widens the weights of version 1."""
    if prefix + STATISTICS in state:
        return
    own = {prefix + path: widening for path, widening in widenings(module).items()}
    if own and all(key in state and new.fits(state[key].shape) for key, new in own.items()):
        state.update({key: widening.lift(state[key]) for key, widening in own.items()})
        state[prefix + STATISTICS] = statistics(module)
