"""The layout of an item's inputs in a row of the item set (docs/internals/protocol.md 2.19)."""

import hashlib
import json
from collections.abc import Sequence

import numpy as np

from downpour._base._device import Floats
from downpour.data._inputs import Inputs, Lists, ranges
from downpour.data._keys import Keys
from downpour.data._schema import Schema
from downpour.data._signature import Signature

#: The keys that an item's lists without a `max_len` can have together, besides one each.
SPARE_KEYS = 32
#: A 64-bit integer is stored as three floats of this many bits.
_DIGIT_BITS = 22
_SHIFTS = np.array([2 * _DIGIT_BITS, _DIGIT_BITS, 0])
#: A row of inputs starts with its data, its position there, and whether a list was cut.
IS_CUT = 4
_HEADER = 5


def _digits(integers: Keys) -> Floats:
    digits: Keys = (integers[..., None] >> _SHIFTS) & ((1 << _DIGIT_BITS) - 1)
    return digits.astype(np.float32)


class ItemSide:
    """The inputs that describe an item, and their layout in a row of floats."""

    def __init__(self, schema: Schema, names: Sequence[str]) -> None:
        self.signature = Signature.retriever(schema, names)
        followers = [own for own in schema.features if own.along is not None]
        histories = {schema.features[own.along or 0].name for own in followers}
        histories.update(own.along for own in schema.parallel)
        if lists := histories.union(own.name for own in followers).intersection(names):
            raise ValueError(
                f"item must not name {sorted(lists)}, because the item set stores no lists with "
                "parallel columns; remove their `along` from the schema"
            )
        self.schema = schema
        self.names = set(names)
        self.id = names[0]
        [self.table] = (feature.table for feature in schema.features if feature.name == self.id)
        #: The user's features whose values are items.
        self.user_items = sorted(schema.sharing_keys_with(self.id) - self.names)
        others = self.names - {self.id}
        self._features = [feature for feature in schema.features if feature.name in others]
        self._numbers = np.array([name for name in schema.numbers if name in self.names])
        self._spare = 0 if all(feature.max_len for feature in self._features) else SPARE_KEYS
        self._slots = self._spare + sum(feature.max_len or 1 for feature in self._features)
        # Rows must be finite, so a flag follows for each number, which is 1 if it is missing.
        sizes = [_HEADER, 2 * len(self._numbers), len(self._features), self._slots]
        self._bounds = np.cumsum(sizes)
        self.dim = sum(sizes) + len(_SHIFTS) * self._slots
        self.flag_columns = range(_HEADER + len(self._numbers), _HEADER + 2 * len(self._numbers))
        self.has_inputs = self.dim > _HEADER
        # A warm start must not take rows that mean something else.
        columns = [column for column, side in self.signature.sides.items() if side != "user"]
        spec = Schema(schema.native.select(columns)).spec
        kinds = (spec.get("key"), spec.get("bucket"), spec.get("cross"), spec.get("number"))
        sections = [{**section, "dim": 0} for kind in kinds for section in kind or ()]
        text = json.dumps([sorted(self.names), sections], sort_keys=True)
        self.layout = hashlib.sha256(text.encode()).hexdigest()[:8]

    def encode(self, inputs: Inputs, data: Keys, positions: Keys) -> Floats:
        size = len(inputs)
        rows = np.zeros((size, self.dim), np.float32)
        header, numbers, lengths, weights, digits = np.split(rows, self._bounds, 1)
        header[:, 0] = data
        header[:, 1:IS_CUT] = _digits(positions)
        numbers, flags = np.hsplit(numbers, 2)
        for name, values in inputs.numbers.items():
            numbers[:, self._numbers == name] = np.nan_to_num(values)
            flags[:, self._numbers == name] = np.isnan(values)
        keys = np.zeros(weights.shape, np.int64)
        used = np.zeros(size, np.int64)
        room = self._spare
        for index, feature in enumerate(self._features):
            lists = inputs.features[feature.name]
            room += feature.max_len or 1
            lengths[:, index] = kept = np.minimum(lists.lengths, room - used)
            header[kept < lists.lengths, IS_CUT] = 1
            source = ranges(lists.starts, kept)
            target = (np.arange(size).repeat(kept), ranges(used, kept))
            keys[target] = lists.keys[source]
            weights[target] = lists.weights_or_ones()[source]
            used += kept
        digits[:] = _digits(keys).reshape(digits.shape)
        return rows

    def decode(self, ids: Keys, rows: Floats) -> Inputs:
        _, numbers, lengths, weights, digits = np.split(rows, self._bounds, 1)
        digits = digits.reshape(*weights.shape, len(_SHIFTS))
        features = {self.id: Lists.single(ids)}
        used = np.zeros(len(rows), np.int64)
        for feature, own in zip(self._features, lengths.T.astype(np.int64), strict=True):
            source = (np.arange(len(rows)).repeat(own), ranges(used, own))
            keys = (digits[source].astype(np.int64) << _SHIFTS).sum(1)
            is_weighted = (weights[source] != 1).any()
            features[feature.name] = Lists(keys, own, weights[source] if is_weighted else None)
            used += own
        numbers, flags = np.hsplit(numbers, 2)
        numbers = np.where(flags > 0, np.float32(np.nan), numbers)
        names = set(self._numbers.tolist())
        return Inputs(features, {name: numbers[:, self._numbers == name] for name in names})
