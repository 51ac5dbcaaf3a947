from collections.abc import Sequence

import torch
from torch import Tensor, nn

from downpour import Batch, Schema
from downpour.models._layers import (
    Ranker,
    SchemaSource,
    all_features,
    mlp,
    normalizes,
    output_widths,
)
from downpour.nn import Inputs
from downpour.nn._inputs import Columns


class DCNv2(Ranker):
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
        id_dropout: The share of the samples in which training hides the ID of each feature, so that
            a new ID scores like an average one. Default: 0.6% to 3%, the more the rarer a label.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: The schema has no label or no input.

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
        id_dropout: float | None = None,
    ) -> None:
        schema = Schema(schema)
        batch_norm = normalizes(schema, batch_norm)
        super().__init__(schema, id_dropout, batch_norm=batch_norm)
        self.stacked = stacked
        width = self.rows_dim + self.numbers.input_dim
        self.cross = nn.ModuleList(
            nn.Linear(width, width)
            if rank is None
            else nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width))
            for _ in range(cross_layers)
        )
        all_width = self.rows_dim + self.numbers.output_dim
        self.deep = mlp(all_width, hidden, dropout=dropout, batch_norm=batch_norm)
        deep_width = hidden[-1] if hidden else all_width
        self.top = nn.Linear(
            deep_width if stacked else width + deep_width, sum(output_widths(schema))
        )

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        features = all_features(inputs)
        crossed = features + inputs.raw_numbers()
        encoded = features + inputs.numbers()
        named = self._named_encoding(inputs, features)
        for index, layer in enumerate(self.cross):
            path = f"cross.{index}"
            if isinstance(layer, nn.Linear):
                named |= {f"{path}.weight": (crossed, crossed), f"{path}.bias": (crossed,)}
            else:
                named |= {f"{path}.0.weight": crossed, f"{path}.1.weight": (crossed, None)}
                named[f"{path}.1.bias"] = (crossed,)
        if len(self.deep):
            named["deep.0.weight"] = encoded
        top = ([] if self.stacked else crossed) + ([] if len(self.deep) else encoded)
        return named | {"top.weight": (inputs.outputs(), top), "top.bias": (inputs.outputs(),)}

    def forward(self, batch: Batch) -> Tensor:
        rows, numbers = self._encode(batch)
        # The cost of a cross layer grows with the square of its width, so it gets only the values.
        inputs = torch.cat([rows, numbers[:, : self.numbers.input_dim]], 1)
        crossed = inputs  # [batch, width]
        for layer in self.cross:
            crossed = inputs * layer(crossed) + crossed
        if self.stacked:
            last = self.deep(torch.cat([crossed, numbers[:, self.numbers.input_dim :]], 1))
        else:
            last = torch.cat([crossed, self.deep(torch.cat([rows, numbers], 1))], 1)
        return self._results(self.top(last))
