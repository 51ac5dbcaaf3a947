"""Train PyTorch models with huge embedding tables on a parameter-server cluster.

To train, start with `connect` (docs/guides/python-sdk.md). To score rows with an exported model,
which does not need PyTorch, start with `load` (docs/guides/predict.md).
"""

import importlib.util
from typing import TYPE_CHECKING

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
    ModelError,
    NonFiniteError,
    NotFoundError,
    RolledBackError,
    UsageError,
)

if TYPE_CHECKING:
    from downpour import callbacks, init, interactions, metrics, models, nn, optim, ray, spark
    from downpour._base._environment import worker_count, worker_index
    from downpour._cluster import Cluster, connect
    from downpour._convert import convert, to_torch
    from downpour._evaluation._comparison import Comparison
    from downpour._evaluation._history import History
    from downpour._evaluation._report import Report
    from downpour._explanation import Explanation
    from downpour._job import Job
    from downpour._predict import Model, Recommender, assist_export, load
    from downpour._training._loader import Loader, Validation
    from downpour._training._table import RowInfo, Table
    from downpour._training._trainer import TrainerSupport
    from downpour._training.optimizer._optimizer import Optimizer
    from downpour.data._batch import Batch
    from downpour.data._dataset import Dataset
    from downpour.data._keys import hash_ids
    from downpour.data._schema import Schema
    from downpour.data._signature import Signature
    from downpour.data._storage import Storage
    from downpour.data._stream import Stream

__all__ = [
    "PADDING",
    "Batch",
    "CheckpointError",
    "ClosedError",
    "Cluster",
    "ClusterError",
    "ClusterTimeoutError",
    "Comparison",
    "DataError",
    "Dataset",
    "DownpourError",
    "EvictedError",
    "Explanation",
    "ForkError",
    "History",
    "Job",
    "Loader",
    "Model",
    "ModelError",
    "NonFiniteError",
    "NotFoundError",
    "Optimizer",
    "Recommender",
    "Report",
    "RolledBackError",
    "RowInfo",
    "Schema",
    "Signature",
    "Storage",
    "Stream",
    "Table",
    "TrainerSupport",
    "UsageError",
    "Validation",
    "__version__",
    "assist_export",
    "callbacks",
    "connect",
    "convert",
    "hash_ids",
    "init",
    "interactions",
    "load",
    "metrics",
    "models",
    "nn",
    "optim",
    "ray",
    "spark",
    "to_torch",
    "worker_count",
    "worker_index",
]

# PyTorch is optional, and psctl, the servers and `load` must not wait seconds for it.
_SUBMODULES = {"init", "interactions", "metrics", "models", "nn", "optim", "ray", "spark"}
_SUBMODULES |= {"callbacks"}
_DEFINED_IN = {
    "Batch": "data._batch",
    "Cluster": "_cluster",
    "Comparison": "_evaluation._comparison",
    "Dataset": "data._dataset",
    "Explanation": "_explanation",
    "History": "_evaluation._history",
    "Job": "_job",
    "Loader": "_training._loader",
    "Model": "_predict",
    "Optimizer": "_training.optimizer._optimizer",
    "Recommender": "_predict",
    "Report": "_evaluation._report",
    "RowInfo": "_training._table",
    "Schema": "data._schema",
    "Signature": "data._signature",
    "Storage": "data._storage",
    "Table": "_training._table",
    "Stream": "data._stream",
    "TrainerSupport": "_training._trainer",
    "Validation": "_training._loader",
    "assist_export": "_predict",
    "connect": "_cluster",
    "convert": "_convert",
    "hash_ids": "data._keys",
    "load": "_predict",
    "to_torch": "_convert",
    "worker_count": "_base._environment",
    "worker_index": "_base._environment",
}


_WITHOUT_TORCH = {"Model", "Schema", "Storage", "init", "load", "optim", "ray", "spark"}
_WITHOUT_TORCH |= {"Recommender", "Signature", "interactions", "worker_count", "worker_index"}
_WITHOUT_TORCH |= {"Comparison", "Explanation", "Report", "assist_export"}


def __dir__() -> list[str]:
    # `help` and `inspect.getmembers` read every listed attribute.
    if importlib.util.find_spec("torch") is None:
        return [name for name in __all__ if name in globals() or name in _WITHOUT_TORCH]
    return __all__


if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        try:
            if name in _SUBMODULES:
                return importlib.import_module(f"downpour.{name}")
            if name in _DEFINED_IN:
                return getattr(importlib.import_module(f"downpour.{_DEFINED_IN[name]}"), name)
        except ModuleNotFoundError as error:
            if (error.name or "").partition(".")[0] != "torch":
                raise
            message = f"downpour.{name} needs PyTorch; run `pip install torch`"
            raise ModuleNotFoundError(message, name="torch") from None
        raise AttributeError(f"module 'downpour' has no attribute {name!r}")
