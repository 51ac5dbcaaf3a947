"""Positive and negative samples for the retrieval models."""

from collections.abc import Iterable, Iterator, Sequence
from types import SimpleNamespace
from typing import Any

import numpy as np
import pyarrow as pa
import torch
from torch import Tensor

from downpour import PADDING, Batch, DataError, Dataset, Schema, UsageError


def read_sample(data: Any, schema: Schema, samples: int) -> Iterator[Batch]:
    """Yields about `samples` samples from all over `data`, the same ones on every worker."""
    for batch in Dataset(data, schema, 16384, shuffle=True, shard=False):
        yield batch
        samples -= len(batch)
        if samples <= 0:
            return


def draw(items: int, count: int, keys: Tensor, epoch: int) -> Tensor:
    """Returns `count` uniform indices below `items`.

    The batch's `keys` are the seed, so workers draw differently and a resumed run draws the same.
    """
    random = np.random.default_rng([epoch, int(keys.sum()) % 2**64])
    return torch.from_numpy(random.integers(items, size=count))


def positive_weights(batch: Batch, items: Tensor) -> Tensor:
    """Returns the sample weights, with 0 where the item is missing or the label is not positive."""
    weights = (items != PADDING).to(batch.numbers)
    if batch.labels.numel():
        weights = weights * (batch.labels.reshape(len(batch), -1)[:, 0] > 0)
    return weights if batch.weights is None else weights * batch.weights


def weighted_mean(losses: Tensor, weights: Tensor) -> Tensor:
    return (losses * weights).sum() / weights.sum().clamp(min=1e-30)


def not_scanned() -> UsageError:
    return UsageError(
        "the model has no items to draw negatives from; call model.scan_items(data) with the "
        "training data first, as job.fit does"
    )


class Catalog:
    """The distinct items of some batches, each with the inputs of its first sample.

    Attributes:
        keys: The keys of the first of `features`, in ascending order.
    """

    def __init__(
        self, batches: Iterable[Batch], features: Sequence[str], numbers: list[int]
    ) -> None:
        self._features = features
        seen: set[int] = set()
        keys = []
        rows = []
        dense = []
        for batch in batches:
            keys.append(batch[features[0]].clone())
            first = []
            for index, key in enumerate(keys[-1].tolist()):
                if key not in seen and key != PADDING:
                    seen.add(key)
                    first.append(index)
            table = pa.table({name: _bags(batch, name) for name in features})
            rows.append(table.take(pa.array(first, pa.int64())))
            dense.append(batch.numbers[first][:, numbers])
        if not seen:
            raise DataError(f"feature {features[0]!r} has no value in the data; check its column")
        occurrences = torch.cat(keys)
        self._samples = len(occurrences)
        self.keys, self._counts = occurrences[occurrences != PADDING].unique(return_counts=True)
        self._rows = pa.concat_tables(rows).combine_chunks().to_batches()[0]
        self._numbers = torch.cat(dense)

    def frequency(self, keys: Tensor) -> Tensor:
        """Returns each key's share of the samples. An unknown key counts as seen once."""
        index = torch.searchsorted(self.keys, keys.contiguous()).clamp(max=len(self.keys) - 1)
        return torch.where(self.keys[index] == keys, self._counts[index], 1) / self._samples

    def take(self, indices: Tensor) -> tuple[Tensor, Any, Tensor]:
        """Returns the keys, the sparse features and the numbers of some items."""
        bags = pa.concat_arrays(self._rows.take(indices.numpy()).columns)
        keys, weights = (torch.tensor(field.to_numpy()) for field in bags.flatten().flatten())
        lengths = bags.value_lengths().to_numpy()
        sparse = SimpleNamespace(keys=self._features, values=keys, lengths=lengths, weights=weights)
        return keys[: len(indices)], sparse, self._numbers[indices]


def _bags(batch: Batch, name: str) -> Any:
    """Returns a feature as an Arrow array, with a list of keys and weights for each sample."""
    keys, offsets, weights = batch.bags(name)
    weights = torch.ones(len(keys)) if weights is None else weights
    entries = pa.StructArray.from_arrays([keys.numpy(), weights.numpy()], ["key", "weight"])
    return pa.LargeListArray.from_arrays(np.append(offsets.numpy(), len(keys)), entries)
