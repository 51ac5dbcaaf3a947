"""Runs a job's stored network and the live model on the same real rows, and compares them."""

import base64
import logging
from collections.abc import Mapping, Sequence
from typing import TypedDict

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from downpour._export import _onnx
from downpour._export._columns import Description
from downpour._export._ids import ROUNDED_SHARE_MAX
from downpour._export._modes import Copies
from downpour._export._response import Response
from downpour._export._values import are_close
from downpour._training._model import AttachedModel, ExportArguments
from downpour.errors import ClusterError

_log = logging.getLogger("downpour")


class _Input(Description, total=False):
    name: str


class _Feature(TypedDict):
    name: str


class _Stage(TypedDict):
    template: str
    weights: list[str]
    features: list[_Feature]


class _IdGraph(TypedDict):
    stages: list[_Stage]


class StoredNetwork(TypedDict, total=False):
    """The fields of a network that a check needs (docs/reference/export-format.md)."""

    template: str
    weights: list[str]
    inputs: list[_Input]
    outputs: list[str]
    ids: _IdGraph
    schema: Mapping[str, object]
    automatic: bool
    response: Response


def matches(
    model: AttachedModel, copies: Copies, stored: StoredNetwork, arguments: ExportArguments
) -> bool | None:
    """Returns whether the network gives the model's results, or `None` without ONNX Runtime."""
    try:
        _onnx.require_packages()
    except ImportError:
        return None
    try:
        dense = _onnx.Dense(
            model, copies, arguments.example, arguments.predict, has_own_schema="schema" in stored
        )
        results = dense.record()
        dense.arrange_lookups()
        if list(results) != stored["outputs"] or not _has_same_inputs(dense, stored):
            return False
        values = dense.example()
        actual = _run(stored["template"], stored["weights"], stored["outputs"], values)
        is_close = are_close(actual, list(results.values()), dense.tolerance)
        return is_close and _has_same_ids(dense, stored, values)
    except ClusterError:
        raise
    except Exception as error:
        # The network may need a weight that the model no longer has, for example.
        _log.info("the stored network does not fit the model: %r", error)
        return False


def _has_same_inputs(dense: _onnx.Dense, stored: StoredNetwork) -> bool:
    """Returns whether the model takes each input from the same columns, and pools it alike."""

    def source(name: str, description: Description) -> object:
        parts = [
            (
                part["table"],
                part["pool"],
                part["weighted"],
                part["padding"],
                None if name in dense.computed else part["features"],
            )
            for part in description.get("parts", ())
        ]
        return description["kind"], description.get("features"), parts

    # The descriptions of raw arguments are completed only with their schema.
    return dense.derives_schema or all(
        source(own["name"], own) == source(own["name"], dense.inputs[own["name"]].description)
        for own in stored["inputs"]
    )


def _has_same_ids(dense: _onnx.Dense, stored: StoredNetwork, values: Mapping[str, Tensor]) -> bool:
    ids: dict[str, NDArray[np.generic]] = {}
    for stage in stored["ids"]["stages"] if "ids" in stored else ():
        outputs = [feature["name"] for feature in stage["features"]]
        results = _run(stage["template"], stage["weights"], outputs, values)
        ids.update(zip(outputs, results, strict=True))
    for own in stored["inputs"]:
        if own["name"] in dense.computed:
            [feature] = own["parts"][0]["features"] or []
            differs = ids[feature].ravel() != dense.computed[own["name"]].ids.numpy()
            if differs.mean() > ROUNDED_SHARE_MAX:
                return False
    return True


def _run(
    template: str, weights: Sequence[str], outputs: Sequence[str], values: Mapping[str, Tensor]
) -> list[NDArray[np.float32]]:
    """Runs a stored graph, whose weights become inputs again."""
    import onnx

    proto = onnx.ModelProto.FromString(base64.b64decode(template))
    for name in weights:
        shape = list(values[name].shape)
        value = onnx.helper.make_tensor_value_info(name, onnx.TensorProto.FLOAT, shape)
        proto.graph.input.append(value)
    feed = {value.name: values[value.name].numpy() for value in proto.graph.input}
    return list(_onnx.start_session(proto).run(outputs, feed))
