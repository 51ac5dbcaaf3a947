from collections.abc import Sequence

import torch
from torch import Tensor, nn

from downpour import Batch, Schema, Signature
from downpour.models._layers import (
    ReadyModule,
    SchemaSource,
    common_dim,
    feature_inputs,
    like_labels,
    mlp,
    normalizes,
    pooled_tables,
)
from downpour.nn import NumberEncoder
from downpour.nn._inputs import Input


class DeepFM(ReadyModule):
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
    ) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        self.signature = Signature.ranker(schema)
        if len(schema.labels) != 1:
            raise ValueError(
                f"DeepFM predicts one label, but the schema has {len(schema.labels)}; give it one, "
                "or use MMoE for several"
            )
        self.dim = common_dim(schema, dim)
        [self.outputs] = schema.output_widths
        self.tables = pooled_tables(schema, dim=self.outputs + self.dim)
        self.numbers = NumberEncoder(schema)
        self.number_weights = nn.Parameter(torch.zeros(self.numbers.output_dim * self.outputs))
        # The softmax would cancel a term that all classes share.
        self.pair_weights = (
            nn.Linear(self.dim, self.outputs, bias=False) if schema.classes else None
        )
        self.deep = mlp(
            len(schema.features) * self.dim + self.numbers.output_dim,
            hidden,
            self.outputs,
            dropout,
            batch_norm=normalizes(schema, batch_norm),
        )

    def named_inputs(self) -> dict[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""
        return {
            "number_weights": self.numbers.inputs * self.outputs,
            "deep.0.weight": feature_inputs(self.tables, self.dim) + self.numbers.inputs,
        }

    def forward(self, batch: Batch) -> Tensor:
        rows: Tensor = (
            self.tables(batch.sparse).values().unflatten(1, (-1, self.outputs + self.dim))
        )
        dense = self.numbers(batch).to(rows.dtype)
        linear = rows[..., : self.outputs].sum(1)  # [batch, outputs]
        if self.schema.numbers:
            linear = linear + (dense.unsqueeze(1) * self.number_weights.view(self.outputs, -1)).sum(
                2
            )
        vectors = rows[..., self.outputs :]  # [batch, features, dim]
        # This is the sum of the dot products of all pairs, in linear time.
        pairs = 0.5 * (vectors.sum(1).square() - vectors.square().sum(1))  # [batch, dim]
        pairs = pairs.sum(1, True) if self.pair_weights is None else self.pair_weights(pairs)
        deep: Tensor = self.deep(torch.cat([vectors.flatten(1), dense], 1))
        return like_labels(linear + pairs + deep)
