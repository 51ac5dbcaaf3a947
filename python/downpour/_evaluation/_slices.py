"""The arguments that divide an evaluation into slices (docs/reference/evaluation.md#slices)."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from downpour import _native
from downpour._base import _check
from downpour.data._schema import Schema

Names = str | Sequence[str] | None


class Slicing(NamedTuple):
    """The arguments `slices` and `unseen` of `Job.evaluate`."""

    columns: tuple[str, ...]
    features: tuple[str, ...]

    @staticmethod
    def checked(slices: Names, unseen: Names) -> "Slicing | None":
        slicing = Slicing(_names("slices", slices), _names("unseen", unseen))
        return slicing if slicing.columns or slicing.features else None

    def extend(self, schema: Schema) -> Schema:
        """Returns a schema whose batches also have the values of the columns."""
        return Schema(_native.Slicer.extend(schema.native, self.columns))

    def slicer(self, schema: Schema) -> _native.Slicer:
        return _native.Slicer(schema.native, self.columns, self.features)


def _names(argument: str, given: Names) -> tuple[str, ...]:
    names = () if given is None else given if isinstance(given, list | tuple) else [given]
    expected = "a name or a list of names"
    return tuple(dict.fromkeys(_check.instance(argument, name, str, expected) for name in names))


def rows_by_code(codes: NDArray[np.int16]) -> dict[int, NDArray[np.int64]]:
    """Returns the positions of each code that occurs."""
    # NumPy sorts 16-bit integers in linear time.
    order = codes.argsort(kind="stable")
    parts = np.split(order, np.bincount(codes).cumsum())
    return {code: rows for code, rows in enumerate(parts) if len(rows)}
