"""Finds the users, items and histories in the data of an evaluation."""

import os
from collections.abc import Collection, Iterator
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from downpour._training._model import AttachedModel
from downpour._training.tables._item_set import list_features
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._dataset import Dataset
from downpour.data._inputs import Inputs, Lists
from downpour.data._keys import Keys
from downpour.data._schema import Schema
from downpour.data._signature import Signature
from downpour.data._source import Data, is_frame
from downpour.errors import DataError, UsageError

_READ_ROWS = 1 << 14


class Columns:
    """The roles of a schema's features."""

    def __init__(self, model: AttachedModel, schema: Schema, item_feature: str | None) -> None:
        self.schema = schema
        self.item = _item_feature(schema, model, item_feature)
        self.tables = {feature.name: feature.table for feature in schema.features}
        #: The model's item set, if that has these items.
        self.items = model.items if model.items and model.items.side.id == self.item else None
        #: The other features whose values can be items.
        self.sharing = sorted(schema.sharing_keys_with(self.item))
        if self.items is not None:
            self.sharing = self.items.side.user_items
        self._user = _user_feature(schema, model)
        self.user_column: str | None = schema.spec.get("user", self._user)
        self.item_column = Signature.retriever(schema, self.item).ids.get("item", self.item)

    def histories(self, batch: Batch) -> dict[str, Lists]:
        """Returns the user's lists of items."""
        names = list_features(batch, self.sharing)
        # Without an item set, a table with other single values may hold all kinds of keys.
        is_mixed = self.items is None and len(names) < len({*self.sharing} & {*batch.sparse.keys()})
        return {} if is_mixed else Inputs.of(batch, names).features

    def users(self, batch: Batch) -> Keys | None:
        """Returns the user of each row, if the schema or the signature names their column."""
        if batch.users is not None:
            return batch.users.numpy()
        if self._user is None:
            return None
        lists = Inputs.of(batch, [self._user]).features[self._user]
        # A list, such as a history, does not identify a user.
        return lists.where(lists.lengths[lists.rows()] == 1).last()

    def read(self, argument: str, data: Data | ArrayLike, with_users: bool) -> Iterator[Batch]:
        """Yields those inputs that the data has. With users, histories have their full length."""
        needed = [str(self.user_column), self.item_column] if with_users else [self.item_column]
        native = self.schema.native
        known = native.all_columns()
        source = self.schema.open_columns(
            argument, _as_data(argument, data, needed), known, {*known} - {*needed[:-1]}
        )
        present = native.columns_in(source.paths)
        schema = Schema(native.select(present))
        names = [feature.name for feature in schema.features]
        has_items = self.item in names or (with_users and {*self.sharing} & {*names})
        for column in needed[:-1] if has_items else needed:
            if column not in present:
                raise DataError(f"{argument}: no column {column!r}; pass data that has {needed}")
        if with_users:
            schema = _with_whole_lists(schema, self.sharing)
        # This is often the training data, whose loader may have skipped records.
        yield from Dataset(source.paths, schema, _READ_ROWS, shard=False, skip_malformed=0.5)


def _with_whole_lists(selected: Schema, names: Collection[str]) -> Schema:
    spec = selected.to_dict()
    for section, feature in zip(spec.get("key", ()), selected.features, strict=False):
        if feature.name in names and feature.max_len:
            section.update(pool="mean", max_len=None, keep="first")
    # Parallel columns need a padded history, and name no items.
    spec["key"] = [section for section in spec.get("key", ()) if "along" not in section]
    spec.pop("parallel", None)
    return Schema(spec)


def _as_data(argument: str, data: Any, columns: list[str]) -> Any:
    """Turns plain IDs or pairs into a frame. Strings are paths, unless they are in an array."""
    if is_frame(data) or isinstance(data, str | os.PathLike):
        return data
    if hasattr(data, "__array__"):
        values = np.asarray(data)
    else:
        data = list(data)
        if data and all(isinstance(value, str | os.PathLike) for value in data):
            return data
        values = np.array(data, object)
    if not values.size or values.shape[1:] != ((2,) if len(columns) == 2 else ()):
        expected = "(user, item) pairs" if len(columns) == 2 else "IDs"
        raise DataError(f"{argument} has shape {list(values.shape)}; pass data, or some {expected}")
    parts = values.reshape(len(values), -1).T
    return dict(zip(columns, parts.tolist() if values.dtype == object else parts, strict=True))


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
    declared = model.items.side.id if model.items else getattr(model.module, "item_feature", None)
    if given := given or declared:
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
