"""Train PyTorch models with huge embedding tables on a parameter-server cluster.

Start with `connect`. The guide is docs/guides/python-sdk.md.
"""

import importlib
from typing import TYPE_CHECKING, Any

from downpour._native import PADDING
from downpour._native import VERSION as __version__
from downpour.errors import (
    CheckpointError,
    ClosedError,
    ClusterError,
    ClusterTimeoutError,
    DataError,
    DownpourError,
    EvictedError,
    ForkError,
    NonFiniteError,
    NotFoundError,
    RolledBackError,
    UsageError,
)

if TYPE_CHECKING:
    from downpour import init, metrics, nn, optim, ray, spark
    from downpour._batch import Batch
    from downpour._cluster import Cluster, connect
    from downpour._dataset import Dataset
    from downpour._environment import worker_count, worker_index
    from downpour._job import Job
    from downpour._keys import hash_ids
    from downpour._loader import Loader, Validation
    from downpour._optimizer import Optimizer
    from downpour._schema import Schema
    from downpour._table import Table

__all__ = [
    "PADDING",
    "Batch",
    "CheckpointError",
    "ClosedError",
    "Cluster",
    "ClusterError",
    "ClusterTimeoutError",
    "DataError",
    "Dataset",
    "DownpourError",
    "EvictedError",
    "ForkError",
    "Job",
    "Loader",
    "NonFiniteError",
    "NotFoundError",
    "Optimizer",
    "RolledBackError",
    "Schema",
    "Table",
    "UsageError",
    "Validation",
    "__version__",
    "connect",
    "hash_ids",
    "init",
    "metrics",
    "nn",
    "optim",
    "ray",
    "spark",
    "worker_count",
    "worker_index",
]

# psctl and the servers import this package too, and must not wait seconds for PyTorch.
_SUBMODULES = {"init", "metrics", "nn", "optim", "ray", "spark"}
_DEFINED_IN = {
    "Batch": "_batch",
    "Cluster": "_cluster",
    "Dataset": "_dataset",
    "Job": "_job",
    "Loader": "_loader",
    "Optimizer": "_optimizer",
    "Schema": "_schema",
    "Table": "_table",
    "Validation": "_loader",
    "connect": "_cluster",
    "hash_ids": "_keys",
    "worker_count": "_environment",
    "worker_index": "_environment",
}


def __dir__() -> list[str]:
    return __all__


if not TYPE_CHECKING:

    def __getattr__(name: str) -> Any:
        if name in _SUBMODULES:
            return importlib.import_module(f"downpour.{name}")
        if name in _DEFINED_IN:
            return getattr(importlib.import_module(f"downpour.{_DEFINED_IN[name]}"), name)
        raise AttributeError(f"module 'downpour' has no attribute {name!r}")
