"""Warnings that name the program's line, however deep in the package or PyTorch they arise."""

import inspect
import traceback
import warnings

_LIBRARIES = ("downpour", "torch", "contextlib")


def warn(message: str) -> None:
    level = 1
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if frame.f_globals.get("__name__", "").partition(".")[0] not in _LIBRARIES:
            break
        level += 1
    warnings.warn(message, RuntimeWarning, stacklevel=level)
