"""The rows that come with a batch, already on the model's device.

Most models look up exactly the keys of their batch. Such a lookup is a view of these rows, and
needs neither a search nor a transfer.
"""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from downpour._base._device import Upload
from downpour._native import PADDING, Job, LoopStep
from downpour.data._keys import Keys


class Request(NamedTuple):
    """The keys to look up in distinct tables of one dimension."""

    tables: Sequence[str]
    #: Those of each table in turn.
    keys: Keys
    #: The number of keys of each table.
    counts: Sequence[int]
    #: A key that stands for padding.
    padding: int | None = None

    @staticmethod
    def of(table: str, keys: Keys, padding: int | None = None) -> "Request":
        return Request((table,), keys, (len(keys),), padding)

    def by_table(self) -> Iterator[tuple[str, Keys]]:
        spans = pairwise(accumulate(self.counts, initial=0))
        for table, (start, end) in zip(self.tables, spans, strict=True):
            yield table, self.keys[start:end]


class Selection(NamedTuple):
    """The distinct rows that a request needs."""

    keys: Keys
    #: The number of keys of each table.
    counts: list[int]
    #: The flattened rows. A row of zeros follows them if any requested key was padding.
    values: Tensor
    #: The row of each requested key, as `int32`.
    positions: Tensor


class BatchRows:
    """The rows of a step. They are on `device` once `upload` has been sent.

    On the CPU, they stay in the engine's buffer, and must not be changed.
    """

    def __init__(self, step: LoopStep, device: torch.device, upload: Upload) -> None:
        self._rows = step.rows
        columns = step.columns
        self._size = 1 if columns is None else columns.size
        self._keys, values, positions = self._rows.arrays()
        self._values = torch.from_numpy(values)
        self._positions = torch.from_numpy(positions)
        #: The `[features, batch]` lengths of bags that have come to an accelerator.
        self._host_lengths: NDArray[np.int64] | None = None
        self._lengths: Tensor | None = None
        #: The index of each of those features, by the bytes of its lengths.
        self._features: dict[bytes, int] = {}
        if device.type == "cpu":
            return
        upload.add(self._values, device, partial(setattr, self, "_values"))
        upload.add(self._positions, device, partial(setattr, self, "_positions"))
        if columns is not None and (extents := columns.extents):
            lengths = columns.lengths.reshape(-1, self._size)
            is_one_hot = set(extents) == {(self._size, 1)}
            self._host_lengths = lengths = lengths[:1] if is_one_hot else lengths
            upload.add(torch.from_numpy(lengths), device, partial(setattr, self, "_lengths"))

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

    def select(self, request: Request, dim: int) -> Selection | None:
        """Returns the rows, or `None` unless the request has exactly the batch's keys."""
        if (found := self._rows.find(request)) is None:
            may_be_padded = len(request.tables) == 1 and self._lengths is not None
            is_padded = may_be_padded and PADDING in request.keys
            return self._select_padded(request, dim) if is_padded else None
        counts, runs = found
        keys = []
        values = []
        positions = []
        rows = 0
        for own_keys, floats, ids, first_row in runs:
            keys.append(self._keys[slice(*own_keys)])
            values.append(self._values[slice(*floats)])
            own = self._positions[slice(*ids)]
            positions.append(own if rows == first_row else own + (rows - first_row))
            rows += len(keys[-1])
        if len(runs) == 1:
            return Selection(keys[0], counts, values[0], positions[0])
        return Selection(np.concatenate(keys), counts, torch.cat(values), torch.cat(positions))

    def _select_padded(self, request: Request, dim: int) -> Selection | None:
        """Selects `batch[name]` with missing values. The device repeats how that was padded."""
        if len(request.keys) % self._size:
            return None
        keys = request.keys.reshape(self._size, -1)
        is_present = keys != PADDING
        lengths = self.find_lengths(is_present.sum(1)[None])
        found = self.select(Request.of(request.tables[0], keys[is_present], request.padding), dim)
        if found is None or lengths is None or (is_present[:, 1:] > is_present[:, :-1]).any():
            return None
        mask = torch.arange(keys.shape[1], device=lengths.device) < lengths[:, None]
        positions = found.positions.new_full((keys.size,), len(found.keys))
        positions.masked_scatter_(mask.flatten(), found.positions)
        zeros = found.values.new_zeros(dim)
        return found._replace(values=torch.cat([found.values, zeros]), positions=positions)


def pull_rows(
    native: Job,
    requests: Sequence[Request],
    trains: bool,
    exact: bool,
    device: torch.device,
    ahead: Sequence[Request],
) -> list[Selection]:
    """Gets the rows that have not come with a batch, in one round trip with those of `ahead`."""
    results = native.lookup(requests, trains, exact, ahead)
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
