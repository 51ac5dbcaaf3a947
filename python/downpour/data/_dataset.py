"""Reads files and frames without a cluster."""

import contextlib
import logging
from collections.abc import Iterator

import torch.utils.data

from downpour import _native
from downpour._base import _check
from downpour._base._environment import worker_count, worker_index
from downpour.data import _sampled
from downpour.data._batch import Batch
from downpour.data._schema import Schema, SchemaSource, sampling_rate
from downpour.data._source import Data
from downpour.errors import DataError


def _is_error(record: logging.LogRecord) -> bool:
    return record.levelno >= logging.ERROR


class Dataset(torch.utils.data.IterableDataset[Batch]):
    """Reads data files or a frame as `Batch` objects, with the readers of `Job.loader`.

    It has no connection, so it can be pickled and used in
    `DataLoader(dataset, batch_size=None, num_workers=4)`. Each `DataLoader` worker reads its own
    share. Unlike `Job.loader`, it prefetches no rows, does not resume, and has fixed shares, which
    may differ in size.

    It checks its files as `Job.evaluate` does, and logs each problem once to the logger "downpour".
    Every iteration lists the files again, but a Delta table stays at the version that it had when
    the dataset was created. With several workers, name the version of a table that is changing.

    Args:
        data: A frame, or files, directories, glob patterns or Delta tables, as for `Job.loader`.
        schema: A `Schema`, or its path or dictionary.
        batch_size: Samples per batch. The last batch of a share may be smaller.
        shuffle: Whether to shuffle the rows as `Job.loader` does.
            Call `set_epoch` to get another order.
        seed: The shuffle seed, which must be the same on all workers.
        shard: Whether each training worker reads only its share (see `worker_index`). Pass `False`
            to evaluate all of the data on one worker.
        skip_malformed: The share of nearby records that may be malformed, and are then skipped and
            logged, as with `max_malformed` of `Job.loader`. `True` stands for 0.01.

    Raises:
        DataError: During iteration, if a file is missing or does not match the schema.

    Examples:
        >>> dataset = downpour.Dataset("clicks.csv", schema, batch_size=3)
        >>> [len(batch) for batch in torch.utils.data.DataLoader(dataset, batch_size=None)]
        [3, 1]
    """

    def __init__(
        self,
        data: Data,
        schema: SchemaSource,
        batch_size: int = 1024,
        *,
        shuffle: bool = False,
        seed: int = 0,
        shard: bool = True,
        skip_malformed: bool | float = False,
    ) -> None:
        self.schema = Schema(schema)
        self._source = self.schema.open(data)
        _sampled.note_read(sampling_rate(self.schema.spec))
        self._batch_size = _check.integer("batch_size", batch_size, 1)
        self._shuffle = bool(shuffle)
        share = 0.01 * skip_malformed if isinstance(skip_malformed, bool) else skip_malformed
        self._max_malformed = _check.number("skip_malformed", share, 0, 1)
        self._seed = _check.integer("seed", seed, 0, 2**64 - 1)
        self._share = (worker_index(), worker_count()) if shard else (0, 1)
        if self._share[0] >= self._share[1]:
            raise ValueError(
                f"shard: this is worker {self._share[0]} of {self._share[1]}; set DOWNPOUR_WORKERS "
                "to the number of workers"
            )
        self._epoch = 0
        # The processes of a DataLoader must agree on them. Iterating reports an invalid path.
        self._versions: list[int] = []
        with contextlib.suppress(DataError):
            self._versions = _native.Paths(self._source.paths, []).versions()
        # A DataLoader starts new processes for every epoch, which only shared memory outlasts.
        self._has_warned = torch.zeros((), dtype=torch.bool, device="cpu")
        with contextlib.suppress(RuntimeError):
            self._has_warned.share_memory_()

    def set_epoch(self, epoch: int) -> None:
        """Selects the order of the next iteration, like `DistributedSampler.set_epoch`."""
        self._epoch = _check.integer("epoch", epoch)

    def __iter__(self) -> Iterator[Batch]:
        _sampled.note_read(sampling_rate(self.schema.spec))
        index, count = self._share
        if child := torch.utils.data.get_worker_info():
            index = index + count * child.id
            count = count * child.num_workers
            if child.id > 0 or self._has_warned:
                logging.getLogger("downpour").addFilter(_is_error)
        paths = _native.Paths(self._source.paths, self._versions)
        options = (self._batch_size, self._seed if self._shuffle else None, self._epoch)
        schema = Schema(self.schema.native.with_list_lengths(paths))
        reader = _native.Reader(paths, schema.native, options, (index, count), self._max_malformed)
        if child is None or child.id == 0:
            self._has_warned.fill_(True)
        while columns := reader.next():
            yield Batch(schema, columns)
