"""Predicts the lookups of a forward pass from its first one, so that they share its round trip.

A model with a module for each feature takes their IDs from columns of its arguments, or of the
matrix that the first IDs are a view of. Those columns are learned from earlier passes. A wrong
prediction only pulls rows that nothing uses.
"""

from collections import defaultdict
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from downpour.data._keys import Keys
from downpour.nn._batch_rows import Request

#: A tensor with more values for each sample is taken for an image or the like.
_COLUMNS_MAX = 2048
#: The most arguments that are looked at, including their members.
_ARGUMENTS_MAX = 1024
_DTYPES = (torch.int16, torch.int32, torch.int64, torch.uint8, torch.float32, torch.float64)


class _Columns(NamedTuple):
    """Where the IDs of a lookup have been."""

    table: str
    source: int
    start: int
    stop: int


class NextLookups:
    def __init__(self) -> None:
        self._arguments: object = ()
        self._has_begun = False
        self._passes = 0
        self._known: list[_Columns] = []
        #: The matrices of a pass whose lookups are being learned.
        self._learning: list[Keys | None] = []

    def begin_pass(self, arguments: object = ()) -> None:
        """Makes the next lookup the first of a pass, whose model is called with `arguments`."""
        self._arguments = arguments
        self._has_begun = False
        self._learning = []

    def after(self, request: Request, ids: object) -> list[Request]:
        """Notes a lookup of `ids`, and returns what its pass will probably read, by table.

        The result is empty unless this is the first lookup, and later ones are known.
        """
        if self._has_begun:
            if self._learning and (own := _matrix(ids)) is not None:
                self._learn(request.tables[0], own)
            return []
        self._has_begun = True
        self._passes += 1
        # A search reads all arguments, so it is repeated ever more rarely.
        learns = self._passes.bit_count() == 1
        if not (learns or self._known):
            return []
        sources = [_rows_around(ids), *_members(self._arguments)]
        wanted = range(len(sources)) if learns else {own.source for own in self._known}
        matrices = [_matrix(own) if at in wanted else None for at, own in enumerate(sources)]
        keys: dict[str, list[Keys]] = defaultdict(list)
        for table, source, start, stop in self._known:
            if source < len(matrices) and (matrix := matrices[source]) is not None:
                keys[table].append(matrix[:, start:stop].ravel())
        if learns:
            self._known = []
            self._learning = matrices
        for table, own_keys in request.by_table() if keys else ():
            keys[table].append(own_keys)
        return [Request.of(table, np.concatenate(parts)) for table, parts in keys.items()]

    def _learn(self, table: str, ids: Keys) -> None:
        width = ids.shape[1]
        for source, matrix in enumerate(self._learning):
            if matrix is None or len(matrix) != len(ids) or matrix.shape[1] < width:
                continue
            sums = np.lib.stride_tricks.sliding_window_view(matrix.sum(0), width)
            start = int((sums == ids.sum(0)).all(1).argmax())
            if np.array_equal(matrix[:, start : start + width], ids):
                self._known.append(_Columns(table, source, start, start + width))
                return


def _members(arguments: object) -> list[object]:
    found = [arguments]
    for value in found:
        if isinstance(value, dict | list | tuple) and len(found) + len(value) <= _ARGUMENTS_MAX:
            found.extend(value.values() if isinstance(value, dict) else value)
    return found


def _is_plain(value: object) -> bool:
    return (
        type(value) is Tensor
        and value.dtype in _DTYPES
        and value.layout == torch.strided
        and not (value.requires_grad or value.is_nested or value.is_meta)
        and value.ndim > 0
        and 0 < value.numel() <= len(value) * _COLUMNS_MAX
    )


def _matrix(value: object) -> Keys | None:
    """Returns a copy of a tensor that may hold IDs, with one row for each sample."""
    if not (isinstance(value, Tensor) and _is_plain(value)):
        return None
    try:
        # `Tensor.numpy` would forbid the program to resize its tensor.
        array = np.from_dlpack(value.cpu())
    except (BufferError, RuntimeError):
        # The tensors of torch.func have no memory of their own.
        return None
    with np.errstate(invalid="ignore"):
        return array.astype(np.int64).reshape(len(value), -1)


def _rows_around(ids: object) -> Tensor | None:
    """Returns the whole rows of the matrix that `ids` are some columns of, if they are."""
    if not (isinstance(ids, Tensor) and _is_plain(ids)):
        return None
    width = ids.stride(0)
    if width <= ids.numel() // len(ids):
        return None
    start = int(ids.storage_offset()) // width * width
    if (start + len(ids) * width) * ids.element_size() > ids.untyped_storage().nbytes():
        return None
    return ids.as_strided((len(ids), width), (width, 1), start)
