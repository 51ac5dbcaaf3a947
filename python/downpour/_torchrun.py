"""Lets the workers of torchrun share one local cluster."""

import logging
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from typing import Protocol

import torch.distributed as dist

from downpour import _native
from downpour._base import _environment
from downpour._base._signals import is_failure
from downpour.errors import ClusterTimeoutError, UsageError

_log = logging.getLogger("downpour")

# The store's own waits cannot be interrupted, so this module polls.
_POLL_INTERVAL_S = 0.05
_QUIET_WAIT_S = 60


class _Store(Protocol):
    """The calls of `torch.distributed.Store`, which some builds of PyTorch lack."""

    def set(self, key: str, value: str) -> None: ...

    def get(self, key: str) -> bytes: ...

    def check(self, keys: list[str]) -> bool: ...


def shared_local_cluster(start: Callable[[], str], resources: ExitStack, timeout: float) -> str:
    """Returns the address of the local cluster, which `start` starts in one of the workers.

    Raises:
        UsageError: There are several workers, and they have no way to share the cluster.
    """
    rank, count = _native.rank()
    if count is None:
        count = _environment.group_size() or None
    if rank == 0 and count in (None, 1):
        return start()
    has_store = os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True"
    if not (count and has_store and _environment.integer("LOCAL_WORLD_SIZE") == count):
        raise UsageError(
            "this is one of several workers, but DOWNPOUR_COORDINATORS is not set, so each would "
            "train a model of its own; set it to the address of a cluster, or start the workers "
            "with `psctl run -- python ...`, which brings its own"
        )
    store = _store_of_this_call(rank, timeout)
    if rank == 0:
        store.set("address", start())
    store.set(f"process/{rank}", str(os.getpid()))
    resources.callback(store.set, f"closed/{rank}", "")
    deadline = time.monotonic() + timeout
    while missing := [one for one in range(count) if not store.check([f"process/{one}"])]:
        if time.monotonic() > deadline:
            raise ClusterTimeoutError(
                f"ranks {missing} did not call downpour.connect() within {timeout:g} s; every rank "
                "must call it to share a local cluster. If they are only slow, raise `timeout`"
            )
        time.sleep(_POLL_INTERVAL_S)

    def outlive_the_others(kind: object, error: BaseException | None, traceback: object) -> None:
        # After a failure, the others may be blocked in a collective until this process exits.
        if not is_failure(error):
            for other in range(1, count):
                _wait_until_closed(store, other)

    if rank == 0:
        resources.push(outlive_the_others)
    return str(store.get("address"), "utf-8")


def _store_of_this_call(rank: int, timeout: float) -> _Store:
    """Returns the part of torchrun's store that belongs to the n-th `connect` of every rank."""
    host, port = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    # Without a world size, this client does not count as a member of any process group.
    store = dist.TCPStore(host, port, timeout=timedelta(seconds=timeout))  # type: ignore[attr-defined]
    # The store outlives restarts of the workers, and so do the addresses of earlier clusters.
    prefix = f"downpour/{os.environ['TORCHELASTIC_RESTART_COUNT']}"
    call = store.add(f"{prefix}/calls/{rank}", 1)
    return dist.PrefixStore(f"{prefix}/{call}", store)  # type: ignore[attr-defined]


def _wait_until_closed(store: _Store, rank: int) -> None:
    process = int(store.get(f"process/{rank}"))
    warn_at = time.monotonic() + _QUIET_WAIT_S
    while not store.check([f"closed/{rank}"]):
        try:
            os.kill(process, 0)
        except ProcessLookupError:
            return
        if time.monotonic() > warn_at:
            _log.warning("rank 0 keeps the local cluster running until rank %d has closed it", rank)
            warn_at = float("inf")
        time.sleep(_POLL_INTERVAL_S)
