"""Importing this module before PyTorch gives it two GPUs that are not there.

stub_cuda.c replaces the CUDA runtime, so all of PyTorch's host code for CUDA is the real one: its
checks of devices and types, the allocators, pinned memory, streams, events, graphs, autocast and
the autograd threads. Kernels do nothing, and each operator is then repeated on the CPU for its
values. docs/internals/cuda-stub.md lists what that shows, and what it cannot.
"""

import stub_library

library = stub_library.load()

# ruff: noqa: E402
import dataclasses
import os
import sys
import threading
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor

state = stub_library.State.in_dll(library, "stub")

_CPU = torch.device("cpu")
#: Operators that launch no kernel, or whose real form works.
_UNCHANGED = {
    "_fused_sdp_choice",
    "_local_scalar_dense",
    "_pin_memory",
    "empty",
    "empty_strided",
    "is_pinned",
    "is_set_to",
    "record_stream",
    "resize_",
    "set_",
}
#: The position of the first factor of each matrix product.
_PRODUCTS = {"mm": 0, "bmm": 0, "addmm": 1, "baddbmm": 1}
#: Operators that write their running statistics, although their schemas do not say so.
_BATCH_NORM_STATISTICS = {"native_batch_norm": ("running_mean", "running_var")}
_OWN_FILES = (os.path.dirname(torch.__file__), __file__)


@dataclasses.dataclass
class Activity:
    """What the process has asked of its GPUs."""

    #: Kernels. A replay of a graph counts as one.
    launches: int = 0
    replays: int = 0
    #: The matrix products among the kernels, including those in graphs.
    products: int = 0
    uploads: int = 0
    downloads: int = 0
    #: The uploads and downloads that do not use pinned memory.
    pageable: int = 0
    bytes: int = 0
    #: Calls that make the main thread wait for the device, also in the backward pass.
    waits: int = 0
    #: The waits that include the latest kernel, so that the device runs out of work.
    stalls: int = 0
    #: Uploads whose source was changed while they were in flight.
    hazards: int = 0
    #: Accesses to memory that another stream may be using, or that was freed.
    races: int = 0
    #: The number of waits in each "file.py:line".
    wait_sites: Counter[str] = dataclasses.field(default_factory=Counter)


_COUNTERS = [field.name for field in dataclasses.fields(Activity) if field.type is int]
_wait_sites: Counter[str] = Counter()


def _totals() -> Activity:
    counts = {name: getattr(state, name) for name in _COUNTERS}
    return Activity(**counts, wait_sites=_wait_sites.copy())


def _since(start: Activity) -> Activity:
    counts = {name: getattr(state, name) - getattr(start, name) for name in _COUNTERS}
    return Activity(**counts, wait_sites=_wait_sites - start.wait_sites)


@contextmanager
def record() -> Iterator[Activity]:
    """Yields the activity of the block, which is filled in when the block ends."""
    start, activity = _totals(), Activity()
    try:
        yield activity
    finally:
        vars(activity).update(vars(_since(start)))


def record_steps(optimizer: torch.optim.Optimizer) -> list[Activity]:
    """Returns a list to which each `optimizer.step()` adds the activity since the previous one."""
    steps, start = [], _totals()

    def end_step(*_):
        nonlocal start
        steps.append(_since(start))
        start = _totals()

    optimizer.register_step_post_hook(end_step)
    return steps


def take_faults() -> str:
    """Ends all copies, and describes the first hazard or race since the last call, if any."""
    for device in range(torch.cuda.device_count()):
        if state.contexts >> device & 1:
            torch.cuda.synchronize(device)
    fault, state.first_fault = state.first_fault.decode(), b""
    return fault


def skip_values() -> None:
    """Stops computing values, so that only the host's own work takes time.

    From now on, downloads are made up, and no hazards or races are found.
    """
    _kernels._destroy()
    state.skips_values = True
    state.on_wait = stub_library.OnWait()


def _call_site() -> str:
    frame = sys._getframe()
    while frame and frame.f_code.co_filename.startswith(_OWN_FILES):
        frame = frame.f_back
    if frame is None:
        return "backward"
    return f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def _leaves(value) -> Iterator:
    if isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item)
    else:
        yield value


def _on_host(value):
    """Replaces each CUDA tensor by a CPU tensor at its address, which does not own the memory."""
    if isinstance(value, list | tuple):
        return [_on_host(item) for item in value]
    if isinstance(value, torch.Generator):
        return None
    if isinstance(value, torch.device):
        return _CPU
    if not isinstance(value, Tensor):
        return value
    if not value.is_cuda:
        # A kernel gets the value of a scalar, so a graph does not see a later change.
        return value if value.dim() else value.detach().clone()
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype, device=_CPU)
    own = value.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(own.data_ptr(), _CPU, own.nbytes())
    layout = value.storage_offset(), value.shape, value.stride()
    return torch.empty(0, dtype=value.dtype, device=_CPU).set_(storage, *layout)


def _extents(values) -> list[tuple[int, int]]:
    """Returns the address and the length in bytes of each CUDA tensor."""
    extents = []
    for tensor in _leaves(values):
        if isinstance(tensor, Tensor) and tensor.is_cuda and tensor.numel():
            steps = zip(tensor.shape, tensor.stride(), strict=True)
            last = sum((size - 1) * stride for size, stride in steps)
            extents.append((tensor.data_ptr(), (last + 1) * tensor.element_size()))
    return extents


def _round_to_tf32(tensor: Tensor) -> Tensor:
    if tensor.dtype != torch.float32:
        return tensor
    return ((tensor.contiguous().view(torch.int32) + 0x1000) & ~0x1FFF).view(torch.float32)


def _store(result, values):
    """Copies the values from the CPU into the result of the real operator."""
    if isinstance(result, list | tuple):
        return type(result)(map(_store, result, values))
    if not isinstance(result, Tensor):
        return None if result is None else values
    if values is not None:
        if result.shape != values.shape:
            result.resize_(values.shape)
        target = _on_host(result) if result.is_cuda else result
        if target.data_ptr() != values.data_ptr():
            target.copy_(values)
    return result


class _Call:
    """A call of an operator. Like a kernel, it knows only the addresses of its tensors."""

    def __init__(self, kernel: "_Kernel", args, options, result, label: bytes) -> None:
        self.kernel = kernel
        self.args = _on_host(args)
        self.options = {name: _on_host(value) for name, value in options.items()}
        self.label = label
        self.uses_tf32 = (
            kernel.name in _PRODUCTS and torch.backends.cuda.matmul.fp32_precision == "tf32"
        )
        named = dict(zip(kernel.parameters, args, strict=False)) | options
        self.reads = _extents([named[name] for name in named.keys() - kernel.written])
        self.writes = _extents([result, *(named[name] for name in named.keys() & kernel.written)])

    def compute(self, stream: int):
        library.stub_enter(True, self.label)
        for extent in self.reads:
            library.stub_access(stream, *extent, False)
        for extent in self.writes:
            library.stub_access(stream, *extent, True)
        args = list(self.args)
        if self.uses_tf32:
            first = _PRODUCTS[self.kernel.name]
            args[first:] = map(_round_to_tf32, args[first:])
        if self.kernel.name in ("_softmax", "_log_softmax") and args[2]:
            # The CPU lacks the option `half_to_float`.
            args = [args[0].float(), args[1], False]
        if self.kernel.name in ("_softmax_backward_data", "_log_softmax_backward_data"):
            # The CPU cannot undo that conversion either.
            return self.kernel.operator(*args[:3], args[0].dtype).to(args[3])
        if self.kernel.name in ("native_batch_norm_backward", "native_layer_norm_backward"):
            # For a layer in half precision, CUDA saves float32 statistics, which the CPU refuses.
            args = [
                arg.float() if isinstance(arg, Tensor) and arg.itemsize == 2 else arg
                for arg in args
            ]
        return self.kernel.operator(*args, **self.options)

    def replay(self, targets, stream: int) -> None:
        _store(targets, self.compute(stream))


class _Thread(threading.local):
    is_in_operator = False
    label = b"a copy"


_thread = _Thread()
#: The operations of the graph that is being captured. Each takes the stream of a replay.
_captured: list[Callable[[int], None]] = []


@contextmanager
def _entered(is_in_operator: bool, label: bytes) -> Iterator[None]:
    outer = _thread.is_in_operator, _thread.label
    _thread.is_in_operator, _thread.label = is_in_operator, label
    library.stub_enter(is_in_operator, label)
    try:
        yield
    finally:
        _thread.is_in_operator, _thread.label = outer
        library.stub_enter(*outer)


def _stream_of(values) -> int:
    """Returns the current stream of the device of the first CUDA tensor."""
    tensors = (value for value in _leaves(values) if isinstance(value, Tensor) and value.is_cuda)
    tensor = next(tensors, None)
    device = torch.cuda.current_device() if tensor is None else tensor.get_device()
    return torch._C._cuda_getCurrentRawStream(device)


class _Kernel:
    """Runs the CUDA form of an operator for its checks and launches, and then the CPU's."""

    def __init__(self, operator, name: str) -> None:
        self.operator = operator
        self.name = name
        self.real = torch.library.get_kernel(operator, "CUDA")
        formals = operator._schema.arguments
        self.parameters = [formal.name for formal in formals]
        self.takes_tensor = [str(formal.type) == "Tensor" for formal in formals]
        self.written = {formal.name for formal in formals if formal.is_write}
        self.written.update(_BATCH_NORM_STATISTICS.get(name, ()))

    def wrap_numbers(self, args) -> list:
        """PyTorch passes a scalar operand as a number, which not every operator takes back."""
        wrapped = list(args)
        for index, value in enumerate(args):
            if self.takes_tensor[index] and isinstance(value, int | float):
                other = next(arg for arg in args if isinstance(arg, Tensor))
                dtype = torch.result_type(other, value)
                wrapped[index] = torch.tensor(value, dtype=dtype, device=_CPU)
        return wrapped

    def __call__(self, keys, *args, **options):
        with torch._C.DisableTorchFunction():
            args = self.wrap_numbers(args)
            if _thread.is_in_operator:
                return self.real.call_boxed(keys, *args, **options)
            is_transfer = self.name == "copy_" and args[0].is_cuda != args[1].is_cuda
            label = f"{self.name} ({_call_site()})".encode()
            with _entered(not is_transfer, label):
                result = self.real.call_boxed(keys, *args, **options)
                if is_transfer:
                    return result
                call = _Call(self, args, options, result, label)
                if torch.cuda.is_current_stream_capturing():
                    _captured.append(partial(call.replay, _on_host(result)))
                    return result
                return _store(result, call.compute(_stream_of([result, args])))


def _register_kernels() -> torch.library.Library:
    kernels = torch.library.Library("aten", "IMPL")
    for full_name in torch._C._dispatch_get_all_op_names():
        name, _, overload = full_name.removeprefix("aten::").partition(".")
        if "::" in name or name in _UNCHANGED:
            continue
        has_kernel = torch._C._dispatch_has_kernel_for_dispatch_key(full_name, "CUDA")
        if has_kernel or (name == "copy_" and not overload):
            operator = getattr(getattr(torch.ops.aten, name), overload or "default")
            if not operator.is_view:
                kernels.impl(operator, _Kernel(operator, name), "CUDA", with_keyset=True)
    return kernels


def _capture_copy(target: int, source: int, size: int, kind: int) -> None:
    label = _thread.label

    def replay(stream: int) -> None:
        library.stub_enter(False, label)
        library.cudaMemcpyAsync(target, source, size, kind, stream)

    _captured.append(replay)


def _patch_graphs() -> None:
    real_end, real_replay = torch.cuda.CUDAGraph.capture_end, torch.cuda.CUDAGraph.replay

    def capture_end(graph):
        graph.operations = _captured.copy()
        _captured.clear()
        real_end(graph)

    def replay(graph):
        real_replay(graph)
        if state.skips_values:
            return
        stream = torch.cuda.current_stream().cuda_stream
        with (
            _entered(True, b"a replay"),
            torch.no_grad(),
            torch.autocast("cpu", enabled=False),
            torch._C.DisableTorchFunction(),
            torch._C._AutoDispatchBelowADInplaceOrView(),
        ):
            for operation in graph.operations:
                operation(stream)

    torch.cuda.CUDAGraph.capture_end = capture_end
    torch.cuda.CUDAGraph.replay = replay


torch.backends.cudnn.enabled = False
torch.backends.cuda.enable_flash_sdp(False)
torch.backends.cuda.enable_mem_efficient_sdp(False)
torch.backends.cuda.enable_cudnn_sdp(False)
state.on_wait = stub_library.OnWait(lambda: _wait_sites.update([_call_site()]))
state.on_captured_copy = stub_library.OnCopy(_capture_copy)
_patch_graphs()
with warnings.catch_warnings():
    # PyTorch warns that the kernels replace its own.
    warnings.simplefilter("ignore")
    _kernels = _register_kernels()
