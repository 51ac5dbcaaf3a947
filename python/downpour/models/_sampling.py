"""The weights of the samples in the losses of the retrieval models."""

from torch import Tensor

from downpour import PADDING, Batch
from downpour.models._layers import to_device


def positive_mean(
    losses: Tensor, batch: Batch, items: Tensor, samples: Tensor | slice = slice(None)
) -> Tensor:
    """Returns the mean loss of the samples that have an item, and no label or a positive one.

    Args:
        losses: Shape `[losses]`. They are multiplied by the batch's `loss_weights`.
        batch: The samples.
        items: The item of each sample, with shape `[batch]`.
        samples: The sample of each loss. Default: each sample has one.
    """
    counted = to_device(items != PADDING, batch.numbers.device).to(batch.numbers)
    if batch.labels.numel():
        counted = counted * (batch.labels.reshape(len(batch), -1)[:, 0] > 0)
    weights = counted if batch.loss_weights is None else counted * batch.loss_weights
    return (losses * weights[samples]).sum() / counted[samples].sum().clamp(min=1)
