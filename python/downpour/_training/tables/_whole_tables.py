"""Reads the rows behind the `weight` of a converted table."""

import os

import numpy as np
import torch
from torch import Tensor

from downpour._training._session import Session
from downpour.errors import UsageError
from downpour.nn._batch_rows import Request
from downpour.nn._rows import RowIds, TableDefinition

#: A read needs several times its size in buffers, so a large one is made in parts.
_PART_BYTES_MAX = 16 * 2**20


class WholeTables:
    """Reads the rows of the job's model, and keeps whole tables while that does not change.

    A library that ranks all rows reads a table once for every batch.
    """

    def __init__(self, session: Session) -> None:
        self._session = session
        #: The version of the model and the rows, by the name of the table.
        self._kept: dict[str, tuple[int, Tensor]] = {}

    def forget(self) -> None:
        self._kept.clear()

    def read(self, table: TableDefinition, ids: RowIds, size: int, zeroed: int | None) -> Tensor:
        """Returns the `[len(ids), dim]` rows of a table of `size` rows. Do not change them.

        Args:
            zeroed: An ID whose row is zeros, whatever the servers have.
        """
        if not isinstance(ids, range) or len(ids) != size:
            return self._pull(table, ids, zeroed)
        # A change during the read leaves the rows with an older version, so they are read again.
        version = self._session.native.model_version(table.name).version
        if table.name not in self._kept or self._kept[table.name][0] != version:
            self._kept.pop(table.name, None)
            self._kept[table.name] = (version, self._pull(table, ids, zeroed))
        return self._kept[table.name][1]

    def _pull(self, table: TableDefinition, ids: RowIds, zeroed: int | None) -> Tensor:
        row_bytes = table.dim * np.float32().itemsize
        _check_memory(table.name, len(ids) * row_bytes)
        rows = np.empty((len(ids), table.dim), np.float32)
        part_rows = _PART_BYTES_MAX // row_bytes
        for start in range(0, len(ids), part_rows):
            part = ids[start : start + part_rows]
            keys = np.arange(part.start, part.stop) if isinstance(part, range) else part
            self._session.key_kinds.check(table.name, keys, "weight")
            request = Request.of(table.name, keys, zeroed)
            [(_, _, values, positions)] = self._session.native.lookup([request], False, True)
            rows[start : start + part_rows] = values.reshape(-1, table.dim)[positions]
        return torch.from_numpy(rows)


def _check_memory(table: str, needed_bytes: int) -> None:
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    if needed_bytes > memory_bytes // 2:
        raise UsageError(
            f"this operation reads {needed_bytes / 2**30:,.1f} GiB of the weight of table "
            f"{table!r}, which is more than half of this machine's memory; work on parts, such as "
            "weight[start:end] or weight[ids], or use job.export()"
        )
