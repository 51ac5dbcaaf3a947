"""Keeps a program from combining gradients of a table that belong to different rows.

A table's `grad` has one row for each distinct ID of the backward passes since `zero_grad`. Two such
tensors may have the same shape and stand for other IDs. So the tensor that a program reads, and
whatever it computes from that, remembers its rows.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple, SupportsIndex

import numpy as np
from torch import Tensor

from downpour._base import _torch_private
from downpour.data._keys import Keys
from downpour.errors import UsageError

ADVICE = "To combine tasks, add up their weighted losses and call backward() once"

_CONCATENATIONS = ("cat", "concat", "concatenate")


class Rows(NamedTuple):
    """The `[n]` keys and `[n, dim]` values of the rows that a gradient belongs to."""

    keys: Keys
    values: Tensor


class RowGradient(Tensor):
    """A table's gradient, or a tensor that was computed from such gradients."""

    #: The rows by the name of their table.
    origins: Mapping[str, Rows]

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        name = getattr(func, "__name__", "")
        with _torch_private.ignoring_subclasses():
            if "foreach" in name:
                return _apply_to_lists(func, args, kwargs)
            operands = list(_tensors([*args, *kwargs.values()]))
            if name in _CONCATENATIONS and _conflict(operands):
                # A program may collect the gradients of many steps, as for a histogram.
                return func(*args, **kwargs)
            origins = _common_origins(operands)
            try:
                result = func(*args, **kwargs)
            except RuntimeError as error:
                if _lacks_rows(operands):
                    raise _different_rows(min(origins)) from error
                raise
            is_in_place = name.endswith("_") and name != "copy_"
            for tensor in _tensors([result]):
                is_new = all(tensor is not operand for operand in operands)
                if tensor.dim() > 0 and (is_new or (is_in_place and tensor is operands[0])):
                    mark(tensor, origins)
            return result

    def __deepcopy__(self, memo: object) -> Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return unmarked(self).__reduce_ex__(protocol)  # type: ignore[no-any-return]


_torch_private.allow_in_foreach(RowGradient)


def mark(tensor: Tensor, origins: Mapping[str, Rows]) -> None:
    """Makes a tensor a `RowGradient`. An alias would not see an assignment to its `data`."""
    if type(tensor) is Tensor:
        tensor.__class__ = RowGradient
    if isinstance(tensor, RowGradient):
        tensor.origins = origins


def unmarked(tensor: Tensor) -> Tensor:
    if not isinstance(tensor, RowGradient):
        return tensor
    with _torch_private.ignoring_subclasses():
        return tensor.detach()


def _tensors(values: Sequence[object]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _tensors(value)


def _conflict(operands: Sequence[Tensor]) -> str | None:
    """Returns a table for which the operands have different rows."""
    seen: dict[str, Keys] = {}
    for operand in operands:
        if isinstance(operand, RowGradient):
            for table, rows in operand.origins.items():
                keys = seen.setdefault(table, rows.keys)
                if keys is not rows.keys and not np.array_equal(keys, rows.keys):
                    return table
    return None


def _common_origins(operands: Sequence[Tensor]) -> dict[str, Rows]:
    if (table := _conflict(operands)) is not None:
        raise _different_rows(table)
    marked = (operand for operand in operands if isinstance(operand, RowGradient))
    return {table: rows for operand in marked for table, rows in operand.origins.items()}


def _lacks_rows(operands: Sequence[Tensor]) -> bool:
    """Returns whether the operands look as if one task had not used a table of another."""
    shaped = [operand for operand in operands if operand.dim() > 0]
    tables = {frozenset(getattr(operand, "origins", ())) for operand in shaped}
    return len(tables) > 1 and len({operand.numel() for operand in shaped}) > 1


def _apply_to_lists(
    func: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]
) -> object:
    """Calls a function such as those of clipping, which treats each position by itself."""
    lists = [value for value in args if isinstance(value, list | tuple)]
    origins = [_common_origins(list(_tensors(operands))) for operands in zip(*lists, strict=False)]
    results = func(*args, **kwargs)
    for result, own in zip(_tensors([results]), origins, strict=False):
        if own and result.dim() > 0:
            mark(result, own)
    return results


def _different_rows(table: str) -> UsageError:
    return UsageError(
        f"two gradients of table {table!r} cannot be combined, because they belong to different "
        "rows: a table's grad has only the IDs of the backward passes since zero_grad(). "
        f"{ADVICE}, or let every task use the same lookups"
    )
