from collections.abc import Sequence

import torch
from torch import Tensor, nn

from downpour import Batch, Schema
from downpour.models._layers import (
    Ranker,
    SchemaSource,
    all_features,
    mlp,
    named_mlp,
    output_widths,
)
from downpour.nn import Inputs
from downpour.nn._inputs import Columns


class MMoE(Ranker):
    """A multi-task model. Each label has a tower, and a gate that mixes shared experts for it.

    Source: Ma et al., "Modeling Task Relationships in Multi-task Learning with Multi-gate
    Mixture-of-Experts", KDD 2018.

    Args:
        schema: A `Schema`, or its path or dictionary. It may mix labels of all objectives.
        experts: The number of experts.
        hidden: The widths of each expert's layers.
        tower: The widths of each tower's hidden layers.
        dropout: The probability of dropping a hidden unit.
        id_dropout: The share of the samples in which training hides the ID of each feature, so that
            a new ID scores like an average one. Default: 0.6% to 3%, the more the rarer a label.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: The schema has no label or no input, or there is no expert layer.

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
        id_dropout: float | None = None,
    ) -> None:
        if experts < 1 or not hidden:
            raise ValueError("experts must be at least 1, and hidden must have at least one layer")
        super().__init__(schema := Schema(schema), id_dropout)
        width = self.rows_dim + self.numbers.output_dim
        tasks = output_widths(schema)
        self.experts = nn.ModuleList(mlp(width, hidden, dropout=dropout) for _ in range(experts))
        self.gates = nn.ModuleList(nn.Linear(width, experts, bias=False) for _ in tasks)
        self.towers = nn.ModuleList(mlp(hidden[-1], tower, size, dropout) for size in tasks)

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        features = all_features(inputs)
        encoded = features + inputs.numbers()
        named = self._named_encoding(inputs, features)
        named |= {f"experts.{index}.0.weight": encoded for index in range(len(self.experts))}
        tower = self.towers[0]
        for index, label in enumerate(inputs.schema.labels):
            named[f"gates.{index}.weight"] = encoded
            named |= named_mlp(f"towers.{index}", tower, None, inputs.outputs([label]))
        return named

    def _named_parts(self, inputs: Inputs) -> dict[str, str]:
        return {
            f"{part}.{index}.": part + inputs.outputs([label])[0].name.partition("\0")[0]
            for index, label in enumerate(inputs.schema.labels)
            for part in ("gates", "towers")
        }

    def forward(self, batch: Batch) -> Tensor:
        inputs = torch.cat(self._encode(batch), 1)
        experts = torch.stack([expert(inputs) for expert in self.experts], 1)
        results = []
        for gate, tower in zip(self.gates, self.towers, strict=True):
            shares = gate(inputs).softmax(1).unsqueeze(2)  # [batch, experts, 1]
            results.append(tower((shares * experts).sum(1)))
        return self._results(torch.cat(results, 1))
