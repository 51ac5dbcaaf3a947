"""The graph that computes IDs before the lookups (docs/reference/export-format.md)."""

import base64
from typing import TYPE_CHECKING

import torch
from torch import Tensor

from downpour._export import _onnx
from downpour.errors import UsageError

if TYPE_CHECKING:
    from onnx import ModelProto

Values = dict[str, Tensor]

#: From here on, a float32 stands for several integers.
_FLOAT_ID_LIMIT = 2**24
#: These added to the example's integers reveal operators that lose digits or round differently.
_SHIFTS = (2**24 + 1, 2**31 + 1, 2**53 + 1, -1001)


class IdGraph:
    """The part of a converted model that computes the IDs of the inputs in `lookups`.

    Attributes:
        names: The graph's inputs, followed by its variables.
        features: For each lookup, the output that has its IDs.
        complete: The integer arguments that cannot have missing values.
    """

    def __init__(self, dense: _onnx.Dense, whole: "ModelProto", lookups: list[str]) -> None:
        self._dense = dense
        self._example = {name: tensor.cpu() for name, tensor in dense.example().items()}
        self.features = _distinct_outputs(dense, whole, lookups)
        self._outputs = list(dict.fromkeys(self.features.values()))
        rows = {name for name, source in dense.inputs.items() if "parts" in source.description}
        columns = [_onnx.SAMPLES, *(name for name in dense.inputs if name not in rows)]
        self._proto, used = _onnx.extract(whole, self._outputs, columns)
        self.names = [value.name for value in self._proto.graph.input]
        for name in lookups if rows.intersection(self.names) else ():
            own, _ = _onnx.extract(whole, [self.features[name]], columns)
            if any(value.name in rows for value in own.graph.input):
                raise UsageError(
                    f"model cannot be exported, because the IDs of {name} depend on the result of "
                    "a lookup; look up all candidates and select among their rows, or use "
                    f"torch.nn.Embedding for this table{dense.computed[name].line}"
                )
        self._session = _onnx.start_session(self._proto)
        arguments = [name for name in columns if name in used and dense.derives_schema]
        floats = [name for name in arguments if self._example[name].is_floating_point()]
        self._integers = [name for name in arguments if name not in floats]
        self.complete = set(self._integers) - dense.padded
        self._float_ids = {name: self._positions_of_ids(name) for name in floats}

    def _run(self, values: Values) -> Values:
        """Returns the IDs of each lookup."""
        feed = {name: values[name].numpy() for name in self.names}
        results = dict(zip(self._outputs, self._session.run(self._outputs, feed), strict=True))
        return {name: torch.from_numpy(results[output]) for name, output in self.features.items()}

    def rows(self, values: Values) -> Values:
        """Returns the inputs that the lookups supply for `values`, which are from the example."""
        lookups = self._dense.computed
        return {name: lookups[name].read(ids) for name, ids in self._run(values).items()}

    def _positions_of_ids(self, name: str) -> list[int]:
        """Returns the positions in a float argument at which the last digit selects a row."""
        sample = self._example | {key: self._example[key][:1] for key in self._dense.inputs}

        def ids_with(position: int, value: int) -> list[list[int]]:
            changed = sample[name].clone()
            changed.view(-1)[position] = value
            return [ids.tolist() for ids in self._run(sample | {name: changed}).values()]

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
        """Requires exactly the IDs of PyTorch, for the example and for larger integers."""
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

    def _compare(self, values: Values, expected: Values) -> None:
        for name, ids in self._run(values).items():
            if not ids.flatten().equal(expected[name].flatten()):
                raise UsageError(
                    "model cannot be exported, because ONNX Runtime and PyTorch disagree on the "
                    f"IDs of {name}; compute them without random numbers and with integer "
                    f"arithmetic, or outside of the model{self._dense.computed[name].line}"
                    + self._dense.diagnosis.advice_on_len()
                )

    def describe(self, complete: dict[str, int]) -> dict[str, object]:
        """Returns the field `ids`. The inputs must have their final descriptions."""
        inputs = self._dense.inputs
        weights = [name for name in self.names if name not in inputs]
        del self._proto.graph.input[len(self.names) - len(weights) :]
        lengths = {output: inputs[name].value.shape[1] for name, output in self.features.items()}
        return {
            "template": base64.b64encode(self._proto.SerializeToString()).decode(),
            "weights": weights,
            "features": [{"name": name, "length": length} for name, length in lengths.items()],
            "complete": complete,
            "numbers": [
                inputs[name].description["range"][0] + position
                for name, positions in self._float_ids.items()
                for position in positions
            ],
        }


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
