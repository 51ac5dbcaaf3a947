"""Explains a failed conversion by the line of the model that caused it, and says how to fix it."""

import io
import linecache
import logging
import re
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, suppress
from types import FrameType
from typing import Any

import torch

from downpour.errors import UsageError

_Frames = Iterable[tuple[FrameType, int]]

_log = logging.getLogger("downpour")

#: The packages whose code is not that of the model.
_FRAMEWORKS = {"downpour", "torch", "numpy", "sympy", "onnx", "onnx_ir", "onnxscript"}
_FRAMEWORKS |= {"onnxruntime", "typing_extensions", *sys.stdlib_module_names}
_CAUSE_CHARACTERS_MAX = 200
_LINES_MAX = 3

#: What to do in place of an operation that ONNX lacks.
_ALTERNATIVES = {
    "pack_padded_sequence": (
        "run the layer on the padded batch, and take each sample's last state with "
        "`output[torch.arange(output.shape[0]), lengths - 1]`"
    ),
    "searchsorted": "use torch.bucketize, or `(boundaries < values[..., None]).sum(-1)`",
    "numpy": "use tensor operations instead",
}


def _model_frame(frames: _Frames) -> tuple[FrameType, int] | None:
    """Returns the first of the frames, from the innermost, that belongs to the model."""
    for frame, number in frames:
        module = frame.f_globals.get("__name__", "torch")
        if module == "downpour._export._graph":
            break
        if module.partition(".")[0] not in _FRAMEWORKS:
            return frame, number
    return None


def _model_line(frames: _Frames) -> str:
    if (found := _model_frame(frames)) is None:
        return ""
    frame, number = found
    path = frame.f_code.co_filename
    source = linecache.getline(path, number).strip()
    return f'\n  File "{path}", line {number}, in {frame.f_code.co_name}\n    {source}'


def current_line() -> str:
    """Returns the line that the model is running, in the form of a traceback."""
    return _model_line(traceback.walk_stack(sys._getframe()))


class _Guards(list[Any]):
    """The assumptions of a trace about the batch size. PyTorch checks them only at its end."""

    line = ""

    def append(self, guard: Any) -> None:
        super().append(guard)
        for size in (2, 3, 1_000_003):
            sizes = dict.fromkeys(guard.expr.free_symbols, size)
            with suppress(TypeError):
                if not self.line and not guard.expr.subs(sizes):
                    self.line = current_line()


class Diagnosis:
    """Watches a model's forward passes, because most failures show only after them."""

    def __init__(self) -> None:
        #: The distinct lines that call each operation.
        self._lines: dict[str, dict[str, None]] = defaultdict(dict)
        self._guards = _Guards()
        #: The globals of the functions that take the `len` of a tensor.
        self.len_scopes: list[dict[str, Any]] = []

    def observe(self, operation: str) -> None:
        self._lines[operation.strip("_")][current_line()] = None
        if operation == "__len__" and (
            found := _model_frame(traceback.walk_stack(sys._getframe()))
        ):
            self.len_scopes.append(found[0].f_globals)

    def watch(self, batch_size: Any) -> None:
        if isinstance(batch_size, torch.SymInt):
            shapes = batch_size.node.shape_env
            shapes.guards = self._guards = _Guards(shapes.guards)

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Turns any failure into a short `UsageError`, and hides the graphs that PyTorch prints."""
        try:
            with _quiet():
                yield
        except UsageError as error:
            # The traceback has dozens of the tracer's frames.
            raise UsageError(*error.args) from None
        except Exception as error:
            _log.debug("the conversion to ONNX failed", exc_info=True)
            raise UsageError(f"model cannot be exported, because {self._explain(error)}") from None

    def calls(self, operation: str) -> str:
        """Returns the first lines of the model that call `operation`."""
        return "".join(list(self._lines.get(operation, ()))[:_LINES_MAX])

    def _explain(self, error: BaseException) -> str:
        chain = [error]
        while chain[-1].__cause__ is not None:
            chain.append(chain[-1].__cause__)
        text = "\n".join(f"{type(link).__name__}: {str(link).strip()}" for link in reversed(chain))
        for operation, fix in _ALTERNATIVES.items():
            # A packed sequence fails later, in the layer that receives it.
            is_cause = operation in text or operation == "pack_padded_sequence"
            if is_cause and operation in self._lines:
                return f"ONNX has no {operation}; {fix}{self.calls(operation)}"
        if self._guards.line:
            return (
                "it works only for some batch sizes; it must not branch on the batch size, loop "
                f"over the samples, or use a number in place of `x.shape[0]`{self._guards.line}"
            )
        frames = [frame for link in chain for frame in traceback.walk_tb(link.__traceback__)]
        line = _model_line(reversed(frames))
        if line and "DataDependent" in text:
            return (
                "its control flow or a shape depends on the data; it must not branch on the values "
                f"of a tensor, so compute all cases and select with torch.where or a mask{line}"
            )
        # The exporter names an operator of PyTorch, and ONNX Runtime a node that is named after it.
        names = re.findall(r"(?:aten[.:]+|prims[.:]+|node_)_*(\w+?)(?:_\d+)?\b", text)
        line = line or next(filter(None, map(self.calls, names)), "")
        cause = text.partition("\n")[0][:_CAUSE_CHARACTERS_MAX]
        return (
            f"an operation has no working equivalent in ONNX ({cause}); write it with simpler "
            f"tensor operations, or leave it out with a `predict` function{line}"
        )


@contextmanager
def _quiet() -> Iterator[None]:
    disabled = logging.root.manager.disable
    logging.disable(logging.ERROR)
    try:
        with redirect_stderr(io.StringIO()):
            yield
    finally:
        logging.disable(disabled)
