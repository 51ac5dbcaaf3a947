"""Encodes a batch's numbers by their quantiles (docs/reference/schema.md#numbers-in-a-model)."""

from collections import deque
from collections.abc import Collection, Iterable
from itertools import product

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from downpour._base._device import Floats
from downpour.data._batch import Batch
from downpour.data._schema import Schema, SchemaSource
from downpour.errors import UsageError
from downpour.nn._inputs import PIECES

#: Statistics from fewer rows are replaced when more rows arrive.
_ROWS_MIN = 256
#: The number of rows that marks final statistics. It leaves room for the rounding of a mean.
_FINAL = 2 * _ROWS_MIN
#: The number of rows that marks the statistics of a constant, which last until the number varies.
_UNVARIED = (_ROWS_MIN + _FINAL) // 2
#: It has varied once this many of its values differ from their median, among the latest rows.
_VARIED_MIN = 32
_WATCHED_ROWS_MAX = 1 << 14
#: Up to this many distinct values at each end are sentinels, such as -99999 for "unknown", if their
#: distance from the others is more than `_SENTINEL_GAP` times the range of those.
_SENTINELS_MAX = 3
_SENTINEL_GAP = 10
#: The same if there are no more others than pieces. Tiers such as 1, 7 and 365 are all real.
_TIER_GAP = 500
#: The fewest of the other values that differ from their most frequent one.
_SPREAD_MIN = 8
#: The share of the values at each end that the statistics treat as outliers. It is at least one.
_TRIMMED = 0.001
#: The largest magnitude of a standardized value.
_VALUE_MAX = 6.0
#: Fewer distinct values than this may all be clipped by chance.
_CLIPPED_MIN = 8
#: The limit of all statistics. No `float32` overflows if one this large is subtracted from it.
_STATISTIC_MAX = 1e30

# The columns of `NumberEncoder.statistics`. Each of the last three is the first of `PIECES`. A
# negative scale marks a value that is only multiplied, and is neither clipped nor set to 0.
_ROWS, _MEAN, _SCALE, _STARTS = range(4)
_SLOPES = _STARTS + PIECES
_OFFSETS = _SLOPES + PIECES
_PIECES_OF_NORMAL = [-3.0, -1.15, -0.67, -0.32, 0.0, 0.32, 0.67, 1.15, 3.0]


class NumberEncoder(torch.nn.Module):
    """Turns numbers of any scale into bounded inputs, and marks the missing ones.

    The result has three blocks: each number's standardized value, which is clipped to ±6; a flag
    for each number, which is 1 if it is missing; and for each number that is not in a list, eight
    pieces, of which each rises linearly from one quantile to the next. The value and the pieces
    have a mean of 0, and are 0 for a missing number.

    The quantiles are a buffer, so the job stores them with the weights. `Job.loader` sets them
    once, from a sample of the training data. With other batches, the first 256 training rows do. A
    number that is constant there gets them when it has varied.

    Source: Gorishniy et al., "On Embeddings for Numerical Features in Tabular Deep Learning",
    NeurIPS 2022.

    Args:
        schema: A `Schema`, or its path or dictionary.
        names: The columns to encode. Default: all numbers of the schema.

    Attributes:
        names: The column of each encoded number.
        input_dim: The number of encoded numbers, and thus the width of the first block.
        output_dim: The width of the result.

    Shape:
        - Output: `[batch, output_dim]`, in `float32`.

    Raises:
        ValueError: A name is not a number of the schema, or a batch has other numbers.
        UsageError: The statistics would come from the batches of each rank of `fully_shard`.

    Examples:
        >>> encoder = downpour.nn.NumberEncoder({"number": [{"column": "year"}]})
        >>> frame = {"year": [2020, 2022, None, 2024, 1e30]}
        >>> [batch] = downpour.Dataset(frame, encoder.schema)
        >>> inputs = encoder(batch)
        >>> inputs.shape, inputs[:, 1], bool(inputs.abs().max() <= 6)
        (torch.Size([5, 10]), tensor([0., 0., 1., 0., 0.]), True)
    """

    #: Steps may go on overlapping after these have changed (docs/internals/step.md).
    buffers_set_once = ("statistics",)

    statistics: Tensor
    _columns: Tensor
    _scalars: Tensor

    def __init__(self, schema: SchemaSource, names: Collection[str] | None = None) -> None:
        super().__init__()
        self.schema = schema = Schema(schema)
        if unknown := set(names or ()) - set(schema.numbers):
            raise ValueError(f"names has {sorted(unknown)}, which are not numbers of the schema")
        #: The column of `Batch.numbers` of each encoded number.
        self.indices = [
            index for index, name in enumerate(schema.numbers) if names is None or name in names
        ]
        self.names = tuple(schema.numbers[index] for index in self.indices)
        is_element = schema.native.are_list_elements()
        scalars = [own for own, index in enumerate(self.indices) if not is_element[index]]
        self.input_dim = len(self.indices)
        self.output_dim = 2 * self.input_dim + PIECES * len(scalars)
        #: Whether a forward pass in training mode calls `observe`. A loader does that by itself.
        self.observes_batches = self.input_dim > 0
        #: Whether other ranks have copies whose buffers nothing keeps equal, as with FSDP.
        self.has_unsynchronized_copies = False
        self._observed: list[Floats] = []
        self._watch: Constants | None = None
        for name, indices in (("_columns", self.indices), ("_scalars", scalars)):
            self.register_buffer(name, torch.tensor(indices, dtype=torch.int64), persistent=False)
        unfitted = np.tile(_statistics(np.empty(0), rows=0), (self.input_dim, 1))
        self.register_buffer("statistics", torch.tensor(unfitted, dtype=torch.float32))

    def is_fitted(self) -> bool:
        """Returns whether each number has had a large enough sample. This waits for a GPU."""
        return bool((self.statistics[:, _ROWS] >= _ROWS_MIN).all())

    def fit(self, sample: ArrayLike, *, final: bool = True) -> None:
        """Takes from a sample the statistics that are not set yet, or are those of a constant.

        Args:
            sample: Rows like those of `Batch.numbers`, but with NaN for a missing number.
            final: If false, a sample of fewer than 256 rows lasts only until a larger one is given.
        """
        values = np.asarray(sample, np.float64)
        self._check_width(values.shape[1])
        rows = _FINAL if final or len(values) >= _ROWS_MIN else len(values)
        statistics = self.statistics.to("cpu", torch.float32, copy=True)
        for own, index in enumerate(self.indices):
            column = values[np.isfinite(values[:, index]), index]
            had = float(statistics[own, _ROWS])
            is_open = _has_varied(column) if _is_unvaried(had) else had < min(rows, _ROWS_MIN)
            if len(values) and is_open:
                fitted = _statistics(column, _FINAL if _is_unvaried(had) else rows)
                if statistics[own, _SCALE] < 0:
                    fitted[[_MEAN, _SCALE]] = 0, float(statistics[own, _SCALE])
                statistics[own] = torch.from_numpy(fitted)
        self.statistics.copy_(statistics)

    def observe(self, rows: Floats) -> bool:
        """Fits the statistics to all rows given so far. Returns `is_fitted`."""
        self._observed.append(rows)
        self.fit(np.concatenate(self._observed), final=False)
        if is_fitted := self.is_fitted():
            self._observed = []
        return is_fitted

    def out_of_range(self, sample: ArrayLike) -> list[str]:
        """Names the numbers whose values in a sample differ, but are all clipped.

        Args:
            sample: Rows like those of `Batch.numbers`, but with NaN for a missing number.
        """
        values = np.asarray(sample, np.float64)
        statistics = self.statistics.to("cpu", torch.float64).numpy()
        names = []
        for own, index in zip(statistics, self.indices, strict=True):
            distinct = np.unique(values[np.isfinite(values[:, index]), index])
            is_clipped = np.abs(distinct - own[_MEAN]) * own[_SCALE] > _VALUE_MAX
            is_final = own[_ROWS] >= _ROWS_MIN and not _is_unvaried(own[_ROWS])
            if is_final and len(distinct) >= _CLIPPED_MIN and is_clipped.all():
                names.append(self.schema.numbers[index])
        return names

    @torch.compiler.disable
    def _observe_batch(self, batch: Batch) -> None:
        if self.has_unsynchronized_copies and not self.is_fitted():
            raise UsageError(
                "with fully_shard, each rank would take the quantiles of numbers from its own "
                "batches; use job.loader, or call NumberEncoder.fit with one sample on all ranks"
            )
        if self._watch is None:
            if self.observe(batch.host_numbers()):
                self._watch = Constants([] if self.has_unsynchronized_copies else [self])
        elif (sample := self._watch.sample_with(batch.host_numbers())) is not None:
            self.fit(sample)
            self._watch = Constants([self])
        self.observes_batches = self._watch is None or bool(self._watch.columns)

    def _check_width(self, width: int) -> None:
        if width != len(self.schema.numbers):
            raise ValueError(
                f"the batch has {width} numbers, but the model's schema has "
                f"{len(self.schema.numbers)}; set `length` for each `number` column that holds "
                "lists"
            )

    def forward(self, batch: Batch) -> Tensor:
        self._check_width(batch.numbers.shape[1])
        if not self.input_dim:
            return batch.numbers[:, :0].float()
        if self.training and self.observes_batches:
            self._observe_batch(batch)
        numbers = batch.numbers.float()
        flags = batch.missing_numbers.float()
        if self.input_dim < len(self.schema.numbers):
            numbers = numbers.index_select(1, self._columns)
            flags = flags.index_select(1, self._columns)
        statistics = self.statistics.float()
        is_present = 1 - flags
        values = (numbers - statistics[:, _MEAN]) * statistics[:, _SCALE]
        clipped = values.clamp(-_VALUE_MAX, _VALUE_MAX) * is_present
        values = torch.where(statistics[:, _SCALE] < 0, -values, clipped)
        if not len(self._scalars):
            return torch.cat([values, flags], 1)
        if len(self._scalars) < self.input_dim:
            numbers = numbers.index_select(1, self._scalars)
            is_present = is_present.index_select(1, self._scalars)
            statistics = statistics.index_select(0, self._scalars)
        distances = (
            numbers.unsqueeze(2) - statistics[:, _STARTS:_SLOPES]
        )  # [batch, scalars, pieces]
        pieces = (distances * statistics[:, _SLOPES:_OFFSETS]).clamp(0, 1)
        pieces = (pieces - statistics[:, _OFFSETS:]) * is_present.unsqueeze(2)
        return torch.cat([values, flags, pieces.flatten(1)], 1)


class Constants:
    """Watches the numbers that some encoders have only seen as constants. This waits for a GPU.

    Attributes:
        columns: Their indices in `Batch.numbers`.
    """

    def __init__(self, encoders: Iterable[NumberEncoder]) -> None:
        found = {
            index: own[_MEAN]
            for encoder in encoders
            for own, index in zip(encoder.statistics.tolist(), encoder.indices, strict=True)
            if _is_unvaried(own[_ROWS])
        }
        self.columns = list(found)
        self._values = np.array(list(found.values()), np.float32)
        #: The latest batches since the first in which one has differed, and their rows.
        self._batches: deque[Floats] = deque()
        self._rows = 0
        self._rows_unchecked = 0

    def differ_in(self, rows: Floats) -> bool:
        own = rows[:, self.columns]
        return bool(((own != self._values) & ~np.isnan(own)).any())

    def sample_with(self, rows: Floats) -> Floats | None:
        """Takes a batch, and returns the latest rows if one of the numbers has varied in them."""
        if not (self._batches or self.differ_in(rows)):
            return None
        self._batches.append(rows)
        self._rows += len(rows)
        self._rows_unchecked += len(rows)
        while self._rows - len(self._batches[0]) >= _WATCHED_ROWS_MAX:
            self._rows -= len(self._batches.popleft())
        # A check takes time in proportion to all rows, so it waits until a quarter of them are new.
        if self._rows_unchecked < max(_ROWS_MIN, self._rows // 4):
            return None
        self._rows_unchecked = 0
        watched = np.concatenate([batch[:, self.columns] for batch in self._batches])
        has_varied = any(_has_varied(column[np.isfinite(column)]) for column in watched.T)
        return np.concatenate(self._batches) if has_varied else None


def _is_unvaried(rows: float) -> bool:
    return abs(rows - _UNVARIED) < _ROWS_MIN / 4


def _has_varied(values: NDArray[np.floating]) -> bool:
    return len(values) > 0 and bool((values != np.median(values)).sum() >= _VARIED_MIN)


def unencoded_statistics(count: int, factor: float) -> Tensor:
    """Returns new statistics of `count` numbers, whose values stay the numbers times `factor`."""
    statistics = np.tile(_statistics(np.empty(0), rows=0), (count, 1))
    statistics[:, _SCALE] = -factor
    return torch.tensor(statistics, dtype=torch.float32, device="cpu")


def _statistics(values: NDArray[np.float64], rows: int) -> NDArray[np.float64]:
    """Returns a row of `NumberEncoder.statistics` for the values of one number."""
    every = _trimmed(np.sort(values).clip(-_STATISTIC_MAX, _STATISTIC_MAX))
    values = _without_sentinels(every)
    if len(values) < len(every):
        values = _trimmed(values)
    mean = values.mean() if len(values) else 0.0
    is_constant = not len(values) or values[0] == values[-1]
    if is_constant:
        # Without a spread, only the schema's unit says how far later values may differ.
        edges = mean + np.array(_PIECES_OF_NORMAL)
    else:
        # The sentinels at each end get a piece of their own.
        below, above = every[:1][every[:1] < values[0]], every[-1:][every[-1:] > values[-1]]
        edges = np.concatenate([below, _edges(values, PIECES - len(below) - len(above)), above])
    scale = 1.0 if is_constant else min(1 / values.std(), _STATISTIC_MAX)
    widths = np.diff(edges)
    slopes = np.where(widths > 0, 1 / widths.clip(min=1 / _STATISTIC_MAX), 0)
    typical = every[:, None] if len(values) else mean
    offsets = np.atleast_2d((typical - edges[:-1]) * slopes).clip(0, 1).mean(0)
    marker = _UNVARIED if is_constant and rows >= _ROWS_MIN else rows
    return np.concatenate([[marker, mean, scale], edges[:-1], slopes, offsets])


def _trimmed(ascending: NDArray[np.float64]) -> NDArray[np.float64]:
    if len(ascending) <= 2:
        return ascending
    count = max(1, int(_TRIMMED * len(ascending)))
    clipped: NDArray[np.float64] = ascending.clip(ascending[count], ascending[-1 - count])
    return clipped


def _without_sentinels(ascending: NDArray[np.float64]) -> NDArray[np.float64]:
    """Drops a few distinct values that are far from all others, however frequent they are."""
    distinct, counts = np.unique(ascending, return_counts=True)
    cuts = range(_SENTINELS_MAX + 1)
    for low, high in sorted(product(cuts, cuts), key=sum, reverse=True):
        kept = distinct[low : max(low, len(distinct) - high)]
        # The others must have a spread of their own, which is more than an outlier of theirs.
        own = counts[low : low + len(kept)]
        if len(kept) < 2 or own.sum() - own.max() < _SPREAD_MIN + 2 * _TRIMMED * own.sum():
            continue
        gap = (_SENTINEL_GAP if len(kept) > PIECES else _TIER_GAP) * (kept[-1] - kept[0])
        is_low_apart = not low or kept[0] - distinct[low - 1] > gap
        if is_low_apart and (not high or distinct[-high] - kept[-1] > gap):
            return np.repeat(kept, own)
    return ascending


def _edges(ascending: NDArray[np.float64], pieces: int) -> NDArray[np.float64]:
    """Returns the ends of the pieces. A frequent value, such as 0, takes at most one of them."""
    distinct, counts = np.unique(ascending, return_counts=True)
    edges = [distinct[0]]
    start = 1
    for remaining in range(pieces, 1, -1):
        if start == len(distinct):
            break
        totals = counts[start:].cumsum()
        start += int(np.searchsorted(totals, totals[-1] / remaining)) + 1
        edges.append(distinct[start - 1])
    return np.array(edges + [distinct[-1]] * (pieces + 1 - len(edges)))
