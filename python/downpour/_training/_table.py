"""Reads and writes the rows of a table outside of a model."""

from collections.abc import Callable

import numpy as np
from numpy.typing import ArrayLike, NDArray

from downpour._base import _check
from downpour._training._session import Session
from downpour.data._keys import Ids, Keys, checked_rows, integer_keys, to_keys
from downpour.nn._batch_rows import Request


class Table:
    """An embedding table of a job, as NumPy arrays. Returned by `Job.table`.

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

    def _keys(self, ids: Ids) -> Keys:
        keys = to_keys(ids, self.name, "ids")
        kinds = self._session.key_kinds
        kinds.check(self.name, keys, "ids")
        if integer_keys(ids, "ids") is not None:
            kinds.check_stored(self.name, keys.ravel(), self._session.native.missing_keys)
        return keys

    def read(self, ids: Ids) -> NDArray[np.float32]:
        """Returns the rows of `ids`, with shape `[*ids.shape, dim]`. Creates no rows.

        An ID that was never trained or written has its initial value.

        Raises:
            ValueError: The schema hashes this table's IDs, and `ids` has integers that have not
                gone through `hash_ids`.
        """
        keys = self._keys(ids)
        request = Request.of(self.name, keys.ravel())
        native = self._session.native
        [(_, _, rows, positions)] = native.lookup(
            [request], False, native.steps_differ_from_model()
        )
        return rows.reshape(-1, self.dim)[positions].reshape(*keys.shape, self.dim)

    def write(self, ids: Ids, rows: ArrayLike, *, keep_state: bool = False) -> None:
        """Overwrites rows. Returns once all replicas have them.

        The rows count as imported: expiry, eviction and `min_count` never remove them. Every run
        of the program writes them, so give a table its first rows with `Embedding.from_pretrained`.
        To limit the norm of rows, give their rule a `max_norm` or a `fixed_norm` instead.

        Args:
            ids: Distinct integers or strings, with shape `[n]`.
            rows: A tensor or an array of finite numbers, with shape `[n, dim]`.
            keep_state: Whether the rows keep their optimizer state, as they do in PyTorch. Pass
                `True` to correct rows during training. By default, they start again like new rows.

        Raises:
            ValueError: An ID is repeated, or `rows` is invalid. Nothing is written.
            ClusterError: The rows exceed the table's budget or the servers' memory.
        """
        keys = self._keys(ids)
        values = checked_rows(keys, rows, self.dim, "rows")
        _check.instance("keep_state", keep_state, bool)
        self._before_write()
        self._session.write_rows(self.name, keys, values.ravel(), keep_state)

    def to_numpy(self) -> tuple[Keys, NDArray[np.float32]]:
        """Returns all stored rows: `int64` keys `[n]` in ascending order, and rows `[n, dim]`.

        The key of a string is its hash (see `hash_ids`). The table must fit in this process's
        memory twice; `Job.export` has no such limit.
        """
        keys, rows = self._session.native.scan_rows(self.name)
        order = keys.argsort()
        return keys[order], rows.reshape(-1, self.dim)[order]
