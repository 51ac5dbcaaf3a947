"""Importing this module registers the device "fake", an accelerator that counts its transfers.

Its tensors are in host memory, and the CPU's kernels compute their values. As with CUDA, mixing
them with CPU tensors raises an error, and so does `.numpy()`. It has no streams, no pinned memory
and no autocast. It uses private parts of PyTorch, and cannot be unregistered.
"""

import ctypes
from collections import Counter
from functools import partial

import torch
import torch._dynamo  # It must be imported before the patches at the end.
from torch import library
from torch.utils._pytree import tree_leaves, tree_map
from torch.utils.backend_registration import _setup_privateuseone_for_python_backend

_setup_privateuseone_for_python_backend(rename="fake")

aten = torch.ops.aten
CPU = torch.device("cpu")
CPU_KEYS = torch._C.DispatchKeySet(torch._C.DispatchKey.CPU)
DLPACK_EXTENSION_DEVICE = 12
#: Operators whose result, or its size, the host has to wait for.
SYNCHRONIZING = {"_local_scalar_dense", "equal", "nonzero", "masked_select", "_unique2"}

#: The numbers of "upload" and "download" transfers, and of other synchronizations by operator.
counts = Counter()

_capsule_pointer = ctypes.pythonapi.PyCapsule_GetPointer
_capsule_pointer.restype = ctypes.c_void_p
_capsule_pointer.argtypes = [ctypes.py_object, ctypes.c_char_p]


def is_on_device(value):
    return isinstance(value, torch.Tensor) and value.device.type == "fake"


def layout_of(tensor):
    return tensor.storage_offset(), tensor.shape, tensor.stride()


def as_device(value):
    """Relabels the memory of a CPU tensor, by changing the device in its DLPack header."""
    if not isinstance(value, torch.Tensor):
        return value
    whole = value.new_empty(0).set_(value.untyped_storage())
    capsule = torch.utils.dlpack.to_dlpack(whole if whole.numel() else value.new_empty(1))
    device_type = ctypes.c_int32.from_address(_capsule_pointer(capsule, b"dltensor") + 8)
    device_type.value = DLPACK_EXTENSION_DEVICE
    relabeled = torch.utils.dlpack.from_dlpack(capsule)
    offset, shape, stride = layout_of(value)
    return aten.as_strided.default.redispatch(CPU_KEYS, relabeled, shape, stride, offset)


def as_host(value):
    if not is_on_device(value):
        return CPU if isinstance(value, torch.device) else value
    if not value.numel():
        return torch.empty(value.shape, dtype=value.dtype)
    own = value.untyped_storage()
    storage = torch._C._construct_storage_from_data_pointer(own.data_ptr(), CPU, own.nbytes())
    return torch.empty(0, dtype=value.dtype).set_(storage, *layout_of(value))


def rebind(tensor, host):
    new = as_device(host)
    operator = aten.set_.source_Storage_storage_offset
    operator.redispatch(CPU_KEYS, tensor, new.untyped_storage(), *layout_of(new))
    return tensor


def run_on_host(operator, name, *args, **kwargs):
    if name in SYNCHRONIZING or (name == "repeat_interleave" and "output_size" not in kwargs):
        counts[name] += 1
    for value in tree_leaves((args, kwargs)):
        if isinstance(value, torch.Tensor) and not is_on_device(value) and value.dim():
            # CUDA accepts indices on the CPU, and copies them.
            if name not in ("index", "index_put_", "_index_put_impl_") or value is args[0]:
                raise RuntimeError(f"{name} got tensors on two devices, fake:0 and cpu")
            counts["upload"] += 1
    pairs = []

    def convert(value):
        host = as_host(value)
        if is_on_device(value):
            pairs.append((value, host))
        return host

    # PyTorch passes a scalar operand as a number, which not every operator takes back.
    args = [
        torch.tensor(value)
        if isinstance(value, int | float) and str(formal.type) == "Tensor"
        else value
        for value, formal in zip(args, operator._schema.arguments, strict=False)
    ]
    result = operator(*tree_map(convert, args), **tree_map(convert, kwargs))
    for tensor, host in pairs:
        if tensor.shape != host.shape:
            rebind(tensor, host)
    inputs = {id(host): tensor for tensor, host in pairs}
    return tree_map(lambda out: inputs[id(out)] if id(out) in inputs else as_device(out), result)


def copy(source, target, non_blocking=False):
    if is_on_device(source) != is_on_device(target):
        counts["upload" if is_on_device(target) else "download"] += 1
    as_host(target).copy_(as_host(source))
    return target


def resize(tensor, size, memory_format=None):
    return rebind(tensor, as_host(tensor).clone().resize_(size))


def register_kernels():
    kernels = library.Library("aten", "IMPL")
    kernels.impl("_copy_from", copy, "PrivateUse1")
    kernels.impl("resize_", resize, "PrivateUse1")
    for full_name in torch._C._dispatch_get_all_op_names():
        name, _, overload = full_name.removeprefix("aten::").partition(".")
        has = partial(torch._C._dispatch_has_kernel_for_dispatch_key, full_name)
        if "::" in name or not has("CPU") or has("CompositeImplicitAutograd"):
            continue
        operator = getattr(getattr(aten, name), overload or "default")
        if operator.is_view or name in ("set_", "is_set_to"):
            kernels.impl(operator, partial(operator.redispatch, CPU_KEYS), "PrivateUse1")
        elif name not in ("_copy_from", "resize_", "_fused_sdp_choice", "copy_"):
            kernels.impl(operator, partial(run_on_host, operator, name), "PrivateUse1")
    return kernels


def set_data(tensor, value):
    """As with CUDA, assigning `data` may change a tensor's device, which `Module.to` relies on."""
    if tensor.device == value.device:
        torch._C.TensorBase.data.__set__(tensor, value)
        return
    moved = torch.Tensor._make_subclass(type(tensor), value.data, tensor.requires_grad)
    torch._C._autograd._unsafe_set_version_counter((moved,), (tensor._version,))
    gradient = tensor.grad
    torch._C._swap_tensor_impl(tensor, moved)
    if gradient is not None:
        set_data(gradient, gradient.to(value.device))
        tensor.grad = gradient


def deep_copy(tensor, memo, original=torch.Tensor.__deepcopy__):
    return tensor.clone() if is_on_device(tensor) else original(tensor, memo)


_kernels = register_kernels()
torch.fake.get_amp_supported_dtype = lambda: [torch.float16]
torch.Tensor.__deepcopy__ = deep_copy
torch._has_compatible_shallow_copy_type = lambda tensor, other: True
torch.Tensor.data = property(torch._C.TensorBase.data.__get__, set_data)
