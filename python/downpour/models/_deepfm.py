from collections.abc import Sequence
from functools import reduce

import torch
from torch import Tensor, nn

from downpour import Batch, Schema
from downpour.models._layers import (
    Ranker,
    SchemaSource,
    all_features,
    common_dim,
    mlp,
    named_mlp,
    normalizes,
)
from downpour.nn import Inputs
from downpour.nn._inputs import Columns, Input


class DeepFM(Ranker):
    """The sum of a factorization machine and an MLP, which share their embeddings.

    A table's row has `1 + dim` floats: the linear weight of the key, and then its embedding.
    Numbers enter the linear term and the MLP.

    For a multiclass label, a row has one linear weight for each class, and each class weighs the
    dimensions of the pairwise products in its own way.

    Source: Guo et al., "DeepFM: A Factorization-Machine based Neural Network for CTR Prediction",
    IJCAI 2017.

    Args:
        schema: A `Schema` with one label, or its path or dictionary.
        dim: The width of all embeddings. Default: that of the schema's features.
        hidden: The widths of the MLP's hidden layers.
        dropout: The probability of dropping a hidden unit.
        batch_norm: Whether to normalize each hidden layer of the MLP before its activation.
            Default: true, unless a label is a regression.
        id_dropout: The share of the samples in which training hides the ID of each feature, so that
            a new ID scores like an average one. Default: 0.6% to 3%, the more the rarer a label.

    Shape:
        - Output: `[batch]`, or `[batch, classes]` for a multiclass label.

    Raises:
        ValueError: There is not exactly one label, or the widths differ and `dim` is not given.

    Examples:
        >>> job = cluster.job("deepfm")
        >>> history = job.fit(downpour.models.DeepFM(schema, hidden=[16]), "clicks.csv")
        >>> job.table("item").dim
        5
    """

    def __init__(
        self,
        schema: SchemaSource,
        *,
        dim: int | None = None,
        hidden: Sequence[int] = (128, 64),
        dropout: float = 0.0,
        batch_norm: bool | None = None,
        id_dropout: float | None = None,
    ) -> None:
        schema = Schema(schema)
        if len(schema.labels) != 1:
            raise ValueError(
                f"DeepFM predicts one label, but the schema has {len(schema.labels)}; give it one, "
                "or use MMoE for several"
            )
        dim = common_dim(schema, dim)
        [outputs] = schema.output_widths
        batch_norm = normalizes(schema, batch_norm)
        super().__init__(schema, id_dropout, dim=outputs + dim, batch_norm=batch_norm)
        self.dim = dim
        self.outputs = outputs
        self.number_weights = nn.Parameter(torch.zeros(self.numbers.output_dim * self.outputs))
        # The softmax would cancel a term that all classes share.
        has_class_pairs = schema.classes and schema.features
        self.pair_weights = nn.Linear(dim, outputs, bias=False) if has_class_pairs else None
        self.deep = mlp(
            len(schema.features) * self.dim + self.numbers.output_dim,
            hidden,
            self.outputs,
            dropout,
            batch_norm=batch_norm,
        )

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        outputs = inputs.outputs()
        vectors = [own._replace(width=own.width - len(outputs)) for own in all_features(inputs)]
        numbers = inputs.numbers()
        rows = [
            part._replace(name=f"{part.name}\0{own.name}")
            for own in vectors
            for part in [*outputs, own]
        ]
        linear = [own._replace(name=f"{to.name}\0{own.name}") for to in outputs for own in numbers]
        dims = [Input("dimensions", "", own.width) for own in vectors[:1]]
        named = self._named_encoding(inputs, rows) | {"number_weights": linear}
        if self.pair_weights is not None:
            named["pair_weights.weight"] = (outputs, dims or None)
        return named | named_mlp("deep", self.deep, vectors + numbers, outputs)

    def _named_row_start(self, inputs: Inputs) -> list[Input]:
        return inputs.outputs()

    def forward(self, batch: Batch) -> Tensor:
        known, unknown, dense = self._encode_terms(batch)
        terms = []  # Each has the shape [batch, outputs].
        if self.tables is not None:
            shape = (-1, self.outputs + self.dim)
            rows = (known + unknown).unflatten(1, shape)
            terms.append(rows[..., : self.outputs].sum(1))
        if self.schema.numbers:
            terms.append((dense.unsqueeze(1) * self.number_weights.view(self.outputs, -1)).sum(2))
        if self.tables is not None:
            # All IDs are new at first, so their shared vectors would drown the small products.
            vectors = known.unflatten(1, shape)[..., self.outputs :]  # [batch, features, dim]
            # This is the sum of the dot products of all pairs, in linear time.
            pairs = 0.5 * (vectors.sum(1).square() - vectors.square().sum(1))  # [batch, dim]
            weigh = self.pair_weights
            terms.append(pairs.sum(1, True) if weigh is None else weigh(pairs))
            dense = torch.cat([rows[..., self.outputs :].flatten(1), dense], 1)
        return self._results(reduce(torch.add, terms) + self.deep(dense))
