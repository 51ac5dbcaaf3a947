from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import Batch, Schema
from downpour.models._layers import (
    Ranker,
    SchemaSource,
    mlp,
    named_mlp,
    output_widths,
)
from downpour.nn import Embedding, Inputs, KeyedTensor
from downpour.nn._inputs import Columns


class _Standardize(nn.Module):
    """A batch norm over the last dimension, which uses its running statistics for a single sample.

    A quiet stream consists of such batches, and a loader skips them if a model has `BatchNorm1d`.
    The buffers are those of that class, so its checkpoints load.
    """

    momentum = 0.1

    def __init__(self, width: int) -> None:
        super().__init__()
        self.running_mean = nn.Buffer(torch.zeros(width))
        self.running_var = nn.Buffer(torch.ones(width))
        self.num_batches_tracked = nn.Buffer(torch.tensor(0))

    def forward(self, inputs: Tensor) -> Tensor:
        uses_batch = False
        if self.training and inputs.shape[0] > 1:
            uses_batch = True
            self.num_batches_tracked.add_(1)
        return F.batch_norm(
            inputs.flatten(0, -2),
            self.running_mean,
            self.running_var,
            training=uses_batch,
            momentum=self.momentum,
            eps=1e-8,
        ).view_as(inputs)


class Dice(nn.Module):
    """The paper's activation: a smooth PReLU that bends at the mean of each unit's input."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.norm = _Standardize(width)
        self.slope = nn.Parameter(torch.zeros(width))

    def forward(self, inputs: Tensor) -> Tensor:
        gate: Tensor = self.norm(inputs).sigmoid()
        return inputs * (gate + (1 - gate) * self.slope)


class DIN(Ranker):
    """An MLP that gets each history as a sum, weighted by the items' relevance to the candidate.

    A history is a feature with `pool = "padded"`, and its candidate is a feature of the same table.
    Each history has its own attention unit. As in the paper, the weights have no softmax.

    Source: Zhou et al., "Deep Interest Network for Click-Through Rate Prediction", KDD 2018.

    Args:
        schema: A `Schema`, or its path or dictionary.
        histories: The name of each history's candidate, by the history's name. Default: all padded
            features that share their table with a feature that is not padded.
        attention: The widths of each attention unit's hidden layers.
        hidden: The widths of the MLP's hidden layers.
        dropout: The probability of dropping a hidden unit of the MLP.
        id_dropout: The share of the samples in which training hides the ID of each feature, so that
            a new ID scores like an average one. Default: 0.6% to 3%, the more the rarer a label.

    Shape:
        - Output: `[batch]` for one label, and otherwise `[batch, labels]`. A multiclass label has
          a column for each class.

    Raises:
        ValueError: There is no label or no history, or a history's candidate is ambiguous.

    Examples:
        >>> seen = {"column": "seen", "table": "item", "pool": "padded", "max_len": 20}
        >>> downpour.models.DIN({**schema, "key": [{"column": "item"}, seen]}).histories
        {'seen': 'item'}
    """

    def __init__(
        self,
        schema: SchemaSource,
        *,
        histories: Mapping[str, str] | None = None,
        attention: Sequence[int] = (36,),
        hidden: Sequence[int] = (128, 64),
        dropout: float = 0.0,
        id_dropout: float | None = None,
    ) -> None:
        schema = Schema(schema)
        found = _histories(schema, histories)
        super().__init__(schema, id_dropout, exclude=found)
        self.histories = found
        self._takes_all_histories = histories is None
        self.sequences = nn.ModuleList()
        self.attention = nn.ModuleList()
        for feature in schema.features:
            if feature.name in self.histories:
                storage = schema.storage.get(feature.table)
                self.sequences.append(Embedding(feature.table, feature.dim, storage=storage))
                self.attention.append(mlp(4 * feature.dim, attention, 1, activation=Dice))
        width = sum(feature.dim for feature in schema.features) + self.numbers.output_dim
        self.top = mlp(width, hidden, sum(output_widths(schema)), dropout, Dice)

    def named_inputs(self, inputs: Inputs) -> dict[str, Columns]:
        """Names the columns of the weights for a warm start (see `downpour.nn.Inputs`)."""
        names = self._history_names(inputs.schema)
        pooled = inputs.features({own.name for own in inputs.schema.features} - names)
        histories = inputs.features(names)
        named = self._named_encoding(inputs, pooled)
        for index, history in enumerate(histories):
            named[f"attention.{index}.0.weight"] = 4 * [history]
        encoded = pooled + inputs.numbers() + histories
        return named | named_mlp("top", self.top, encoded, inputs.outputs())

    def _named_parts(self, inputs: Inputs) -> dict[str, str]:
        histories = inputs.features(self._history_names(inputs.schema))
        return {f"attention.{index}.": own.name for index, own in enumerate(histories)}

    def _history_names(self, schema: Schema) -> set[str]:
        names = {history for history, _ in _possible_histories(schema)}
        return names if self._takes_all_histories else names & self.histories.keys()

    def forward(self, batch: Batch) -> Tensor:
        assert self.tables is not None
        inputs = list(self._encode(batch))
        pooled = KeyedTensor(self.tables.output_names, self.tables.output_dims, inputs[0])
        for index, (history, candidate) in enumerate(self.histories.items()):
            keys = self.sequences[index](batch[history])  # [batch, max_len, dim]
            query = pooled[candidate].unsqueeze(1).expand_as(keys)
            weights = self.attention[index](torch.cat([query, keys, query - keys, query * keys], 2))
            # Padding embeds to zeros, so it needs no mask.
            inputs.append((weights * keys).sum(1))
        return self._results(self.top(torch.cat(inputs, 1)))


def _possible_histories(schema: Schema) -> list[tuple[str, str]]:
    return [
        (history.name, candidate.name)
        for history in schema.features
        for candidate in schema.features
        if history.table == candidate.table and history.pooling == "padded" != candidate.pooling
    ]


def _histories(schema: Schema, chosen: Mapping[str, str] | None) -> dict[str, str]:
    """Returns the candidate of each history, in the order of the schema."""
    possible = _possible_histories(schema)
    if not possible:
        raise ValueError(
            'DIN needs a history; give a list column `pool = "padded"`, a `max_len` and the '
            "`table` of the candidate item in the schema"
        )
    pairs = [pair for pair in possible if chosen is None or pair in chosen.items()]
    if len(dict(pairs)) != len(chosen or possible):
        raise ValueError(f"histories must map each history to one candidate, out of {possible}")
    return dict(pairs)
