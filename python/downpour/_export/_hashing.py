"""Decides whether the IDs of an example are raw keys, or values that the export must hash."""

from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from downpour.data import _keys
from downpour.errors import UsageError

#: The argument `hashed` of `Job.export`.
Hashed = Mapping[str, str | None]

#: One hash in eight million is this close to 0.
_SMALL = 2**40
#: Among this many hashes, one is almost certainly negative as an `int64`.
_DISTINCT_FOR_SIGN = 16


def salt_of(
    column: str, keys: NDArray[np.int64], tables: Collection[str], hashed: Hashed
) -> str | None:
    """Returns the table for which `hash_ids` has made a column's `keys`, or `None` if they are raw.

    `keys` has no padding, and `tables` are those in which the model looks them up.
    """
    if column in hashed:
        return hashed[column]
    known = [table for table in tables if table in _keys.HASHED_TABLES]
    distinct = _keys.distinct(keys)
    is_large = (distinct >= _SMALL) | (distinct < -_SMALL)
    is_few = bool(known) and len(distinct) < _DISTINCT_FOR_SIGN
    if 2 * is_large.sum() <= len(distinct) or not (is_few or (distinct[is_large] < 0).any()):
        return None
    if len(known) == 1:
        return known[0]
    table = next(iter(known or tables), "TABLE")
    raise UsageError(
        f"the integers of column {column!r} look like hashes, so the export cannot tell what "
        f"requests will have. If they are from hash_ids({table!r}, ids) and requests have the IDs, "
        f"pass hashed={{{column!r}: {table!r}}}. If requests have these very integers, pass "
        f"hashed={{{column!r}: None}}. If they are from a Dataset, pass its Batch as `example`"
    )
