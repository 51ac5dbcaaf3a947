"""Named inputs: which columns of a weight belong to which feature or number."""

from collections import defaultdict, deque
from collections.abc import Sequence
from typing import Literal, NamedTuple

import torch
from torch import Tensor


class Input(NamedTuple):
    """Consecutive columns in the last dimension of a weight."""

    #: A number has a `value`, a `flag` that says whether it is missing, and perhaps `pieces`.
    kind: Literal["feature", "value", "flag", "pieces"]
    #: The feature or the number.
    name: str
    width: int


def total_width(inputs: Sequence[Input]) -> int:
    return sum(own.width for own in inputs)


def source_columns(old: Sequence[Input], new: Sequence[Input]) -> Tensor:
    """Returns, for each column of `new`, the column of `old` with the same meaning, or else -1.

    An input that occurs several times, as the elements of a list do, is matched in order.
    """
    starts: defaultdict[Input, deque[int]] = defaultdict(deque)
    start = 0
    for own in old:
        starts[own].append(start)
        start += own.width
    columns: list[int] = []
    for own in new:
        if starts[own]:
            start = starts[own].popleft()
            columns += range(start, start + own.width)
        else:
            columns += [-1] * own.width
    return torch.tensor(columns, dtype=torch.int64, device="cpu")


def take_columns(values: Tensor, columns: Tensor, default: float = 0) -> Tensor:
    """Selects the `source_columns` of the last dimension. A column without one gets `default`."""
    columns = columns.to(values.device)
    return values[..., columns].where(columns >= 0, default)
