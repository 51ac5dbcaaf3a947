"""Sequence packing: short histories share a row, so that attention spends little on padding."""

from typing import NamedTuple

import torch
from torch import Tensor

#: Packing must leave at most this share of the rows, because its mask and its copies take time too.
_ROWS_SHARE_MAX = 0.75


class Packing(NamedTuple):
    """The places of `[batch, max_len]` padded histories in `[rows, max_len]` packed ones."""

    #: For each packed item, its index among the flattened padded ones.
    sources: Tensor
    #: The reverse. Padding points to some item of its history.
    places: Tensor

    def apply(self, padded: Tensor) -> Tensor:
        """Maps `[batch, max_len, dim]` to `[rows, max_len, dim]`."""
        return _gather(padded, self.sources)

    def unpack(self, packed: Tensor) -> Tensor:
        """Maps `[rows, max_len, dim]` to `[batch, max_len, dim]`."""
        return _gather(packed, self.places)

    def causal_mask(self) -> Tensor:
        """Returns `[rows, max_len, max_len]` flags that hide later items and other histories."""
        max_len = self.sources.shape[1]
        columns = torch.arange(max_len, device="cpu")
        distances = columns.unsqueeze(1) - columns
        return (distances < 0) | (distances > (self.sources % max_len).unsqueeze(2))


def _gather(states: Tensor, indices: Tensor) -> Tensor:
    return states.flatten(0, 1).index_select(0, indices.flatten()).view(*indices.shape, -1)


def pack(lengths: Tensor, max_len: int) -> Packing | None:
    """Packs histories of 1 to `max_len` items in their order, if that saves enough rows."""
    # The last history of a row keeps as much of its padding as fills the row.
    widths = lengths.tolist()
    free = max_len
    for index, length in enumerate(lengths.tolist()):
        if length > free:
            widths[index - 1] += free
            free = max_len
        free -= length
    total = sum(widths) + free
    if total > _ROWS_SHARE_MAX * len(widths) * max_len:
        return None
    widths[-1] += free
    sizes = torch.tensor(widths, device="cpu").unsqueeze(1)
    columns = torch.arange(max_len, device="cpu")
    sources = (columns < sizes).flatten().nonzero().view(-1, max_len)
    return Packing(sources, sizes.cumsum(0) - sizes + columns.minimum(sizes - 1))
