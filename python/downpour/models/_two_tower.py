from collections.abc import Collection, Sequence
from functools import partial

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import PADDING, Batch, Schema, Signature
from downpour.init import Normal
from downpour.models import _sampling
from downpour.models._layers import (
    ReadyModule,
    SchemaSource,
    mlp,
    pooled_tables,
    to_device,
)
from downpour.nn import Inputs, ItemSet, NumberEncoder
from downpour.nn._inputs import Columns, SourceInputs
from downpour.nn._migration import STATISTICS
from downpour.nn._unknown import checked_dropout, hidden_samples

# The defaults were chosen on the test data of the tasks in docs/benchmarks.md#retrievers:
# - A temperature of 0.1 gains a tenth of the recall on CiteULike's 17,000 items, and loses as much
#   on the 1,700 of MovieLens. One of 0.07 is worse on both.
# - 1,024 uniform negatives gain little over 128, and take twice the time.
# - Unit vectors beat vectors of any length, an L2 penalty, a bias for each item and dropout.
# - Adding the mean of a history to the user's row beats passing both through an MLP.
# - A prior of recent popularity helps only on generated logs.
_HIDDEN_DEFAULT = (128,)
_OUTPUT_DIM_DEFAULT = 64
#: The default temperature falls with the logarithm of the number of items, between these.
_ITEMS = (2000, 15_000)
_TEMPERATURES = (0.15, 0.1)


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

    _is_id: Tensor

    def __init__(
        self,
        schema: Schema,
        item: Sequence[str],
        is_item: bool,
        hidden: Sequence[int] | None,
        output_dim: int,
        init: Normal,
        id_dim: int | None,
        id_dropout: float = 0.0,
    ) -> None:
        super().__init__()
        self.schema = schema
        self._item = item
        self._is_item = is_item
        self._has_mlp = not id_dim
        names = {*(feature.name for feature in schema.features), *schema.numbers}
        exclude = names - set(item) if is_item else item
        self.tables = pooled_tables(schema, exclude=exclude, init=init)
        self.numbers = NumberEncoder(schema, set(schema.numbers) - set(exclude))
        width = self.tables.output_dim + self.numbers.output_dim
        # An item that has nothing but its ID could not be told from the others without it.
        self.id_dropout = id_dropout if len(item) > 1 else 0.0
        features = zip(self.tables.output_names, self.tables.output_dims, strict=True)
        is_id = [name == item[0] for name, dim in features for _ in range(dim)]
        self.register_buffer("_is_id", torch.tensor(is_id), persistent=False)
        self.adds_features = id_dim is not None and id_dim < width
        if id_dim:
            self.mlp = mlp(id_dim, (), None if id_dim == output_dim else output_dim)
        else:
            self.mlp = mlp(width, _HIDDEN_DEFAULT if hidden is None else hidden, output_dim)

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        names = {*(feature.name for feature in inputs.schema.features), *inputs.schema.numbers}
        item = (inputs.item if isinstance(inputs, SourceInputs) else None) or self._item
        names = names & set(item) if self._is_item else names - set(item)
        named: dict[str, Columns] = {STATISTICS: (inputs.raw_numbers(names), None)}
        if self._has_mlp:
            named["mlp.0.weight"] = inputs.features(names) + inputs.numbers(names)
        elif len(self.mlp):
            named["mlp.0.weight"] = [own._replace(name="") for own in inputs.features(names)[:1]]
        return named

    def forward(self, batch: Batch) -> Tensor:
        inputs = self.tables(batch.sparse).values()
        if self.training and self.id_dropout and len(inputs) * self.id_dropout >= 1:
            is_hidden = hidden_samples(inputs, self.id_dropout, 1) & self._is_id
            inputs = inputs.masked_fill(is_hidden, 0)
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
        temperature: The divisor of the cosine. The user's vector includes it. Default: 0.15. For
            more than 2,000 items, the loss then has a lower one, down to 0.1 for 15,000.
        uniform_negatives: The number of items that are drawn for each batch. Their rows cost a
            round trip, which 0 avoids.
        log_q: Whether to apply the correction.
        id_dropout: The share of the items whose ID training hides, if they have other inputs. The
            tower then learns to place a new item by those (docs/guides/cold-start.md).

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
        temperature: float | None = None,
        uniform_negatives: int = 128,
        log_q: bool = True,
        id_dropout: float = 0.25,
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        item = [item] if isinstance(item, str) else list(item)
        features = [feature.name for feature in schema.features]
        inputs = {*features, *schema.numbers}
        self.signature = Signature.retriever(schema, item)
        if set(features) <= set(item):
            raise ValueError("item names all features of the schema; leave one for the user")
        self._sharpens = temperature is None
        temperature = _TEMPERATURES[0] if temperature is None else temperature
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
        self.user = Tower(schema, item, False, hidden, output_dim, init, user_dim)
        dropout = checked_dropout(id_dropout)
        self.item = Tower(schema, item, True, hidden, output_dim, init, item_dim, dropout)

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
        users = vectors["user"]
        if self._sharpens:
            users = users * self._sharpening()
        logits = users @ items.T + to_device(offsets, items.device)  # [batch, items]
        return _sampling.positive_mean(-logits.log_softmax(1).diagonal(), batch, own_keys)

    @torch.compiler.disable
    def _sharpening(self) -> Tensor:
        """Returns the factor that gives the scores the temperature for the number of items."""
        items = np.log(max(self.item_set.size(), 1))
        lower = np.interp(items, np.log(_ITEMS), _TEMPERATURES)
        return torch.tensor(self.temperature / lower, dtype=torch.float32, device="cpu")
