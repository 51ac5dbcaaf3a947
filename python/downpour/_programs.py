"""Runs psctl, the parameter server and the coordinator, which are part of the native module."""

import os
import signal
import sys
from typing import NoReturn

from downpour import _native

# The child must load this very copy of the package, wherever it is installed.
_START = "import sys; sys.path[0] = sys.argv.pop(1); from downpour._programs import main; main()"
_PARENT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))

#: The command that runs the program named by its next argument.
LAUNCHER = [sys.executable, "-S", "-c", _START, _PARENT]


def _run(name: str, args: list[str]) -> NoReturn:
    # Python's handler would only set a flag that native code never reads.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # The program's threads may still be running, so the interpreter must not shut down under them.
    os._exit(_native.run_program(LAUNCHER, [name, *args]))


def main() -> NoReturn:
    _run(sys.argv[1], sys.argv[2:])


def psctl() -> NoReturn:
    _run("psctl", sys.argv[1:])


def server() -> NoReturn:
    _run("downpour-ps", sys.argv[1:])


def coordinator() -> NoReturn:
    _run("downpour-coordinator", sys.argv[1:])
