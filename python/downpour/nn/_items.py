"""The module through which a retrieval model uses its job's item set."""

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import Tensor, nn

from downpour._base import _check
from downpour._base._device import Floats
from downpour.data._batch import Batch
from downpour.data._inputs import Inputs
from downpour.data._item_side import ItemSide
from downpour.data._keys import Keys
from downpour.data._schema import Schema, SchemaSource
from downpour.errors import UsageError


class ItemSource(Protocol):
    """The items and the counts behind an `ItemSet`."""

    def observe(self, batch: Batch) -> None: ...

    def size(self) -> int: ...

    def shares(self, keys: Keys) -> Floats: ...

    def draw(self, count: int) -> tuple[Inputs, float]: ...


class ItemSet(nn.Module):
    """The items that a retrieval model has trained on, with their latest inputs and their counts.

    The set belongs to the job. All workers feed it, checkpoints and warm starts include it, and an
    item leaves it when its row is evicted. `Job.evaluate` ranks its items, and an export recommends
    the popular ones to unknown users (docs/guides/models.md#the-item-set). A model can have one.

    All counts halve whenever they add up to 32 per item and to at least 131,072, as in Einziger et
    al., "TinyLFU: A Highly Efficient Cache Admission Policy", 2017.

    Args:
        schema: A `Schema`, or its path or dictionary.
        item: The names of the item's features and numbers. The first is the feature with its ID.
        count_histories: Whether the items in the user's lists count too, as for a model that
            predicts every position. They join the set either way.

    Raises:
        ValueError: `item` has an unknown name, or does not start with a feature.

    Examples:
        >>> job, model = cluster.job("items"), Net()
        >>> model.item_set = downpour.nn.ItemSet(schema, ["item", "price"])
        >>> optimizer = job.optimizer(model)
        >>> for batch in job.loader("clicks.csv", schema):
        ...     model.item_set.observe(batch)
        ...     model(batch).sum().backward()
        ...     optimizer.step()
        >>> negatives, rate = model.item_set.sample(2)
        >>> negatives["item"].shape, negatives.numbers.shape
        (torch.Size([2]), torch.Size([2, 1]))
    """

    def __init__(
        self, schema: SchemaSource, item: str | Sequence[str], *, count_histories: bool = False
    ) -> None:
        super().__init__()
        self.side = ItemSide(Schema(schema), [item] if isinstance(item, str) else list(item))
        self.count_histories = count_histories
        #: Returns the source, or fails if it can no longer be used.
        self.require_source: Callable[[], ItemSource] | None = None

    @torch.compiler.disable
    def observe(self, batch: Batch) -> None:
        """Adds the items of a batch with the next step, if the model is training with gradients."""
        if self.training and torch.is_grad_enabled():
            self._shared().observe(batch)

    @torch.compiler.disable
    def size(self) -> int:
        """Returns the number of items, as this worker has last read it."""
        return self._shared().size()

    @torch.compiler.disable
    def shares(self, keys: Tensor) -> Tensor:
        """Returns each key's share of the recent samples, on the CPU. A new key counts once."""
        return torch.from_numpy(self._shared().shares(keys.cpu().numpy()))

    @torch.compiler.disable
    def sample(self, count: int) -> tuple[Batch, float]:
        """Draws `count` distinct items uniformly, or takes all if there are no more.

        Returns:
            A batch on the CPU in which the user's features are missing, and the probability that an
            item is in it. Before the job's first step, it has one sample without an item.
        """
        inputs, rate = self._shared().draw(_check.integer("count", count, 1))
        return inputs.to_batch(self.side.schema), rate

    def _shared(self) -> ItemSource:
        if self.require_source is None:
            raise UsageError("the ItemSet has no job; pass its model to job.optimizer() first")
        return self.require_source()

    def __getstate__(self) -> dict[str, object]:
        return {**super().__getstate__(), "require_source": None}
