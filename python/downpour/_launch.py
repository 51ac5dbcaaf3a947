"""Runs a function in worker processes, for Spark and Ray. This module must not import PyTorch.

The driver creates a `Call`. Each task or actor passes it to a `Supervisor`, which runs it in a
child process and returns an `Outcome`. The child can be restarted without failing the task, gets
its own thread count, and can handle SIGTERM. If the call brings a cluster to several machines,
the child is one node of `psctl run`, which starts the worker.
"""

import logging
import os
import pickle
import secrets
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

from downpour import _native, _programs
from downpour._base import _check
from downpour.errors import EVICTED_STATUS, DownpourError, EvictedError

_log = logging.getLogger("downpour")

#: The time that a worker gets to leave its job after SIGTERM.
_WORKER_STOP_S = 15
#: The same for a node, whose server then saves the job.
NODE_STOP_S = 120
#: The variable that keeps a restarted worker from starting its job fresh again.
RESTARTED = {"DOWNPOUR_RESTARTED": "1"}
#: The variable that tells a worker that it sees only the GPUs that were reserved for it.
OWN_GPUS = {"DOWNPOUR_OWN_GPUS": "1"}


class Call:
    """The checked arguments of `spark.run` or `ray.run`. `dumps` is the launcher's cloudpickle."""

    def __init__(
        self,
        dumps: Callable[[object], bytes],
        function: Callable[..., object],
        args: Sequence[object],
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
        self.name = secrets.token_hex(8)
        self.secret = secrets.token_hex(32)

    @contextmanager
    def cluster(self, is_local: bool) -> Iterator[None]:
        """Runs a local cluster during the block, if the workers need one and are all here."""
        if self.address is not None or not is_local:
            yield
            return
        local = _native.LocalCluster(_programs.LAUNCHER, 1)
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
    """Returns the results of the workers, or raises the failure that has stopped the others."""
    if failed := [outcome for outcome in outcomes if outcome.kind == "failed"]:
        max(failed, key=lambda outcome: "Traceback" in outcome.description).raise_failure()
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
        """Makes the worker receive SIGTERM, and SIGKILL if it does not exit in time."""
        self._writer.close()

    def run(
        self, call: Call, worker: int, environment: Mapping[str, str], hosts: Sequence[str] = ()
    ) -> Outcome:
        """Returns when the worker has ended. `hosts` has those of all workers. Call it once."""
        neighbors = [other for other, host in enumerate(hosts) if host == hosts[worker]]
        neighbors = neighbors or [worker]
        environment = {
            **os.environ,
            **environment,
            "DOWNPOUR_COORDINATORS": call.address or "",
            "DOWNPOUR_REPLICAS": call.replicas,
            "DOWNPOUR_WORKER": str(worker),
            "DOWNPOUR_WORKERS": str(call.workers),
            "DOWNPOUR_LOCAL_WORKER": str(neighbors.index(worker)),
            "DOWNPOUR_LOCAL_WORKERS": str(len(neighbors)),
            "MKL_NUM_THREADS": str(call.threads),
            "OMP_NUM_THREADS": str(call.threads),
            # This includes the modules that the launcher has shipped to its tasks.
            "PYTHONPATH": os.pathsep.join(sys.path),
            "PYTHONUNBUFFERED": "1",
        }
        # A file has no size limit, unlike a pipe, and is deleted however its processes end.
        with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as sink:
            source.write(call.pickled)
            source.flush()
            files = (source.fileno(), sink.fileno(), self._lifeline)
            try:
                if call.address is None:
                    status, description = _run_node(call, hosts, environment, files)
                else:
                    status, description = self._run_worker(call, environment, files)
            finally:
                self.stop()
                os.close(self._lifeline)
            if status == EVICTED_STATUS:
                return Outcome(worker, "evicted")
            sink.seek(0)
            with suppress(EOFError, pickle.UnpicklingError):
                outcome = Outcome(worker, *pickle.load(sink))
                # A worker can still fail after the function has returned, when it closes its jobs.
                if status == 0 or outcome.kind != "returned":
                    return outcome
        return Outcome(worker, "failed", description=description or f"exited with status {status}")

    def _run_worker(
        self, call: Call, environment: Mapping[str, str], files: tuple[int, ...]
    ) -> tuple[int, str]:
        for restarts in range(call.restarts + 1):
            if restarts:
                worker = environment["DOWNPOUR_WORKER"]
                _log.warning("restarting worker %s, which was killed by a signal", worker)
                environment = {**environment, **RESTARTED}
            command = _command(f"main{files}")
            status = subprocess.call(
                command, stdin=subprocess.DEVNULL, env=environment, pass_fds=files
            )
            if status == 128 + signal.SIGTERM:
                status = -signal.SIGTERM
            if status >= 0:
                return status, ""
            if self._writer.closed:
                break
        cause = f"was killed by signal {-status} ({signal.strsignal(-status)})"
        return status, f"{cause} after {restarts} restarts"


def _command(call: str) -> list[str]:
    return [sys.executable, "-c", f"import {__name__}; {__name__}.{call}"]


def _run_node(
    call: Call, hosts: Sequence[str], environment: Mapping[str, str], files: tuple[int, int, int]
) -> tuple[int, str]:
    """Runs the worker under `psctl run`. Returns the exit status and the error of that."""
    source, sink, lifeline = files
    options = [
        f"--hosts={','.join(hosts)}",
        f"--name={call.name}",
        f"--max-restarts={call.restarts}",
    ]
    command = [
        *_command(f"node({lifeline})"),
        "run",
        *options,
        "--",
        *_command(f"main({source}, {sink})"),
    ]
    environment = {**environment, "DOWNPOUR_SECRET": call.secret}
    description = ""
    with subprocess.Popen(
        command, env=environment, pass_fds=files, stderr=subprocess.PIPE, errors="replace"
    ) as process:
        for line in process.stderr or ():
            sys.stderr.write(line)
            if line.startswith("psctl: "):
                description = f"was stopped: {line.removeprefix('psctl: ').rstrip()}"
    return process.returncode, description


def node(lifeline: int) -> None:
    """Runs psctl until it ends or its supervisor does."""
    _end_with_supervisor(lifeline, NODE_STOP_S)
    _programs.psctl()


def main(source: int, sink: int, lifeline: int | None = None) -> None:
    """Runs the call in `source` in a worker process, and writes its outcome to `sink`."""
    if lifeline is not None:
        _end_with_supervisor(lifeline, _WORKER_STOP_S)
    # The cores that Spark and Ray reserve show in no affinity or quota. A server may use more.
    os.environ.setdefault("DOWNPOUR_CORES", os.environ["OMP_NUM_THREADS"])
    dumps: Callable[[object], bytes] = pickle.dumps
    with open(source, "rb") as call, open(sink, "wb") as file:
        # A restarted worker gets the files of its predecessor.
        call.seek(0)
        file.truncate(file.seek(0))
        try:
            dumps, function, args = pickle.load(call)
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
            kind = "evicted" if isinstance(error, EvictedError) else "failed"
            pickle.dump((kind, value, f"failed:\n{traceback.format_exc().rstrip()}"), file)
            # Connections that are still open must see the failure when the interpreter exits.
            raise


def _end_with_supervisor(lifeline: int, timeout: float) -> None:
    def watch() -> None:
        os.read(lifeline, 1)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(timeout)
        os.kill(os.getpid(), signal.SIGKILL)

    threading.Thread(target=watch, daemon=True).start()
