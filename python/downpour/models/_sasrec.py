from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import PADDING, Batch, DataError, Schema, Signature
from downpour.init import Normal
from downpour.models import _sampling
from downpour.models._layers import SchemaSource
from downpour.nn import Embedding


class SASRec(nn.Module):
    """A retriever that predicts the next item of a history with causal self-attention.

    The schema has two features of one table: the history, oldest item first, with `pool = "padded"`
    and `keep = "last"`, and the item that followed it. Every position learns to predict the next
    one, so the histories of a user need not overlap. If the schema has labels, only samples whose
    first label is above 0 are trained.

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
        scanned_samples: The number of samples after which `scan_items` stops.

    Shape:
        - Output: a dictionary with `user` and `item`, both `[batch, dim]`.

    Raises:
        ValueError: The schema has other inputs than those two features.

    Examples:
        >>> seen = {"column": "seen", "table": "item", "pool": "padded", "max_len": 20}
        >>> keys = [{"column": "item"}, {**seen, "keep": "last"}]
        >>> model = downpour.models.SASRec({"dim": 32, "key": keys}, heads=2)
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
        scanned_samples: int = 10_000_000,
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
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
        self.scanned_samples = scanned_samples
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
        self._keys: Tensor | None = None

    def _encode(self, history: Tensor) -> Tensor:
        """Maps `[batch, max_len]` keys to `[batch, max_len, dim]` queries for the next item."""
        length, dim = self.positions.shape
        states = self.dropout(self.history(history) * dim**0.5 + self.positions)
        # Padding comes last, so the causal mask hides it too.
        mask = nn.Transformer.generate_square_subsequent_mask(length, states.device)
        for block in self.blocks:
            states = block(states, mask, is_causal=True)
        queries: Tensor = self.norm(states)
        return queries

    def forward(self, batch: Batch) -> dict[str, Tensor]:
        history = batch[self.history_feature]
        queries = self._encode(history)
        user = (queries * _is_last(history).to(queries).unsqueeze(2)).sum(1)
        return {"user": user, "item": self.items(batch[self.item_feature])}

    def scan_items(self, data: Any) -> None:
        """Reads the distinct items from the training data. `Job.fit` calls this."""
        keys: set[int] = set()
        for batch in _sampling.read_sample(data, self.schema, self.scanned_samples):
            keys.update(batch.sparse.values().unique().tolist())
        if not keys:
            raise DataError(f"feature {self.item_feature!r} has no value; check its column")
        self._keys = torch.tensor(sorted(keys))

    def training_loss(self, batch: Batch) -> Tensor:
        """Returns the mean loss of all positions. Raises `UsageError` before `scan_items`."""
        if self._keys is None:
            raise _sampling.not_scanned()
        history = batch[self.history_feature]
        item = batch[self.item_feature]
        shifted = F.pad(history[:, 1:], (0, 1), value=PADDING)
        targets = torch.where(_is_last(history), item.unsqueeze(1), shifted)  # [batch, max_len]
        drawn = self._keys
        if len(drawn) > self.uniform_negatives:
            drawn = drawn[_sampling.draw(len(drawn), self.uniform_negatives, item, batch.epoch)]
        queries = self._encode(history)
        positive = (queries * self.items(targets)).sum(2)
        negative = queries @ self.items(drawn).T  # [batch, max_len, negatives]
        losses = F.softplus(negative.logsumexp(2) - positive)
        weights = _sampling.positive_weights(batch, item).unsqueeze(1)
        return _sampling.weighted_mean(losses, weights * (targets != PADDING).to(weights))


def _is_last(history: Tensor) -> Tensor:
    """Marks the position of each history's newest item, or the first one if it is empty."""
    last = ((history != PADDING).sum(1, keepdim=True) - 1).clamp(min=0)
    return torch.arange(history.shape[1], device=history.device) == last
