"""Lets an export supply the results of the embedding modules, in its own thread only."""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, ParamSpec, TypeVar

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_handler: ContextVar[Callable[..., object] | None] = ContextVar("handler", default=None)


def interceptable(forward: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Marks a lookup. A module hook would miss direct calls, such as `super().forward(ids)`."""

    @functools.wraps(forward)
    def dispatch(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> Any:
        if (handler := _handler.get()) is None:
            return forward(*args, **kwargs)
        return handler(forward, *args, **kwargs)

    return dispatch


def is_intercepting() -> bool:
    """Returns whether an export is running the model in this thread."""
    return _handler.get() is not None


@contextmanager
def intercepting(handler: Callable[..., object]) -> Iterator[None]:
    """Turns each lookup in the block into `handler(forward, module, *args, **kwargs)`."""
    token = _handler.set(handler)
    try:
        yield
    finally:
        _handler.reset(token)
