"""Arranges and pools the rows of a lookup."""

from typing import Protocol

import torch
import torch.nn.functional as F
from torch import Tensor

from downpour import _native
from downpour.nn._rows import Found


class _Context(Protocol):
    pooling: _native.Pooling


class _Sum(torch.autograd.Function):
    """The engine's pooling, whose backward pass is much faster than PyTorch's on the CPU."""

    @staticmethod
    def forward(ctx: _Context, rows: Tensor, pooling: _native.Pooling) -> Tensor:
        ctx.pooling = pooling
        return torch.from_numpy(pooling.forward(rows.detach().contiguous().numpy()))

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: _Context, gradient: Tensor) -> tuple[Tensor, None]:
        return torch.from_numpy(ctx.pooling.backward(gradient.detach().contiguous().numpy())), None


def pool(
    found: Found, starts: Tensor | None = None, mode: str = "sum", weights: Tensor | None = None
) -> Tensor:
    """Returns one row per bag. Without `starts`, each of the flattened positions is a bag."""
    rows = found.rows
    weights = None if weights is None else weights.to(rows)
    is_fixed_sum = mode == "sum" and not (weights is not None and weights.requires_grad)
    if is_fixed_sum and rows.is_cpu and rows.dtype == torch.float32:
        offsets = None if starts is None else starts.contiguous().numpy()
        factors = None if weights is None else weights.contiguous().numpy()
        matrix = found.positions if found.positions.ndim == 2 else found.positions.flatten()[None]
        pooling = _native.Pooling((len(rows), rows.shape[1]), matrix.numpy(), offsets, factors)
        sums: Tensor = _Sum.apply(rows, pooling)
        return sums
    positions = found.positions.flatten()
    if rows.is_cpu:
        # With `int32`, the backward pass of PyTorch 2.11 sums half precision without widening it.
        positions = positions.long()
    if starts is None:
        return rows.index_select(0, positions)
    if len(positions) == 0:
        # The sum keeps the result in the graph, so that the table counts as having a gradient.
        return rows.sum(0).expand(len(starts), -1).contiguous()
    return F.embedding_bag(
        positions, rows, starts, mode=mode, per_sample_weights=weights, padding_idx=found.padding
    )
