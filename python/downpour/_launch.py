"""Runs a function in worker processes, for Spark and Ray. This module must not import PyTorch.

The driver creates a `Call`. Each task or actor passes it to a `Supervisor`, which runs it in a
child process and returns an `Outcome`. The child can be restarted without failing the task, gets
its own thread count, and can handle SIGTERM.
"""

import logging
import os
import pickle
import signal
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Literal, NamedTuple, NoReturn

from downpour import _check, _native
from downpour._programs import LAUNCHER
from downpour.errors import EVICTED_STATUS, DownpourError, EvictedError, UsageError

_log = logging.getLogger("downpour")

#: The time that a worker gets to leave its job after SIGTERM.
STOP_TIMEOUT_S = 15


class Call:
    """The checked arguments of `spark.run` or `ray.run`. `dumps` is the launcher's cloudpickle."""

    def __init__(
        self,
        dumps: Callable[[Any], bytes],
        function: Callable[..., Any],
        args: Sequence[Any],
        workers: int,
        coordinators: str | Sequence[str] | None,
        threads: int,
        restarts: int,
    ) -> None:
        if not callable(function):
            raise TypeError(f"function must be callable, got {type(function).__name__}")
        if not isinstance(args, tuple | list):
            raise TypeError(f"args must be a tuple, got {type(args).__name__}")
        self.workers = _check.integer("workers", workers, 1)
        self.threads = _check.integer("threads", threads, 1)
        self.restarts = _check.integer("restarts", restarts)
        self.address = _check.address("coordinators", coordinators)
        self.replicas = os.environ.get("DOWNPOUR_REPLICAS", "") if self.address else ""
        self.pickled = dumps((dumps, function, args))

    @contextmanager
    def cluster(self, launcher: str, is_local: bool) -> Iterator[None]:
        """Runs a local cluster for the duration of the block, unless the call has an address."""
        if self.address is not None:
            yield
            return
        if not is_local:
            raise UsageError(
                f"coordinators is required, because {launcher} may run workers on other machines; "
                "pass the address of a cluster that they can reach, or set DOWNPOUR_COORDINATORS"
            )
        local = _native.LocalCluster(LAUNCHER, 1)
        try:
            self.address = local.address
            yield
        finally:
            local.stop()


class Outcome(NamedTuple):
    """How a worker ended. Only the driver unpickles its value."""

    worker: int
    kind: Literal["returned", "evicted", "failed"]
    #: The pickled result or exception, if there is one.
    value: bytes = b""
    description: str = ""

    def raise_failure(self) -> NoReturn:
        """Raises the worker's own exception if possible, with its traceback as the cause."""
        cause = DownpourError(f"worker {self.worker} {self.description}")
        try:
            error = pickle.loads(self.value)
        except Exception:
            raise cause from None
        raise error from cause


def results(outcomes: Sequence[Outcome]) -> list[Any]:
    """Returns the results of workers that have not failed."""
    evicted = [outcome.worker for outcome in outcomes if outcome.kind == "evicted"]
    if len(evicted) == len(outcomes):
        raise EvictedError("training is incomplete, because every worker was evicted")
    if evicted:
        _log.warning("workers %s were evicted, so their results are None", evicted)
    return [None if one.kind == "evicted" else pickle.loads(one.value) for one in outcomes]


class Supervisor:
    """Runs one worker, and restarts it if a signal kills it."""

    def __init__(self) -> None:
        # Spark and Ray kill tasks without warning. The worker notices that this pipe closes.
        self._lifeline, writer = os.pipe()
        self._writer = os.fdopen(writer, "wb")

    def stop(self) -> None:
        """Makes the worker receive SIGTERM, and SIGKILL after `STOP_TIMEOUT_S`."""
        self._writer.close()

    def run(self, call: Call, worker: int, environment: Mapping[str, str]) -> Outcome:
        """Returns when the worker has ended. May be called once."""
        environment = {
            **os.environ,
            **environment,
            "DOWNPOUR_COORDINATORS": call.address or "",
            "DOWNPOUR_REPLICAS": call.replicas,
            "DOWNPOUR_WORKER": str(worker),
            "DOWNPOUR_WORKERS": str(call.workers),
            "MKL_NUM_THREADS": str(call.threads),
            "OMP_NUM_THREADS": str(call.threads),
            # This includes the modules that the launcher has shipped to its tasks.
            "PYTHONPATH": os.pathsep.join(sys.path),
            "PYTHONUNBUFFERED": "1",
        }
        try:
            for restarts in range(call.restarts + 1):
                if restarts:
                    _log.warning("restarting worker %d, which was killed by a signal", worker)
                status, written = self._run_process(call.pickled, environment)
                if status == 128 + signal.SIGTERM:
                    status = -signal.SIGTERM
                if status >= 0 or self._writer.closed:
                    break
        finally:
            self.stop()
            os.close(self._lifeline)
        if status == EVICTED_STATUS:
            return Outcome(worker, "evicted")
        if status < 0:
            cause = f"was killed by signal {-status} ({signal.strsignal(-status)})"
            return Outcome(worker, "failed", description=f"{cause} after {restarts} restarts")
        outcome = Outcome(worker, *pickle.loads(written)) if written else None
        # A worker can still fail after the function has returned, when it closes its jobs.
        if outcome is None or (status != 0 and outcome.kind == "returned"):
            return Outcome(worker, "failed", description=f"exited with status {status}")
        return outcome

    def _run_process(self, call: bytes, environment: Mapping[str, str]) -> tuple[int, bytes]:
        with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as sink:
            source.write(call)
            source.seek(0)
            files = (self._lifeline, sink.fileno())
            command = [sys.executable, "-c", f"import {__name__}; {__name__}.main{files}"]
            status = subprocess.call(command, stdin=source, env=environment, pass_fds=files)
            sink.seek(0)
            return status, sink.read()


def main(lifeline: int, sink: int) -> None:
    """Runs the call on stdin in a worker process, and writes its outcome to `sink`."""
    threading.Thread(target=_end_with_supervisor, args=(lifeline,), daemon=True).start()
    dumps: Callable[[Any], bytes] = pickle.dumps
    # The file has no size limit, unlike a pipe, and is deleted however its processes end.
    with open(sink, "wb") as file:
        try:
            dumps, function, args = pickle.loads(sys.stdin.buffer.read())
            try:
                result = function(*args)
            except SystemExit as exit:
                if exit.code:
                    raise
                result = None
            pickle.dump(("returned", dumps(result)), file)
        except Exception as error:
            value = b""
            with suppress(Exception):
                value = dumps(error)
            pickle.dump(("failed", value, f"failed:\n{traceback.format_exc().rstrip()}"), file)
            # Connections that are still open must see the failure when the interpreter exits.
            raise


def _end_with_supervisor(lifeline: int) -> None:
    os.read(lifeline, 1)
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(STOP_TIMEOUT_S)
    os.kill(os.getpid(), signal.SIGKILL)
