"""Converts the IDs that users pass to 64-bit keys, held as `int64`."""

import datetime
import decimal
import numbers
import uuid
from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import Any, TypeGuard, TypeVar, cast

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray

from downpour import _native
from downpour._base import _check, _torch_private

Keys = NDArray[np.int64]
_Integer = TypeVar("_Integer", bound=np.integer[Any])

#: A tensor, an array or nested lists of integers or strings.
Ids = ArrayLike | Sequence[object]

_EXPECTED = "integers or strings"
_ROUNDED_PADDING = int(float(_native.PADDING))
#: The most integers of a call that are looked up both as keys and as IDs.
_PROBED_MAX = 256

#: The tables for which this process has called `hash_ids`. An export must hash their IDs too.
HASHED_TABLES: set[str] = set()
#: The attribute in which a result of `hash_ids` has its table. A subclass would slow every
#: operation on the keys, and would pass the mark on to their sums.
_MARK = "downpour_table"


def _encode(item: object, argument: str) -> bytes:
    if not (item is None or isinstance(item, str | bytes)):
        raise TypeError(
            f"{argument} must hold only integers or only strings, got {type(item).__name__}"
        )
    return item.encode() if isinstance(item, str) else bytes(item or b"")


def _encode_all(items: list[Any], argument: str) -> list[bytes]:
    try:
        # The usual input has only strings, for which this is several times faster.
        return list(map(str.encode, items))
    except TypeError:
        return [_encode(item, argument) for item in items]


def _hash(table: str, items: list[Any], argument: str) -> Keys:
    try:
        return _native.hash(table, _encode_all(items, argument))
    except ValueError as error:
        raise ValueError(f"{argument}: {error}") from None


def _as_text(item: object) -> str | bytes | None:
    """Returns a typed value as a CSV file has it, which the native module makes canonical."""
    if item is None or isinstance(item, str | bytes):
        return item
    if type(item).__name__ in ("NAType", "NaTType"):
        return None
    if isinstance(item, np.datetime64):
        return None if np.isnat(item) else str(item + np.timedelta64(0, "s"))
    if isinstance(item, datetime.datetime) and item.utcoffset():
        return item.astimezone(datetime.timezone.utc).isoformat()
    if isinstance(item, datetime.date | datetime.time):
        return item.isoformat()
    if isinstance(item, bool | np.bool_ | uuid.UUID) or _is_integer(item):
        return str(item)
    if not isinstance(item, float | np.floating | decimal.Decimal):
        raise TypeError(f"ids has a value of type {type(item).__name__}, which cannot be a key")
    if np.isnan(float(item)):
        return None
    if np.isinf(float(item)) or item != int(item):
        raise ValueError(f"ids has {item}, which is not an integer and cannot be a key")
    if not isinstance(item, decimal.Decimal) and abs(int(item)) >= 2 << np.finfo(type(item)).nmant:
        raise ValueError(f"ids has the float {item}, which may have lost digits; pass integers")
    return str(int(item))


def _is_integer(item: object) -> bool:
    return isinstance(item, numbers.Integral) and not isinstance(item, bool)


def _array(ids: Ids, argument: str, kinds: str = "iuUSOT") -> NDArray[np.generic]:
    if isinstance(ids, torch.Tensor):
        is_refused = ids.dtype == torch.bool and "b" not in kinds
        if ids.is_floating_point() or ids.is_complex() or is_refused:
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
    if array.dtype.kind not in kinds:
        raise TypeError(f"{argument} must hold {_EXPECTED}, got dtype {array.dtype}")
    return array


def to_keys(ids: Ids, table: str, argument: str) -> Keys:
    """Returns keys in the shape of `ids`. An integer is its own key, and a string is hashed."""
    array = _array(ids, argument)
    if array.dtype == np.int64 and array.flags.aligned:
        return cast(Keys, array)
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


def integer_keys(ids: Ids, argument: str) -> Keys | None:
    """Returns the flat keys of IDs that are integers, or `None` if they are strings."""
    array = _array(ids, argument)
    if array.dtype.kind in "iu":
        return to_keys(array, "", argument).ravel()
    # Bags of different lengths are an array of lists.
    rows = array.ravel().tolist()
    items = [item for row in rows for item in (row if isinstance(row, list | tuple) else [row])]
    return to_keys(items, "", argument) if items and all(map(_is_integer, items)) else None


def is_transposed(keys: Keys) -> bool:
    """Returns True for a matrix such as `Batch.ids()`, which is stored column by column."""
    return keys.ndim == 2 and keys.flags.f_contiguous


def flatten(keys: Keys) -> Keys:
    """Returns the keys in the order in which a batch's rows expect them."""
    return (keys.T if is_transposed(keys) else keys).ravel()


def hash_ids(table: str, ids: Ids, *, encoding: int | None = None) -> torch.Tensor:
    """Hashes IDs to the keys of a table, as a schema does for a column without `raw = true`.

    Use it for integer IDs of a table that `Job.loader` trains, and to hash strings once, for
    example in a `DataLoader` worker. It needs no cluster.

    Args:
        table: The table's name, which salts the hash.
        ids: Values of any shape: integers, strings, booleans, UUIDs, dates, times, or whole floats
            and decimals. `None`, NaN and the empty string become `downpour.PADDING`.
        encoding: The version of the rules (docs/reference/schema.md). If given, it must be 2.

    Returns:
        An `int64` tensor with the shape of `ids`, on its device if it is a tensor. It and its
        slices are marked as keys, so the methods of a `Table` need not be told what they are.
    """
    _check.instance("table", table, str)
    if encoding not in (None, _native.ENCODING):
        raise ValueError(
            f"encoding {encoding!r} is not supported: this version of Downpour reads only encoding "
            f"{_native.ENCODING}; omit `encoding`"
        )
    array = id_array(ids)
    flat = _hash_integers(table, array) if _is_int64(array) else _hash(table, _texts(array), "ids")
    keys = torch.from_numpy(flat.reshape(array.shape))
    HASHED_TABLES.add(table)
    keys = keys.to(ids.device) if isinstance(ids, torch.Tensor) else keys
    setattr(keys, _MARK, table)
    return keys


def hashed_for(ids: Ids) -> str | None:
    """Returns the table for which `hash_ids` has made this tensor, or the base of this view."""
    if not isinstance(ids, torch.Tensor) or ids.dtype != torch.int64:
        return None
    return getattr(_torch_private.viewed(ids), _MARK, None)


def id_array(ids: Ids) -> NDArray[np.generic]:
    """Returns values of any type that a schema reads as IDs."""
    return _array(ids, "ids", "iuUSOTbfM")


def _texts(array: NDArray[np.generic]) -> list[str | bytes | None]:
    # `tolist` would lose the size of a float and the unit of a time.
    values = array.ravel() if array.dtype.kind in "fM" else array.ravel().tolist()
    return list(map(str if array.dtype.kind in "iu" else _as_text, values))


def _hash_integers(salt: str, array: NDArray[np.generic]) -> Keys:
    return _native.hash_integers(salt, to_keys(array, salt, "ids").ravel())


def _is_int64(array: NDArray[np.generic]) -> bool:
    return array.dtype.kind in "iu" and np.can_cast(array.dtype, np.int64)


def keys_by_rule(rule: _native.KeyRule, array: NDArray[np.generic]) -> Keys:
    """Returns the keys that training gives the IDs of an `id_array`, in its shape."""
    texts = None if _is_int64(array) and array.size else _encode_all(_texts(array), "ids")
    try:
        if texts is not None:
            return rule.keys(texts).reshape(array.shape)
        if (salt := rule.salt()) is None:
            return to_keys(array, "", "ids")
        return _hash_integers(salt, array).reshape(array.shape)
    except ValueError as error:
        raise ValueError(f"ids: {error}") from None


def distinct(values: NDArray[_Integer]) -> NDArray[_Integer]:
    """Like `np.unique`, whose hash table takes a hundred times as long for a million keys."""
    ascending = np.sort(values, axis=None)
    is_first = np.ones(len(ascending), dtype=np.bool_)
    is_first[1:] = ascending[1:] != ascending[:-1]
    return ascending[is_first]


def checked_rows(keys: Keys, rows: ArrayLike, dim: int, argument: str) -> NDArray[np.float32]:
    """Returns `rows` as an array that has one finite row for each of the distinct `keys`."""
    if isinstance(rows, torch.Tensor):
        rows = rows.detach().to("cpu", torch.float32)
    try:
        array = np.require(rows, np.float32, ["A", "E"])
    except (TypeError, ValueError):
        raise TypeError(f"{argument} must be a tensor or an array of numbers") from None
    if keys.ndim != 1:
        raise ValueError(f"ids must have one dimension, got shape {list(keys.shape)}")
    if array.shape != (len(keys), dim):
        raise ValueError(f"{argument} must have shape {[len(keys), dim]}, got {[*array.shape]}")
    if not np.isfinite(array).all():
        raise ValueError(f"{argument} has a value that is not finite")
    if len(distinct(keys)) < len(keys) or (keys == _native.PADDING).any():
        raise ValueError("ids has a repeated or missing value")
    return array


def refuse_rounded_padding(keys: Keys, argument: str) -> None:
    """Fails for padding that has been a float. It would have a row, and pass a model's masks."""
    if _ROUNDED_PADDING in keys:
        raise ValueError(
            f"{argument} has downpour.PADDING rounded to a float, as F.pad and pad_sequence do "
            "with their value; pad with torch.full and torch.cat, or with masked_fill"
        )


class KeyKinds:
    """Detects plain integer IDs in a table whose keys a schema hashes.

    Such IDs would silently read other rows than those that were trained. They are recognized by
    their size: a hash is below 2**32 once in four billion times.
    """

    def __init__(self) -> None:
        self._hashed: set[str] = set()
        self._plain: set[str] = set()

    def is_hashed(self, table: str) -> bool:
        return table in self._hashed

    def add_hashed(self, table: str) -> None:
        if table in self._plain:
            raise self._conflict(table, "schema")
        self._hashed.add(table)

    def check_all(
        self,
        tables: Sequence[str],
        keys: Keys,
        counts: Sequence[int],
        padding: int | None,
        argument: str,
    ) -> None:
        """Like `check`, for the keys of several tables in turn."""
        if keys.size == 0 or self._plain.issuperset(tables):
            return
        starts = list(accumulate(counts, initial=0))
        for at, first in enumerate(keys.take(starts[:-1], mode="clip").tolist()):
            is_suspect = 0 <= first < 2**32 or first in (padding, _native.PADDING)
            if is_suspect and tables[at] not in self._plain:
                self.check(tables[at], keys[starts[at] : starts[at + 1]], argument, padding)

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

    def check_stored(self, table: str, keys: Keys, missing: Callable[[str, Keys], Keys]) -> None:
        """Detects IDs that are as large as hashes: they have no row, but their hashes do.

        Args:
            missing: Returns those of the distinct keys that have no row in a table.
        """
        if not self.is_hashed(table):
            return
        probed = np.unique(keys[:: len(keys) // _PROBED_MAX + 1])
        if len(absent := missing(table, probed[probed != _native.PADDING])):
            texts = map(str, {*absent.tolist(), *absent.view(np.uint64).tolist()})
            hashes = np.unique(_hash(table, list(texts), "ids"))
            if len(missing(table, hashes)) < len(hashes):
                raise self._conflict(table, "ids")

    @staticmethod
    def _conflict(table: str, argument: str) -> ValueError:
        return ValueError(
            f"{argument}: the schema hashes the IDs of table {table!r}, but the table was also "
            "given plain integers, which refer to different rows; pass "
            f"downpour.hash_ids({table!r}, ids) in their place, or set `raw = true` for the column "
            "in the schema"
        )


def is_nested(ids: object) -> TypeGuard[Sequence[Sequence[object]]]:
    """Returns True for a list of lists, whose lengths may differ."""
    return isinstance(ids, list | tuple) and all(isinstance(bag, list | tuple) for bag in ids)
