"""Computes the vectors of a retrieval model in the way that the model server does."""

from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import Tensor

from downpour._base._device import Floats
from downpour._evaluation._retrieval._columns import Columns
from downpour._training._model import AttachedModel
from downpour.data._batch import Batch
from downpour.data._inputs import Inputs, Mask, find
from downpour.data._keys import Keys
from downpour.errors import UsageError

Vectors = Mapping[str, Tensor]


class Towers:
    """Runs the model on evaluated batches, and on items without a user."""

    def __init__(
        self, model: AttachedModel, columns: Columns, predict: Callable[[Batch], Vectors] | None
    ) -> None:
        self._model = model
        self._columns = columns
        self._predict = model.module if predict is None else predict
        is_own = predict is None and columns.items is not None
        self._item_tower = getattr(model.root, "item_vectors", None) if is_own else None
        #: Evaluated rows, which supply the inputs that an item lacks.
        self._template: Inputs | None = None
        self._tolerance = 1e-3
        self.history_names: set[str] = set()

    def run(self, batch: Batch, known: Vectors | None) -> tuple[Floats, Floats]:
        """Returns the vectors of the users and of the items, which may be `known` already."""
        vectors = self._predict(self._model.as_input(batch)) if known is None else known
        self._tolerance = max(self._tolerance, 4 * torch.finfo(vectors["user"].dtype).eps)
        self.history_names.update(self._columns.histories(batch))
        if self._template is None:
            self._template = Inputs.of(batch)
        return _finite(vectors["user"], "user"), _finite(vectors["item"], "item")

    def item_vectors(self, items: Inputs) -> Floats:
        if self._item_tower is not None:
            return _finite(self._item_tower(self._as_batch(items)), "item")
        assert self._template is not None
        rows = self._template.take(np.arange(len(items)) % len(self._template))
        return _finite(self._predict(self._as_batch(rows | items))["item"], "item")

    def _as_batch(self, inputs: Inputs) -> Batch:
        return self._model.as_input(inputs.to_batch(self._columns.schema))

    def suffices(self, items: Inputs) -> bool:
        """Returns True if no other inputs than these decide an item's vector."""
        if self._columns.items is not None:
            return items.names >= self._columns.items.side.names
        assert self._template is not None
        repeated = self.item_vectors(items.take(np.zeros(len(self._template), np.int64)))
        return self.agree(repeated, repeated[:1])

    def agree(self, vectors: Floats, others: Floats) -> bool:
        """Compares vectors up to rounding, which depends on a row's place in its batch."""
        limits = self._tolerance * np.linalg.norm(others, axis=1)
        return bool((np.linalg.norm(vectors - others, axis=1) <= limits).all())

    def without_unknown_items(self, batch: Batch) -> Batch:
        """Removes the items without a row from the histories and their parallel columns."""
        inputs = None
        for name, lists in self._columns.histories(batch).items():
            is_known = self._have_rows(name, lists.keys)
            if not is_known.all():
                inputs = Inputs.of(batch) if inputs is None else inputs
                inputs = inputs.keep_items(self._columns.schema, name, is_known)
        if inputs is None:
            return batch
        changed = inputs.to_batch(self._columns.schema)
        changed.labels = batch.labels
        changed.weights = batch.weights
        changed.users = batch.users
        return changed

    def are_unknown(self, batch: Batch) -> Mask:
        """Marks the users of whom a model with an item set can use no input."""
        assert self._columns.items is not None
        names = {*self._columns.tables, *batch.number_names} - self._columns.items.side.names
        user = Inputs.of(batch, names)
        is_unknown = np.full(len(batch), not user.numbers)
        for name, lists in user.features.items():
            open_rows = lists.where(is_unknown[lists.rows()])
            is_unknown[open_rows.rows()[self._have_rows(name, open_rows.keys)]] = False
        return is_unknown

    def _have_rows(self, feature: str, keys: Keys) -> Mask:
        missing = self._model.native.missing_keys(self._columns.tables[feature], keys)
        return find(np.sort(missing), keys) < 0


def _finite(vectors: Tensor, side: str) -> Floats:
    values = vectors.to("cpu", torch.float32, copy=True).numpy()
    if not np.isfinite(values).all():
        raise UsageError(f"the model's `{side}` vector is not finite; check its inputs and weights")
    return values
