"""The metrics at k of a model that scores rows, for all of them and for each slice."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import partial

import numpy as np

from downpour import _native, metrics
from downpour._base._device import Floats
from downpour._evaluation._label_slices import prefix_of
from downpour._evaluation._report import Slice
from downpour._evaluation._slices import add_ranking, rows_by_code
from downpour.data._inputs import Indices
from downpour.data._keys import Keys
from downpour.data._schema import Schema
from downpour.errors import UsageError

#: The most rows that are ranked by user. Any user may have another row until the data ends.
USER_ROWS_MAX = 50_000_000


class Rankings:
    """Ranks the rows of each list as its batch arrives, and those of each user at the end.

    Args:
        columns: The names of the columns with slices.
    """

    def __init__(self, schema: Schema, cutoffs: Sequence[int], columns: Sequence[str]) -> None:
        self._schema = schema
        self._columns = columns
        self._has_lists = "group" in schema.spec
        self._unit = "lists" if self._has_lists else "users"
        self._labels = [label for label in schema.labels if label not in schema.classes]
        new_ranking = partial(_native.Ranking, cutoffs)
        self._whole = {label: new_ranking() for label in self._labels}
        self._sliced: dict[tuple[str, int, int], _native.Ranking] = defaultdict(new_ranking)
        self._waiting: list[tuple[Keys, Floats, Floats, Indices]] = []
        self._rows = 0

    def add(self, owners: Keys, scores: Floats, grades: Floats, codes: Sequence[Indices]) -> None:
        """Adds a batch. `scores` and `grades` have a column for each label without classes."""
        self._rows += len(owners)
        slices = np.array(codes, np.int16).reshape(-1, len(owners)).T
        self._waiting.append((owners.copy(), scores, grades, slices))
        if self._has_lists:
            self._rank()
        elif self._rows > USER_ROWS_MAX:
            raise UsageError(
                f"a metric at k over users keeps their rows, of which the data has more than "
                f"{USER_ROWS_MAX:,}; evaluate a sample of the users, or sort the data by user and "
                "name that column as the schema's `group`"
            )

    def finish(self) -> Iterator[tuple[str, metrics._Ranked]]:
        """Yields each label with its metrics over all rows."""
        self._rank()
        for label, ranking in self._whole.items() if self._rows else ():
            yield label, metrics.ranking_report(ranking, self._unit)

    def fill(self, one: Slice, column: int, code: int) -> None:
        for label in self._labels:
            add_ranking(one, self._sliced[label, column, code], prefix_of(self._schema, label))

    def _rank(self) -> None:
        if not self._waiting:
            return
        owners, scores, grades, slices = map(np.concatenate, zip(*self._waiting, strict=True))
        self._waiting.clear()
        for index, label in enumerate(self._labels):
            metrics.rank_lists(self._whole[label], scores[:, index], grades[:, index], owners)
        for column, codes in enumerate(slices.T):
            self._require_whole(self._columns[column], codes, owners)
            for code, rows in rows_by_code(codes).items():
                for index, label in enumerate(self._labels):
                    ranking = self._sliced[label, column, code]
                    metrics.rank_lists(
                        ranking, scores[rows, index], grades[rows, index], owners[rows]
                    )

    def _require_whole(self, column: str, codes: Indices, owners: Keys) -> None:
        """Checks that the rows of each list or user are in one slice."""
        _, first_rows, owner_of = np.unique(owners, return_index=True, return_inverse=True)
        is_apart = codes != codes[first_rows][owner_of]
        if count := len(np.unique(owner_of[is_apart])):
            scope = " in one batch" if self._has_lists else ""
            raise UsageError(
                f"the slices of {column!r} split {count:,} of {len(first_rows):,} {self._unit}"
                f"{scope}, but a metric at k ranks all rows of each; slice by a column that is the "
                "same for those rows, or pass k=[] to get only the metrics of single rows"
            )
