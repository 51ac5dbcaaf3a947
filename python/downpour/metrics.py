"""Exact evaluation metrics, computed by the same code as `Job.evaluate`.

All arguments are tensors, arrays or lists with one value per sample. `weights` defaults to 1 for
every sample. A sample whose label is NaN is left out. A metric that is undefined, for example for
lack of samples, is NaN and emits a warning.

For a multiclass label, `logits` has shape `[samples, classes]`, and `labels` has the index of each
sample's class. `accuracy`, `auc`, `average_precision`, `log_loss`, `macro_f1` and
`normalized_entropy` accept that.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypedDict

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray

from downpour import _native
from downpour._base import _check
from downpour._base._warnings import warn
from downpour.data._keys import Ids, Keys, to_keys

__all__ = [
    "accuracy",
    "auc",
    "average_precision",
    "calibration",
    "catalog_coverage",
    "log_loss",
    "macro_f1",
    "mean_average_precision",
    "mrr",
    "ndcg",
    "normalized_entropy",
    "recall",
    "rmse",
]


def auc(
    logits: ArrayLike,
    labels: ArrayLike,
    weights: ArrayLike | None = None,
    *,
    users: Ids | None = None,
) -> float:
    """Returns the area under the ROC curve, as `sklearn.metrics.roc_auc_score` does.

    It ranks the raw scores, counts a tie as one half, and is undefined if only one class occurs.
    TorchRec, torchmetrics and Keras treat ties or bin scores differently, and may report another
    value.

    With `users`, it returns the group AUC: the mean of each user's own AUC, weighted by the user's
    number of samples or sum of `weights`. Users with only one class are left out.

    With many classes, it returns the mean one-vs-rest AUC of the probabilities, over the classes
    that occur.
    """
    return _metric("auc", "logits", logits, labels, weights, users)


def average_precision(
    logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None
) -> float:
    """Returns the mean precision at the scores of the positive samples.

    It equals `sklearn.metrics.average_precision_score`, and is undefined if only one class occurs.
    A constant prediction gets the share of the positives. With many classes, it is a mean as for
    `auc`.

    Examples:
        >>> downpour.metrics.average_precision([3.0, 2.0, 1.0, 0.0], [1, 0, 0, 1])
        0.75
    """
    return _metric("average_precision", "logits", logits, labels, weights)


def macro_f1(logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None) -> float:
    """Returns the mean F1 score of the classes that occur or are predicted.

    `logits` has shape `[samples, classes]`, and the highest one of a sample is its prediction.

    Examples:
        >>> downpour.metrics.macro_f1([[2, 0, 0], [0, 2, 0], [0, 2, 0]], [0, 1, 1])
        1.0
    """
    return _metric("macro_f1", "logits", logits, labels, weights)


def log_loss(logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None) -> float:
    """Returns the mean cross-entropy, in nats. Binary labels are between 0 and 1."""
    return _metric("log_loss", "logits", logits, labels, weights)


def normalized_entropy(
    logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None
) -> float:
    """Returns the log loss, divided by that of always predicting the mean label.

    A useful model is below 1. Source: He et al., "Practical Lessons from Predicting Clicks on Ads
    at Facebook", 2014.

    Examples:
        >>> round(downpour.metrics.normalized_entropy([-1.0, 1.0], [0, 1]), 3)
        0.452
    """
    return _metric("normalized_entropy", "logits", logits, labels, weights)


def calibration(logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None) -> float:
    """Returns the mean predicted probability, divided by the mean label. The best value is 1.

    Examples:
        >>> downpour.metrics.calibration([0.0, 0.0, 0.0, 0.0], [0, 0, 0, 1])
        2.0
    """
    return _metric("calibration", "logits", logits, labels, weights)


def recall(
    scores: ArrayLike,
    labels: ArrayLike,
    k: int = 10,
    *,
    users: Ids | None = None,
    weights: ArrayLike | None = None,
) -> float:
    """Returns the mean share of a user's relevant items that are among the `k` highest scores.

    A tie counts against the relevant item. Users without a relevant item are left out.

    Args:
        scores: Shape `[users, items]`, or `[samples]` with `users`.
        labels: In the same shape. An item is relevant if its label is above 0, as for a count or a
            rating. NaN excludes an item.
        k: The length of each user's list.
        users: The user of each sample, as integers or strings.
        weights: In the shape of `scores`. A list then counts with the mean weight of its relevant
            items, by their labels, and an item with the weight 0 is excluded.

    Examples:
        >>> downpour.metrics.recall([[0.9, 0.5, 0.1]], [[1, 0, 1]], k=2)
        0.5
    """
    return _at_k("recall", scores, labels, k, users, weights)


def ndcg(
    scores: ArrayLike,
    labels: ArrayLike,
    k: int = 10,
    *,
    users: Ids | None = None,
    weights: ArrayLike | None = None,
) -> float:
    """Returns the mean normalized discounted cumulative gain, with the arguments of `recall`.

    A relevant item at position `p`, from 1 to `k`, gains `label / log2(p + 1)`, as in scikit-learn.
    A user's sum is divided by that of the best order (Järvelin and Kekäläinen, 2002). Of two items
    with the same score, the one with the lower label comes first. For the exponential gains of
    LightGBM, pass `2 ** labels - 1`.

    Examples:
        >>> downpour.metrics.ndcg([0.9, 0.5, 0.1], [0, 0, 1], users=["ada", "ada", "ada"])
        0.5
    """
    return _at_k("ndcg", scores, labels, k, users, weights)


def mrr(
    scores: ArrayLike,
    labels: ArrayLike,
    k: int = 10,
    *,
    users: Ids | None = None,
    weights: ArrayLike | None = None,
) -> float:
    """Returns the mean reciprocal rank, with the arguments of `recall`.

    A user gains 1 / position of the first relevant item, or 0 if that is beyond `k`.

    Examples:
        >>> downpour.metrics.mrr([[0.9, 0.5, 0.1]], [[0, 1, 1]])
        0.5
    """
    return _at_k("mrr", scores, labels, k, users, weights)


def mean_average_precision(
    scores: ArrayLike,
    labels: ArrayLike,
    k: int = 10,
    *,
    users: Ids | None = None,
    weights: ArrayLike | None = None,
) -> float:
    """Returns the MAP at `k`, with the arguments of `recall`.

    A user gains the sum of the precisions at the relevant items among the first `k`, divided by the
    number of all relevant items, as in `trec_eval` and `ranx`.

    Examples:
        >>> downpour.metrics.mean_average_precision([[0.9, 0.5, 0.1]], [[0, 1, 1]], k=2)
        0.25
    """
    return _at_k("map", scores, labels, k, users, weights)


def catalog_coverage(scores: ArrayLike, k: int = 10) -> float:
    """Returns the share of the items that are among the `k` highest scores of any user.

    Args:
        scores: Shape `[users, items]`. NaN excludes an item, and of equal ones the first wins.
        k: The length of each user's list.

    Examples:
        >>> downpour.metrics.catalog_coverage([[4, 3, 2, 1], [4, 2, 3, 1]], k=2)
        0.75
    """
    k = _check.integer("k", k, 1)
    scores = _floats("scores", scores)
    if scores.ndim != 2 or np.isnan(scores).all():
        raise ValueError(
            f"scores must have numbers in shape [users, items], got {list(scores.shape)}"
        )
    best = np.argsort(-scores, axis=1, kind="stable")[:, :k]
    coverage = _native.CatalogCoverage(scores.shape[1])
    listed = np.where(np.isnan(np.take_along_axis(scores, best, 1)), -1, best)
    coverage.add(listed.ravel(), best.shape[1])
    [share] = coverage.by_name([k]).values()
    assert share is not None
    return share


def accuracy(logits: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None) -> float:
    """Returns the fraction of samples whose class is predicted as the most probable one."""
    return _metric("accuracy", "logits", logits, labels, weights)


def rmse(predictions: ArrayLike, labels: ArrayLike, weights: ArrayLike | None = None) -> float:
    """Returns the root mean squared error."""
    return _metric("rmse", "predictions", predictions, labels, weights)


def _floats(name: str, values: ArrayLike) -> NDArray[np.float32]:
    if isinstance(values, torch.Tensor):
        values = values.detach().to("cpu", torch.float32)
    try:
        return np.require(values, np.float32, ["A", "E"])
    except (TypeError, ValueError):
        raise TypeError(f"{name} must be a tensor, an array or a list of numbers") from None


def _column(name: str, values: ArrayLike, count: int | None = None) -> NDArray[np.float32]:
    column = _floats(name, values)
    if column.ndim == 0 or column.size != len(column) or count not in (None, column.size):
        expected = "samples" if count is None else count
        raise ValueError(f"{name} must have shape [{expected}], got {list(column.shape)}")
    return column.ravel()


def _metric(
    metric: str,
    argument: str,
    scores: ArrayLike,
    labels: ArrayLike,
    weights: ArrayLike | None,
    users: Ids | None = None,
) -> float:
    scores = _floats(argument, scores)
    takes_classes = metric not in ("calibration", "rmse") and users is None
    has_classes = takes_classes and scores.ndim == 2 and scores.shape[1] > 1
    if metric == "macro_f1" and not has_classes:
        raise ValueError(f"logits must have shape [samples, classes], got {list(scores.shape)}")
    scores = scores if has_classes else _column(argument, scores)
    labels = _column("labels", labels, len(scores))
    weights = np.ones_like(labels) if weights is None else _column("weights", weights, len(scores))
    known = ~np.isnan(labels)
    keys = None if users is None else _users(users, len(scores))[known]
    scores, labels, weights = scores[known], labels[known], weights[known]
    for name, column in ((argument, scores), ("labels", labels), ("weights", weights)):
        if not np.isfinite(column).all():
            raise ValueError(f"{name} has a value that is not finite")
    if (weights < 0).any():
        raise ValueError("weights has a negative value")
    if has_classes:
        classes = scores.shape[1]
        if not np.isin(labels, np.arange(classes)).all():
            raise ValueError(f"labels must be indices of classes, from 0 to {classes - 1}")
        value = _native.class_metric(metric, [scores.ravel(), labels, weights], classes)
    else:
        _check_range(metric, labels)
        value = _native.metric(metric, [scores, labels, weights], keys)
    if value is None:
        cause = "only one class occurs" if weights.any() else "there are no samples"
        warn(f"{metric} is undefined, because {cause}")
    return math.nan if value is None else value


def _check_range(metric: str, labels: NDArray[np.float32]) -> None:
    takes_shares = metric in ("log_loss", "normalized_entropy", "calibration")
    if takes_shares and ((labels < 0) | (labels > 1)).any():
        raise ValueError("labels must be between 0 and 1")
    if metric in ("auc", "average_precision", "accuracy") and not np.isin(labels, (0, 1)).all():
        raise ValueError("labels must be 0 or 1")


def _users(users: Ids, count: int) -> Keys:
    keys = to_keys(users, "user", "users")
    if keys.shape != (count,):
        raise ValueError(f"users must have shape [{count}], got {list(keys.shape)}")
    return keys


def _at_k(
    metric: str,
    scores: ArrayLike,
    labels: ArrayLike,
    k: int,
    users: Ids | None,
    weights: ArrayLike | None,
) -> float:
    k = _check.integer("k", k, 1)
    weights = (
        np.ones_like(_floats("scores", scores)) if weights is None else _floats("weights", weights)
    )
    if users is None:
        scores = _floats("scores", scores)
        labels = _floats("labels", labels)
        if scores.ndim != 2 or scores.shape[1] < 2 or scores.shape != labels.shape:
            raise ValueError(
                f"without `users`, scores and labels must have shape [users, items], got "
                f"{list(scores.shape)} and {list(labels.shape)}"
            )
        if weights.shape != scores.shape:
            raise ValueError(
                f"weights must have shape {list(scores.shape)}, got {list(weights.shape)}"
            )
        weights = weights.ravel()
        users = np.arange(len(scores)).repeat(scores.shape[1])
        scores = scores.ravel()
        labels = labels.ravel()
    scores = _column("scores", scores)
    ranking = _native.Ranking([k])
    columns = (
        scores,
        _column("labels", labels, len(scores)),
        _column("weights", weights, len(scores)),
    )
    _rank_lists(ranking, columns, _users(users, len(scores)))
    value = ranking.by_name()[f"{metric}@{k}"]
    if value is None:
        message = f"{metric} is undefined, because no user has a relevant item"
        warn(message)
    return math.nan if value is None else value


def _rank_lists(
    ranking: _native.Ranking, columns: Sequence[NDArray[np.float32]], owners: Keys
) -> None:
    scores, grades, weights = columns
    if not (np.isfinite(weights) & (weights >= 0)).all():
        raise ValueError("weights has a value that is negative or not finite")
    known = np.flatnonzero(~np.isnan(grades) & (weights > 0))
    if np.isnan(scores[known]).any():
        raise ValueError("scores has a value that is NaN")
    if np.isposinf(grades).any():
        raise ValueError("labels has a value that is not finite")
    order = known[owners[known].argsort()]
    _, lengths = np.unique(owners[order], return_counts=True)
    ranking.add_lists([column[order] for column in columns], lengths)


class _Coverage(TypedDict, total=False):
    unit: str
    covered: int
    left_out: int
    reasons: dict[str, int]
    undefined: str


class _Ranked(NamedTuple):
    """The ranking metrics and what each of them covers, by name."""

    values: dict[str, float | None]
    coverage: dict[str, _Coverage]


def ranking_report(
    ranking: _native.Ranking, unit: str, others: Mapping[str, float | None]
) -> _Ranked:
    counts = ranking.coverage()
    coverage = _Coverage(unit=unit, covered=counts.covered, left_out=counts.left_out)
    if counts.reasons:
        coverage["reasons"] = counts.reasons
    if counts.undefined is not None:
        coverage["undefined"] = counts.undefined
    values = {**ranking.by_name(), **others}
    return _Ranked(values, {name: coverage.copy() for name in values})
