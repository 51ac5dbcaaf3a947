"""Runs psctl and the servers, which are part of the native module."""

import glob
import importlib.util
import os
import signal
import sys
from typing import NoReturn

from downpour import _native
from downpour._base import _malloc

# The child must load this very copy of the package, wherever it is installed.
_START = "import sys; sys.path[0] = sys.argv.pop(1); from downpour._programs import main; main()"
_PARENT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))


def _locate_library(variable: str, module: str, pattern: str) -> None:
    """Points the native module at a library that comes with a package, without importing it.

    Child processes inherit the setting. They start without site packages and could not search.
    """
    if os.environ.get(variable):
        return
    package = importlib.util.find_spec(module)
    for folder in (package and package.submodule_search_locations) or []:
        for name in glob.glob(pattern, root_dir=folder):
            os.environ[variable] = os.path.join(folder, name)


_locate_library("ORT_DYLIB_PATH", "onnxruntime", "capi/libonnxruntime.*")
_KAFKA_FOLDER = ".dylibs" if sys.platform == "darwin" else "../confluent_kafka.libs"
_locate_library("DOWNPOUR_LIBRDKAFKA", "confluent_kafka", f"{_KAFKA_FOLDER}/librdkafka*")

#: The command that runs the program named by its next argument.
LAUNCHER = [sys.executable, "-S", "-c", _START, _PARENT]


def _run(name: str, args: list[str]) -> NoReturn:
    # Python's handler would only set a flag that native code never reads.
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
    # A model server loads each version on another thread, and would slowly fill all arenas.
    if name == "downpour-serve":
        _malloc.limit_arenas()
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


def serve() -> NoReturn:
    _run("downpour-serve", sys.argv[1:])
