"""The layers and the checks that several models share."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import Batch, Schema, Signature
from downpour.init import Initializer
from downpour.nn import EmbeddingBagCollection, EmbeddingBagConfig, Inputs, NumberEncoder
from downpour.nn._inputs import Columns, Input
from downpour.nn._migration import STATISTICS, lift_state_dict
from downpour.nn._unknown import (
    ID_DROPOUT_MAX,
    FastWeights,
    UnknownVectors,
    checked_dropout,
    features_of,
)

SchemaSource = Schema | Mapping[str, object] | str | os.PathLike[str]

#: A hidden ID tells as much about an average one as its label varies. So the default `id_dropout`
#: times that variance is this, which a label with 5% positives reaches at 1/32.
_HIDDEN_VARIANCE = 0.0015
#: At this speed, the offsets reach the logit of a rare label within about 100 steps.
_OFFSET_SPEED = 32.0


class ReadyModule(nn.Module):
    """A model or tower that has `numbers` and `named_inputs`, and so loads its older forms."""

    #: The factor with which it multiplies the encoded numbers.
    number_scale = 1.0

    def __init__(self) -> None:
        super().__init__()
        self.register_load_state_dict_pre_hook(lift_state_dict)


class Ranker(ReadyModule):
    """The inputs of a ranking model: one embedding for each feature, and the encoded numbers.

    Args:
        exclude: The features that the model embeds by itself.
        dim: The width of all rows. Default: that of each feature.
        batch_norm: Whether the last hidden layer has one. It then cannot shift the outputs, which
            get offsets for that.
    """

    def __init__(
        self,
        schema: Schema,
        id_dropout: float | None,
        *,
        exclude: Collection[str] = (),
        dim: int | None = None,
        batch_norm: bool = False,
    ) -> None:
        super().__init__()
        if not (schema.features or schema.numbers):
            raise ValueError("schema has no input; add a `key`, a `bucket` or a `number`")
        refuse_parallel_columns(schema)
        self.schema = schema
        self.signature = Signature.ranker(schema)
        self.id_dropout = None if id_dropout is None else checked_dropout(id_dropout)
        self.tables = pooled_tables(schema, exclude=exclude, dim=dim) if schema.features else None
        self.unknown = None
        if self.tables is not None:
            self.unknown = UnknownVectors(*features_of(self.tables), batch_norm)
        self.numbers = NumberEncoder(schema)
        outputs = sum(output_widths(schema))
        self.offsets = FastWeights(outputs, _OFFSET_SPEED) if batch_norm else None
        #: The width of the embeddings together.
        self.rows_dim = self.tables.output_dim if self.tables is not None else 0
        objectives = (schema.objectives.get(label, "binary") for label in schema.labels)
        self._binary = [index for index, own in enumerate(objectives) if own == "binary"]

    def _encode(self, batch: Batch) -> tuple[Tensor, Tensor]:
        """Returns the `[batch, rows_dim]` embeddings, and the encoded numbers in their type."""
        known, unknown, numbers = self._encode_terms(batch)
        return known if self.tables is None else known + unknown, numbers

    def _encode_terms(self, batch: Batch) -> tuple[Tensor, Tensor, Tensor]:
        """Like `_encode`, with the rows of IDs apart from the vectors for new IDs."""
        if self.tables is None or self.unknown is None:
            numbers = self.numbers(batch).to(next(self.parameters()).dtype)
            return numbers[:, :0], numbers[:, :0], numbers
        rows = self.tables(batch.sparse).values()
        share = self._hidden_share(batch, rows, self.unknown.share_max) if self.training else 0.0
        return *self.unknown.terms(rows, share), self.numbers(batch).to(rows.dtype)

    def _hidden_share(self, batch: Batch, rows: Tensor, share_max: float) -> Tensor | float:
        if self.id_dropout is not None:
            return self.id_dropout
        share_max = min(ID_DROPOUT_MAX, share_max)
        if not (self._binary and batch.labels.numel()):
            return min(4 * _HIDDEN_VARIANCE, share_max)
        means = batch.labels.reshape(len(rows), -1).float().nanmean(0).nan_to_num(0.5).clamp(0, 1)
        variances = torch.stack([means[index] * (1 - means[index]) for index in self._binary])
        return (_HIDDEN_VARIANCE / variances.min()).clamp(max=share_max).to(rows.device)

    def _results(self, outputs: Tensor) -> Tensor:
        """Turns the `[batch, outputs]` results of the last layer into those of the model."""
        if self.offsets is not None and self.offsets.is_used:
            outputs = outputs + self.offsets.scaled().to(outputs.dtype)
        # Unlike PyTorch, ONNX refuses to squeeze a dimension that is longer than 1.
        return outputs.squeeze(1) if outputs.shape[1] == 1 else outputs

    def _named_encoding(self, inputs: Inputs, features: list[Input]) -> dict[str, Columns]:
        """Returns the part of `named_inputs` that describes the weights of this class."""
        return {
            "unknown.weight": features,
            "offsets.weight": inputs.outputs(),
            STATISTICS: (inputs.raw_numbers(), None),
        }


def all_features(inputs: Inputs) -> list[Input]:
    return inputs.features({feature.name for feature in inputs.schema.features})


def named_mlp(
    path: str, layers: nn.Module, inputs: list[Input] | None, outputs: list[Input] | None
) -> dict[str, Columns]:
    """Names the columns of an MLP's first layer, and the rows of its last."""
    if not isinstance(layers, nn.Sequential):
        return {}
    last = f"{path}.{len(layers) - 1}"
    named: dict[str, Columns] = {} if inputs is None else {f"{path}.0.weight": inputs}
    if outputs is not None:
        named[f"{last}.weight"] = (outputs, inputs if len(layers) == 1 else None)
        named[f"{last}.bias"] = (outputs,)
    return named


def pooled_tables(
    schema: Schema,
    *,
    exclude: Collection[str] = (),
    dim: int | None = None,
    init: Initializer | None = None,
) -> EmbeddingBagCollection:
    """Returns a module that gives one vector per feature. It sums a padded feature."""
    refuse_parallel_columns(schema)
    configs = [
        EmbeddingBagConfig(
            feature.table,
            feature.dim if dim is None else dim,
            [feature.name],
            "sum" if feature.pooling == "padded" else feature.pooling,
            init,
            schema.storage.get(feature.table),
        )
        for feature in schema.features
        if feature.name not in exclude
    ]
    if not configs:
        raise ValueError("schema has no feature to embed; add a `key` or a `bucket`")
    # Only the data tells whether a column has weights. A batch without any is accepted too.
    return EmbeddingBagCollection(configs, is_weighted=True)


def refuse_parallel_columns(schema: Schema, but_label: str | None = None) -> None:
    if names := [
        own.name for own in schema.parallel if (own.name, own.kind) != (but_label, "label")
    ]:
        raise ValueError(
            f"the ready models cannot use the parallel columns {names}; remove those from "
            "the schema's `parallel`, or write a model such as python/examples/hstu.py"
        )


def common_dim(schema: Schema, dim: int | None) -> int:
    """Returns the width of all embeddings, for a model that multiplies them with each other."""
    dims = sorted({feature.dim for feature in schema.features} or {1}) if dim is None else [dim]
    if len(dims) != 1:
        raise ValueError(f"the model needs features of one width, got {dims}; pass `dim`")
    return dims[0]


def output_widths(schema: Schema) -> tuple[int, ...]:
    """Returns the number of results for each label: one, or one for each class."""
    if not schema.labels:
        raise ValueError("schema has no label, which a ranking model needs; add a `label`")
    return schema.output_widths


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Moves a tensor. Unlike `Tensor.to`, it does not wait for the work that a GPU has queued."""
    return _upload(tensor, device) if tensor.is_cpu and device.type == "cuda" else tensor.to(device)


@torch.compiler.disable
def _upload(tensor: Tensor, device: torch.device) -> Tensor:
    # A view of a part would be pinned with its gaps, and then copied again to close them.
    return tensor.contiguous().pin_memory().to(device, non_blocking=True)


class BatchNorm(nn.Module):
    """A batch norm for `[batch, width]` inputs that also suits short runs and quiet streams.

    Rows start so small that the initial variance of `torch.nn.BatchNorm1d` would dominate for about
    100 steps. So the running statistics start empty here, and are divided by their total weight, as
    the moments of Adam are. A small batch is normalized with them, and counts less in them.
    """

    momentum = 0.1
    eps = 1e-5
    batch_size_min = 32

    def __init__(self, width: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self.bias = nn.Parameter(torch.zeros(width))
        # An untrained layer has a variance of 1.
        self.running_weight = nn.Buffer(torch.full([1], 1e-7))
        self.running_mean = nn.Buffer(torch.zeros(width))
        self.running_var = nn.Buffer(self.running_weight.repeat(width))

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            momentum = self.momentum * min(1, len(inputs) / self.batch_size_min)
            self.running_weight.mul_(1 - momentum).add_(momentum)
            if len(inputs) >= self.batch_size_min:
                state = (self.running_mean, self.running_var, self.weight, self.bias)
                return F.batch_norm(inputs, *state, True, momentum, self.eps)
            values = inputs.detach().to(self.running_mean)
            self.running_mean.lerp_(values.mean(0), momentum)
            deviations = values - self.running_mean / self.running_weight
            self.running_var.lerp_(deviations.square().mean(0), momentum)
        scale = self.weight * (self.running_var / self.running_weight + self.eps).rsqrt()
        return (inputs - self.running_mean / self.running_weight) * scale + self.bias


def normalizes(schema: Schema, batch_norm: bool | None) -> bool:
    """Decides the default. After a batch norm, an output grows too slowly for a large label."""
    return "regression" not in schema.objectives.values() if batch_norm is None else batch_norm


def mlp(
    width: int,
    hidden: Sequence[int],
    outputs: int | None = None,
    dropout: float = 0.0,
    activation: Callable[[int], nn.Module] = lambda width: nn.ReLU(),
    batch_norm: bool = False,
) -> nn.Sequential:
    """Returns hidden layers, and after them a linear layer if `outputs` is given."""
    layers: list[nn.Module] = []
    for size in hidden:
        layers.append(nn.Linear(width, size, bias=not batch_norm))
        if batch_norm:
            layers.append(BatchNorm(size))
        layers += [activation(size), nn.Dropout(dropout)]
        width = size
    if outputs is not None:
        layers.append(nn.Linear(width, outputs))
    return nn.Sequential(*layers)
