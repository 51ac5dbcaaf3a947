"""Keeps a program from combining gradients of a table that belong to different rows.

A table's `grad` has one row for each distinct ID of the backward passes since `zero_grad`. Two such
tensors may have the same shape and stand for other IDs. So the tensor that a program reads, and
whatever it computes from that, remembers its rows. A NumPy array or a list cannot, so a program
that has made one may no longer mix other values of a gradient's shape into that table's gradients.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple, SupportsIndex

import numpy as np
from torch import Tensor

from downpour._base import _torch_private
from downpour.data._keys import Keys
from downpour.errors import UsageError

ADVICE = "To combine tasks, add up their weighted losses and call backward() once"

_CONCATENATIONS = ("cat", "concat", "concatenate")
_EXPORTS = ("numpy", "__array__", "tolist")
_WRITES = ("__setitem__", "__set__", "__iadd__", "__isub__", "__imul__", "__itruediv__")


@dataclass
class Exports:
    """Whether the program has turned a table's gradient into values that do not know their rows."""

    has_any: bool = False


class Rows(NamedTuple):
    """The `[n]` keys and `[n, dim]` values of the rows that a gradient belongs to."""

    keys: Keys
    values: Tensor
    exports: Exports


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
            if _torch_private.is_unscaling(func):
                return _unscale(func, args)
            if "foreach" in name:
                return _apply_to_lists(func, args, kwargs)
            operands = list(tensors_in([*args, *kwargs.values()]))
            if name in _CONCATENATIONS and _conflict(operands):
                # A program may collect the gradients of many steps, as for a histogram.
                return func(*args, **kwargs)
            origins = _common_origins(operands)
            if name == "__array_wrap__":
                # NumPy has computed these values, perhaps from gradients of other rows.
                return func(*args, **kwargs)
            if name in _EXPORTS:
                return _export(operands[0], func(*args, **kwargs))
            is_in_place = name.endswith("_") and name != "copy_"
            if (table := _mixed_with_exports(operands)) is not None:
                is_write = name in _WRITES or (name.endswith("_") and not name.endswith("__"))
                if isinstance(kwargs.get("out", args[0] if is_write else None), RowGradient):
                    raise _unknown_rows(table)
                # The result belongs to no rows, so it cannot be assigned to a `grad`.
                return func(*args, **kwargs)
            try:
                result = func(*args, **kwargs)
            except RuntimeError as error:
                if _lacks_rows(operands):
                    raise _different_rows(min(origins)) from error
                raise
            for tensor in tensors_in([result]):
                is_new = all(tensor is not operand for operand in operands)
                if tensor.dim() > 0 and (is_new or (is_in_place and tensor is operands[0])):
                    mark(tensor, origins)
            return result

    def __deepcopy__(self, memo: object) -> Tensor:
        return self.detach().clone()

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        _note_export(self)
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


def tensors_in(values: Sequence[object]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from tensors_in(value)


def _note_export(gradient: Tensor) -> None:
    if isinstance(gradient, RowGradient):
        for rows in gradient.origins.values():
            rows.exports.has_any = True


def _export(gradient: Tensor, values: object) -> object:
    """Returns a gradient's `values`. An array shares its memory, so it must not be written."""
    _note_export(gradient)
    if isinstance(values, np.ndarray) and not values.flags.owndata:
        values.flags.writeable = False
    return values


def _mixed_with_exports(operands: Sequence[Tensor]) -> str | None:
    """Returns a table whose gradient meets values that may come from another of its gradients."""
    plain = [operand for operand in operands if not isinstance(operand, RowGradient)]
    for operand in operands:
        if not isinstance(operand, RowGradient):
            continue
        for table, rows in operand.origins.items():
            if rows.exports.has_any and any(_may_be_gradient(other, rows) for other in plain):
                return table
    return None


def _may_be_gradient(tensor: Tensor, rows: Rows) -> bool:
    """Returns whether a tensor is large enough for that, and neither zero nor the rows' values."""
    is_large = tensor.dim() > 0 and tensor.numel() >= rows.values.numel()
    return is_large and tensor.data_ptr() != rows.values.data_ptr() and bool(tensor.any())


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
    positions = [list(tensors_in(operands)) for operands in zip(*lists, strict=False)]
    for table in filter(None, map(_mixed_with_exports, positions)):
        raise _unknown_rows(table)
    origins = [_common_origins(operands) for operands in positions]
    results = func(*args, **kwargs)
    for result, own in zip(tensors_in([results]), origins, strict=False):
        if own and result.dim() > 0:
            mark(result, own)
    return results


def _unscale(func: Callable[..., object], args: Sequence[object]) -> object:
    """Unscales the rows by themselves, because FSDP's gradients cannot be in a list with them."""
    gradients = list(tensors_in(args[:1]))
    rows = [gradient for gradient in gradients if isinstance(gradient, RowGradient)]
    if others := [gradient for gradient in gradients if not isinstance(gradient, RowGradient)]:
        func(others, *args[1:])
    return func(rows, *args[1:])


def _unknown_rows(table: str) -> UsageError:
    return UsageError(
        f"the grad of table {table!r} cannot take values whose rows are unknown, because the "
        "program has copied one of its gradients to NumPy, a list or a file; a table's grad has "
        f"only the IDs of the backward passes since zero_grad(). Compute with tensors. {ADVICE}"
    )


def _different_rows(table: str) -> UsageError:
    return UsageError(
        f"two gradients of table {table!r} cannot be combined, because they belong to different "
        "rows: a table's grad has only the IDs of the backward passes since zero_grad(). "
        f"{ADVICE}, or let every task use the same lookups"
    )
