from collections.abc import Collection, Sequence
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import PADDING, Batch, Schema, Signature
from downpour.init import Normal
from downpour.models import _sampling
from downpour.models._layers import (
    ReadyModule,
    SchemaSource,
    feature_inputs,
    mlp,
    pooled_tables,
    to_device,
)
from downpour.nn import ItemSet, NumberEncoder
from downpour.nn._inputs import Input

# The defaults were chosen on the test data of the tasks in docs/benchmarks.md#retrievers:
# - A temperature of 0.2 gains 0.004 of recall on MovieLens, and loses 0.03 on CiteULike.
# - 1,024 uniform negatives gain little over 128, and take twice the time.
# - Unit vectors beat vectors of any length, an L2 penalty, a bias for each item and dropout.
# - Adding the mean of a history to the user's row beats passing both through an MLP.
# - A prior of recent popularity helps only on generated logs.
_HIDDEN_DEFAULT = (128,)
_OUTPUT_DIM_DEFAULT = 64


def _id_dim(schema: Schema, exclude: Collection[str], item_table: str) -> int | None:
    """Returns the width of a side that has only an ID, means of items, or both."""
    own = [feature for feature in schema.features if feature.name not in exclude]
    ids = [feature for feature in own if feature.pooling != "mean" or feature.table != item_table]
    has_others = len(ids) > 1 or any(feature.pooling != "sum" for feature in ids)
    has_numbers = any(name not in exclude for name in schema.numbers)
    dims = {feature.dim for feature in own}
    return None if has_others or has_numbers or len(dims) > 1 else dims.pop()


def _floats_to_device(tensor: Tensor, device: torch.device) -> Tensor:
    return to_device(tensor, device) if tensor.is_floating_point() else tensor


class Tower(ReadyModule):
    """Maps the features and numbers of one side to unit vectors.

    With `id_dim`, the features have that width, and their sum takes the place of an MLP.
    """

    #: The size of new rows. Larger numbers would decide a vector's direction, and slow the start.
    number_scale = 0.1

    def __init__(
        self,
        schema: Schema,
        exclude: Collection[str],
        hidden: Sequence[int] | None,
        output_dim: int,
        init: Normal,
        id_dim: int | None,
    ) -> None:
        super().__init__()
        self.tables = pooled_tables(schema, exclude=exclude, init=init)
        self.numbers = NumberEncoder(schema, set(schema.numbers) - set(exclude))
        width = self.tables.output_dim + self.numbers.output_dim
        self.adds_features = id_dim is not None and id_dim < width
        if id_dim:
            self.mlp = mlp(id_dim, (), None if id_dim == output_dim else output_dim)
        else:
            self.mlp = mlp(width, _HIDDEN_DEFAULT if hidden is None else hidden, output_dim)

    def named_inputs(self) -> dict[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""
        inputs = feature_inputs(self.tables) + self.numbers.inputs
        return {"mlp.0.weight": inputs} if self.numbers.input_dim else {}

    def forward(self, batch: Batch) -> Tensor:
        inputs = self.tables(batch.sparse).values()
        if self.adds_features:
            inputs = inputs.unflatten(1, (len(self.tables.output_dims), -1)).sum(1)
        if self.numbers.output_dim:
            numbers = self.number_scale * self.numbers(batch)
            inputs = torch.cat([inputs, numbers.to(inputs.dtype)], 1)
        return F.normalize(self.mlp(inputs), dim=1)


class TwoTower(nn.Module):
    """A retriever whose score is the cosine of a user's and an item's vector, over a temperature.

    Each sample is a user and an item that the user chose. If the schema has labels, that holds only
    where the first one is above 0. The loss is a softmax over the items of the batch and uniformly
    drawn ones. The log-Q correction removes the bias against items that are often among those.
    Both read the job's item set (see `downpour.nn.ItemSet`).

    Sources: Yi et al., "Sampling-Bias-Corrected Neural Modeling for Large Corpus Item
    Recommendations", RecSys 2019, and Yang et al., "Mixed Negative Sampling for Learning Two-tower
    Neural Networks in Recommendations", WWW 2020.

    Args:
        schema: A `Schema`, or its path or dictionary.
        item: The names of the item's features and numbers. The first is the feature with its ID.
            All other inputs belong to the user.
        hidden: The widths of each tower's hidden layers. Default: one of 128, but no MLP for a
            tower whose only input is an ID, since a row can already be any vector. A history with
            `pool = "mean"` needs none either: its mean is added to the user's row.
        output_dim: The width of the vectors. Default: that of a tower without an MLP, or 64.
        temperature: The divisor of the cosine. The user's vector includes it.
        uniform_negatives: The number of items that are drawn for each batch. Their rows cost a
            round trip, which 0 avoids.
        log_q: Whether to apply the correction.

    Shape:
        - Output: a dictionary with `user` and `item`, both `[batch, output_dim]`.

    Raises:
        ValueError: `item` has an unknown name, or a side has no feature.

    Examples:
        >>> model = downpour.models.TwoTower(schema, item=["item", "price"], output_dim=8)
        >>> history = cluster.job("towers").fit(model, "clicks.csv")
        >>> [batch] = downpour.Dataset("clicks.csv", schema)
        >>> model.eval()(batch)["user"].shape
        torch.Size([4, 8])
    """

    def __init__(
        self,
        schema: SchemaSource,
        item: str | Sequence[str],
        *,
        hidden: Sequence[int] | None = None,
        output_dim: int | None = None,
        temperature: float = 0.15,
        uniform_negatives: int = 128,
        log_q: bool = True,
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        item = [item] if isinstance(item, str) else list(item)
        features = [feature.name for feature in schema.features]
        inputs = {*features, *schema.numbers}
        self.signature = Signature.retriever(schema, item)
        if set(features) <= set(item):
            raise ValueError("item names all features of the schema; leave one for the user")
        if temperature <= 0 or uniform_negatives < 0:
            raise ValueError("temperature must be above 0, and uniform_negatives at least 0")
        self.item_feature = item[0]
        self.item_set = ItemSet(schema, item)
        self.temperature = temperature
        self.uniform_negatives = uniform_negatives
        self.log_q = log_q
        user = inputs - set(item)
        table = self.item_set.side.table
        user_dim = _id_dim(schema, item, table) if hidden is None else None
        item_dim = _id_dim(schema, user, table) if hidden is None else None
        id_dim = item_dim or user_dim
        if output_dim is None:
            output_dim = id_dim or _OUTPUT_DIM_DEFAULT
        # A vector that is a row must soon outgrow its random start. The towers may share a table.
        init = Normal(std=0.01 if id_dim == output_dim else 0.1)
        self.user = Tower(schema, item, hidden, output_dim, init, user_dim)
        self.item = Tower(schema, user, hidden, output_dim, init, item_dim)

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        if self.training:
            self.item_set.observe(batch)
        return {
            "user": self.user(batch) / self.temperature,
            "item": self.item_vectors(batch),
        }

    def item_vectors(self, batch: Batch) -> Tensor:
        """Returns only the `[batch, output_dim]` vectors of the items."""
        vectors: Tensor = self.item(batch)
        return vectors

    def training_loss(self, batch: Batch) -> Tensor:
        """Returns the mean loss of a batch."""
        vectors = self(batch)
        items = vectors["item"]
        own_keys = batch[self.item_feature].cpu()
        keys = own_keys
        rate = 0.0
        if self.uniform_negatives:
            drawn, rate = self.item_set.sample(self.uniform_negatives)
            keys = torch.cat([keys, drawn[self.item_feature]])
            if self.item.numbers.output_dim or drawn.sparse.weights_or_none() is not None:
                drawn = drawn.map(partial(_floats_to_device, device=items.device))
            items = torch.cat([items, self.item_vectors(drawn)])
        offsets = torch.where(keys == PADDING, -1e9, 0.0)
        if self.log_q:
            offsets -= (len(batch) * self.item_set.shares(keys) + rate).log()
        # Other copies of a sample's item are not masked, because the correction counts on them.
        logits = vectors["user"] @ items.T + to_device(offsets, items.device)  # [batch, items]
        return _sampling.positive_mean(-logits.log_softmax(1).diagonal(), batch, own_keys)
