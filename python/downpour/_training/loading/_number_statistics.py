"""Gives a model's `NumberEncoder`s their statistics, before the first step that needs them.

All workers draw the same sample from the same files. The statistics then travel with that step,
like any change of a buffer, and a job that has them keeps them. Only those of a constant are
replaced, once the number has varied.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch

from downpour import _native
from downpour._base._device import Floats
from downpour.data._schema import Schema
from downpour.nn._numbers import Constants, NumberEncoder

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
        self._constants: Constants | None = None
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
        sample = self._first_sample(columns) if self._open else self._later_sample(columns)
        if sample is not None:
            self.apply(sample)
        return sample

    def _first_sample(self, columns: _native.Columns) -> Sample:
        rows = self._sample_files()
        is_complete = len(rows) > 0 and not self._is_stream
        if is_complete:
            self._constants = Constants(())
        return Sample(rows if len(rows) else self._rows_of(columns), is_complete)

    def _later_sample(self, columns: _native.Columns) -> Sample | None:
        """Returns rows in which a number has varied that was constant so far."""
        if self._constants is None:
            self._constants = Constants(self._encoders)
        if not self._constants.columns:
            return None
        rows = self._rows_of(columns)
        if self._is_stream:
            if (latest := self._constants.sample_with(rows)) is None:
                return None
            self._constants = None
            return Sample(latest, True)
        if not self._constants.differ_in(rows):
            return None
        self._constants = Constants(())
        return Sample(self._sample_files(), True)

    def _sample_files(self) -> Floats:
        paths, self._unsampled = self._unsampled, None
        rows = (
            np.empty(0, np.float32) if paths is None else paths.sample_numbers(self._schema.native)
        )
        return rows.reshape(-1, len(self._schema.numbers))

    def _rows_of(self, columns: _native.Columns) -> Floats:
        rows = np.where(columns.missing_numbers > 0, np.float32(np.nan), columns.numbers)
        return rows.reshape(columns.size, len(self._schema.numbers))

    def _check_ranges(self, columns: _native.Columns) -> None:
        for encoder in self._encoders:
            for name in encoder.out_of_range(self._rows_of(columns)):
                self._warn(
                    f"number {name!r} is far outside the range in which the model first saw it, so "
                    "all its values in a batch give the same input; restore its unit, or "
                    "warm-start a new job with warm_start_variables=['!*.statistics']"
                )

    def apply(self, sample: Sample) -> None:
        if sample.is_complete:
            for encoder in self._encoders:
                encoder.fit(sample.rows)
            self._open = []
        else:
            self._open = [encoder for encoder in self._open if not encoder.observe(sample.rows)]


def encoded_numbers(module: torch.nn.Module) -> tuple[str, ...]:
    """Returns the columns that any of the model's encoders takes."""
    encoders = [child for child in module.modules() if isinstance(child, NumberEncoder)]
    return tuple({name for encoder in encoders for name in encoder.names})
