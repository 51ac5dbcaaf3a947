"""Tells a loop that an error has ended from one that the program has left on purpose.

Python gives a generator the same `GeneratorExit` for both.
"""

import gc
import inspect
import sys
import traceback
from types import TracebackType


def _current_errors() -> list[BaseException]:
    """Returns the error that is being handled, and the last one that a notebook has shown."""
    handled = sys.exc_info()[1]
    while isinstance(handled, GeneratorExit):
        handled = handled.__context__
    return [error for error in (handled, getattr(sys, "last_value", None)) if error is not None]


class FailureWatch:
    """Notices the errors of a program from now on."""

    def __init__(self) -> None:
        # An error itself would keep the tensors of its frames alive.
        self._earlier = set(map(id, _current_errors()))

    def has_new_error(self) -> bool:
        return not self._earlier.issuperset(map(id, _current_errors()))

    def is_closed_by_error(self) -> bool:
        """Returns whether the generator that calls this is being closed because of an error."""
        if self.has_new_error():
            return True
        frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()))
        own = (
            frame
            for frame in frames
            if not frame.f_code.co_flags & inspect.CO_GENERATOR
            and not frame.f_globals.get("__name__", "").startswith(("downpour.", "contextlib"))
        )
        # A `for` drops its iterator before any handler runs. Only the traceback exists by then.
        loop = next(own, None)
        referrers = () if loop is None else gc.get_referrers(loop)
        return any(type(referrer) is TracebackType for referrer in referrers)
