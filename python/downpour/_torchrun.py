"""Lets the workers of torchrun share one local cluster."""

from collections.abc import Callable
from contextlib import ExitStack


def shared_local_cluster(start: Callable[[], str], resources: ExitStack, timeout: float) -> str:
    """Returns the address of the local cluster, which `start` starts."""
    return start()
