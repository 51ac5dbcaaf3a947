"""Hides the logs and warnings of a conversion, and none of any other thread."""

import logging
import threading
import warnings
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

_LOGGERS = {"torch", "onnx", "onnx_ir", "onnxscript"}


class _Thread(threading.local):
    is_quiet = False


_thread = _Thread()


class _MatchesIfQuiet(type):
    def __subclasscheck__(cls, subclass: type) -> bool:
        return _thread.is_quiet


class _QuietWarning(Warning, metaclass=_MatchesIfQuiet):
    """Matches the warnings of a quiet thread. `catch_warnings` would affect all threads."""


def _is_exporters(logger: str) -> bool:
    return logger.partition(".")[0] in _LOGGERS


def _is_shown(record: logging.LogRecord) -> bool:
    return not (_thread.is_quiet and _is_exporters(record.name))


def _handlers() -> set[logging.Handler]:
    """Returns the handlers that the records of PyTorch and the exporter can reach."""
    handlers = {*logging.root.handlers, logging.lastResort}
    for name, logger in logging.root.manager.loggerDict.copy().items():
        if _is_exporters(name) and isinstance(logger, logging.Logger):
            handlers.update(logger.handlers)
    return {handler for handler in handlers if handler is not None}


def _show_warnings() -> None:
    # Another thread may have replaced the filters.
    with suppress(ValueError):
        warnings.filters.remove(("ignore", None, _QuietWarning, None, 0))  # type: ignore[attr-defined]


@contextmanager
def quiet() -> Iterator[None]:
    """Drops this thread's warnings, and what PyTorch and the exporter log in it."""
    with ExitStack() as undo:
        _thread.is_quiet = True
        undo.callback(setattr, _thread, "is_quiet", False)
        warnings.simplefilter("ignore", _QuietWarning)
        undo.callback(_show_warnings)
        # A logger's level holds for all threads, and its filters do not apply to its children.
        for handler in _handlers():
            handler.addFilter(_is_shown)
            undo.callback(handler.removeFilter, _is_shown)
        yield
