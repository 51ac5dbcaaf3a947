"""Lookups whose IDs the model computes. An export reads one row for each ID, without pooling."""

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from downpour import nn
from downpour._native import PADDING


class Lookup(NamedTuple):
    """One call of an `Embedding` or an `EmbeddingBag` on the example."""

    module: nn.Embedding | nn.EmbeddingBag
    #: The flattened IDs, on the CPU.
    ids: Tensor
    #: The row of each ID, with shape `[ids, dim]`.
    rows: Tensor
    #: The line of the model that made the call.
    line: str

    @staticmethod
    def record(module: nn.Embedding | nn.EmbeddingBag, ids: Tensor, line: str) -> "Lookup":
        found = module.find(ids)
        rows = found.rows[found.positions.flatten()].detach()
        return Lookup(module, ids.flatten().to("cpu", torch.int64, copy=True), rows, line)

    @property
    def padding(self) -> int:
        """The ID that stands for no value."""
        padding = self.module.padding_idx
        return padding if isinstance(padding, int) and padding < 2**63 else PADDING

    def read(self, ids: Tensor) -> Tensor:
        """Returns the rows of `ids`, with NaN for those that the example does not have."""
        known, order = self.ids.sort()
        positions = torch.searchsorted(known, ids).clamp(max=len(known) - 1)
        rows = self.rows.float()[order[positions]]
        return torch.where((known[positions] == ids)[..., None], rows, torch.nan)

    def pull(self, ids: Tensor) -> Tensor:
        """Like `read`, but gets the other rows from the servers."""
        recorded = self.read(ids)
        current = Lookup.record(self.module, ids, self.line).rows.to(recorded).view_as(recorded)
        return torch.where(recorded.isnan(), current, recorded)


def result_of(
    module: nn.Embedding | nn.EmbeddingBag,
    rows: Tensor,
    ids: Tensor,
    offsets: Tensor | None = None,
    weights: Tensor | None = None,
) -> Tensor:
    """Returns what `module` does for these arguments, given the row of each ID."""
    rows = rows.flatten().view(*ids.shape, module.embedding_dim)
    if isinstance(module, nn.Embedding):
        return rows
    if module.mode == "sum":
        return (rows if weights is None else rows * weights.to(rows)[..., None]).sum(1)
    keys = ids.to(rows.device, torch.int64)[..., None]
    is_present = keys != PADDING
    if module.padding_key is not None:
        is_present = is_present & (keys != module.padding_key)
    counts = is_present.to(rows).sum(1)
    if module.mode == "mean":
        return rows.sum(1) / counts.clamp(min=1)
    return torch.where(counts > 0, rows.masked_fill(~is_present, -torch.inf).amax(1), 0.0)


def is_padding(
    fill: int, argument: Tensor, lookups: Mapping[str, Lookup], filled: Mapping[str, Tensor]
) -> bool:
    """Returns whether `fill` can stand for the missing values of an argument.

    `filled` has the IDs of each lookup when all values of the argument are `fill`.
    """
    tables = set()
    largest_change = 0
    for name, lookup in lookups.items():
        ids = filled[name].flatten()
        changed = ids[ids != lookup.ids]
        if ((changed != lookup.padding) & (changed != PADDING)).any():
            return False
        tables |= {lookup.module.name} if len(changed) else set()
        largest_change = max(largest_change, len(changed))
    is_filled = argument.reshape(len(argument), -1).long() == fill
    if is_filled.shape[1] == 1:
        return bool(tables)
    # A list is filled at its end, which would shift the values of one whose positions are fields.
    is_sequence = is_filled.any() or (fill != PADDING and largest_change >= argument.numel())
    is_filled_earlier = (is_filled[:, :-1] > is_filled[:, 1:]).any()
    return bool(len(tables) == 1 and is_sequence and not is_filled_earlier)
