"""The settings that launchers pass to a worker in environment variables."""

import os

from downpour import _native


def integer(name: str) -> int | None:
    """Returns the value of a variable, if it is set."""
    text = os.environ.get(name)
    if text and not text.isdecimal():
        raise ValueError(f"{name} must be a non-negative integer, got {text!r}")
    return int(text) if text else None


def worker_index() -> int:
    """Returns the index of this worker, counted from 0. Worker 0 is the chief.

    It comes from `DOWNPOUR_WORKER`, or from the variables of torchrun, MPI, Slurm or a Kubernetes
    Job (docs/guides/launchers.md#other-launchers). Without any of them it is 0.
    """
    return _native.rank()[0]


def worker_count() -> int:
    """Returns the number of workers, from `DOWNPOUR_WORKERS` or the launcher. Default: 1."""
    return _native.rank()[1] or 1


def launched_count(worker: int) -> int | None:
    """Returns the launcher's number of workers, if it has started this process as `worker`."""
    index, count = _native.rank()
    return count if count and worker == index < count else None


def is_under_psctl() -> bool:
    """Returns whether `psctl local` or `psctl run` has started this process."""
    # A shell may export `DOWNPOUR_LOCAL` too, but only workers get `DOWNPOUR_SERVERS`.
    return "DOWNPOUR_LOCAL" in os.environ and "DOWNPOUR_SERVERS" in os.environ


def group_size() -> int:
    """Returns the size of the process group of `torch.distributed`, or 0 if there is none."""
    import torch.distributed as dist

    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 0
