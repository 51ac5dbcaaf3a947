"""Gives a model's `NumberEncoder`s their statistics, before the first step that needs them.

All workers draw the same sample from the same files. The statistics then travel with that step,
like any change of a buffer, and a job that has them keeps them.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch

from downpour import _native
from downpour._base._device import Floats
from downpour.data._schema import Schema
from downpour.nn import NumberEncoder

#: The first batch, and then one in this many, is compared with the statistics.
_CHECK_INTERVAL = 1024


@dataclass(frozen=True)
class Sample:
    """Rows of numbers, with NaN for the missing ones."""

    rows: Floats
    #: Whether they stand for all of the data. A stream may have only a few records so far.
    is_complete: bool


class NumberStatistics:
    """The encoders of a model, during one iteration over a training loader.

    Args:
        warn: Gets the message about each number that the statistics no longer suit.
        paths: The data to sample. The other ranks of a group get the samples of rank 0 instead.
    """

    def __init__(
        self,
        module: torch.nn.Module,
        schema: Schema,
        warn: Callable[[str], None],
        paths: _native.Paths | None = None,
        is_stream: bool = False,
    ) -> None:
        self._schema = schema
        self._unsampled = paths
        self._is_stream = is_stream
        self._warn = warn
        self._batches = 0
        self._encoders = [
            child
            for child in module.modules()
            if isinstance(child, NumberEncoder) and child.schema.numbers == schema.numbers
        ]
        #: Those that may still lack statistics.
        self._open = self._encoders
        for encoder in self._encoders:
            encoder.observes_batches = False

    def update(self, columns: _native.Columns) -> Sample | None:
        """Prepares the encoders for a batch. Returns what they have got, if they needed anything.

        The model must have the job's current buffers, because another worker may have been first.
        """
        if self._batches % _CHECK_INTERVAL == 0:
            self._check_ranges(columns)
        self._batches += 1
        self._open = [encoder for encoder in self._open if not encoder.is_fitted()]
        if not self._open:
            return None
        rows = np.empty(0, np.float32)
        if self._unsampled is not None:
            rows = self._unsampled.sample_numbers(self._schema.native)
            self._unsampled = None
        is_complete = len(rows) > 0 and not self._is_stream
        if not len(rows):
            rows = _numbers_of(columns)
        sample = Sample(rows.reshape(-1, len(self._schema.numbers)), is_complete)
        self.apply(sample)
        return sample

    def _check_ranges(self, columns: _native.Columns) -> None:
        for encoder in self._encoders:
            rows = _numbers_of(columns).reshape(columns.size, len(self._schema.numbers))
            for name in encoder.out_of_range(rows):
                self._warn(
                    f"number {name!r} is far outside the range in which the model first saw it, so "
                    "all its values in a batch give the same input; restore its unit, or "
                    "warm-start a new job with warm_start_variables=['!*.statistics']"
                )

    def apply(self, sample: Sample) -> None:
        if sample.is_complete:
            for encoder in self._open:
                encoder.fit(sample.rows)
            self._open = []
        else:
            self._open = [encoder for encoder in self._open if not encoder.observe(sample.rows)]


def encoded_numbers(module: torch.nn.Module) -> tuple[str, ...]:
    """Returns the columns that any of the model's encoders takes."""
    encoders = [child for child in module.modules() if isinstance(child, NumberEncoder)]
    return tuple({name for encoder in encoders for name in encoder.names})


def _numbers_of(columns: _native.Columns) -> Floats:
    return np.where(columns.missing_numbers > 0, np.float32(np.nan), columns.numbers)
