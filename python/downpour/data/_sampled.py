"""Remembers that a `Dataset` has read sampled negatives, which its tensors do not tell a job."""

import itertools

_clock = itertools.count(1)
#: When a `Dataset` with each `negative_sampling_rate` was last made or read.
_read_at: dict[float, int] = {}
_last_model_ended_at = 0


def note_read(rate: float | None) -> None:
    if rate is not None:
        _read_at[rate] = next(_clock)


class SampledReads:
    """The reads that one model may have trained on: all since the model before it has ended."""

    def __init__(self) -> None:
        self._since = _last_model_ended_at

    def rates(self) -> list[float]:
        return sorted(rate for rate, time in _read_at.items() if time > self._since)

    def end(self) -> None:
        global _last_model_ended_at
        _last_model_ended_at = next(_clock)
