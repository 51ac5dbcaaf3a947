"""Finds the rows of a frame that count for a label, by the rules of training."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour import _native
from downpour.data import _frames
from downpour.data._schema import Schema

#: An added column, which tells the rows that the schema's `where` has kept.
_ROW = "downpour_row"
_READ_ROWS = 1 << 16


class Targets(NamedTuple):
    """The rows of a frame that count, and what a metric needs of them."""

    rows: NDArray[np.int64]
    labels: NDArray[np.float32]
    weights: NDArray[np.float32]
    groups: NDArray[np.int64]

    def list_starts(self) -> NDArray[np.int64]:
        return np.flatnonzero(np.append(True, self.groups[1:] != self.groups[:-1]))


def _label_schema(schema: Schema, label: str, with_lists: bool) -> Schema:
    """Returns a schema that reads only the label and the row's number."""
    whole = schema.to_dict()
    kept = ["missing", "where", "weight", *["group"] * with_lists]
    spec = {name: whole[name] for name in kept if name in whole}
    spec["label"] = [whole["label"][schema.labels.index(label)] | {"optional": True}]
    spec["key"] = [{"column": _ROW, "raw": True, "dim": 1}]
    used = Schema(spec).native.columns()
    sections = [section for section in whole.get("column", ()) if section["name"] in used]
    return Schema(spec | {"column": [*sections, {"name": _ROW, "missing": []}]})


def read_targets(
    schema: Schema,
    aliases: Mapping[str, Sequence[str]],
    label: str,
    frame: object,
    count: int,
    with_lists: bool,
) -> Targets:
    """Returns the rows that have the label and a positive weight."""
    schema = _label_schema(schema, label, with_lists)
    present = _frames.column_names(frame, "frame")
    names = [name for name in schema.native.columns() if name != _ROW]
    weight = schema.spec.get("weight")
    names = _frames.spellings(names, aliases, present)
    if weight is not None and _frames.parent(weight, present) is None and weight in names:
        names.remove(weight)
    table = takeable(frame, names).append_column(_ROW, [np.arange(count)])
    source = schema.open(table)
    paths = _native.Paths(source.paths, [])
    reader = _native.Reader(paths, schema.native, (_READ_ROWS, None, 0), (0, 1), False)
    integers, floats = np.empty(0, np.int64), np.empty(0, np.float32)
    parts = [[integers, floats, floats, integers]]
    while batch := reader.next():
        labels = batch.labels
        weights = batch.weights if batch.weights.size else np.ones(batch.size, np.float32)
        groups = batch.groups if batch.groups.size else np.zeros(batch.size, np.int64)
        counts = ~np.isnan(labels) & (weights > 0)
        parts.append([own[counts] for own in (batch.values, labels, weights, groups)])
    return Targets(*map(np.concatenate, zip(*parts, strict=True)))


def takeable(frame: object, names: Sequence[str]) -> pa.Table:
    """Returns some columns of a frame. pyarrow cannot select rows from string views."""
    table = _frames.to_table(frame, names, "frame")
    views = {pa.string_view(): pa.large_string(), pa.binary_view(): pa.large_binary()}
    return table.cast(
        pa.schema(own.with_type(views.get(own.type, own.type)) for own in table.schema)
    )
