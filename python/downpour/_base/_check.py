"""Checks of arguments. Every error names the argument."""

import math
import numbers
import os
from collections.abc import Iterable, Sequence
from typing import SupportsFloat, TypeVar

from downpour import _native
from downpour.errors import UsageError

T = TypeVar("T")

Path = str | os.PathLike[str]


def instance(name: str, value: object, kind: type[T], expected: str | None = None) -> T:
    if not isinstance(value, kind):
        expected = expected or f"a {kind.__name__}"
        raise TypeError(f"{name} must be {expected}, got {type(value).__name__}")
    return value


def integer(name: str, value: object, low: int = 0, high: int = 2**31 - 1) -> int:
    if isinstance(value, bool) or not isinstance(value, numbers.Integral):
        raise TypeError(f"{name} must be an integer, got {type(value).__name__}")
    if not low <= int(value) <= high:
        raise ValueError(f"{name} must be between {low} and {high}, got {value}")
    return int(value)


def number(
    name: str, value: SupportsFloat | str, low: float = -math.inf, high: float = math.inf
) -> float:
    """Accepts a finite number, or a tensor or array that has one element."""
    try:
        if isinstance(value, str | bytes | bool):
            raise TypeError
        result = float(value)
    except (TypeError, ValueError, RuntimeError):
        raise TypeError(f"{name} must be a number, got {type(value).__name__}") from None
    if not math.isfinite(result):
        raise ValueError(f"{name} must be finite, got {result}")
    if not low <= result <= high:
        bound = f"at least {low}" if result < low else f"at most {high}"
        raise ValueError(f"{name} must be {bound}, got {result}")
    return result


def choice(name: str, value: object, options: tuple[str, ...]) -> str:
    if not isinstance(value, str) or value not in options:
        raise ValueError(f"{name} must be one of {', '.join(map(repr, options))}, got {value!r}")
    return value


def path(name: str, value: object) -> str:
    if not isinstance(value, str | os.PathLike):
        raise TypeError(f"{name} must be a path, got {type(value).__name__}")
    return os.fspath(value)


def paths(name: str, value: object) -> list[str]:
    several = isinstance(value, Iterable) and not isinstance(value, str)
    found = [path(name, one) for one in value] if several else [path(name, value)]  # type: ignore[attr-defined]
    if not found:
        raise ValueError(f"{name} must name at least one file, directory or glob pattern")
    # `pathlib.Path` collapses the two slashes of a URI.
    return [_native.restore_slashes(one) for one in found]


def source(name: str, value: object) -> str:
    """Returns the name of a job, a checkpoint or an export, which the engine tells apart."""
    return _native.restore_slashes(os.path.expanduser(path(name, value)))


def address(name: str, value: object) -> str | None:
    """Returns coordinators separated by commas. The default is `DOWNPOUR_COORDINATORS`."""
    if value is None:
        return os.environ.get("DOWNPOUR_COORDINATORS") or None
    several = value if isinstance(value, list | tuple) else [value]
    if not (joined := ",".join(instance(name, one, str) for one in several)):
        raise ValueError(f"{name} must name at least one coordinator as host:port")
    return joined


def location(name: str, value: object) -> _native.Location:
    """Parses a directory or a bucket's URI."""
    text = os.path.expanduser(path(name, value))
    try:
        return _native.Location(text)
    except ValueError as error:
        raise UsageError(f"{name}: {error}") from None


def optional_integer(name: str, value: object, low: int = 0, high: int = 2**31) -> int | None:
    return None if value is None else integer(name, value, low, high)


def optional_size(name: str, value: object) -> str | None:
    """Returns a number of bytes, or a size such as "2GiB", as text for the native module."""
    if value is None or isinstance(value, str):
        return value
    return str(integer(name, value, 1, 2**63 - 1))


def optional_fraction(name: str, value: float | None) -> float | None:
    return None if value is None else number(name, value, 0, 1)


def norm_type(value: object) -> int:
    """Returns the p of a p-norm that the servers can apply to rows."""
    if isinstance(value, bool) or value not in (1, 2):
        raise ValueError(f"norm_type must be 1 or 2, got {value!r}")
    return 1 if value == 1 else 2


def cutoffs(k: object) -> list[int]:
    """Returns the argument `k` of an evaluation as a list."""
    return [integer("k", cutoff, 1) for cutoff in (k if isinstance(k, Sequence) else [k])]
