"""Gives each worker its own GPU (docs/reference/gpus.md#the-gpu-of-a-worker)."""

import torch

from downpour._base import _device
from downpour.errors import UsageError


def resolve(device: torch.device | str | int) -> torch.device:
    """Returns the device that an argument stands for, with its index. It must exist."""
    if device == "auto":
        device = "cuda" if torch.cuda.is_available() else "cpu"
    parsed = _device.parse(device)
    if parsed.type == "cuda":
        _require_gpu(parsed)
    return torch.empty(0, device=parsed).device


def _require_gpu(device: torch.device) -> None:
    if not torch.backends.cuda.is_built():  # type: ignore[no-untyped-call]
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
    raise UsageError(f'device is {device}, but {cause}, or pass "auto" to fall back to the CPU')
