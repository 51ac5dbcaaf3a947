"""The rows that come with a batch, already on the model's device.

Most models look up exactly the keys of their batch. Such a lookup is a view of these rows, and
needs neither a search nor a transfer.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from downpour._base._device import Upload
from downpour._native import PADDING, StepRows
from downpour.data._keys import Keys


class Request(NamedTuple):
    """The keys to look up in one table, and a key that stands for padding."""

    table: str
    keys: Keys
    padding: int | None = None


class Selection(NamedTuple):
    """The distinct rows that requests need, from tables of one dimension."""

    keys: Keys
    #: The number of keys of each request.
    counts: list[int]
    #: The flattened rows. A row of zeros follows them if any requested key was padding.
    values: Tensor
    #: The row of each requested key.
    positions: Tensor


class _Offsets(NamedTuple):
    row: int
    value: int
    id: int


class BatchRows:
    def __init__(self, pulled: StepRows, size: int, dims: Mapping[str, int]) -> None:
        self._dims = dims
        self._size = size
        self._keys = pulled.keys
        self._ids = pulled.ids
        self._values = torch.from_numpy(pulled.values)
        self._positions = torch.from_numpy(pulled.positions)
        #: The lengths of each feature's bags on an accelerator, by their bytes.
        self._lengths: dict[bytes, Tensor] = {}
        self._ranges: dict[str, tuple[_Offsets, _Offsets]] = {}
        start = _Offsets(0, 0, 0)
        for name, rows, ids in pulled.tables:
            end = _Offsets(start.row + rows, start.value + rows * dims[name], start.id + ids)
            self._ranges[name] = (start, end)
            start = end

    def move(self, device: torch.device, lengths: NDArray[np.int64], upload: Upload) -> None:
        """Moves the rows to `device`, with the `[features, batch]` lengths of the bags."""
        upload.add(self._values, device, partial(setattr, self, "_values"))
        upload.add(self._positions, device, partial(setattr, self, "_positions"))
        for key, row in {row.tobytes(): row for row in lengths}.items():
            upload.add(torch.from_numpy(row), device, partial(self._lengths.__setitem__, key))

    def find_lengths(self, lengths: NDArray[np.int64]) -> Tensor | None:
        """Returns the `[features, batch]` lengths as a flat tensor, if they have been moved."""
        try:
            return torch.cat([self._lengths[row.tobytes()] for row in lengths])
        except KeyError:
            return None

    def select(self, requests: Sequence[Request]) -> Selection | None:
        """Returns the rows, or `None` unless each request has exactly the batch's keys."""
        if len(requests) == 1 and self._lengths and PADDING in requests[0].keys:
            return self._select_padded(requests[0])
        runs: list[list[_Offsets]] = []
        counts = []
        for table, keys, padding in requests:
            if table not in self._ranges:
                return None
            start, end = self._ranges[table]
            has_padding = padding is not None and padding in keys
            if has_padding or not np.array_equal(keys, self._ids[start.id : end.id]):
                return None
            counts.append(end.row - start.row)
            if runs and runs[-1][1] == start:
                runs[-1][1] = end
            else:
                runs.append([start, end])
        positions = []
        rows = 0
        for start, end in runs:
            own = self._positions[start.id : end.id]
            positions.append(own if rows == start.row else own + (rows - start.row))
            rows += end.row - start.row
        keys = np.concatenate([self._keys[start.row : end.row] for start, end in runs])
        values = [self._values[start.value : end.value] for start, end in runs]
        return Selection(keys, counts, _join(values), _join(positions))

    def _select_padded(self, request: Request) -> Selection | None:
        """Selects `batch[name]` with missing values. The device repeats how that was padded."""
        if len(request.keys) % self._size:
            return None
        keys = request.keys.reshape(self._size, -1)
        is_present = keys != PADDING
        lengths = self.find_lengths(is_present.sum(1)[None])
        found = self.select([request._replace(keys=keys[is_present])])
        if found is None or lengths is None or (is_present[:, 1:] > is_present[:, :-1]).any():
            return None
        mask = torch.arange(keys.shape[1], device=lengths.device) < lengths[:, None]
        positions = found.positions.new_full((keys.size,), len(found.keys))
        positions.masked_scatter_(mask.flatten(), found.positions)
        zeros = found.values.new_zeros(self._dims[request.table])
        return found._replace(values=torch.cat([found.values, zeros]), positions=positions)


def _join(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts)
