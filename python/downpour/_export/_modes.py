"""Makes a model run as its export will: in evaluation mode, and without mixed precision."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor
from torch.amp.autocast_mode import is_autocast_available
from torch.overrides import TorchFunctionMode

from downpour._base import _torch_private
from downpour._evaluation._probe import tracing_lock
from downpour._export._diagnosis import BATCH_LEN, Diagnosis
from downpour._export._lengths import Lengths
from downpour._training._model import AttachedModel


@contextmanager
def evaluating(model: AttachedModel) -> Iterator[None]:
    """Prepares the model and PyTorch, and undoes that and what forward passes change."""
    with tracing_lock, torch.inference_mode(False), ExitStack() as undo:
        for module in model.module.modules():
            undo.callback(setattr, module, "training", module.training)
        model.module.eval()
        values = [(buffer, widen(buffer.clone())) for buffer in model.module.buffers()]
        values += [(weight, widen(weight.data)) for weight in model.module.parameters()]
        undo.enter_context(replacing(values))
        undo.enter_context(torch.random.fork_rng(devices=[]))
        undo.enter_context(torch.compiler.set_stance("force_eager"))
        undo.enter_context(torch.enable_grad())
        for device in _autocasting(model.device):
            undo.enter_context(torch.autocast(device, enabled=False))
        yield


def _autocasting(device: torch.device) -> list[str]:
    """Returns the device types on which autocast is enabled, for a model on `device`."""
    available = filter(is_autocast_available, {"cpu", device.type})
    return [kind for kind in available if torch.is_autocast_enabled(kind)]


@contextmanager
def replacing(values: list[tuple[Tensor, Tensor]]) -> Iterator[None]:
    with ExitStack() as undo:
        for tensor, value in values:
            undo.callback(setattr, tensor, "data", tensor.data)
            tensor.data = value
        yield


def widen(tensor: Tensor) -> Tensor:
    """Replaces bfloat16, for which ONNX Runtime lacks most operators on the CPU."""
    return tensor.float() if tensor.dtype == torch.bfloat16 else tensor


class Portable(TorchFunctionMode):
    """Rewrites the calls that cannot be traced, or that ONNX Runtime would not run like PyTorch.

    Like any such mode, it affects only its own thread, and it keeps PyTorch's transformers off
    their fused kernels.
    """

    def __init__(self, device: torch.device, diagnosis: Diagnosis, lengths: Lengths) -> None:
        super().__init__()
        self._device = device
        self._diagnosis = diagnosis
        self._lengths = lengths
        #: Whether the model enters autocast by itself.
        self.has_autocast = False
        #: Whether `topk` has selected whole numbers, among which ties are likely.
        self.ranks_integers = False
        self._reverses_topk = False

    @contextmanager
    def reversing_topk(self) -> Iterator[None]:
        """Makes `topk` choose the opposite of the export wherever PyTorch may choose freely."""
        self._reverses_topk = True
        try:
            yield
        finally:
            self._reverses_topk = False

    def _topk(
        self, input: Tensor, k: int, dim: int = -1, largest: bool = True, sorted: bool = True
    ) -> torch.return_types.topk:
        """Sorts the result and prefers the first of equal values, as the export does."""
        if torch.compiler.is_compiling():
            return input.topk(k, dim, largest)
        if self._reverses_topk:
            order = input.argsort(dim=dim, descending=not largest, stable=True).flip(dim)
        else:
            order = input.argsort(dim=dim, descending=largest, stable=True)
        indices = order.narrow(dim, 0, k).contiguous()
        if self._reverses_topk and not sorted:
            indices = indices.flip(dim)
        values = input.gather(dim, indices)
        self.ranks_integers |= self._reverses_topk and bool((values % 1 == 0).all())
        return torch.return_types.topk((values, indices))

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        for device in _autocasting(self._device):
            # The end of the model's autocast block restores the earlier state.
            torch.set_autocast_enabled(device, False)
            self.has_autocast = True
        self._diagnosis.observe(getattr(func, "__name__", ""))
        args, kwargs = self._lengths.restore(args, kwargs or {})
        tensor = args[0] if func is Tensor.__len__ else None
        if isinstance(tensor, Tensor) and (length := self._lengths.of(tensor)):
            self._diagnosis.observe(BATCH_LEN)
            return length
        if _torch_private.is_mask_check(func):
            # The answer only selects a kernel, and this one applies the mask as it is.
            return False
        args = [torch.float32 if arg is torch.bfloat16 else arg for arg in args]
        kwargs = dict(kwargs)
        if kwargs.get("dtype") is torch.bfloat16:
            kwargs["dtype"] = torch.float32
        if func in (torch.topk, Tensor.topk):
            func = self._topk
        return _REWRITES.get(func, func)(*args, **kwargs)


_Dims = int | tuple[int, ...] | list[int]


def _squeeze(
    input: Tensor, *dims: _Dims, dim: _Dims | None = None, axis: _Dims | None = None
) -> Tensor:
    """ONNX fails for a dimension that is not 1, and without any it squeezes a batch of one."""
    given = [entry for entry in (*dims, dim, axis) if entry is not None] or range(input.ndim)
    chosen = [
        index
        for entry in given
        for index in (entry if isinstance(entry, tuple | list) else [entry])
    ]
    for index in sorted({index % input.ndim for index in chosen if input.ndim}, reverse=True):
        if isinstance(input.shape[index], int) and input.shape[index] == 1:
            input = input.squeeze(index)
    return input


_REWRITES: dict[Callable[..., object], Callable[..., object]] = {
    torch.squeeze: _squeeze,
    Tensor.squeeze: _squeeze,
    Tensor.bfloat16: Tensor.float,
}
