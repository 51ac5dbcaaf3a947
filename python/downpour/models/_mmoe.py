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
    output_widths,
    pooled_tables,
)
from downpour.nn import NumberEncoder
from downpour.nn._inputs import Input


class MMoE(ReadyModule):
    """A multi-task model. Each label has a tower, and a gate that mixes shared experts for it.

    Source: Ma et al., "Modeling Task Relationships in Multi-task Learning with Multi-gate
    Mixture-of-Experts", KDD 2018.

    Args:
        schema: A `Schema`, or its path or dictionary. It may mix labels of all objectives.
        experts: The number of experts.
        hidden: The widths of each expert's layers.
        tower: The widths of each tower's hidden layers.
        dropout: The probability of dropping a hidden unit.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: The schema has no label or no feature, or there is no expert layer.

    Examples:
        >>> labels = [{"column": "click"}, {"column": "price", "objective": "regression"}]
        >>> model = downpour.models.MMoE({**schema, "number": [], "label": labels})
        >>> job = cluster.job("mmoe")
        >>> history = job.fit(model, "clicks.csv")
        >>> sorted(job.evaluate("clicks.csv")["labels"])
        ['click', 'price']
    """

    def __init__(
        self,
        schema: SchemaSource,
        *,
        experts: int = 4,
        hidden: Sequence[int] = (64,),
        tower: Sequence[int] = (32,),
        dropout: float = 0.0,
    ) -> None:
        super().__init__()
        if experts < 1 or not hidden:
            raise ValueError("experts must be at least 1, and hidden must have at least one layer")
        self.schema = schema = Schema(schema)
        self.signature = Signature.ranker(schema)
        self.tables = pooled_tables(schema)
        self.numbers = NumberEncoder(schema)
        width = self.tables.output_dim + self.numbers.output_dim
        tasks = output_widths(schema)
        self.experts = nn.ModuleList(mlp(width, hidden, dropout=dropout) for _ in range(experts))
        self.gates = nn.ModuleList(nn.Linear(width, experts, bias=False) for _ in tasks)
        self.towers = nn.ModuleList(mlp(hidden[-1], tower, size, dropout) for size in tasks)

    def named_inputs(self) -> dict[str, list[Input]]:
        """Returns the inputs of each weight that takes the encoded numbers, by its path."""
        paths = [f"experts.{index}.0.weight" for index in range(len(self.experts))]
        paths += [f"gates.{index}.weight" for index in range(len(self.gates))]
        return dict.fromkeys(paths, feature_inputs(self.tables) + self.numbers.inputs)

    def forward(self, batch: Batch) -> Tensor:
        rows = self.tables(batch.sparse).values()
        inputs = torch.cat([rows, self.numbers(batch).to(rows.dtype)], 1)
        experts = torch.stack([expert(inputs) for expert in self.experts], 1)
        results = []
        for gate, tower in zip(self.gates, self.towers, strict=True):
            shares = gate(inputs).softmax(1).unsqueeze(2)  # [batch, experts, 1]
            results.append(tower((shares * experts).sum(1)))
        return like_labels(torch.cat(results, 1))
