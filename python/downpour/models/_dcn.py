from collections.abc import Sequence

import torch
from torch import Tensor, nn

from downpour import Batch, Schema, Signature
from downpour.models._layers import (
    ReadyModule,
    SchemaSource,
    feature_inputs,
    like_labels,
    mlp,
    normalizes,
    output_widths,
    pooled_tables,
)
from downpour.nn import NumberEncoder
from downpour.nn._inputs import Input


class DCNv2(ReadyModule):
    """A cross network, whose layers compute `x0 * (W x + b) + x`, and an MLP.

    The cross network gets the values of the numbers, and the MLP also their flags and pieces (see
    `downpour.nn.NumberEncoder`), which gain nothing in the cross network.

    Source: Wang et al., "DCN V2: Improved Deep & Cross Network and Practical Lessons for Web-scale
    Learning to Rank Systems", WWW 2021.

    Args:
        schema: A `Schema`, or its path or dictionary.
        cross_layers: The number of cross layers.
        rank: The rank of each matrix `W`. Default: full rank.
        stacked: Whether the MLP follows the cross network. By default, they are parallel.
        hidden: The widths of the MLP's hidden layers.
        dropout: The probability of dropping a hidden unit.
        batch_norm: Whether to normalize each hidden layer of the MLP before its activation.
            Default: true, unless a label is a regression.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: The schema has no label or no feature.

    Examples:
        >>> model = downpour.models.DCNv2(schema, cross_layers=3, rank=4)
        >>> history = cluster.job("dcn-v2").fit(model, "clicks.csv")
    """

    def __init__(
        self,
        schema: SchemaSource,
        *,
        cross_layers: int = 2,
        rank: int | None = None,
        stacked: bool = False,
        hidden: Sequence[int] = (128, 64),
        dropout: float = 0.0,
        batch_norm: bool | None = None,
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        self.signature = Signature.ranker(schema)
        self.stacked = stacked
        self.tables = pooled_tables(schema)
        self.numbers = NumberEncoder(schema)
        width = self.tables.output_dim + self.numbers.input_dim
        self.cross = nn.ModuleList(
            nn.Linear(width, width)
            if rank is None
            else nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width))
            for _ in range(cross_layers)
        )
        all_width = self.tables.output_dim + self.numbers.output_dim
        self.deep = mlp(
            all_width, hidden, dropout=dropout, batch_norm=normalizes(schema, batch_norm)
        )
        deep_width = hidden[-1] if hidden else all_width
        self.top = nn.Linear(
            deep_width if stacked else width + deep_width, sum(output_widths(schema))
        )

    def named_inputs(self) -> dict[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""
        inputs = feature_inputs(self.tables) + self.numbers.inputs
        if len(self.deep):
            return {"deep.0.weight": inputs}
        crossed = [own for own in inputs if own.kind in ("feature", "value")]
        return {"top.weight": inputs if self.stacked else crossed + inputs}

    def forward(self, batch: Batch) -> Tensor:
        rows = self.tables(batch.sparse).values()
        numbers = self.numbers(batch).to(rows.dtype)
        # The cost of a cross layer grows with the square of its width, so it gets only the values.
        inputs = torch.cat([rows, numbers[:, : self.numbers.input_dim]], 1)
        crossed = inputs  # [batch, width]
        for layer in self.cross:
            crossed = inputs * layer(crossed) + crossed
        if self.stacked:
            last = self.deep(torch.cat([crossed, numbers[:, self.numbers.input_dim :]], 1))
        else:
            last = torch.cat([crossed, self.deep(torch.cat([rows, numbers], 1))], 1)
        return like_labels(self.top(last))
