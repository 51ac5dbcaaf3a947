"""How a program ends."""

import signal


def is_failure(error: BaseException | None) -> bool:
    return error is not None and not (isinstance(error, SystemExit) and not error.code)


def is_stop(error: BaseException) -> bool:
    """Returns whether an exception stands for SIGTERM or Ctrl-C."""
    is_terminated = isinstance(error, SystemExit) and error.code == 128 + signal.SIGTERM
    return is_terminated or isinstance(error, KeyboardInterrupt)
