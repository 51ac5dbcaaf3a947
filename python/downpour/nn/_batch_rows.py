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
from downpour._native import PADDING, Job, LoopStep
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


class BatchRows:
    """The rows of a step. They are on `device` once `upload` has been sent."""

    def __init__(
        self, step: LoopStep, dims: Mapping[str, int], device: torch.device, upload: Upload
    ) -> None:
        self._dims = dims
        pulled = step.rows
        columns = step.columns
        self._size = 1 if columns is None else columns.size
        self._keys = pulled.keys
        self._ids = pulled.ids
        self._values = upload.add_source(pulled.pulled, device)
        self._positions = torch.from_numpy(pulled.positions)
        upload.add(self._positions, device, partial(setattr, self, "_positions"))
        #: The `[features, batch]` lengths of bags that have come to an accelerator.
        self._host_lengths: NDArray[np.int64] | None = None
        self._lengths: Tensor | None = None
        #: The index of each of those features, by the bytes of its lengths.
        self._features: dict[bytes, int] = {}
        if device.type != "cpu" and columns is not None and columns.extents:
            lengths = columns.lengths.reshape(-1, self._size)
            is_one_hot = set(columns.extents) == {(self._size, 1)}
            self._host_lengths = lengths = lengths[:1] if is_one_hot else lengths
            upload.add(torch.from_numpy(lengths), device, partial(setattr, self, "_lengths"))
        #: Where the rows, the floats and the IDs of each table start and end. A plain tuple is
        #: made much faster than a named one.
        self._spans: dict[str, tuple[int, int, int, int, int, int]] = {}
        row = value = first = 0
        for (name, rows, ids), floats in zip(pulled.tables, self._values.sizes, strict=True):
            self._spans[name] = (row, row + rows, value, value + floats, first, first + ids)
            row += rows
            value += floats
            first += ids

    def find_lengths(self, lengths: NDArray[np.int64]) -> Tensor | None:
        """Returns the `[features, batch]` lengths as a flat tensor, if they have been moved."""
        if self._lengths is None or self._host_lengths is None:
            return None
        if np.array_equal(lengths, self._host_lengths):
            return self._lengths.flatten()
        if not self._features:
            self._features = {row.tobytes(): at for at, row in enumerate(self._host_lengths)}
        try:
            return torch.cat([self._lengths[self._features[row.tobytes()]] for row in lengths])
        except KeyError:
            return None

    def select(self, requests: Sequence[Request]) -> Selection | None:
        """Returns the rows, or `None` unless each request has exactly the batch's keys."""
        if len(requests) == 1 and self._lengths is not None and PADDING in requests[0].keys:
            return self._select_padded(requests[0])
        # The first and the last table of each run of neighbors.
        ends: list[list[tuple[int, ...]]] = []
        counts = []
        for table, keys, padding in requests:
            if (span := self._spans.get(table)) is None:
                return None
            first_row, end_row, _, _, first_id, end_id = span
            has_padding = padding is not None and padding in keys
            # This is several times as fast as `np.array_equal`.
            if has_padding or keys.tobytes() != self._ids[first_id:end_id].tobytes():
                return None
            counts.append(end_row - first_row)
            if ends and ends[-1][1][1::2] == span[::2]:
                ends[-1][1] = span
            else:
                ends.append([span, span])
        keys_of_runs = []
        values = []
        positions = []
        rows = 0
        for first, last in ends:
            first_row, first_value, first_id = first[::2]
            end_row, end_value, end_id = last[1::2]
            keys_of_runs.append(self._keys[first_row:end_row])
            values.append(self._values.tensor[first_value:end_value])
            own = self._positions[first_id:end_id]
            positions.append(own if rows == first_row else own + (rows - first_row))
            rows += end_row - first_row
        keys = keys_of_runs[0] if len(ends) == 1 else np.concatenate(keys_of_runs)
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


def pull_rows(
    native: Job,
    groups: Sequence[Sequence[Request]],
    trains: bool,
    exact: bool,
    device: torch.device,
) -> list[Selection]:
    """Gets the rows that have not come with a batch, in one round trip."""
    results = native.lookup(groups, trains, exact)
    values: list[Tensor] = []
    positions: list[Tensor] = []
    upload = Upload()
    for _, _, own_values, own_positions in results:
        upload.add(torch.from_numpy(own_values), device, values.append)
        upload.add(torch.from_numpy(own_positions), device, positions.append)
    upload.send()
    return [
        Selection(*result[:2], *moved)
        for result, *moved in zip(results, values, positions, strict=True)
    ]
