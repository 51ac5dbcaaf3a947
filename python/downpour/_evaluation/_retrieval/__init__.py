"""Ranks all items for each user of a retrieval model (docs/reference/evaluation.md)."""

import json
import logging
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray

from downpour import _native, metrics
from downpour._base._device import Floats
from downpour._evaluation._report import Slice
from downpour._evaluation._retrieval._candidates import Candidates
from downpour._evaluation._retrieval._columns import Columns
from downpour._evaluation._retrieval._towers import Towers, Vectors
from downpour._evaluation._slices import rows_by_code
from downpour._native import PADDING
from downpour._training._model import AttachedModel
from downpour.data._batch import Batch
from downpour.data._inputs import Indices, Lists, Mask, chosen_rows, find, last_rows
from downpour.data._keys import Keys, distinct
from downpour.data._schema import Schema
from downpour.data._source import Data
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

#: The queries that share a pass over the items have about this many excluded and best items.
_ENTRIES_MAX = 1 << 23
#: If users have seen more than this share of their relevant items, the task is to predict repeats.
_REPEATS_MAX = 0.5
#: The most memory for the evaluated rows, which are kept because a later one may bring an item.
BYTES_MAX = 8 << 30
#: The rank of an item that is not among the best.
_UNRANKED = np.iinfo(np.int64).max


class _Pairs:
    """A set of (row, candidate) pairs. A negative value leaves its pair out."""

    def __init__(self, rows: Indices, items: Indices) -> None:
        codes = np.sort((rows << 32 | items)[(rows >= 0) & (items >= 0)])
        self._codes = codes[np.diff(codes, prepend=-1) > 0]
        self.rows = self._codes >> 32
        self.items = self._codes & 0xFFFFFFFF

    def contains(self, rows: Indices, items: Indices) -> Mask:
        return find(self._codes, rows << 32 | items) >= 0

    def count_below(self, rows: Indices, items: Indices) -> Indices:
        """Returns for each pair the number of lower items in its row."""
        return self._codes.searchsorted(rows << 32 | items) - self._codes.searchsorted(rows << 32)

    def lists(self, rows: int) -> Lists:
        return Lists(self.items, np.bincount(self.rows, minlength=rows))


class Seen:
    """The items that users have in some data, which is read once for the same users."""

    def __init__(self, data: Data | ArrayLike | None) -> None:
        self._data = data
        self._users = np.empty(0, np.int64)
        self._pairs = np.empty((2, 0), np.int64)

    def pairs(self, columns: Columns, users: Keys) -> Keys:
        """Returns a row of indices into the ascending `users`, and a row of their items' keys."""
        if self._data is None or np.array_equal(users, self._users):
            return self._pairs
        parts = [self._pairs[:, :0]]
        for batch in columns.read("exclude", self._data, with_users=True):
            owners = columns.users(batch)
            assert owners is not None
            owners = find(users, owners)
            lists = list(columns.histories(batch).values())
            if any(feature.name == columns.item for feature in batch.features):
                lists.append(Lists.single(_relevant_items(batch, columns)))
            pairs = np.hstack([parts[0], *([owners[own.rows()], own.keys] for own in lists)])
            parts.append(pairs[:, pairs[0] >= 0])
        self._users = users
        self._pairs = np.hstack(parts)
        return self._pairs


class Options(NamedTuple):
    """The arguments of `Job.evaluate` that apply only to a retrieval model."""

    items: Data | ArrayLike | None = None
    exclude: Data | ArrayLike | None = None
    item_feature: str | None = None
    #: The training data of `Job.fit`, which is excluded as far as that makes sense.
    seen: Seen | None = None

    @property
    def needs_retriever(self) -> bool:
        return any(option is not None for option in (self.items, self.exclude, self.item_feature))


class _Rows(NamedTuple):
    """The evaluated rows. A missing key is padding."""

    users: Keys
    user_vectors: Floats
    items: Keys
    item_vectors: Floats
    relevant: Keys
    #: Whether the user gets the popular items.
    is_unknown: Mask
    #: Whether the item is the newest of a history.
    ends_history: Mask
    #: The row and the key of each item in a history.
    history_rows: Indices
    history_keys: Keys


class _Queries(NamedTuple):
    """Some queries, and their pairs with the candidates."""

    vectors: Floats
    is_unknown: Mask
    relevant: _Pairs
    excluded: _Pairs


class _Targets(NamedTuple):
    """The relevant items of all queries with their ranks, sorted by query and item."""

    queries: Indices
    items: Indices
    ranks: Indices

    def find(self, queries: Indices, items: Indices) -> Indices:
        """Returns the index of each pair, or -1."""
        return find(self.queries << 32 | self.items, queries << 32 | items)

    def slices(
        self,
        slicer: _native.Slicer,
        codes: NDArray[np.int16],
        of_row: Indices,
        cutoffs: Sequence[int],
    ) -> list[Slice]:
        """Scores the targets of each slice's rows, whose ranks depend on no other target."""
        members = [rows_by_code(own) for own in codes]

        def ranking_of(column: int, code: int) -> _native.Ranking:
            own = distinct(of_row[members[column][code]])
            own = own[own >= 0]
            _, lengths = np.unique(self.queries[own], return_counts=True)
            ranking = _native.Ranking(cutoffs)
            ranking.add_ranks(self.ranks[own], lengths)
            return ranking

        slices: list[Slice] = json.loads(slicer.ranked(ranking_of))
        return slices


class _ListMetrics:
    """The metrics of the lists that queries get."""

    def __init__(self, cutoffs: Sequence[int], items: int) -> None:
        self._cutoffs = cutoffs
        self._ranking = _native.Ranking(cutoffs)
        self._coverage = _native.CatalogCoverage(items)

    def add(self, best: Indices, relevant: _Pairs) -> Indices:
        """Adds each query's best candidates, and returns the ranks of the relevant ones."""
        ranks = _ranks_in(best, relevant)
        lengths = relevant.lists(len(best)).lengths
        self._ranking.add_ranks(ranks, lengths)
        self._coverage.add(best[lengths > 0].ravel(), best.shape[1])
        return ranks

    def report(self, unit: str) -> metrics._Ranked:
        return metrics.ranking_report(self._ranking, unit, self._coverage.by_name(self._cutoffs))


class Retrieval:
    """Collects the vectors of the evaluated rows, and ranks their items at the end."""

    def __init__(
        self,
        model: AttachedModel,
        schema: Schema,
        predict: Callable[[Batch], Vectors] | None,
        options: Options,
        batch_size: int,
    ) -> None:
        self._columns = columns = Columns(model, schema, options.item_feature)
        if options.exclude is not None and columns.user_column is None:
            raise UsageError("exclude needs the column of user IDs; set `user` in the schema")
        self._options = options
        self._batch_size = batch_size
        self._towers = Towers(model, columns, predict)
        self._candidates = Candidates(model, columns, self._towers)
        trained = columns.items.read() if columns.items else None
        self._trained = trained if trained and len(trained.counts.keys) else None
        self._parts: list[_Rows] = []
        #: For each batch, the slices of its rows, with shape `[columns, rows]`.
        self._codes: list[NDArray[np.int16]] = []
        self._samples = 0
        self._bytes = 0
        self._warnings: list[str] = []
        self._seen_targets = 0

    def add(self, batch: Batch, codes: Sequence[Indices], vectors: Vectors | None = None) -> None:
        """Adds a batch of the evaluated data, with the model's result for it if that is known."""
        size = len(batch)
        served = batch
        is_unknown = np.zeros(size, bool)
        if self._trained is not None:
            served = self._towers.without_unknown_items(batch)
            is_unknown = self._towers.are_unknown(served)
        user_vectors, item_vectors = self._towers.run(served, vectors if served is batch else None)
        missing = np.full(size, PADDING)
        users = self._columns.users(batch)
        items = batch[self._columns.item].numpy().copy()
        histories = Lists.join([Lists.single(missing), *self._columns.histories(batch).values()])
        rows = _Rows(
            users=missing if users is None else users,
            user_vectors=user_vectors,
            items=items,
            item_vectors=item_vectors,
            relevant=_relevant_items(batch, self._columns),
            is_unknown=is_unknown,
            ends_history=(histories.last().reshape(-1, size) == items).any(0) & (items != PADDING),
            history_rows=self._samples + histories.rows() % size,
            history_keys=histories.keys,
        )
        self._parts.append(rows)
        self._codes.append(np.array(codes, np.int16).reshape(-1, size))
        self._samples += size
        self._bytes += sum(part.nbytes for part in rows)
        if self._bytes > BYTES_MAX:
            raise UsageError(
                f"the vectors and histories of the first {self._samples:,} evaluated rows exceed "
                f"the limit of {BYTES_MAX / 2**30:g} GiB; evaluate a sample of the users"
            )

    def report(
        self, cutoffs: Sequence[int], warnings: Sequence[str], slicer: _native.Slicer | None
    ) -> dict[str, object]:
        """Returns the report, which starts with the `warnings` about the data."""
        rows = _Rows(*map(np.concatenate, zip(*self._parts, strict=True)))
        self._parts.clear()
        self._check_for_leak(rows)
        candidates = self._candidates
        candidates.add_evaluated(rows.items, rows.item_vectors)
        candidates.choose(self._options.items, self._trained, rows.history_keys)
        is_per_user, sources, query_of = self._find_queries(rows)
        k = min(max(cutoffs), len(candidates.keys))
        ranking = _ListMetrics(cutoffs, len(candidates.keys))
        baseline = _ListMetrics(cutoffs, len(candidates.keys))
        ranked_parts = []
        first_query = 0
        for queries in self._groups(rows, sources, query_of, k):
            relevant = queries.relevant
            best = search(queries, candidates, k, self._batch_size)
            if self._trained is not None:
                popular = _best_by(self._trained.counts.of(candidates.keys).chosen, queries, k)
                best = np.where(queries.is_unknown[:, None], popular, best)
                baseline.add(popular, relevant)
            ranks = ranking.add(best, relevant)
            if slicer is not None:
                ranked_parts.append([first_query + relevant.rows, relevant.items, ranks])
            first_query += len(queries.vectors)
        unit = "users" if is_per_user else "rows"
        ranked = ranking.report(unit)
        report: dict[str, object] = {
            "samples": self._samples,
            "items": len(candidates.keys),
            "seen_targets": self._seen_targets,
            **ranked.values,
            "coverage": ranked.coverage,
        }
        if self._trained is not None:
            report["unknown_users"] = int(rows.is_unknown[sources].sum())
            report["popularity"] = baseline.report(unit).values
        if slicer is not None:
            targets = _Targets(*map(np.concatenate, zip(*ranked_parts, strict=True)))
            of_row = targets.find(query_of, candidates.positions(rows.relevant))
            codes = np.concatenate(self._codes, 1)
            report["slices"] = targets.slices(slicer, codes, of_row, cutoffs)
        for message in (own := [*candidates.warnings, *self._warnings]):
            _log.warning("%s", message)
        if warnings or own:
            report["warnings"] = [*warnings, *own]
        return report

    def _check_for_leak(self, rows: _Rows) -> None:
        if (count := rows.ends_history.sum()) > _REPEATS_MAX * (rows.relevant != PADDING).sum():
            self._warnings.append(
                f"the history of {count} rows ends with their own item, which gives the answer "
                "away; end each history before it"
            )

    def _find_queries(self, rows: _Rows) -> tuple[bool, Indices, Indices]:
        """Returns whether the queries are users, the row of each query, and each row's query."""
        if "user" in self._columns.schema.spec:
            latest = last_rows(rows.users)
            owners = find(rows.users[latest], rows.users)
            # A vector that follows a history or a context makes every row a query of its own.
            if self._towers.agree(rows.user_vectors, rows.user_vectors[latest[owners]]):
                return True, latest, owners
        return False, np.arange(self._samples), np.arange(self._samples)

    def _groups(
        self, rows: _Rows, sources: Indices, query_of: Indices, k: int
    ) -> Iterator[_Queries]:
        """Divides the queries, because each has its own copy of its user's excluded items."""
        positions = self._candidates.positions
        users = distinct(rows.users[rows.users != PADDING])
        owners = find(users, rows.users[sources]) % (len(users) + 1)
        relevant = _Pairs(query_of, positions(rows.relevant))
        # A later history of the same user has that user's earlier relevant items.
        is_first = np.zeros(self._samples, bool)
        is_first[np.unique(query_of, return_index=True)[1]] = True
        listing = np.where(is_first, query_of, -1)[rows.history_rows]
        own = _Pairs(listing, positions(rows.history_keys))
        seen = self._options.seen or Seen(self._options.exclude)
        seen_users, seen_keys = seen.pairs(self._columns, users)
        by_user = _Pairs(seen_users, positions(seen_keys))
        is_seen = own.contains(relevant.rows, relevant.items)
        is_seen |= by_user.contains(owners[relevant.rows], relevant.items)
        self._seen_targets = int(is_seen.sum())
        if self._excludes(len(is_seen), len(by_user.rows)):
            relevant = _Pairs(relevant.rows[~is_seen], relevant.items[~is_seen])
        else:
            own = by_user = _Pairs(owners[:0], owners[:0])
        wanted = relevant.lists(len(sources))
        own_lists = own.lists(len(sources))
        user_lists = by_user.lists(len(users) + 1)
        groups = (k + own_lists.lengths + user_lists.lengths[owners]).cumsum() // _ENTRIES_MAX
        for group in np.split(np.arange(len(sources)), np.flatnonzero(np.diff(groups)) + 1):
            excluded = Lists.join([own_lists.take(group), user_lists.take(owners[group])])
            targets = wanted.take(group)
            yield _Queries(
                rows.user_vectors[sources[group]],
                rows.is_unknown[sources[group]],
                _Pairs(targets.rows(), targets.keys),
                _Pairs(excluded.rows() % len(group), excluded.keys),
            )

    def _excludes(self, targets: int, seen_pairs: int) -> bool:
        """Decides whether users' seen items are left out."""
        if self._options.exclude is not None:
            if not seen_pairs:
                self._warnings.append("`exclude` has none of the users and items; check their IDs")
            return True
        if self._options.seen is None:
            return False
        if has_repeats := self._seen_targets > _REPEATS_MAX * targets:
            self._warnings.append(
                "users have seen most of their validation items before, so seen items are ranked "
                "too; to choose, pass a downpour.Validation that calls job.evaluate with or "
                "without `exclude`"
            )
        return not has_repeats


def warn_below_popularity(
    model: AttachedModel, report: Mapping[str, object], names: Iterable[str], data: str
) -> None:
    """Warns of the first of the metrics `names` in which the popular items beat the model."""
    popularity = report.get("popularity")
    if not isinstance(popularity, Mapping):
        return
    for name in names:
        score = report.get(name)
        baseline = popularity.get(name)
        if isinstance(score, float) and isinstance(baseline, float) and score < baseline:
            model.native.warn(
                f"the model's {name} on the {data} data is {score:.4g}, but recommending the most "
                f"popular items to everyone reaches {baseline:.4g}; train longer or on newer data, "
                "or give the model each user's recent items (docs/guides/models.md#beat-popularity)"
            )
            return


def search(queries: _Queries, candidates: Candidates, k: int, tile: int) -> Indices:
    """Returns the positions of each query's best candidates, with shape `[queries, k]`."""
    count, dim = queries.vectors.shape
    excluded = queries.excluded.lists(count)
    running = _native.Search(queries.vectors.ravel(), dim, excluded.keys, excluded.lengths, k)
    for start in range(0, len(candidates.keys), tile):
        vectors = candidates.vectors(candidates.keys[start : start + tile], dim)
        running.add(vectors.ravel(), torch.get_num_threads())
    return running.best().reshape(count, k)


def _ranks_in(best: Indices, relevant: _Pairs) -> Indices:
    rows, places = np.nonzero(relevant.contains(np.arange(len(best))[:, None], best))
    ranks = np.full(len(relevant.rows), _UNRANKED)
    ranks[relevant.rows.searchsorted(rows) + relevant.count_below(rows, best[rows, places])] = (
        places
    )
    return ranks


def _best_by(scores: Floats, queries: _Queries, k: int) -> Indices:
    """Like `search`, if all queries give the candidates these scores."""
    order = np.argsort(-scores, kind="stable")
    count = len(queries.vectors)
    # A query's best candidates are among the first `k`, and one more for each that it excludes.
    lengths = np.minimum(k + queries.excluded.lists(count).lengths, len(order))
    rows = np.arange(count).repeat(lengths)
    items = order[np.arange(len(rows)) - rows.searchsorted(rows)]
    is_kept = ~queries.excluded.contains(rows, items)
    rows = rows[is_kept]
    items = items[is_kept]
    places = np.arange(len(rows)) - rows.searchsorted(rows)
    best = np.full((count, k), -1)
    best[rows[places < k], places[places < k]] = items[places < k]
    return best


def _relevant_items(batch: Batch, columns: Columns) -> Keys:
    return np.where(chosen_rows(batch), batch[columns.item].numpy(), PADDING)
