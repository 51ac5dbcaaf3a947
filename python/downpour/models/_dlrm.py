from collections.abc import Sequence

import torch
from torch import Tensor

from downpour import Batch, Schema, Signature
from downpour.models._layers import (
    ReadyModule,
    SchemaSource,
    common_dim,
    like_labels,
    mlp,
    output_widths,
    pooled_tables,
)
from downpour.nn import NumberEncoder
from downpour.nn._inputs import Input


class DLRM(ReadyModule):
    """An MLP over the dot products of all pairs of embeddings.

    A bottom MLP turns the numbers into one more embedding, which the top MLP also gets directly.

    Source: Naumov et al., "Deep Learning Recommendation Model for Personalization and
    Recommendation Systems", arXiv:1906.00091, 2019.

    Args:
        schema: A `Schema`, or its path or dictionary.
        dim: The width of all embeddings. Default: that of the schema's features.
        bottom: The widths of the bottom MLP's layers, before a last one of `dim` units.
        hidden: The widths of the top MLP's hidden layers.
        dropout: The probability of dropping a hidden unit of the top MLP.
        batch_norm: Whether to normalize each hidden layer of the top MLP before its activation.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: There is no label or no pair, or the widths differ and `dim` is not given.

    Examples:
        >>> model = downpour.models.DLRM(schema, bottom=[8], hidden=[16])
        >>> history = cluster.job("dlrm").fit(model, "clicks.csv")
    """

    pairs: Tensor

    def __init__(
        self,
        schema: SchemaSource,
        *,
        dim: int | None = None,
        bottom: Sequence[int] = (64,),
        hidden: Sequence[int] = (128, 64),
        dropout: float = 0.0,
        batch_norm: bool = False,
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        self.signature = Signature.ranker(schema)
        self.dim = common_dim(schema, dim)
        self.tables = pooled_tables(schema, dim=self.dim)
        self.numbers = NumberEncoder(schema)
        self.bottom = mlp(self.numbers.output_dim, [*bottom, self.dim]) if schema.numbers else None
        count = len(schema.features) + bool(schema.numbers)
        if count < 2:
            raise ValueError("DLRM multiplies pairs of inputs; add a feature or a number to schema")
        rows, columns = torch.triu_indices(count, count, offset=1)
        self.register_buffer("pairs", rows * count + columns, persistent=False)
        width = len(self.pairs) + (self.dim if schema.numbers else 0)
        self.top = mlp(width, hidden, sum(output_widths(schema)), dropout, batch_norm=batch_norm)

    def named_inputs(self) -> dict[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""
        return {} if self.bottom is None else {"bottom.0.weight": self.numbers.inputs}

    def forward(self, batch: Batch) -> Tensor:
        rows = self.tables(batch.sparse).values()
        dense = []
        if self.bottom is not None:
            dense.append(self.bottom(self.numbers(batch).to(rows.dtype)))
        vectors = torch.cat([*dense, rows], 1)
        vectors = vectors.unflatten(1, (-1, self.dim))  # [batch, count, dim]
        products = (vectors @ vectors.transpose(1, 2)).flatten(1)  # [batch, count * count]
        return like_labels(self.top(torch.cat([*dense, products.index_select(1, self.pairs)], 1)))
