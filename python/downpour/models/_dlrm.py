from collections.abc import Sequence
from itertools import combinations

import torch
from torch import Tensor

from downpour import Batch, Schema
from downpour.models._layers import (
    Ranker,
    SchemaSource,
    all_features,
    common_dim,
    mlp,
    named_mlp,
    output_widths,
)
from downpour.nn import Inputs
from downpour.nn._inputs import Columns, Input

#: The width of the bottom MLP's result, if there is no feature to take it from.
_NUMBERS_DIM = 16


class DLRM(Ranker):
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
        id_dropout: The share of the samples in which training hides the ID of each feature, so that
            a new ID scores like an average one. Default: 0.6% to 3%, the more the rarer a label.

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
        id_dropout: float | None = None,
    ) -> None:
        schema = Schema(schema)
        dim = common_dim(schema, dim) if schema.features else dim or _NUMBERS_DIM
        super().__init__(schema, id_dropout, dim=dim, batch_norm=batch_norm)
        self.dim = dim
        self.bottom = mlp(self.numbers.output_dim, [*bottom, self.dim]) if schema.numbers else None
        count = len(schema.features) + bool(schema.numbers)
        if count < 2 and not schema.numbers:
            raise ValueError("DLRM multiplies pairs of inputs; add a feature or a number to schema")
        rows, columns = torch.triu_indices(count, count, offset=1)
        self.register_buffer("pairs", rows * count + columns, persistent=False)
        width = len(self.pairs) + (self.dim if schema.numbers else 0)
        self.top = mlp(width, hidden, sum(output_widths(schema)), dropout, batch_norm=batch_norm)

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        features = all_features(inputs)
        named = self._named_encoding(inputs, features)
        dense = []
        if inputs.schema.numbers:
            dense = [Input("bottom", "", features[0].width if features else self.dim)]
        if isinstance(self.bottom, torch.nn.Sequential) and dense:
            named["bottom.0.weight"] = inputs.numbers()
            # The last linear layer is followed by its activation and its dropout.
            last = f"bottom.{len(self.bottom) - 3}"
            first = inputs.numbers() if last == "bottom.0" else None
            named |= {f"{last}.weight": (dense, first), f"{last}.bias": (dense,)}
        names = [f"{own.kind} {own.name}" for own in dense + features]
        pairs = [Input("pair", "\0".join(sorted(pair)), 1) for pair in combinations(names, 2)]
        return named | named_mlp("top", self.top, dense + pairs, inputs.outputs())

    def forward(self, batch: Batch) -> Tensor:
        rows, numbers = self._encode(batch)
        dense = [] if self.bottom is None else [self.bottom(numbers)]
        if self.tables is None:
            return self._results(self.top(dense[0]))
        vectors = torch.cat([*dense, rows], 1)
        vectors = vectors.unflatten(1, (-1, self.dim))  # [batch, count, dim]
        products = (vectors @ vectors.transpose(1, 2)).flatten(1)  # [batch, count * count]
        return self._results(self.top(torch.cat([*dense, products.index_select(1, self.pairs)], 1)))
