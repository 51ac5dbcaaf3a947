"""Makes a model run as its export will: on the CPU, in evaluation mode and without autocast.

An export tries the model on made-up values, and an index that is out of range would make a GPU
unusable for the whole process.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from downpour._base import _torch_private
from downpour._evaluation._probe import tracing_lock
from downpour._export._diagnosis import BATCH_LEN, Diagnosis
from downpour._export._lengths import Lengths
from downpour._training._model import AttachedModel

#: The parameters that stand in for the model's own during an export, by the `id` of those.
Copies = Mapping[int, Tensor]


@contextmanager
def evaluating(model: AttachedModel) -> Iterator[Copies]:
    """Prepares the model and PyTorch, and undoes that and what forward passes change."""
    with tracing_lock, torch.inference_mode(False), ExitStack() as undo:
        for module in model.module.modules():
            undo.callback(setattr, module, "training", module.training)
        model.module.eval()
        values = [(buffer, as_exported(buffer.clone())) for buffer in model.module.buffers()]
        undo.enter_context(replacing(values))
        copies = undo.enter_context(_copying_parameters(model.module))
        undo.enter_context(torch.random.fork_rng(devices=[]))
        undo.enter_context(torch.compiler.set_stance("force_eager"))
        undo.enter_context(torch.enable_grad())
        undo.enter_context(torch.autocast("cpu", enabled=False))
        if torch.get_default_device().type != "cpu":
            undo.enter_context(torch.device("cpu"))
        yield copies


@contextmanager
def _copying_parameters(root: nn.Module) -> Iterator[Copies]:
    """Replaces the parameters that have another device or dtype than the export needs.

    Such a change of a parameter's `data` would drop the hook of DistributedDataParallel.
    """
    copies: dict[int, Tensor] = {}
    with ExitStack() as undo:
        for module in root.modules():
            for name, own in list(module.named_parameters(recurse=False, remove_duplicate=False)):
                if own.is_cpu and own.dtype != torch.bfloat16:
                    continue
                if id(own) not in copies:
                    copies[id(own)] = nn.Parameter(as_exported(own.detach()), own.requires_grad)
                undo.callback(setattr, module, name, own)
                setattr(module, name, copies[id(own)])
        yield copies


@contextmanager
def replacing(values: list[tuple[Tensor, Tensor]]) -> Iterator[None]:
    with ExitStack() as undo:
        for tensor, value in values:
            undo.callback(setattr, tensor, "data", tensor.data)
            tensor.data = value
        yield


def as_exported(tensor: Tensor) -> Tensor:
    """Moves a tensor to the CPU, and replaces bfloat16, for which ONNX Runtime lacks operators."""
    return tensor.to("cpu", torch.float32 if tensor.dtype == torch.bfloat16 else tensor.dtype)


class Portable(TorchFunctionMode):
    """Rewrites the calls that cannot be traced, or that ONNX Runtime would not run like PyTorch.

    Like any such mode, it affects only its own thread, and it keeps PyTorch's transformers off
    their fused kernels.
    """

    def __init__(self, copies: Copies, diagnosis: Diagnosis, lengths: Lengths) -> None:
        super().__init__()
        self._copies = copies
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

    def _rewritten(self, argument: object) -> object:
        """Replaces bfloat16, and what the model's code keeps on an accelerator or moves there."""
        if argument is torch.bfloat16:
            return torch.float32
        if isinstance(argument, torch.device) and _is_accelerator(argument):
            return torch.device("cpu")
        if isinstance(argument, Tensor):
            tensor = self._copies.get(id(argument), argument)
            return tensor.cpu() if _is_accelerator(tensor.device) else tensor
        if isinstance(argument, list | tuple) and type(argument) in (list, tuple):
            return type(argument)(map(self._rewritten, argument))
        return argument

    def __torch_function__(
        self,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        if torch.is_autocast_enabled("cpu"):
            # The end of the model's autocast block restores the earlier state.
            torch.set_autocast_enabled("cpu", False)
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
        args = [self._rewritten(arg) for arg in args]
        kwargs = {name: self._rewritten(value) for name, value in kwargs.items()}
        # A device may also be given by its name or its index.
        if isinstance(device := kwargs.get("device"), str | int):
            kwargs["device"] = self._rewritten(torch.device(device))
        if func is Tensor.to and len(args) > 1 and isinstance(args[1], str | int):
            args[1] = self._rewritten(torch.device(args[1]))
        if func in (torch.topk, Tensor.topk):
            func = self._topk
        return _REWRITES.get(func, func)(*args, **kwargs)


def _is_accelerator(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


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
    Tensor.cuda: lambda tensor, *args, **kwargs: tensor,
}
