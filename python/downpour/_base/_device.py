"""Moves many tensors between the host and an accelerator, in one transfer per device and dtype."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

Floats = NDArray[np.float32]
_Key = TypeVar("_Key")
_Receiver = Callable[[Tensor], object]

#: Each tensor starts at a multiple of this many elements, which the fastest kernels require.
_ALIGNMENT = 64


def parse(device: torch.device | str | int) -> torch.device:
    try:
        return torch.device(device)
    except (RuntimeError, TypeError):
        raise ValueError(f"device must be a torch.device or its name, got {device!r}") from None


def _can_pin(device: torch.device) -> bool:
    return device.type in ("cuda", "xpu")


def _host_buffer(size: int, dtype: torch.dtype, device: torch.device) -> Tensor:
    # PyTorch keeps pinned memory in a cache, and reuses it once the copies from it have ended.
    return torch.empty(size, dtype=dtype, device="cpu", pin_memory=_can_pin(device))


class Upload:
    """Host tensors that travel to their devices together."""

    def __init__(self) -> None:
        self._groups: dict[tuple[torch.device, torch.dtype], list[tuple[Tensor, _Receiver]]]
        self._groups = defaultdict(list)

    def add(self, tensor: Tensor, device: torch.device, receive: _Receiver) -> None:
        """Has `receive` called with the tensor on `device`. On the CPU, that is no copy."""
        if device.type == "cpu":
            receive(tensor)
        else:
            self._groups[device, tensor.dtype].append((tensor, receive))

    def send(self) -> None:
        """Starts the transfers of the tensors that were added since the last call."""
        while self._groups:
            (device, dtype), items = self._groups.popitem()
            sizes = (tensor.numel() + -tensor.numel() % _ALIGNMENT for tensor, _ in items)
            *starts, end = itertools.accumulate(sizes, initial=0)
            host = _host_buffer(end, dtype, device)
            for start, (tensor, _) in zip(starts, items, strict=True):
                _part(host, start, tensor).copy_(tensor)
            moved = host.to(device, non_blocking=_can_pin(device))
            for start, (tensor, receive) in zip(starts, items, strict=True):
                # Autograd would take a change of one view for a change of all.
                receive(_part(moved, start, tensor).data)


def _part(buffer: Tensor, start: int, like: Tensor) -> Tensor:
    return buffer[start : start + like.numel()].view(like.shape)


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a host tensor on `device`, in a transfer of its own."""
    moved: list[Tensor] = []
    transfer = Upload()
    transfer.add(tensor, device, moved.append)
    transfer.send()
    return moved[0]


class Download:
    """Tensors that travel to the host together, so that each device is waited for once."""

    def __init__(self) -> None:
        self._groups: dict[torch.device, list[tuple[Tensor, Callable[[Floats], None]]]]
        self._groups = defaultdict(list)

    def add(self, tensors: Mapping[_Key, Tensor]) -> dict[_Key, Floats]:
        """Returns a dictionary that has each tensor as a flat array after `receive`."""
        arrays: dict[_Key, Floats] = {}
        for key, tensor in tensors.items():
            values = (tensor.to_dense() if tensor.is_sparse else tensor).detach().float()
            if values.is_cpu:
                arrays[key] = values.numpy().ravel()
            else:
                store = partial(arrays.__setitem__, key)
                self._groups[values.device].append((values.flatten(), store))
        return arrays

    def receive(self) -> None:
        while self._groups:
            device, items = self._groups.popitem()
            joined = torch.cat([values for values, _ in items])
            host = _host_buffer(len(joined), joined.dtype, device).copy_(joined)
            parts = host.split([len(values) for values, _ in items])
            for part, (_, store) in zip(parts, items, strict=True):
                store(part.numpy())


def download(tensors: Mapping[_Key, Tensor]) -> dict[_Key, Floats]:
    """Returns the elements of each tensor as a flat array, in a transfer of their own."""
    transfer = Download()
    arrays = transfer.add(tensors)
    transfer.receive()
    return arrays


def floats(tensor: Tensor) -> Floats:
    """Returns the elements of a tensor on any device, as a flat array."""
    return download({None: tensor})[None]
