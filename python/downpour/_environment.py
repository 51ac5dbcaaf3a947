"""The settings that launchers pass to a worker in environment variables."""

import os


def integer(*names: str) -> int | None:
    """Returns the value of the first of these variables that is set."""
    for name in names:
        if text := os.environ.get(name):
            if not text.isdecimal():
                raise ValueError(f"{name} must be a non-negative integer, got {text!r}")
            return int(text)
    return None


def worker_index() -> int:
    """Returns the index of this worker, counted from 0. Worker 0 is the chief.

    It comes from `DOWNPOUR_WORKER`, from torchrun's `RANK`, or from the `JOB_COMPLETION_INDEX` of
    a Kubernetes Job. Without any of them it is 0.
    """
    return integer("DOWNPOUR_WORKER", "RANK", "JOB_COMPLETION_INDEX") or 0


def worker_count() -> int:
    """Returns the number of workers, from `DOWNPOUR_WORKERS` or `WORLD_SIZE`. Default: 1."""
    return integer("DOWNPOUR_WORKERS", "WORLD_SIZE") or 1


def is_under_psctl() -> bool:
    """Returns whether `psctl local` has started this process."""
    # A shell may export `DOWNPOUR_LOCAL` too, but only workers get `DOWNPOUR_SERVERS`.
    return "DOWNPOUR_LOCAL" in os.environ and "DOWNPOUR_SERVERS" in os.environ


def group_size() -> int:
    """Returns the size of the process group of `torch.distributed`, or 0 if there is none."""
    import torch.distributed as dist

    return dist.get_world_size() if dist.is_available() and dist.is_initialized() else 0
