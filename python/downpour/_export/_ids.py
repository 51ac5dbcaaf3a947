"""The graph that computes IDs before their lookups (docs/reference/export-format.md).

It has one stage for each level of lookups that depend on the rows of others. Each stage is verified
by itself, on the rows that the model has read, so that a difference does not spread to later ones.
"""

import base64
from functools import cached_property
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from downpour._export import _junctions, _onnx
from downpour.errors import UsageError

if TYPE_CHECKING:
    from onnx import ModelProto
    from onnxruntime import InferenceSession

Values = dict[str, Tensor]

#: From here on, a float32 stands for several integers.
_FLOAT_ID_LIMIT = 2**24
#: These added to the example's integers reveal operators that lose digits or round differently.
_SHIFTS = (2**24 + 1, 2**31 + 1, 2**53 + 1, -1001)
#: Rounding can change the order of nearly equal scores, and so this share of the IDs of a lookup
#: that depends on rows.
ROUNDED_SHARE_MAX = 0.02


class _Stage:
    """The ONNX model that computes the IDs of the lookups in `features`.

    Attributes:
        features: For each lookup, the output that has its IDs.
        names: The model's inputs, followed by its variables.
        used: Those of `names` whose values the model reads, and not only their batch size.
    """

    def __init__(self, dense: _onnx.Dense, whole: "ModelProto", features: dict[str, str]) -> None:
        self._dense = dense
        self.features = features
        self._outputs = list(dict.fromkeys(features.values()))
        self.proto, self.used = _onnx.extract(whole, self._outputs, _columns(dense))
        self.names = [value.name for value in self.proto.graph.input]
        self.reads_rows = bool(_rows_read(dense, self.proto))

    @cached_property
    def _session(self) -> "InferenceSession":
        # The stage gets its last outputs only once all stages are known.
        return _onnx.start_session(self.proto)

    def run(self, values: Values) -> Values:
        """Returns the IDs of each lookup."""
        feed = {name: values[name].numpy() for name in self.names}
        results = dict(zip(self._outputs, self._session.run(self._outputs, feed), strict=True))
        return {name: torch.from_numpy(results[output]) for name, output in self.features.items()}

    def tolerates(self, differs: Tensor) -> bool:
        """Returns whether rounding can explain that the marked IDs of a lookup differ."""
        share = ROUNDED_SHARE_MAX if self.reads_rows else 0
        return int(differs.sum()) <= share * differs.numel()

    def describe(self) -> dict[str, object]:
        inputs = self._dense.inputs
        weights = [name for name in self.names if name not in inputs]
        del self.proto.graph.input[len(self.names) - len(weights) :]
        lengths = {output: inputs[name].value.shape[1] for name, output in self.features.items()}
        return {
            "template": base64.b64encode(self.proto.SerializeToString()).decode(),
            "weights": weights,
            "features": [{"name": name, "length": length} for name, length in lengths.items()],
        }


class IdGraph:
    """The part of a converted model that computes the IDs of the inputs in `lookups`.

    Args:
        network: The part that computes the model's results. It gets further outputs.

    Attributes:
        graphs: The ONNX model of each stage.
        names: The inputs and variables of all stages.
        features: The output that has the IDs of each of `lookups`, and of those that they need.
        complete: The integer arguments that cannot have missing values.
    """

    def __init__(
        self, dense: _onnx.Dense, whole: "ModelProto", network: "ModelProto", lookups: list[str]
    ) -> None:
        self._dense = dense
        self._example = dense.example()
        levels = _levels(dense, whole, lookups)
        self.features = _distinct_outputs(dense, whole, list(levels))
        self._stages: list[_Stage] = []
        for level in sorted(set(levels.values())):
            own = {name: output for name, output in self.features.items() if levels[name] == level}
            self._stages.append(_Stage(dense, whole, own))
        self.graphs = [stage.proto for stage in self._stages]
        _junctions.expose(whole, [*self.graphs, network], dense.inputs)
        self.names = list(dict.fromkeys(name for stage in self._stages for name in stage.names))
        used = {name for stage in self._stages for name in stage.used}
        arguments = [name for name in _columns(dense) if name in used and dense.derives_schema]
        floats = [name for name in arguments if self._example[name].is_floating_point()]
        self._integers = [name for name in arguments if name not in floats]
        self.complete = set(self._integers) - dense.padded
        self._float_ids = {name: self._positions_of_ids(name) for name in floats}

    def with_rows(self, values: Values) -> Values:
        """Returns `values`, which are from the example, with the rows that the graph selects."""
        values = dict(values)
        for stage in self._stages:
            for name, ids in stage.run(values).items():
                rows = self._dense.computed[name].read(ids)
                if not stage.tolerates((rows != values[name]).any(-1)):
                    values[name] = rows
        return values

    def with_rows_of_model(self, example: Values) -> Values:
        """Returns `example` with the rows that the model selects now, such as for other ties."""
        values = dict(example)
        for stage in self._stages:
            selected = self._dense.ids(values)
            for name in stage.features:
                lookup = self._dense.computed[name]
                if not stage.tolerates(selected[name].flatten() != lookup.ids):
                    values[name] = lookup.pull(selected[name])
        return values

    def _positions_of_ids(self, name: str) -> list[int]:
        """Returns the positions in a float argument at which the last digit selects a row."""
        sample = self._example | {key: self._example[key][:1] for key in self._dense.inputs}

        def ids_with(position: int, value: int) -> list[list[int]]:
            changed = sample[name].clone()
            changed.view(-1)[position] = value
            results = [stage.run(sample | {name: changed}) for stage in self._stages]
            return [ids.tolist() for result in results for ids in result.values()]

        def is_id(position: int) -> bool:
            large = _FLOAT_ID_LIMIT // 2
            try:
                first, second, third = (ids_with(position, large + step) for step in range(3))
            except Exception:
                # The value is an index into a tensor.
                return True
            return first != second != third

        return list(filter(is_id, range(sample[name].numel())))

    def verify(self) -> None:
        """Requires the IDs of PyTorch, for the example, for larger integers and other weights."""
        for name, positions in self._float_ids.items():
            ids = self._example[name].reshape(self._dense.size, -1)[:, positions]
            if (ids.abs() >= _FLOAT_ID_LIMIT).any():
                raise UsageError(
                    f"model cannot be exported, because {name} has IDs of 2**24 or more, which "
                    "share rows once they are rounded to float32; number the IDs from 0, or pass "
                    "them in an integer tensor"
                )
        recorded = {name: lookup.ids for name, lookup in self._dense.computed.items()}
        self._compare(self._example, recorded)
        wide = [key for key in self._integers if self._dense.inputs[key].value.dtype == torch.int64]
        for shift in _SHIFTS if wide else ():
            values = self._example | {name: self._example[name] + shift for name in wide}
            if expected := self._dense.try_ids(values):
                self._compare(values, expected)
        if any(stage.reads_rows for stage in self._stages):
            self._verify_weights()

    def _verify_weights(self) -> None:
        """Reorders the rows of all matrices. Scaling them would leave the best scores the same."""
        values = self._example | {
            name: self._example[name].roll(1, 0)
            for name, variable in self._dense.variables.items()
            if self._example[name].ndim > 1 and not variable.has_parts
        }
        expected = self._dense.try_ids(values)
        if expected and (name := self._first_difference(values, expected)):
            raise UsageError(
                f"model cannot be exported, because the graph would compute the IDs of {name} from "
                "a copy of its current weights; read parameters as attributes of their modules, in "
                f"every forward pass{self._dense.computed[name].line}"
            )

    def _first_difference(self, values: Values, expected: Values) -> str | None:
        """Returns the first lookup whose IDs are not as `expected`."""
        for stage in self._stages:
            for name, ids in stage.run(values).items():
                wanted = expected[name].flatten()
                if ids.numel() != len(wanted) or not stage.tolerates(ids.flatten() != wanted):
                    return name
        return None

    def _compare(self, values: Values, expected: Values) -> None:
        if name := self._first_difference(values, expected):
            raise UsageError(
                "model cannot be exported, because ONNX Runtime and PyTorch disagree on the IDs of "
                f"{name}; compute them without random numbers, and with integer arithmetic or "
                f"from scores that differ clearly{self._dense.computed[name].line}"
                + self._dense.diagnosis.advice_on_len()
            )

    def describe(self, complete: dict[str, int]) -> dict[str, object]:
        """Returns the field `ids`. The inputs must have their final descriptions."""
        inputs = self._dense.inputs
        return {
            "stages": [stage.describe() for stage in self._stages],
            "complete": complete,
            "numbers": [
                inputs[name].description["range"][0] + position
                for name, positions in self._float_ids.items()
                for position in positions
            ],
        }


def _columns(dense: _onnx.Dense) -> list[str]:
    """Returns the inputs that are not rows, starting with the one that has only the batch size."""
    others = [name for name, source in dense.inputs.items() if "parts" not in source.description]
    return list(dict.fromkeys([_onnx.SAMPLES, *others]))


def _rows_read(dense: _onnx.Dense, proto: "ModelProto") -> set[str]:
    rows = dense.inputs.keys() - _columns(dense)
    return {value.name for value in proto.graph.input if value.name in rows}


def _levels(dense: _onnx.Dense, whole: "ModelProto", lookups: list[str]) -> dict[str, int]:
    """Returns `lookups` and the computed ones that they need, in the order of the model's calls.

    Each has the length of the longest chain of lookups on whose rows its IDs depend.
    """

    def rows_behind(names: list[str]) -> set[str]:
        part, _ = _onnx.extract(whole, list(map(_onnx.ids_output, names)), _columns(dense))
        return _rows_read(dense, part)

    if not rows_behind(lookups):
        return dict.fromkeys(lookups, 0)
    needed = set(lookups)
    sources = {}
    for name in reversed(dense.computed):
        if name in needed:
            sources[name] = rows_behind([name])
            needed |= sources[name]
    levels: dict[str, int] = {}
    for name in reversed(sources):
        levels[name] = max((levels.get(source, 0) + 1 for source in sources[name]), default=0)
    return levels


def _distinct_outputs(
    dense: _onnx.Dense, whole: "ModelProto", lookups: list[str]
) -> dict[str, str]:
    """Gives repeated lookups the same output, so that `min_count` counts their IDs once."""
    nodes = whole.graph.node
    copies = {node.output[0]: node.input[0] for node in nodes if node.op_type == "Identity"}
    first: dict[tuple[str, str], str] = {}
    outputs = {}
    for name in lookups:
        source = output = _onnx.ids_output(name)
        while source in copies:
            source = copies[source]
        outputs[name] = first.setdefault((dense.computed[name].module.name, source), output)
    return outputs
