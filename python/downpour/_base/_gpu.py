"""Gives each worker its own GPU (docs/reference/gpus.md#the-gpu-of-a-worker)."""

import torch

from downpour import _native
from downpour._base import _device, _torch_private
from downpour.errors import UsageError


def select_own() -> None:
    """Makes "cuda" stand for this worker's GPU, unless the program has already used one."""

    def select() -> None:
        own, _ = _native.own_gpu(torch.cuda.device_count())
        if own != 0 and torch.cuda.current_device() == 0 and not _torch_private.has_used_gpu(0):
            torch.cuda.set_device(own)

    _torch_private.when_cuda_starts(select)


def warning(device: torch.device) -> str | None:
    """Returns a warning if a model on `device` shares its GPU with that of another worker."""
    if device.type != "cuda":
        return None
    own, sharing = _native.own_gpu(torch.cuda.device_count())
    if device.index == own:
        return sharing
    # Any other GPU is the program's choice.
    if device.index != 0:
        return None
    return (
        f"the model is on cuda:0, which is the first worker's GPU, and not on cuda:{own}: move it "
        'to "cuda" without an index, after `import downpour.nn`'
    )


def resolve(device: torch.device | str | int) -> torch.device:
    """Returns the device that an argument stands for, with its index. It must exist."""
    if device == "auto":
        device = "cuda" if torch.cuda.is_available() or _native.is_gpu_assigned() else "cpu"
    parsed = _device.parse(device)
    if parsed.type == "cuda":
        _require_gpu(parsed)
    return torch.empty(0, device=parsed).device


def _require_gpu(device: torch.device) -> None:
    if not torch.backends.cuda.is_built():
        cause = f"PyTorch {torch.__version__} is built without CUDA; install a CUDA build"
    elif not torch.cuda.is_available():
        cause = "PyTorch finds no GPU; check `nvidia-smi` and CUDA_VISIBLE_DEVICES"
    elif (device.index or 0) >= (count := torch.cuda.device_count()):
        raise UsageError(
            f"device is {device}, but the last GPU that this process sees is cuda:{count - 1}; "
            'pass "cuda", which is this worker\'s own GPU'
        )
    else:
        return
    if _native.is_gpu_assigned():
        raise UsageError(f'this process has been given a GPU, but {cause}, or pass device="cpu"')
    raise UsageError(f'device is {device}, but {cause}, or pass "auto" to fall back to the CPU')
