"""Builds and verifies the network of an export.

docs/reference/export-format.md describes its fields.
"""

import base64
import logging
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from downpour._evaluation import _outputs
from downpour._export import _onnx, _predictions, _response, _unused
from downpour._export._aliases import Aliases
from downpour._export._columns import Input, derive_schema
from downpour._export._ids import IdGraph
from downpour._export._modes import evaluating
from downpour._export._values import are_close, probe
from downpour._training._model import AttachedModel, ExportArguments
from downpour.errors import UsageError

if TYPE_CHECKING:
    from onnx import ModelProto

Values = dict[str, Tensor]

_log = logging.getLogger("downpour")

#: The number of synthetic samples of `check`.
_CHECK_ROWS = 3


def build(
    model: AttachedModel, arguments: ExportArguments
) -> tuple[dict[str, object], dict[str, str]]:
    """Returns the network, and for each of its predictions a sentence on how it is computed."""
    example, predict, outputs, hashed, _ = arguments
    if predict is not None and not callable(predict):
        raise TypeError(f"predict must be a function, got {type(predict).__name__}")
    _outputs.check(outputs)
    _onnx.require_packages()
    aliases = Aliases(model)
    with evaluating(model) as copies:
        dense = _onnx.Dense(model, copies, example, predict)
        reading = _outputs.Reading(
            model.native, model.module, dense.schema, outputs, predict is None
        )
        calls: list[tuple[object, ...]] = []
        with reading.recording(checks_argument=True):
            results = dense.record(calls)
        with dense.diagnosis.explaining():
            dense.arrange_lookups()
            dense.choose_fills()
            whole = _onnx.convert(dense, list(results), aliases)
            proto, _ = _onnx.extract(whole, list(results), list(dense.inputs))
            lookups = [value.name for value in proto.graph.input if value.name in dense.computed]
            ids = IdGraph(dense, whole, proto, lookups) if lookups else None
            session = _Session(dense, proto, list(results), ids)
            if dense.derives_schema:
                session.verify_numbers(results)
            if ids:
                ids.verify()
            may_tie = session.verify_ties()
            session.verify(results)
        if may_tie:
            _log.warning(
                "the model takes the topk of whole numbers, and the export may select other ones "
                "among equals than PyTorch; break ties, for example by position%s",
                dense.diagnosis.calls("topk"),
            )
        session.warn_of_nested_tensors()
        predictions, notes = _predictions.describe(reading, model, dense, results, arguments)
        check = session.check()
        response = _response.measure(model, copies, [model.first_call, *calls[:1]])
        unused = None
        if dense.schema is not None:
            dims = {name: rows.table.dim for name, rows in model.tables.items()}
            graphs = [proto, *(ids.graphs if ids else ())]
            unused = _unused.find(dense, dense.schema, graphs, dims)
    inputs = {name: source for name, source in dense.inputs.items() if name in session.used}
    weights = [name for name in session.used if name not in inputs]
    del proto.graph.input[len(inputs.keys() & session.names) :]
    graph = {"weights": weights, "outputs": list(results), **predictions}
    network: dict[str, object] = {
        "template": base64.b64encode(proto.SerializeToString()).decode(),
        **graph,
    }
    complete: dict[str, int] = {}
    if dense.derives_schema:
        unpadded = ids.complete if ids else set()
        derived = derive_schema(inputs, unpadded, dense.fills, hashed or {})
        network["schema"], complete, network["padded_at_start"] = derived
    elif hashed:
        raise ValueError("hashed applies only without a schema, which says what it hashes itself")
    elif dense.schema is not None and model.session.schema is None:
        network["schema"] = dense.schema.spec
    if ids:
        network["ids"] = ids.describe(complete)
        for name, feature in ids.features.items():
            inputs[name].description["parts"][0]["features"] = [feature]
    network["inputs"] = [{"name": name, **source.description} for name, source in inputs.items()]
    _refuse_unknown_inputs(inputs, dense.derives_schema or dense.batch is not None)
    optional = {"check": check, "response": response, "unused": unused}
    return network | {name: value for name, value in optional.items() if value}, notes


def _refuse_unknown_inputs(inputs: dict[str, Input], has_columns: bool) -> None:
    causes = []
    for name, (_, source, _) in inputs.items():
        if source["kind"] == "argument":
            causes.append(f"{name} is not a feature or number of the job's schema")
        elif any(part["features"] is None for part in source.get("parts", ())):
            causes.append(f"the IDs of {name} do not come unchanged from a column")
    fix = (
        "Use only features and numbers, and pass bags to the embedding modules unchanged"
        if has_columns
        else "Pass a Batch as `example`, and a function that calls the model with it as `predict`"
    )
    if causes:
        raise UsageError(f"the export cannot score raw rows, because {'; '.join(causes)}. {fix}")


class _Session:
    """The graph in ONNX Runtime, with the dense variables as inputs."""

    def __init__(
        self, dense: _onnx.Dense, proto: "ModelProto", outputs: list[str], ids: IdGraph | None
    ) -> None:
        self._session = _onnx.start_session(proto)
        self._outputs = outputs
        self._ids = ids
        self.dense = dense
        self.names = [value.name for value in proto.graph.input]
        #: The inputs and variables of this graph and of the ID graph.
        self.used = dict.fromkeys(self.names + (ids.names if ids else []))
        self._example = dense.example()
        self._tolerance = dense.tolerance

    def _run(self, values: Values) -> list[NDArray[np.float32]]:
        feed = {name: values[name].numpy() for name in self.names}
        return list(self._session.run(self._outputs, feed))

    def _values(self, size: int) -> Values:
        """Returns the example, shortened or repeated to `size` samples, and the weights."""
        samples = torch.arange(size) % self.dense.size
        return self._example | {name: self._example[name][samples] for name in self.dense.inputs}

    def _looked_up(self, values: Values) -> Values:
        """Returns `values` with the rows of the IDs that the ID graph computes from them."""
        return self._ids.with_rows(values) if self._ids else values

    def _agrees(self, values: Values, expected: list[Tensor], tolerance: float) -> bool:
        return are_close(self._run(values), expected, tolerance)

    def verify(self, results: Values) -> None:
        """Compares the graph with the real model, also at other sizes and with other weights."""
        size = self.dense.size
        if not self._agrees(self._example, list(results.values()), self._tolerance):
            raise UsageError(
                "model cannot be exported, because ONNX Runtime and PyTorch disagree on the "
                "example; in evaluation mode, the model must not draw random numbers or keep state "
                f"between calls{self.dense.diagnosis.advice_on_len()}"
            )
        if self.dense.lengths.is_used:
            # The trace does not see a branch on `len(x)`, and takes that of a large batch.
            pair = self._looked_up(self._values(2))
            if not self._agrees(pair, self.dense.run(pair), self._tolerance):
                raise UsageError(
                    "model cannot be exported, because its results depend on the batch size"
                    + self.dense.diagnosis.advice_on_len()
                )
        for other in (size + 1, 1):
            expected = [result[torch.arange(other) % size] for result in results.values()]
            if not self._agrees(self._looked_up(self._values(other)), expected, self._tolerance):
                raise UsageError(
                    f"model cannot be exported, because its results for a batch of {other} and one "
                    f"of {size} disagree; the result for a sample must not depend on other samples"
                )
        values = self._example | {
            name: self._example[name] * 0.9
            for name, variable in self.dense.variables.items()
            if not variable.has_parts
        }
        if not self._agrees(values, self.dense.run(values), self._tolerance):
            raise UsageError(
                "model cannot be exported, because the graph would keep a copy of its current "
                "weights; read parameters as attributes of their modules, in every forward pass"
            )

    def verify_ties(self) -> bool:
        """Refuses ties that matter in the example. Returns whether other rows may have some."""
        if not (lines := self.dense.diagnosis.calls("topk")):
            return False
        with self.dense.portable.reversing_topk():
            values = self._ids.with_rows_of_model(self._example) if self._ids else self._example
            expected = self.dense.run(values)
        # Another choice among ties may change the scores of a young model only slightly.
        if not self._agrees(self._example, expected, self._tolerance / 50):
            raise UsageError(
                "model cannot be exported, because its scores depend on which of equal values topk "
                "selects or on an unsorted order, and ONNX Runtime chooses otherwise than PyTorch; "
                "sort, and break ties, for example by adding a small multiple of the position"
                + lines
            )
        return self.dense.portable.ranks_integers

    def verify_numbers(self, results: Values) -> None:
        """Refuses arguments that a column cannot supply: it gives float32, and 0 for NaN."""
        for name, (value, description, _) in self.dense.inputs.items():
            if name not in self.used or description["kind"] != "argument":
                continue
            if value.dtype == torch.float64 and (value.abs() >= 2**24).any():
                raise UsageError(
                    f"model cannot be exported, because {name} has float64 values of 2**24 or "
                    "more, which the export would round to float32; pass smaller values, such as "
                    "differences of timestamps, or pass IDs in an integer tensor"
                )
            if value.isnan().any():
                filled = self._looked_up(self._example | {name: self._example[name].nan_to_num()})
                if not self._agrees(filled, list(results.values()), self._tolerance):
                    raise UsageError(
                        f"model cannot be exported, because it treats NaN in {name} differently "
                        "from 0, which a missing number becomes; pass a separate argument that "
                        "marks the missing values"
                    )

    def warn_of_nested_tensors(self) -> None:
        """Warns if the model scores differently without gradients than in training."""
        if any(getattr(module, "use_nested_tensor", False) for module in self.dense.modules()):
            # The fused run keeps the model's autocast, and so its rounding errors.
            tolerance = 5e-2 if self.dense.portable.has_autocast else self._tolerance
            # A model that casts to bfloat16 by hand cannot run in this way.
            with suppress(RuntimeError):
                if not self._agrees(self._example, self.dense.run_fused(), tolerance):
                    _log.warning(
                        "the export scores as in training, but the model scores differently under "
                        "torch.no_grad(), where TransformerEncoder returns zeros at padded "
                        "positions; mask those, or pass it enable_nested_tensor=False"
                    )

    def _synthetic(self, size: int) -> Values:
        return {
            name: probe(name, tensor.shape, name in self.dense.variables)
            if tensor.is_floating_point()
            else tensor
            for name, tensor in self._values(size).items()
        }

    def check(self) -> dict[str, object] | None:
        """Returns PyTorch's results for synthetic values, if they are fit for a comparison.

        They are not if the model needs its inputs in some range, or amplifies rounding errors.
        """
        values = self._synthetic(_CHECK_ROWS)
        try:
            expected = self.dense.run(values)
            is_fit = all(result.isfinite().all() for result in expected)
            is_fit = is_fit and self._agrees(values, expected, 1e-5)
        except Exception:
            is_fit = False
        if not is_fit:
            _log.info("the network has no check, because synthetic weights do not suit the model")
            return None
        keys = [name for name in self.names if not values[name].is_floating_point()]
        return {
            "rows": _CHECK_ROWS,
            "keys": {name: values[name].flatten().tolist() for name in keys},
            "outputs": [result.flatten().tolist() for result in expected],
        }
