"""Exact evaluation metrics, computed by the same code as `Job.evaluate`.

All arguments are tensors, arrays or lists with one value per sample. `weights` defaults to 1 for
every sample. A sample whose label is NaN is left out. A metric that is undefined, for example for
lack of samples, is NaN and emits a warning.
"""

import math
import warnings
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from downpour import _native
from downpour.data._keys import Ids, to_keys

__all__ = ["accuracy", "auc", "log_loss", "rmse"]


def auc(logits: Any, labels: Any, weights: Any = None, *, users: Ids = None) -> float:
    """Returns the area under the ROC curve, as `sklearn.metrics.roc_auc_score` does.

    It ranks the raw scores, counts a tie as one half, and is undefined if only one class occurs.
    TorchRec, torchmetrics and Keras treat ties or bin scores differently, and may report another
    value. With `users`, it returns the mean of each user's own AUC (GAUC).
    """
    return _metric("auc", "logits", logits, labels, weights, users)


def log_loss(logits: Any, labels: Any, weights: Any = None) -> float:
    """Returns the mean binary cross-entropy, in nats. Labels are between 0 and 1."""
    return _metric("log_loss", "logits", logits, labels, weights)


def accuracy(logits: Any, labels: Any, weights: Any = None) -> float:
    """Returns the fraction of samples whose label is predicted with a probability above 0.5."""
    return _metric("accuracy", "logits", logits, labels, weights)


def rmse(predictions: Any, labels: Any, weights: Any = None) -> float:
    """Returns the root mean squared error."""
    return _metric("rmse", "predictions", predictions, labels, weights)


def _column(name: str, values: Any, count: int | None = None) -> NDArray[np.float32]:
    if isinstance(values, torch.Tensor):
        values = values.detach().to("cpu", torch.float32)
    try:
        column = np.require(values, np.float32, ["A", "E"])
    except (TypeError, ValueError):
        raise TypeError(f"{name} must be a tensor, an array or a list of numbers") from None
    if column.ndim == 0 or column.size != len(column) or count not in (None, column.size):
        expected = "samples" if count is None else count
        raise ValueError(f"{name} must have shape [{expected}], got {list(column.shape)}")
    return column.ravel()


def _metric(
    metric: str, argument: str, scores: Any, labels: Any, weights: Any, users: Ids = None
) -> float:
    scores = _column(argument, scores)
    labels = _column("labels", labels, len(scores))
    weights = np.ones_like(scores) if weights is None else _column("weights", weights, len(scores))
    known = ~np.isnan(labels)
    if users is not None:
        users = to_keys(users, "user", "users")
        if users.shape != scores.shape:
            raise ValueError(f"users must have shape [{len(scores)}], got {list(users.shape)}")
        users = users[known]
    scores, labels, weights = scores[known], labels[known], weights[known]
    for name, column in ((argument, scores), ("labels", labels), ("weights", weights)):
        if not np.isfinite(column).all():
            raise ValueError(f"{name} has a value that is not finite")
    if (weights < 0).any():
        raise ValueError("weights has a negative value")
    if metric == "log_loss" and ((labels < 0) | (labels > 1)).any():
        raise ValueError("labels must be between 0 and 1")
    if metric in ("auc", "accuracy") and ((labels != 0) & (labels != 1)).any():
        raise ValueError("labels must be 0 or 1")
    value = _native.metric(metric, [scores, labels, weights], users)
    if value is None:
        cause = "only one class occurs" if weights.any() else "there are no samples"
        warnings.warn(f"{metric} is undefined, because {cause}", RuntimeWarning, stacklevel=3)
    return math.nan if value is None else value
