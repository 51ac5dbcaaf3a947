"""Connections to a cluster."""

import atexit
import logging
import os
import sys
import threading
import traceback
import weakref
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Literal, NoReturn

from downpour import _native, _torchrun
from downpour._base import _check, _environment, _signals
from downpour._export._stored import verify as verify_network
from downpour._job import Job
from downpour._native import Job as NativeJob
from downpour._programs import LAUNCHER
from downpour._training._reruns import Training
from downpour._training._session import Session
from downpour._training._worker import Worker
from downpour.errors import ClosedError, RolledBackError, UsageError

_log = logging.getLogger("downpour")


@dataclass(eq=False)
class _Handle:
    """A job that a connection has opened."""

    job: Job
    worker: Worker
    cluster: "Cluster"
    is_cluster_local: bool


# The jobs that this process has joined as a worker, on any connection, and their options.
_workers: weakref.WeakKeyDictionary[_Handle, object] = weakref.WeakKeyDictionary()
# The TLS directory of each open connection. They are all the same.
_tls_dirs: list[str | None] = []
_lock = threading.Lock()


def connect(
    address: str | Sequence[str] | None = None,
    *,
    timeout: float = 30.0,
    servers: int = 1,
    server_memory: int | str | None = None,
    disk: _check.Path | None = None,
    disk_limit: int | str | None = None,
    tls_dir: _check.Path | None = None,
) -> "Cluster":
    """Connects to a cluster, or starts one on this machine.

    A local cluster ends when the connection is closed or the program ends, even by SIGKILL. Its
    models end with it, unless they are exported or have checkpoints. After SIGTERM or Ctrl-C, it
    saves the jobs that have `checkpoints`. The address of its dashboard is printed to `sys.stderr`.
    It admits only processes of this user and of root (docs/operations/security.md).

    Until the connection is closed, SIGTERM raises `SystemExit`, so that a worker hands its data
    back to the others before it exits with status 143. A handler of the program takes precedence.
    An uncaught `EvictedError` ends the program with status 76.

    Under torchrun, all ranks must call this function, and they share one local cluster.

    Args:
        address: The coordinators as `host:port`, in a list or separated by commas. Default: the
            environment variable `DOWNPOUR_COORDINATORS`, and without it a new local cluster.
        timeout: The seconds to wait for the coordinators, and for servers when a job is created.
        servers: The number of parameter servers, if a local cluster is started.
        server_memory: The memory limit of each of those servers, in bytes or as "20GiB". Default:
            none, or with `disk` an equal part of half of this machine's memory.
        disk: A directory on a local SSD, where those servers keep the rows that do not fit into
            their memory (docs/guides/big-models.md). Default: `DOWNPOUR_DISK`, or none.
        disk_limit: The space that each of them may use there, in bytes or as "500GB". Default: an
            equal part of 90% of the free space.
        tls_dir: The directory with `ca.crt`, `tls.crt` and `tls.key` for mutual TLS
            (docs/operations/security.md). Default: `DOWNPOUR_TLS_DIR`. A local cluster has no TLS.

    Raises:
        ClusterTimeoutError: No coordinator responded in time.
        UsageError: There is no address, and this is one of several workers that cannot share a
            local cluster (docs/guides/launchers.md). The TLS files are invalid, or another open
            connection of this process uses other ones. A size is invalid, or `disk` is unusable.
    """
    timeout = _check.number("timeout", timeout, 0.001, 1e9)
    servers = _check.integer("servers", servers, 1, 64)
    address = _check.address("address", address)
    server_memory = _check.optional_size("server_memory", server_memory)
    disk = None if disk is None else _check.path("disk", disk)
    disk_limit = _check.optional_size("disk_limit", disk_limit)
    limits = (server_memory, disk, disk_limit)
    is_local = address is None
    if not is_local and any(limits):
        _log.warning(
            "server_memory, disk and disk_limit do not apply to the cluster at %s, which is "
            "already running; set them where its servers start, as with `psctl local --disk`",
            address,
        )
    if tls_dir is None:
        tls_dir = None if is_local else os.environ.get("DOWNPOUR_TLS_DIR") or None
    elif is_local:
        raise UsageError("tls_dir needs the address of a cluster, or DOWNPOUR_COORDINATORS")
    dashboard: str | None = None
    with ExitStack() as resources:
        _use_tls(tls_dir, resources)

        def start() -> str:
            nonlocal dashboard
            local = _native.LocalCluster(LAUNCHER, servers, *limits)
            resources.callback(local.stop)
            resources.push(lambda kind, error, traceback: _save_after_a_stop(local, error))
            dashboard = local.dashboard
            print(f"dashboard: {dashboard}", file=sys.stderr)
            return local.address

        if address is None:
            address = _torchrun.shared_local_cluster(start, resources, timeout)
        native = _native.Cluster(address, timeout)
        return Cluster(native, address, resources.pop_all(), is_local, dashboard)


def _save_after_a_stop(local: _native.LocalCluster, error: BaseException | None) -> None:
    if error is None or not _signals.is_stop(error):
        return
    with _lock:
        jobs = [handle.job for handle in _workers if handle.cluster.address == local.address]
    if names := ", ".join(sorted({job.name for job in jobs if job.checkpoints})):
        _log.warning("saving %s; a kill now loses the updates since the last checkpoint", names)
        if local.save():
            _log.warning("saved %s", names)


def _use_tls(tls_dir: _check.Path | None, resources: ExitStack) -> None:
    """Sets the TLS identity of this process, which stays fixed until `resources` is closed."""
    path = None if tls_dir is None else os.path.abspath(_check.path("tls_dir", tls_dir))
    with _lock:
        if _tls_dirs and _tls_dirs[0] != path:
            raise UsageError(
                f"this process has an open connection with tls_dir={_tls_dirs[0]!r}, and cannot "
                f"have another with tls_dir={path!r}; close it first"
            )
        if not _tls_dirs:
            _native.install_tls(path)
        _tls_dirs.append(path)
    resources.callback(_tls_dirs.pop)


class Cluster:
    """A connection to a cluster. Returned by `connect`. Threads may share it.

    It is closed by a `with` block, by `close`, or when the program ends.

    Attributes:
        address: The coordinators, in the format of `connect` and `psctl --coordinators`.
        dashboard: The URL of the dashboard if this process started the cluster, and otherwise None.

    Examples:
        >>> with downpour.connect(cluster.address) as connection:
        ...     job = connection.job("trial")
        ...     "trial" in connection.jobs()
        ...     connection.delete_job("trial")
        True
    """

    def __init__(
        self,
        native: _native.Cluster,
        address: str,
        resources: ExitStack,
        is_local: bool,
        dashboard: str | None,
    ) -> None:
        self._is_local = is_local
        self._handle: _native.Cluster | None = native
        self._resources = resources
        self._jobs: list[_Handle] = []
        #: What this connection has done with each job, by the index of its worker.
        self._trainings: dict[str, dict[int, Training]] = {}
        self._process = os.getpid()
        self.address = address
        self.dashboard = dashboard
        atexit.register(self._close_at_exit)
        _signals.add_connection()

    @property
    def _native(self) -> _native.Cluster:
        if self._handle is None:
            raise ClosedError("the connection is closed; call downpour.connect() again")
        return self._handle

    def job(
        self,
        name: str,
        *,
        checkpoints: _check.Path | None = None,
        checkpoint_every: str = "10m",
        keep_checkpoints: int | None = None,
        fresh: bool | None = None,
        warm_start: _check.Path | None = None,
        warm_start_variables: Sequence[str] = (),
        warm_start_overlap: bool = False,
        consistency: str | None = None,
        compression: Literal["auto", "on", "off"] = "auto",
        staleness_correction: bool = True,
        replicas: int | None = None,
        min_in_sync: int | None = None,
        shards: int | None = None,
        seed: int | None = None,
        worker: int | None = None,
        workers: int | None = None,
        timeout: float = 60.0,
        round_timeout: float = 1800.0,
    ) -> Job:
        """Joins a job as a worker. Restores it from its checkpoints or creates it if necessary.

        A repeated call returns the same object. A call with other options, or on another
        connection, closes this process's earlier handle for the same job and worker.

        Args:
            name: The job's name, from the characters `A-Z a-z 0-9 . _ - /`.
            checkpoints: A directory or a bucket's URI that servers and coordinators can write to.
                With it, `model.state_dict()` saves a checkpoint too (docs/guides/resume.md).
            checkpoint_every: The interval, such as "10m", "5000steps", or with a loader "1epoch".
            keep_checkpoints: The number of checkpoints to keep. 0 keeps all. Unless it is 1, a job
                on a stream also keeps up to nine from earlier minutes, hours and days. Default: 3,
                and all that `job.save()`, a state dict or an operator has asked for.
            fresh: `True` deletes an existing job of this name and ignores its checkpoints. That is
                an error in a chief that its launcher has restarted. `False` continues the job. So
                does the default, but once this connection has trained the job, it refuses a new
                model, unless the last loop has failed (docs/guides/resume.md#several-models).
            warm_start: A job, checkpoint location or export whose matching variables initialize a
                new job (docs/guides/warm-start.md).
            warm_start_variables: Patterns of the variables to take. Tables have their own names,
                and dense weights are `model/` and their name in the state dict. Default: all.
            warm_start_overlap: Whether to also take tables and layers of another size, by copying
                the part that both have. A ready model takes those whose inputs have changed anyway.
            consistency: See `Job.consistency`. Default: unchanged.
            compression: Whether this worker's training steps pull and push with 8 and 4 bits per
                value (docs/guides/tuning.md). "auto" compresses unless the cluster is on this
                machine. The stored model, evaluation and synchronous training stay exact.
            staleness_correction: Whether the rules for many workers apply to this worker's steps:
                the ramp, corrected rates and averaged weights (docs/guides/tuning.md).
            replicas: The copies of each shard. A job survives the loss of one server with 2.
                Default for a new job: `DOWNPOUR_REPLICAS`, or else 2, or 1 on a single server.
            min_in_sync: The up-to-date copies that a shard needs to accept a push. With 2, training
                waits instead of making an update that only one server has. Default: 1.
            shards: The number of parts that the variables of a new job are split into. An existing
                or resumed job keeps its own, which only `psctl job reshard` changes. Default: 64.
            seed: The seed of the rows' initial values. A warm start takes its source's. Default: 0.
            worker: The index of this worker. Default: `worker_index()`.
            workers: The number of workers that "sync" and "hybrid" wait for, also before their
                first step and between two loops. Default: `worker_count()` if `worker` is the
                launcher's index. Otherwise, rounds wait only for workers that are in a loop.
            timeout: The seconds that a pull or a push may take, including any failover.
            round_timeout: The seconds that such a round waits for a worker. The step then raises a
                `ClusterTimeoutError` that names it.

        Raises:
            UsageError: `replicas`, `min_in_sync` or `seed` differs from that of the existing job,
                or an option of the warm start is set without `warm_start`.
        """
        _check.instance("name", name, str)
        worker = _environment.worker_index() if worker is None else worker
        workers = _environment.launched_count(worker) if workers is None else workers
        location = (
            None if checkpoints is None else _check.location("checkpoints", checkpoints).uri()
        )
        every = _check.instance("checkpoint_every", checkpoint_every, str)
        keep = _check.optional_integer("keep_checkpoints", keep_checkpoints)
        if isinstance(warm_start_variables, str):
            warm_start_variables = [warm_start_variables]
        patterns = [
            _check.instance("warm_start_variables", pattern, str)
            for pattern in warm_start_variables
        ]
        source = None if warm_start is None else _check.source("warm_start", warm_start)
        if consistency is not None:
            _native.check_consistency(_check.instance("consistency", consistency, str))
        options = {
            "worker": _check.integer("worker", worker),
            "workers": _check.optional_integer("workers", workers, 1),
            "shards": _check.optional_integer("shards", shards, 1),
            "replicas": _check.optional_integer("replicas", replicas, 1),
            "min_in_sync": _check.optional_integer("min_in_sync", min_in_sync, 1),
            "seed": _check.optional_integer("seed", seed, 0, 2**64 - 1),
            "compression": _check.instance("compression", compression, str),
            "staleness_correction": _check.instance(
                "staleness_correction", staleness_correction, bool
            ),
            "timeout": _check.number("timeout", timeout, 0.001, 1e9),
            "round_timeout": _check.number("round_timeout", round_timeout, 0.001, 1e9),
            "fresh": bool(fresh),
            "checkpoints": location,
            "checkpoint_every": every,
            "keep_checkpoints": keep,
            "warm_start": source,
            "warm_start_variables": patterns,
            "warm_start_overlap": bool(warm_start_overlap),
        }
        if fresh:
            self._trainings.get(name, {}).pop(worker, None)
        # Earlier handles remain when a notebook cell runs again. The new one would wait for them.
        with _lock:
            earlier = [
                handle
                for handle in _workers
                if (handle.job.name, handle.job.worker) == (name, worker)
            ]
        earlier = [handle for handle in earlier if handle.worker.session.is_usable]
        here = [handle for handle in earlier if handle.cluster.address == self.address]
        for old in earlier:
            if old in here and fresh:
                old.worker.abort()
            elif (
                old not in here and old.is_cluster_local and location == (old.job.checkpoints or "")
            ):
                # Otherwise its next checkpoint would replace the newer ones of this cluster.
                old.job.close()
                old.cluster.delete_job(name)
        same = [handle for handle in here if handle.cluster is self and _workers[handle] == options]
        if same and not fresh:
            new = same[0]
        else:
            native = self._native.join(name, options, _environment.integer("DOWNPOUR_REPLICAS"))
            new = self._add(native, name, int(worker), location)
            new.worker.session.keeps_all = not keep
        session = new.worker.session
        session.may_continue = fresh is not None and not fresh
        session.has_warm_start = source is not None
        session.expected_workers = workers or 1
        for old in here:
            if old is not new:
                # The new handle may have replaced an empty job by its checkpoint.
                with suppress(RolledBackError):
                    old.job.close()
        with _lock:
            _workers[new] = options
        if consistency is not None:
            new.job.consistency = consistency
        return new.job

    def open(
        self, name: str, *, checkpoint: _check.Path | None = None, timeout: float = 60.0
    ) -> Job:
        """Opens a trained job for `Job.attach`, `Job.table` and `Job.export`, not as a worker.

        Args:
            name: The job's name.
            checkpoint: A checkpoint location, optionally followed by `/best` or the name of a
                checkpoint. It is loaded into a temporary job that ends when it is closed. Default:
                the running job.
            timeout: The seconds that a pull may take.

        Raises:
            NotFoundError: There is no such job.
        """
        source = None if checkpoint is None else _check.location("checkpoint", checkpoint).uri()
        timeout = _check.number("timeout", timeout, 0.001, 1e9)
        native = self._native.open(_check.instance("name", name, str), source, timeout)
        handle = self._add(native, name, index=None, location=None)
        handle.worker.session.is_copy = source is not None
        return handle.job

    def _add(
        self, native: NativeJob, name: str, index: int | None, location: str | None
    ) -> _Handle:
        """Wraps a job that was just opened. Only a worker has an `index`."""
        trainings = {} if index is None else self._trainings.setdefault(name, {})
        session = Session(
            native,
            name,
            index or 0,
            location,
            is_worker=index is not None,
            is_on_this_machine=self._native.is_on_this_machine(),
            training=trainings.setdefault(index or 0, Training()),
        )
        worker = Worker(session, verify_network)
        handle = _Handle(Job(worker), worker, self, self._is_local)
        with _lock:
            self._jobs = [other for other in self._jobs if not other.job.closed] + [handle]
        return handle

    def jobs(self) -> list[str]:
        """Returns the names of all jobs on the cluster."""
        return self._native.jobs()

    def delete_job(self, name: str) -> None:
        """Deletes a job and frees its memory on the servers. Its checkpoints are kept.

        Raises:
            NotFoundError: There is no such job.
        """
        _check.instance("name", name, str)
        for handle in list(self._jobs):
            if handle.job.name == name:
                handle.worker.abort()
        self._native.delete_job(name)
        self._trainings.pop(name, None)

    def close(self) -> None:
        """Closes all jobs of this connection, and stops the cluster if it is a local one."""
        self.__exit__(None, None, None)

    def _close_at_exit(self) -> None:
        error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
        # Python ignores an exception here, but a lost push or checkpoint is a failure.
        try:
            if _signals.is_terminated():
                error = SystemExit(_signals.TERMINATED_STATUS)
            self.__exit__(None, error, None)
        except SystemExit as termination:
            self.__exit__(None, termination, None)
            sys.stdout.flush()
            os._exit(_signals.TERMINATED_STATUS)
        except Exception:
            traceback.print_exc()
            sys.stdout.flush()
            os._exit(1)

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if self._handle is None or self._process != os.getpid():
            return
        self._handle = None
        atexit.unregister(self._close_at_exit)
        for handle in self._jobs:
            self._resources.push(handle.job)
        failure = error if _signals.is_failure(error) else None
        try:
            self._resources.__exit__(failure and type(failure), failure, None)  # type: ignore[arg-type]
            if error is None:
                _signals.exit_if_terminated()
        finally:
            _signals.remove_connection()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Cluster cannot be pickled; pass cluster.address to downpour.connect()")

    def __repr__(self) -> str:
        return f"<downpour.Cluster {self.address}{', closed' * (self._handle is None)}>"
