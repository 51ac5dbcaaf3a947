"""Reads, writes and deletes the rows of a table outside of a model."""

import datetime
import numbers
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import ArrayLike, NDArray

from downpour import _native
from downpour._base import _check
from downpour._training._session import Session
from downpour.data._keys import (
    Ids,
    Keys,
    checked_rows,
    hashed_for,
    id_array,
    integer_keys,
    keys_by_rule,
    to_keys,
)
from downpour.nn._batch_rows import Request

#: What the integers of a call are: IDs as the data has them, or the table's 64-bit keys.
Integers = Literal["ids", "keys"]


@dataclass(frozen=True)
class RowInfo:
    """What a table has for one ID. Returned by `Table.inspect`.

    Attributes:
        key: The ID's key, as a signed 64-bit integer.
        exists: Whether the ID has a row. Otherwise it is unseen.
        norm: The L2 norm of the row, or `None` without one.
        imported: Whether the row was written or imported, so that it never expires.
        last_update: If the table's `expire_after` is a time, that of the row's last update, in UTC.
            It may be late by 1/64 of `expire_after`.
        idle_runs: If `expire_after` is in runs, how many have finished without updating the row.
        count: With `eviction="lfu"`, the number of the row's updates. For an ID without a row in a
            table with `admit_after`, the number of steps that have had it.

    Examples:
        >>> job = cluster.job("inspected")
        >>> optimizer = job.optimizer(downpour.nn.Embedding("user", 2))
        >>> [info] = job.table("user").inspect(["ada"])
        >>> info.exists, info.norm
        (False, None)
    """

    key: int
    exists: bool
    norm: float | None
    imported: bool
    last_update: datetime.datetime | None
    idle_runs: int | None
    count: int | None


def _row_info(key: int, row: _native.RowInfo) -> RowInfo:
    updated = None
    if row.last_update is not None:
        updated = datetime.datetime.fromtimestamp(row.last_update, datetime.timezone.utc)
    return RowInfo(key, row.exists, row.norm, row.imported, updated, row.idle_runs, row.count)


class Table:
    """An embedding table of a job, as NumPy arrays. Returned by `Job.table`.

    Its methods take IDs as the data has them, and hash them as the job's schema does. If the schema
    hashes this table, an integer could be an ID or a key. Pass the result of `hash_ids`, or say
    which with `integers="ids"` or `integers="keys"`. If the table's features have different salts,
    `feature` names the one that the IDs belong to.

    Attributes:
        name: The table's name.
        dim: The number of floats in a row.

    Examples:
        >>> job = cluster.job("vectors")
        >>> optimizer = job.optimizer(downpour.nn.Embedding("word", 2))
        >>> table = job.table("word")
        >>> table.write(["rain", "snow"], [[1.0, 2.0], [3.0, 4.0]])
        >>> table.read(["snow"]).tolist()
        [[3.0, 4.0]]
    """

    def __init__(
        self, session: Session, name: str, before_write: Callable[[], None] = lambda: None
    ) -> None:
        self._session = session
        self._before_write = before_write
        self.name = name
        self.dim = self._session.native.table_dim(name)

    def __repr__(self) -> str:
        return f"<downpour.Table {self.name!r}, dim {self.dim}>"

    def __deepcopy__(self, memo: object) -> "Table":
        # Trainers copy a model's attributes.
        return self

    def _rule(self, integers: Integers | None, feature: str | None) -> _native.KeyRule:
        if integers is not None:
            _check.choice("integers", integers, ("ids", "keys"))
        if feature is not None:
            _check.instance("feature", feature, str)
        return self._session.native.key_rule(self.name, feature)

    def _keys(
        self, ids: Ids, integers: Integers | None, feature: str | None, *, may_guess: bool = False
    ) -> Keys:
        """Returns keys in the shape of `ids`. With `may_guess`, plausible keys need no mark."""
        if integers == "keys":
            if integer_keys(ids, "ids") is None and id_array(ids).size:
                raise TypeError('ids must hold integers, because integers="keys"')
            return to_keys(ids, self.name, "ids")
        rule = self._rule(integers, feature)
        salts = rule.salts()
        if (salt := hashed_for(ids)) is not None:
            if integers == "ids":
                raise ValueError(
                    'ids is a result of hash_ids, and so has keys; omit integers="ids"'
                )
            if rule.is_in_schema() and salt not in salts:
                actual = f"hashes it with {salts[0]!r}" if salts else "has it as `raw`"
                raise ValueError(
                    f"ids was hashed for {salt!r}, but the schema of table {self.name!r} {actual}; "
                    'pass the IDs themselves, with integers="ids"'
                )
            return to_keys(ids, self.name, "ids")
        array = id_array(ids)
        has_numbers = array.dtype.kind in "iubf" or (
            array.dtype == object and any(isinstance(item, numbers.Number) for item in array.flat)
        )
        if integers == "ids" and has_numbers and not rule.is_in_schema():
            is_float = array.dtype.kind in "bf"
            whole = np.nan_to_num(array).astype(np.int64) if is_float else array
            if (plain := integer_keys(whole, "ids")) is not None:
                self._session.native.require_hashed(self.name, plain)
        if integers == "ids" or not has_numbers:
            return keys_by_rule(rule, array)
        keys = to_keys(ids, self.name, "ids")
        kinds = self._session.key_kinds
        if (salts or kinds.is_hashed(self.name)) and keys.size and not may_guess:
            raise ValueError(
                f"ids: the schema hashes the IDs of table {self.name!r}, so these integers may be "
                'IDs or keys; pass integers="ids", integers="keys", or the result of hash_ids'
            )
        kinds.check(self.name, keys, "ids")
        kinds.check_stored(self.name, keys.ravel(), self._session.native.missing_keys)
        return keys

    def read(
        self, ids: Ids, *, integers: Integers | None = None, feature: str | None = None
    ) -> NDArray[np.float32]:
        """Returns the rows of `ids`, with shape `[*ids.shape, dim]`. Creates no rows.

        An ID that was never trained or written has its initial value, and `inspect` tells which.

        Raises:
            ValueError: The schema hashes this table, and the call does not say what its integers
                are.
        """
        keys = self._keys(ids, integers, feature)
        request = Request.of(self.name, keys.ravel())
        native = self._session.native
        exact = native.steps_differ_from_model()
        [(_, _, rows, positions)] = native.lookup([request], False, exact)
        return rows.reshape(-1, self.dim).take(positions, 0).reshape(*keys.shape, self.dim)

    def inspect(
        self, ids: Ids, *, integers: Integers | None = None, feature: str | None = None
    ) -> list[RowInfo]:
        """Returns whether each ID has a row, and what the table knows about it, in flat order.

        Raises:
            ValueError: As for `read`.

        Examples:
            >>> job = cluster.job("norms")
            >>> optimizer = job.optimizer(downpour.nn.Embedding("word", 2))
            >>> job.table("word").write(["snow"], [[3.0, 4.0]])
            >>> [info.norm for info in job.table("word").inspect(["snow", "hail"])]
            [5.0, None]
        """
        keys = self._keys(ids, integers, feature).ravel()
        rows = self._session.native.inspect_rows(self.name, keys)
        return list(map(_row_info, keys.tolist(), rows))

    def delete(
        self,
        ids: Ids | None = None,
        *,
        file: _check.Path | Sequence[_check.Path] | None = None,
        column: str | None = None,
        integers: Integers | None = None,
        feature: str | None = None,
    ) -> int:
        """Removes the rows of IDs from all replicas, and returns how many there were.

        The IDs are then unseen. No step that began earlier brings a row back, but new events can.
        A job that has periodic checkpoints or that `psctl` has restored is saved, unless this
        process is in the middle of a loader or in a process group. Older checkpoints keep the rows
        (docs/guides/erasure.md).

        Args:
            ids: IDs of any shape. They may repeat, and need not have rows.
            file: In place of `ids`, data files with a column of IDs, or `.txt` files with one in
                each line.
            column: The column of `file`. Default: the one that is named like the feature's column
                or the table, or an only one that is named `id` or `ids`.
            integers: What integers are. A file with integers needs it unless the table's columns
                are `raw`.
            feature: The feature whose hashing applies.

        Raises:
            ValueError: As for `read`. Nothing is deleted.
            DataError: The file cannot be read, or has an invalid ID. Nothing is deleted.
            UsageError: The job was opened from a checkpoint, which would keep the rows.
            ClusterError: The cluster has failed. Some rows may be gone, so repeat the call.

        Examples:
            >>> job = cluster.job("forgetful")
            >>> optimizer = job.optimizer(downpour.nn.Embedding("user", 2))
            >>> job.table("user").write(["ada", "alan"], [[1.0, 2.0], [3.0, 4.0]])
            >>> job.table("user").delete(["ada", "grace"])
            1
        """
        if ids is not None and file is None and column is None:
            keys = self._keys(ids, integers, feature).ravel()
        elif ids is None and file is not None:
            if column is not None:
                _check.instance("column", column, str)
            rule = self._rule(integers, feature)
            paths = _check.paths("file", file)
            keys = rule.read(self._session.native, paths, column, integers)
        else:
            raise TypeError("pass either ids, or file with an optional column")
        keys = keys[keys != _native.PADDING]
        if not len(keys):
            return 0
        self._before_write()
        return self._session.delete_rows(self.name, keys)

    def write(
        self,
        ids: Ids,
        rows: ArrayLike,
        *,
        keep_state: bool = False,
        integers: Integers | None = None,
        feature: str | None = None,
    ) -> None:
        """Overwrites rows. Returns once all replicas have them.

        The rows count as imported: expiry, eviction and `min_count` never remove them. Every run
        of the program writes them, so give a table its first rows with `Embedding.from_pretrained`.
        To limit the norm of rows, give their rule a `max_norm` or a `fixed_norm` instead.

        Args:
            ids: Distinct integers or strings, with shape `[n]`.
            rows: A tensor or an array of finite numbers, with shape `[n, dim]`.
            keep_state: Whether the rows keep their optimizer state, as they do in PyTorch. Pass
                `True` to correct rows during training. By default, they start again like new rows.
            integers: What integers are. By default they are keys, unless the schema hashes this
                table and they look like IDs.
            feature: The feature whose hashing applies.

        Raises:
            ValueError: An ID is repeated, or `rows` is invalid. Nothing is written.
            ClusterError: The rows exceed the table's budget or the servers' memory.
        """
        keys = self._keys(ids, integers, feature, may_guess=True)
        values = checked_rows(keys, rows, self.dim, "rows")
        _check.instance("keep_state", keep_state, bool)
        self._before_write()
        self._session.write_rows(self.name, keys, values.ravel(), keep_state)

    def to_numpy(self) -> tuple[Keys, NDArray[np.float32]]:
        """Returns all stored rows: `int64` keys `[n]` in ascending order, and rows `[n, dim]`.

        The key of a string is its hash (see `hash_ids`), and other methods take these with
        `integers="keys"`. The table must fit in this process's memory twice; `Job.export` has no
        such limit.
        """
        keys, rows = self._session.native.scan_rows(self.name)
        order = keys.argsort()
        return keys[order], rows.reshape(-1, self.dim).take(order, 0)
