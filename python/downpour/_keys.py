"""Converts the IDs that users pass to 64-bit keys, held as `int64`."""

import numbers
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from downpour import _check, _native

Keys = NDArray[np.int64]

#: A tensor, an array or nested lists of integers or strings.
Ids = Any

_EXPECTED = "integers or strings"


def _encode(item: object, argument: str) -> bytes:
    if not (item is None or isinstance(item, str | bytes)):
        raise TypeError(
            f"{argument} must hold only integers or only strings, got {type(item).__name__}"
        )
    return item.encode() if isinstance(item, str) else bytes(item or b"")


def _hash(table: str, items: list[Any], argument: str) -> Keys:
    try:
        # The usual input has only strings, for which this is several times faster.
        encoded = list(map(str.encode, items))
    except TypeError:
        encoded = [_encode(item, argument) for item in items]
    keys = _native.hash(table, encoded)
    keys[keys == _native.hash(table, [b""])] = _native.PADDING
    return keys


def _is_integer(item: object) -> bool:
    return isinstance(item, numbers.Integral) and not isinstance(item, bool)


def _array(ids: Ids, argument: str) -> NDArray[Any]:
    if isinstance(ids, torch.Tensor):
        if ids.is_floating_point() or ids.is_complex() or ids.dtype == torch.bool:
            raise TypeError(f"{argument} must hold {_EXPECTED}, got dtype {ids.dtype}")
        if ids.layout != torch.strided or ids.is_nested:
            raise TypeError(f"{argument} must be a dense tensor, not a sparse or nested one")
        if ids.is_meta:
            raise ValueError(f"{argument} is on the meta device and has no values")
        return ids.cpu().numpy()
    if ids is None:
        raise TypeError(f"{argument} must hold {_EXPECTED}, got None")
    # NumPy would turn a list with large integers into floats, and a mixed one into strings.
    array = np.asarray(ids) if hasattr(ids, "__array__") else np.array(ids, dtype=object)
    if array.dtype.kind not in "iuUSOT":
        raise TypeError(f"{argument} must hold {_EXPECTED}, got dtype {array.dtype}")
    return array


def to_keys(ids: Ids, table: str, argument: str) -> Keys:
    """Returns keys in the shape of `ids`. An integer is its own key, and a string is hashed."""
    array = _array(ids, argument)
    if array.dtype.kind in "iu":
        # The native module misreads unaligned arrays, such as a field of packed records.
        return np.require(array, np.int64, "A")
    items = array.ravel().tolist()
    if not all(map(_is_integer, items)):
        return _hash(table, items, argument).reshape(array.shape)
    if not all(-(2**63) <= item < 2**64 for item in items):
        raise ValueError(f"{argument} has an integer that does not fit in 64 bits")
    unsigned = np.array([int(item) % 2**64 for item in items], dtype=np.uint64)
    return unsigned.view(np.int64).reshape(array.shape)


def hash_ids(table: str, ids: Ids) -> torch.Tensor:
    """Hashes IDs to the keys of a table, as a schema does for a column without `raw = true`.

    Use it for integer IDs of a table that `Job.loader` trains, and to hash strings once, for
    example in a `DataLoader` worker. It needs no cluster.

    Args:
        table: The table's name, which salts the hash.
        ids: Integers or strings of any shape. An integer is hashed as its decimal digits. `None`
            and the empty string become `downpour.PADDING`.

    Returns:
        An `int64` tensor with the shape of `ids`, on its device if it is a tensor.
    """
    _check.instance("table", table, str)
    array = _array(ids, "ids")
    items = [str(item) if _is_integer(item) else item for item in array.ravel().tolist()]
    keys = torch.from_numpy(_hash(table, items, "ids").reshape(array.shape))
    return keys.to(ids.device) if isinstance(ids, torch.Tensor) else keys


class KeyKinds:
    """Detects plain integer IDs in a table whose keys a schema hashes.

    Such IDs would silently read other rows than those that were trained. They are recognized by
    their size: a hash is below 2**32 once in four billion times.
    """

    def __init__(self) -> None:
        self._hashed: set[str] = set()
        self._plain: set[str] = set()

    def add_hashed(self, table: str) -> None:
        if table in self._plain:
            raise self._conflict(table, "schema")
        self._hashed.add(table)

    def check(self, table: str, keys: Keys, argument: str, padding: int | None = None) -> None:
        if table in self._plain or keys.size == 0:
            return
        first = int(keys.flat[0])
        if not (0 <= first < 2**32 or first in (padding, _native.PADDING)):
            return
        keys = keys[(keys != _native.PADDING) & (keys != padding if padding is not None else True)]
        if keys.size and keys.min() >= 0 and keys.max() < 2**32:
            if table in self._hashed:
                raise self._conflict(table, argument)
            self._plain.add(table)

    @staticmethod
    def _conflict(table: str, argument: str) -> ValueError:
        return ValueError(
            f"{argument}: the schema hashes the IDs of table {table!r}, but the table was also "
            "given plain integers, which refer to different rows; pass "
            f"downpour.hash_ids({table!r}, ids) in their place, or set `raw = true` for the column "
            "in the schema"
        )
