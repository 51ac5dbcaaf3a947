"""Lets an export or a compiled step supply the results of the embedding modules."""

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import torch

#: Takes the place of a lookup, as `handler(forward, module, *args, **kwargs)`.
Handler = Callable[..., object]


class _Interceptable(Protocol):
    #: Unlike the handler of `intercepting`, `torch.compile` can trace this one.
    lookup_handler: Handler | None


_Module = TypeVar("_Module", bound=_Interceptable)
_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_handler: ContextVar[Handler | None] = ContextVar("handler", default=None)


def interceptable(
    forward: Callable[Concatenate[_Module, _Arguments], _Result],
) -> Callable[Concatenate[_Module, _Arguments], _Result]:
    """Marks a lookup. A module hook would miss direct calls, such as `super().forward(ids)`."""

    @torch.compiler.disable
    def look_up(module: _Module, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> object:
        if (handler := _handler.get()) is None:
            return forward(module, *args, **kwargs)
        return handler(forward, module, *args, **kwargs)

    @functools.wraps(forward)
    def dispatch(module: _Module, /, *args: _Arguments.args, **kwargs: _Arguments.kwargs) -> Any:
        if module.lookup_handler is None:
            return look_up(module, *args, **kwargs)
        return module.lookup_handler(forward, module, *args, **kwargs)

    return dispatch


def is_intercepting() -> bool:
    """Returns whether an export is running the model in this thread."""
    return _handler.get() is not None


@contextmanager
def intercepting(handler: Handler) -> Iterator[None]:
    """Gives each lookup of this thread in the block to `handler`."""
    token = _handler.set(handler)
    try:
        yield
    finally:
        _handler.reset(token)
