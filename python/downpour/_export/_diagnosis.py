"""Explains a failed conversion by the line of the model that caused it, and says how to fix it."""

import inspect
import linecache
import logging
import re
import sys
import traceback
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import FrameType

import torch

from downpour._base import _torch_private
from downpour._export._lengths import PLACEHOLDER, LoopError
from downpour._export._quiet import quiet
from downpour.errors import UsageError

_Frames = Iterable[tuple[FrameType, int]]

_log = logging.getLogger("downpour")

#: The packages whose code is not that of the model.
_FRAMEWORKS = {"downpour", "torch", "numpy", "sympy", "onnx", "onnx_ir", "onnxscript"}
_FRAMEWORKS |= {"onnxruntime", "typing_extensions", *sys.stdlib_module_names}
_FRAMEWORK_FOLDERS = (f"{Path(torch.__file__).parent}/", f"{Path(__file__).parents[1]}/")
_CAUSE_CHARACTERS_MAX = 200
_LINES_MAX = 3
#: The name of the operation `len` where it has returned the placeholder for the batch size.
BATCH_LEN = "len of the batch"
#: The batch sizes for which the assumptions of a trace must hold.
_SIZES = (2, 3, PLACEHOLDER, 1_000_003)

#: What to do in place of an operation that ONNX lacks.
_ALTERNATIVES = {
    "pack_padded_sequence": (
        "run the layer on the padded batch, and take each sample's last state with "
        "`output[torch.arange(output.shape[0]), lengths - 1]`"
    ),
    "searchsorted": "use torch.bucketize, or `(boundaries < values[..., None]).sum(-1)`",
    "numpy": "use tensor operations instead",
}


def _model_line(frames: _Frames) -> str:
    """Returns the first of the frames, from the innermost, that belongs to the model."""
    for frame, number in frames:
        module = frame.f_globals.get("__name__", "torch")
        if module == "downpour._export._graph":
            break
        if module.partition(".")[0] not in _FRAMEWORKS:
            return _format(frame.f_code.co_filename, number, frame.f_code.co_name)
    return ""


def _format(path: str, number: int, function: str) -> str:
    source = linecache.getline(path, number).strip()
    return f'\n  File "{path}", line {number}, in {function}\n    {source}'


def current_line() -> str:
    """Returns the line that the model is running, in the form of a traceback."""
    return _model_line(traceback.walk_stack(inspect.currentframe()))


class _TraceError(Exception):
    """Wraps a `RuntimeError`, for which the tracer would print its graph to standard error."""


class Diagnosis:
    """Watches a model's forward passes, because most failures show only after them."""

    def __init__(self) -> None:
        #: The distinct lines that call each operation.
        self._lines: dict[str, dict[str, None]] = defaultdict(dict)
        self._latest_line = ""
        self._guards: _torch_private.Guards | None = None
        #: The first line that works only for some batch sizes.
        self._size_line = ""

    @contextmanager
    def watching(self, batch_size: int | torch.SymInt) -> Iterator[None]:
        """Surrounds a forward pass, which is the trace if its size is symbolic."""
        if not isinstance(batch_size, torch.SymInt):
            yield
            return
        self._guards = _torch_private.Guards(batch_size)
        try:
            yield
        except UsageError:
            raise
        except RuntimeError as error:
            raise _TraceError from error
        finally:
            self._check_guards()
            self._guards = None

    def observe(self, operation: str) -> None:
        """Notes that the model is about to call PyTorch."""
        self._check_guards()
        self._latest_line = current_line()
        self._lines[operation.strip("_")][self._latest_line] = None

    def _check_guards(self) -> None:
        """Finds the line for the assumptions that the trace has made since the latest call."""
        if self._guards is None or self._size_line:
            return
        if (origin := self._guards.new_violation(_SIZES)) is None:
            return
        if origin.filename.startswith(_FRAMEWORK_FOLDERS):
            self._size_line = self._latest_line
        else:
            self._size_line = _format(origin.filename, origin.lineno or 0, origin.name)

    def advice_on_len(self) -> str:
        """Returns a sentence for the failures that a use of `len` may have caused."""
        if not (lines := self.calls(BATCH_LEN)):
            return ""
        return (
            "\nThe model must not branch on `len(x)`, and can only pass multiples of it to "
            f"PyTorch; write `x.shape[0]` for other uses{lines}"
        )

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Turns any failure into a short `UsageError`, and hides the graphs that PyTorch logs."""
        try:
            with quiet():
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
        if self._size_line or isinstance(chain[-1], LoopError):
            return (
                "it works only for some batch sizes; it must not branch on the batch size, loop "
                "over the samples, or use a number in place of `x.shape[0]`"
                f"{self._size_line}{self.advice_on_len()}"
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
            + self.advice_on_len()
        )
