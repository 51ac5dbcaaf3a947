"""Turns a `data` argument, which holds paths or a frame, into paths for the native module."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Protocol

from downpour import _native
from downpour._base import _check


class _Table(Protocol):
    @property
    def columns(self) -> object: ...


#: Paths, a pandas or Polars DataFrame, an Arrow table, or a dictionary of columns.
Data = _check.Path | Iterable[_check.Path] | _Table | Mapping[str, object]


#: The paths of a `Source`, and the hash and the file of its frame.
_State = tuple[tuple[str, ...], tuple[int, bytes] | None]


def is_frame(data: Data) -> bool:
    return isinstance(data, Mapping) or hasattr(type(data), "columns")


class Source:
    """Paths, or a copy of a frame, which has a path for as long as this object lives.

    Args:
        argument: The name of `data` in errors.
        columns: The columns to copy from a frame. Default: all that can be converted.
        optional: Those among them that a frame may lack.
    """

    def __init__(
        self,
        argument: str,
        data: Data,
        columns: Sequence[str] | None = None,
        optional: Collection[str | None] = (),
    ) -> None:
        self._copy: tuple[int, bytes] | None = None
        self._frame: _native.Frame | None = None
        if is_frame(data):
            # Programs that read only files need not load pyarrow.
            from downpour.data import _snapshot

            self._copy = _snapshot.take(argument, data, columns, optional)
            self._frame = _native.Frame(*self._copy)
            self.paths: tuple[str, ...] = (self._frame.name(),)
            return
        try:
            self.paths = tuple(_check.paths(argument, data))
        except TypeError as error:
            raise TypeError(f"{error}; pass paths, or one data frame or Arrow table") from None

    @property
    def is_frame(self) -> bool:
        return self._frame is not None

    def __getstate__(self) -> _State:
        return self.paths, self._copy

    def __setstate__(self, state: _State) -> None:
        self.paths, self._copy = state
        self._frame = None if self._copy is None else _native.Frame(*self._copy)
