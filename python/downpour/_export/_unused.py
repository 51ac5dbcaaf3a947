"""Finds the features and numbers of a schema on which no prediction of a network depends.

One input of a graph may hold many of them, and the model may select only some. The operators that
only move values therefore run on numbered positions, and those that reach any other operator count
as read. The result holds for all weights.
"""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, TypedDict

import numpy as np
from numpy.typing import NDArray

from downpour._export import _junctions, _onnx
from downpour._export._columns import Description
from downpour.data._schema import Schema

if TYPE_CHECKING:
    from onnx import ModelProto, NodeProto

_log = logging.getLogger("downpour")

#: The operators whose results are values of their first input, or for `Concat` of any.
_MOVES = {
    "Cast",
    "Concat",
    "Expand",
    "Flatten",
    "Gather",
    "GatherND",
    "Identity",
    "Reshape",
    "Slice",
    "Split",
    "Squeeze",
    "Transpose",
    "Unsqueeze",
}

_Positions = Mapping[str, NDArray[np.generic]]


class UnusedInputs(TypedDict):
    """The field `unused` of a network (docs/reference/export-format.md)."""

    features: list[str]
    numbers: list[str]


def find(
    dense: _onnx.Dense, schema: Schema, graphs: Sequence["ModelProto"], dims: Mapping[str, int]
) -> UnusedInputs:
    """Returns what none of the `graphs` reads. `dims` has the width of each table."""
    example = dense.example()
    positions = {}
    starts = {}
    count = 0
    for name in dense.inputs:
        shape = example[name].shape
        width = math.prod(shape[1:])
        row = np.arange(count, count + width).astype(example[name].numpy().dtype)
        positions[name] = np.tile(row, shape[0]).reshape(shape)
        starts[name] = count
        count += width
    is_read = np.zeros(count, bool)
    for graph in graphs:
        for values in _read_values(graph, positions):
            is_read[values.astype(np.int64).ravel()] = True
    features: set[str] = set()
    numbers: set[str] = set()
    for name, source in dense.inputs.items():
        own = is_read[starts[name] :][: math.prod(example[name].shape[1:])]
        if source.description["kind"] in ("numbers", "missing_numbers"):
            numbers.update(schema.numbers[index] for index in np.flatnonzero(own))
        elif name not in dense.computed:
            features.update(_read_features(own, list(_spans(source.description, schema, dims))))
    if not (features or numbers):
        # A request needs a column to have a number of rows.
        return UnusedInputs(features=[], numbers=[])
    names = [own.name for own in schema.features] + [own.name for own in schema.parallel]
    return UnusedInputs(
        features=[name for name in names if name not in features],
        numbers=sorted(set(schema.numbers) - numbers),
    )


def _spans(
    description: Description, schema: Schema, dims: Mapping[str, int]
) -> Iterator[tuple[list[str], int]]:
    """Yields the features behind consecutive values of an input, and the number of those."""
    slots = {
        feature.name: (feature.pooling == "padded" and feature.max_len) or 1
        for feature in schema.features
    }
    slots |= {own.name: own.stop - own.start for own in schema.parallel}
    for name in description.get("features", ()):
        yield [name], 1 if description["kind"] == "lengths" else slots[name]
    for part in description.get("parts", ()):
        names = part["features"] or []
        if part["pool"] == "none":
            for name in names:
                yield [name], slots[name] * dims[part["table"]]
        else:
            yield names, dims[part["table"]]


def _read_features(
    is_read: NDArray[np.bool_], spans: Sequence[tuple[list[str], int]]
) -> Iterator[str]:
    has_known_layout = sum(width for _, width in spans) == len(is_read)
    start = 0
    for names, width in spans:
        if (is_read[start : start + width] if has_known_layout else is_read).any():
            yield from names
        start += width


def _read_values(proto: "ModelProto", positions: _Positions) -> list[NDArray[np.generic]]:
    """Returns the `positions` from which a graph computes anything."""
    import onnx

    graph = proto.graph
    inputs = [value for value in graph.input if value.name in positions]
    feed = {value.name: positions[value.name] for value in inputs}
    moved = set(feed)
    #: The values that depend on nothing but constants and the batch size.
    fixed = {"", *(tensor.name for tensor in graph.initializer)}
    nodes = []
    read = set()
    for node in graph.node:
        sources = set(_junctions.sources(node))
        if sources <= fixed or (node.op_type == "Shape" and sources <= moved):
            fixed.update(node.output)
            nodes.append(node)
        elif _only_moves(node, moved, fixed):
            moved.update(node.output)
            nodes.append(node)
        else:
            read |= sources & moved
    read |= moved.intersection(value.name for value in graph.output)
    values = [feed[name] for name in read.intersection(feed)]
    if selected := sorted(read.difference(feed)):
        outputs = [onnx.ValueInfoProto(name=name) for name in selected]
        part = onnx.helper.make_model(
            onnx.helper.make_graph(nodes, "moves", inputs, outputs, graph.initializer),
            ir_version=proto.ir_version,
            opset_imports=proto.opset_import,
            functions=proto.functions,
        )
        try:
            values += _onnx.start_session(part).run(selected, feed)
        except Exception as error:
            _log.info("the export needs all columns, because it cannot follow them: %s", error)
            return list(feed.values())
    return values


def _only_moves(node: "NodeProto", moved: set[str], fixed: set[str]) -> bool:
    from onnx import TensorProto

    if node.op_type not in _MOVES:
        return False
    exact = (TensorProto.FLOAT, TensorProto.DOUBLE, TensorProto.INT64)
    if any(attribute.name == "to" and attribute.i not in exact for attribute in node.attribute):
        return False
    count = len(node.input) if node.op_type == "Concat" else 1
    return moved.issuperset(node.input[:count]) and fixed.issuperset(node.input[count:])
