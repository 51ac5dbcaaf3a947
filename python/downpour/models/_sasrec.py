import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import PADDING, Batch, Schema, Signature
from downpour.data._schema import TARGET_LAG
from downpour.init import Normal
from downpour.models import _sampling
from downpour.models._layers import SchemaSource, refuse_parallel_columns, to_device
from downpour.models._packing import pack
from downpour.nn import Embedding, ItemSet


class SASRec(nn.Module):
    """A retriever that predicts the next item of a history with causal self-attention.

    The data has one list of items per user or session, oldest item first. Its feature has
    `pool = "padded"` and `keep = "last"`. In one pass, every position learns to predict the next,
    and an evaluation predicts the last. The model adds the feature `item` to the schema, which is
    the column of IDs in a catalog. If the schema has a second feature of the list's table, that is
    the item which followed the list. If it has labels, only samples whose first label is above 0
    are trained.

    A parallel label `target_lag`, as `interactions.prepare` writes it, says how many places back
    lies the last item from which each item is predicted. An item with 0 is no target.

    Source: Kang and McAuley, "Self-Attentive Sequential Recommendation", ICDM 2018. The loss is a
    softmax over uniform negatives, as in Klenitskiy and Vasilev, "Turning Dross Into Gold Loss",
    RecSys 2023.

    Args:
        schema: A `Schema`, or its path or dictionary.
        layers: The number of self-attention blocks.
        heads: The number of attention heads, which must divide the features' `dim`.
        dropout: The probability of dropping a unit.
        uniform_negatives: The number of items that are drawn for each batch. If there are no more
            items than that, each is taken once.

    Shape:
        - Output: a dictionary with `user` and `item`, both `[batch, dim]`.

    Raises:
        ValueError: The schema has other inputs than a list and an item.

    Examples:
        >>> seen = {"column": "seen", "pool": "padded", "max_len": 20, "keep": "last"}
        >>> model = downpour.models.SASRec({"dim": 32, "key": [seen]}, heads=2)
        >>> model.history_feature, model.item_feature
        ('seen', 'item')
    """

    def __init__(
        self,
        schema: SchemaSource,
        *,
        layers: int = 2,
        heads: int = 1,
        dropout: float = 0.2,
        uniform_negatives: int = 1024,
    ) -> None:
        super().__init__()
        self.schema = schema = _with_item(Schema(schema))
        refuse_parallel_columns(schema, but_label=TARGET_LAG)
        self.has_lags = bool(schema.parallel)
        features = sorted(schema.features, key=lambda feature: feature.pooling == "padded")
        if [feature.pooling == "padded" for feature in features] != [False, True] or schema.numbers:
            names = [*(feature.name for feature in features), *schema.numbers]
            raise ValueError(
                'SASRec needs a schema with only an item and a history that has `pool = "padded"`, '
                f"got {names}; TwoTower can use other inputs"
            )
        item, history = features
        if history.table != item.table or history.keep != "last":
            raise ValueError(
                f"feature {history.name!r} must hold the newest items; set `table = "
                f'"{item.table}"` and `keep = "last"` for it in the schema'
            )
        if heads < 1 or item.dim % heads or uniform_negatives < 1:
            raise ValueError(f"heads must divide {item.dim}, and uniform_negatives be at least 1")
        self.signature = Signature.retriever(schema, item.name)
        self.item_feature = item.name
        self.history_feature = history.name
        self.uniform_negatives = uniform_negatives
        self.heads = heads
        dim = item.dim
        storage = schema.storage.get(item.table)
        # Each module counts the samples that it looks up, so the negatives need another one.
        self.history = Embedding(item.table, dim, init=Normal(std=0.1), storage=storage)
        self.items = Embedding(item.table, dim, init=Normal(std=0.1), storage=storage)
        self.positions = nn.Parameter(0.1 * torch.randn(history.max_len or 1, dim))
        self.dropout = nn.Dropout(dropout)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(dim, heads, dim, dropout, batch_first=True, norm_first=True)
            for _ in range(layers)
        )
        self.norm = nn.LayerNorm(dim)
        self.item_set = ItemSet(schema, item.name, count_histories=True)

    def _encode(self, history: Tensor, lengths: Tensor) -> Tensor:
        """Maps `[batch, max_len]` keys to `[batch, max_len, dim]` queries for the next item."""
        length, dim = self.positions.shape
        states = self.history(history) * dim**0.5 + self.positions
        # A graph needs fixed shapes, and a GPU would have to get the indices.
        is_eager = self.training and states.is_cpu and not torch.compiler.is_compiling()
        if is_eager and (packing := pack(lengths.clamp(min=1), length)) is not None:
            mask = packing.causal_mask().repeat_interleave(self.heads, 0)
            states = packing.unpack(self._attend(packing.apply(states), mask, is_causal=False))
        else:
            # Padding comes last, so the causal mask hides it too.
            mask = nn.Transformer.generate_square_subsequent_mask(length, states.device)
            states = self._attend(states, mask, is_causal=True)
        queries: Tensor = self.norm(states)
        return queries

    def _attend(self, inputs: Tensor, mask: Tensor, is_causal: bool) -> Tensor:
        states: Tensor = self.dropout(inputs)
        for block in self.blocks:
            states = block(states, mask, is_causal=is_causal)
        return states

    def _is_last(self, batch: Batch) -> Tensor:
        """Marks the position of each history's newest item, or the first one if it is empty."""
        # Comparing keys with PADDING would fail in a runtime that narrows them, such as OpenVINO.
        last = (batch.lengths(self.history_feature) - 1).clamp(min=0)
        return torch.arange(self.positions.shape[0], device=last.device) == last.unsqueeze(1)

    def forward(self, batch: Batch, with_positions: bool = False) -> dict[str, Tensor]:
        history = batch[self.history_feature]
        if self.training:
            self.item_set.observe(batch)
        queries = self._encode(history, batch.lengths(self.history_feature))
        is_last = to_device(self._is_last(batch), queries.device)
        user = (queries * is_last.to(queries).unsqueeze(2)).sum(1)
        vectors = {"user": user, "item": self.item_vectors(batch)}
        return vectors | {"positions": queries} if with_positions else vectors

    def item_vectors(self, batch: Batch) -> Tensor:
        """Returns only the `[batch, dim]` vectors of the items."""
        vectors: Tensor = self.items(batch[self.item_feature])
        return vectors

    def training_loss(self, batch: Batch) -> Tensor:
        """Returns the mean loss of all positions."""
        queries = self(batch, with_positions=True)["positions"]
        history = batch[self.history_feature]
        item = batch[self.item_feature]
        length = history.shape[1]
        # Column i has the target after position i, and the position whose query predicts it.
        is_last = self._is_last(batch)
        # `F.pad` would round PADDING to a float, and so to another key.
        shifted = torch.cat([history[:, 1:], torch.full_like(history[:, :1], PADDING)], 1)
        targets = torch.where(is_last, item.unsqueeze(1), shifted)  # [batch, max_len]
        sources = torch.arange(length, device=history.device).expand_as(history)
        is_target = targets != PADDING
        if self.has_lags:
            lags = batch[TARGET_LAG].nan_to_num().to(history.device, torch.int64)
            lags = torch.where(is_last, 1, F.pad(lags[:, 1:], (0, 1)))
            sources = sources + 1 - lags
            # A shorter `max_len` may have cut off the source.
            is_target &= (lags > 0) & (sources >= 0)
        # Scoring the negatives takes most of the time, so padding is left out.
        places = is_target.flatten().nonzero()[:, 0]
        targets = targets.flatten()[places]
        places = places - places % length + sources.flatten()[places]
        places = to_device(places, queries.device)
        queries = queries.flatten(0, 1).index_select(0, places)  # [targets, dim]
        drawn, _ = self.item_set.sample(self.uniform_negatives)
        positive = (queries * self.items(targets)).sum(1)
        negative = queries @ self.item_vectors(drawn).T  # [targets, negatives]
        losses = F.softplus(negative.logsumexp(1) - positive)
        any_item = item.where(item != PADDING, history[:, 0])
        return _sampling.positive_mean(losses, batch, any_item, places // length)


def _with_item(schema: Schema) -> Schema:
    """Gives a schema that has only a list the feature for that list's last item."""
    if [feature.pooling for feature in schema.features] != ["padded"]:
        return schema
    [history] = schema.features
    settings = schema.to_dict()
    [section] = settings["key"]
    if history.name == "item" or history.keep != "last":
        raise ValueError(
            f'feature {history.name!r} must have `keep = "last"`, and another name than the '
            "catalog's column `item`; change the schema"
        )
    item = {name: section[name] for name in ("dim", "raw", "salt") if name in section}
    item |= {"column": "item", "table": history.table, "last_of": history.name}
    return Schema(settings | {"key": [item, section]})
