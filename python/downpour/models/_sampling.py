"""The weights of the samples in the losses of the retrieval models."""

from torch import Tensor

from downpour import PADDING, Batch


def positive_weights(batch: Batch, items: Tensor) -> Tensor:
    """Returns the sample weights, with 0 where the item is missing or the label is not positive."""
    weights = (items != PADDING).to(batch.numbers)
    if batch.labels.numel():
        weights = weights * (batch.labels.reshape(len(batch), -1)[:, 0] > 0)
    return weights if batch.weights is None else weights * batch.weights


def weighted_mean(losses: Tensor, weights: Tensor) -> Tensor:
    return (losses * weights).sum() / weights.sum().clamp(min=1e-30)
