"""The layers and the checks that several models share."""

import os
from collections.abc import Callable, Collection, Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from downpour import Schema
from downpour.init import Initializer
from downpour.nn import EmbeddingBagCollection, EmbeddingBagConfig
from downpour.nn._inputs import Input
from downpour.nn._migration import lift_state_dict

SchemaSource = Schema | Mapping[str, object] | str | os.PathLike[str]


class ReadyModule(nn.Module):
    """A model or tower that has `numbers` and `named_inputs`, and so loads its older forms."""

    #: The factor with which it multiplies the encoded numbers.
    number_scale = 1.0

    def __init__(self) -> None:
        super().__init__()
        self.register_load_state_dict_pre_hook(lift_state_dict)


def feature_inputs(tables: EmbeddingBagCollection, dim: int | None = None) -> list[Input]:
    """Names the columns of the pooled rows. With `dim`, a layer gets only that many of each."""
    features = zip(tables.output_names, tables.output_dims, strict=True)
    return [Input("feature", name, dim or width) for name, width in features]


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
    dims = sorted({feature.dim for feature in schema.features}) if dim is None else [dim]
    if len(dims) != 1:
        raise ValueError(f"the model needs features of one width, got {dims}; pass `dim`")
    return dims[0]


def output_widths(schema: Schema) -> tuple[int, ...]:
    """Returns the number of results for each label: one, or one for each class."""
    if not schema.labels:
        raise ValueError("schema has no label, which a ranking model needs; add a `label`")
    return schema.output_widths


def like_labels(results: Tensor) -> Tensor:
    """Gives `[batch, 1]` results the shape of `Batch.labels`."""
    # Unlike PyTorch, ONNX refuses to squeeze a dimension that is longer than 1.
    return results.squeeze(1) if results.shape[1] == 1 else results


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
