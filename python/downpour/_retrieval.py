"""Ranks all items for each user of a retrieval model (docs/reference/evaluation.md)."""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from downpour import _native, _signature, metrics
from downpour._model import AttachedModel
from downpour._signature import Signature
from downpour.data._batch import Batch
from downpour.data._dataset import Dataset
from downpour.data._schema import Schema
from downpour.data._source import Data
from downpour.errors import DataError, UsageError

_log = logging.getLogger("downpour")

#: The number of scores that are computed at a time.
_SCORES_MAX = 1 << 24
#: If users have seen more than this share of their relevant items, the task is to predict repeats.
_REPEATS_MAX = 0.5


class Options(NamedTuple):
    """The arguments of `Job.evaluate` that apply only to a retrieval model."""

    items: Data | None = None
    exclude: Data | None = None
    item_feature: str | None = None
    #: The training data of `Job.fit`, which is excluded as far as that makes sense.
    seen: Data | None = None

    @property
    def needs_retriever(self) -> bool:
        return any(option is not None for option in (self.items, self.exclude, self.item_feature))


class Retrieval:
    """Collects the vectors of the evaluated rows, and ranks their items at the end."""

    def __init__(
        self,
        model: AttachedModel,
        schema: Schema,
        predict: Callable[[Batch], Mapping[str, Tensor]],
        options: Options,
        batch_size: int,
    ) -> None:
        if options.exclude is not None and "user" not in schema.spec:
            raise UsageError("exclude needs the column of user IDs; set `user` in the schema")
        self._model = model
        self._schema = schema
        self._predict = predict
        self._options = options
        self._batch_size = batch_size
        self._item = _item_feature(schema, model, options.item_feature)
        self._excluded_data = options.seen if options.exclude is None else options.exclude
        self._user = _user_feature(schema, model)
        #: The keys in the histories of each evaluated row, if they are excluded.
        self._own_histories: list[list[int]] = []
        self._rows: dict[str, list[Tensor]] = defaultdict(list)
        #: The vector of each candidate, by its key.
        self._catalog: dict[int, Any] = {}
        #: The keys that occur in histories.
        self._mentioned: set[int] = set()
        #: The batch with the most items, in which other items can take their place.
        self._template: Batch | None = None
        self._tolerance = 1e-3
        self._warnings: list[str] = []

    def add(self, batch: Batch, vectors: Mapping[str, Tensor]) -> None:
        """Adds a batch of the evaluated data, with the model's result for it."""
        self._tolerance = max(self._tolerance, 4 * torch.finfo(vectors["user"].dtype).eps)
        self._rows["user"].append(_finite(vectors, "user"))
        self._rows["item"].append(_finite(vectors, "item"))
        self._rows["keys"].append(self._keys(batch).clone())
        self._rows["is_positive"].append(self._is_positive(batch))
        if batch.users is not None:
            self._rows["users"].append(batch.users.cpu())
        self._note_histories(batch)
        if (owners := self._owners(batch)) is not None:
            self._rows["owners"].append(owners.clone())
        histories: list[list[int]] = [[] for _ in range(len(batch))]
        for keys, lengths in () if self._excluded_data is None else self._histories(batch):
            for history, own in zip(histories, keys.split(lengths.tolist()), strict=True):
                history += own.tolist()
        self._own_histories += histories

    def report(self, cutoffs: Sequence[int], warnings: Sequence[str]) -> dict[str, Any]:
        """Returns the report, which starts with the `warnings` about the data."""
        rows = {name: torch.cat(parts) for name, parts in self._rows.items()}
        self._rows.clear()
        self._read_catalog(rows["keys"], rows["item"])
        index_of = {key: index for index, key in enumerate(self._catalog)}
        queries = torch.arange(len(rows["keys"]))
        users = rows.get("users", queries)
        # A vector that follows a history or a context makes every row a query of its own.
        is_per_user = "users" in rows and self._agree(rows["user"], rows["user"][_first(users)])
        if is_per_user:
            queries = _first(users)
        relevant = defaultdict(set)
        for query, key in torch.stack([queries, rows["keys"]], 1)[rows["is_positive"]].tolist():
            relevant[query].add(index_of[key])
        excluded = self._exclusions(rows.get("owners"), index_of)
        ranks_seen = False
        if self._options.seen is not None:
            repeats = sum(len(own & excluded(query)) for query, own in relevant.items())
            ranks_seen = repeats > _REPEATS_MAX * sum(map(len, relevant.values()))
        if ranks_seen:
            self._warn(
                "users have seen most of their validation items before, so seen items are ranked "
                "too; to choose, pass a downpour.Validation that calls job.evaluate with or "
                "without `exclude`"
            )
        items = torch.from_numpy(np.stack(list(self._catalog.values())))
        ranking = _native.Ranking(cutoffs)
        for chunk in queries.unique().split(max(1, _SCORES_MAX // len(items))):
            with torch.autocast("cpu", enabled=False):
                scores = (rows["user"][chunk] @ items.T).numpy()
            for query, own in zip(chunk.tolist(), scores, strict=True):
                left_out = [] if ranks_seen else sorted(excluded(query))
                ranking.add(own, sorted(relevant[query]), left_out)
        report = metrics.ranking_report(ranking, "users" if is_per_user else "rows")
        if warnings or self._warnings:
            report["warnings"] = [*warnings, *self._warnings]
        return {"samples": len(queries), "items": len(items), **report}

    def _keys(self, batch: Batch) -> Tensor:
        return batch[self._item].cpu()

    def _is_positive(self, batch: Batch) -> Tensor:
        is_positive = self._keys(batch) != _native.PADDING
        if batch.labels.numel():
            is_positive &= batch.labels.cpu().reshape(len(batch), -1)[:, 0] > 0
        return is_positive if batch.weights is None else is_positive & (batch.weights.cpu() > 0)

    def _histories(self, batch: Batch) -> Iterator[tuple[Tensor, Tensor]]:
        """Yields the keys and lengths of the lists that share a table with only the item."""
        features = self._schema.features
        [table] = (feature.table for feature in features if feature.name == self._item)
        is_list = {
            feature.name: bool(feature.max_len) or feature.pooling != "sum" or longest > 1
            for feature, longest in zip(features, batch.longest, strict=True)
            if feature.table == table and feature.name != self._item
        }
        for name in is_list if all(is_list.values()) else ():
            _, span, lengths = batch.locate(name)
            yield batch.sparse.values()[span].cpu(), lengths.cpu()

    def _note_histories(self, batch: Batch) -> None:
        for keys, _ in self._histories(batch):
            self._mentioned.update(keys.unique().tolist())
        count = len(batch.bags(self._item).input)
        if count > (0 if self._template is None else len(self._template.bags(self._item).input)):
            self._template = batch

    def _read(self, argument: str, data: Data) -> Iterator[Batch]:
        try:
            yield from Dataset(data, self._schema, self._batch_size, shard=False)
        except DataError as error:
            fix = f"pass data with the schema's columns as `{argument}`"
            raise DataError(f"{argument}: {str(error).removeprefix('data: ')}; {fix}") from None

    def _item_vectors(self, batch: Batch) -> Tensor:
        return _finite(self._predict(self._model.as_input(batch)), "item")

    def _add_items(self, keys: Tensor, vectors: Tensor) -> None:
        for key, vector in zip(keys.tolist(), vectors.numpy(), strict=True):
            if key not in self._catalog and key != _native.PADDING:
                self._catalog[key] = vector.copy()

    def _read_catalog(self, own_keys: Tensor, own_vectors: Tensor) -> None:
        data = self._options.items
        if data is None and (data := self._model.native.training_data()) is None:
            raise UsageError("items is required, because no loader has trained this job")
        for batch in self._read("items", data):
            self._note_histories(batch)
            keys = self._keys(batch)
            if any(key not in self._catalog for key in keys[keys != _native.PADDING].tolist()):
                self._add_items(keys, self._item_vectors(batch))
        self._add_items(own_keys, own_vectors)
        if self._template is None:
            raise DataError(f"feature {self._item!r} has no value; check its column")
        has_item = own_keys != _native.PADDING
        if not self._agree(own_vectors[has_item], own_vectors[_first(own_keys)][has_item]):
            self._warn(
                f"rows with the same {self._item!r} have different `item` vectors, so the first "
                "one was ranked; check `item_feature`, and that the vector ignores the user"
            )
        if keys_without_row := sorted(self._mentioned - self._catalog.keys()):
            self._add_by_key(self._template, torch.tensor(keys_without_row))

    def _add_by_key(self, template: Batch, keys: Tensor) -> None:
        """Adds the items that only histories have, if an item's key alone decides its vector."""
        _, span, lengths = template.locate(self._item)
        count = span.stop - span.start

        def vectors_of(chunk: Tensor) -> Tensor:
            batch = template.map(Tensor.clone)
            batch.sparse.values()[span].copy_(chunk[torch.arange(count) % len(chunk)])
            return self._item_vectors(batch)[lengths.cpu() > 0]

        repeated = vectors_of(keys[:1])
        if not self._agree(repeated, repeated[:1]):
            self._warn(
                f"{len(keys)} items were not ranked, because they occur only in histories and "
                "their other features are unknown; pass data with a row for each as `items`"
            )
            return
        for chunk in keys.split(count):
            self._add_items(chunk, vectors_of(chunk)[: len(chunk)])

    def _owners(self, batch: Batch) -> Tensor | None:
        """Returns the user of each row, if the schema or the signature names their column."""
        if batch.users is not None:
            return batch.users.cpu()
        if self._user is None or self._excluded_data is None:
            return None
        _, span, lengths = batch.locate(self._user)
        owners = torch.full([len(batch)], _native.PADDING)
        # A list, such as a history, does not identify a user.
        if (lengths <= 1).all():
            owners[lengths.cpu() == 1] = batch.sparse.values()[span].cpu()
        return owners

    def _exclusions(
        self, owners: Tensor | None, index_of: Mapping[int, int]
    ) -> Callable[[int], set[int]]:
        """Returns a function that gives the indices of the items that a row's user has seen."""
        users = [] if owners is None else owners.tolist()
        by_user = self._seen_by(set(users) - {_native.PADDING}, index_of)

        def excluded(row: int) -> set[int]:
            own = {index_of[key] for key in self._own_histories[row] if key in index_of}
            return own | by_user[users[row]] if users else own

        return excluded

    def _seen_by(self, wanted: set[int], index_of: Mapping[int, int]) -> dict[int, set[int]]:
        """Returns the indices of the items that each `wanted` user has in the excluded data."""
        seen = defaultdict(set)
        data = self._excluded_data
        for batch in self._read("exclude", data) if wanted and data is not None else ():
            owners = self._owners(batch)
            assert owners is not None
            is_positive = self._is_positive(batch)
            own = (self._keys(batch)[is_positive], is_positive.long())
            for keys, lengths in (own, *self._histories(batch)):
                users = owners.repeat_interleave(lengths)
                for user, key in zip(users.tolist(), keys.tolist(), strict=True):
                    if user in wanted and key in index_of:
                        seen[user].add(index_of[key])
        return seen

    def _agree(self, vectors: Tensor, others: Tensor) -> bool:
        """Compares vectors up to rounding, which depends on a row's place in its batch."""
        return bool(((vectors - others).norm(dim=1) <= self._tolerance * others.norm(dim=1)).all())

    def _warn(self, message: str) -> None:
        self._warnings.append(message)
        _log.warning("%s", message)


def _user_feature(schema: Schema, model: AttachedModel) -> str | None:
    """Returns the feature with the user's ID in the job's signature, or else the feature "user"."""
    column = _signature.read(model.native).ids.get("user", "user")
    names = (feature.name for feature in schema.features if feature.pooling == "sum")
    return column if column in names else None


def _item_feature(schema: Schema, model: AttachedModel, given: str | None) -> str:
    """Returns the feature with the item's ID, and stores its column in the job's signature."""
    names = [feature.name for feature in schema.features if feature.pooling != "padded"]
    columns = {name: Signature.retriever(schema, name).ids.get("item") for name in names}
    stored = _signature.read(model.native).ids.get("item")
    if given := given or getattr(model.module, "item_feature", None):
        found = [name for name in names if name == given]
    elif stored:
        found = [name for name in names if columns[name] == stored][:1]
    elif "item" in names:
        found = ["item"]
    else:
        found = [name for name in names if columns[name] != schema.spec.get("user", "user")]
    if len(found) != 1:
        raise UsageError(f"item_feature must name the feature with the item's ID, one of {names}")
    if columns[found[0]] != stored:
        _signature.store(model.native, Signature(ids=Signature.retriever(schema, found).ids))
    return found[0]


def _finite(vectors: Mapping[str, Tensor], side: str) -> Tensor:
    values = vectors[side].to("cpu", torch.float32, copy=True)
    if not values.isfinite().all():
        raise UsageError(f"the model's `{side}` vector is not finite; check its inputs and weights")
    return values


def _first(keys: Tensor) -> Tensor:
    """Returns for each key the index of its first occurrence."""
    _, first, inverse = np.unique(keys.numpy(), return_index=True, return_inverse=True)
    return torch.from_numpy(first[inverse])
