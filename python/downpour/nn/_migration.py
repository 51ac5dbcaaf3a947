"""How the layers of format version 1 become today's (docs/reference/compatibility.md).

The ready models took each number as the batch has it. They go on doing so, and the flags and pieces
of `NumberEncoder` start with weights of zero.
"""

from collections.abc import Iterator, Mapping, MutableMapping
from typing import NamedTuple, Protocol, runtime_checkable

import torch
from torch import Tensor

from downpour.nn._inputs import Input, source_columns, take_columns, total_width
from downpour.nn._numbers import NumberEncoder, unencoded_statistics

#: The path of the buffer that a model of version 1 lacks.
STATISTICS = "numbers.statistics"


@runtime_checkable
class HasNamedInputs(Protocol):
    """A ready model, or a tower of one."""

    numbers: NumberEncoder
    #: The factor with which the model multiplies the encoder's result.
    number_scale: float

    def named_inputs(self) -> Mapping[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""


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


def widenings(module: HasNamedInputs) -> dict[str, Widening]:
    """Returns the weights of `module` that have gained inputs, by their path."""
    if not module.numbers.input_dim:
        return {}
    return {
        path: Widening([own for own in new if own.kind in ("feature", "value")], new)
        for path, new in module.named_inputs().items()
    }


def statistics(module: HasNamedInputs) -> Tensor:
    """Returns the buffer with which the old weights get their old inputs."""
    return unencoded_statistics(module.numbers.input_dim, 1 / module.number_scale)


def ready_modules(root: torch.nn.Module) -> Iterator[tuple[str, HasNamedInputs]]:
    """Yields the modules with named inputs, each with the prefix of its paths."""
    for path, module in root.named_modules():
        if isinstance(module, HasNamedInputs):
            yield f"{path}." if path else "", module


def lift_state_dict(
    module: HasNamedInputs, state: MutableMapping[str, Tensor], prefix: str, *_: object
) -> None:
    """A hook before `load_state_dict`, which widens the weights of version 1."""
    own = {prefix + path: widening for path, widening in widenings(module).items()}
    is_old = all(key in state and widening.fits(state[key].shape) for key, widening in own.items())
    if own and is_old and prefix + STATISTICS not in state:
        state.update({key: widening.lift(state[key]) for key, widening in own.items()})
        state[prefix + STATISTICS] = statistics(module)
