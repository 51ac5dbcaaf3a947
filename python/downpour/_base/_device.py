"""Moves many tensors between the host and an accelerator, in one transfer per device."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache, partial
from typing import NamedTuple, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from downpour._base import _torch_private
from downpour._base._background import Background

Floats = NDArray[np.float32]
_Key = TypeVar("_Key")
_Receiver = Callable[[Tensor], object]

#: Each tensor starts at a multiple of this many bytes, which the fastest kernels require.
_ALIGNMENT = 256
#: Fewer bytes are copied in less time than it takes to wake another thread.
_BACKGROUND_BYTES_MIN = 1 << 18
#: The types by their size as which NumPy copies the elements of any tensor.
_RAW_TYPES = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

_STAGING = Background("downpour-stage")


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


class _CopyStreams(NamedTuple):
    """The streams on which a GPU copies while it computes."""

    upload: torch.Stream
    download: torch.Stream


@cache
def _copy_streams(index: int) -> _CopyStreams:
    device = torch.device("cuda", index)
    return _CopyStreams(torch.Stream(device), torch.Stream(device))


@contextmanager
def _using(stream: torch.Stream) -> Iterator[torch.Stream]:
    """Yields the stream that `stream` replaces during the block."""
    # `torch.cuda.stream` would create a context on the current device, which may be another GPU.
    with torch.cuda.device(stream.device_index):
        # The streams of `torch.cuda` run much more Python code than these.
        replaced = torch.accelerator.current_stream(stream.device_index)
        torch.accelerator.set_stream(stream)
        try:
            yield replaced
        finally:
            torch.accelerator.set_stream(replaced)


def split(array: Floats, sizes: Sequence[int]) -> list[Floats]:
    """Returns views of the consecutive parts of a flat array."""
    parts = []
    start = 0
    for size in sizes:
        parts.append(array[start : start + size])
        start += size
    return parts


class _Part(NamedTuple):
    dtype: torch.dtype
    array: NDArray[np.generic]
    receive: _Receiver


class Upload:
    """Host tensors that travel to their devices together.

    Each transfer has memory of its own on the device, so no later one overwrites its tensors.
    """

    def __init__(self) -> None:
        self._parts: dict[torch.device, list[_Part]] = defaultdict(list)

    def add(self, tensor: Tensor, device: torch.device, receive: _Receiver) -> None:
        """Has `receive` called with the tensor on `device`. On the CPU, that is no copy."""
        if device.type == "cpu":
            receive(tensor)
            return
        array = tensor.view(_RAW_TYPES[tensor.element_size()]).numpy()
        if device.type == "cuda" and device.index is None:
            device = torch.device("cuda", torch.cuda.current_device())
        self._parts[device].append(_Part(tensor.dtype, array, receive))

    def send(self, overlaps: bool = False) -> None:
        """Starts the transfers of the tensors that were added since the last call.

        Args:
            overlaps: Whether a GPU copies beside the work that it has already been given.
        """
        while self._parts:
            device, parts = self._parts.popitem()
            host, spans = _staged(parts, device)
            if overlaps and device.type == "cuda":
                moved = _upload_beside(host, device)
            else:
                moved = host.to(device, non_blocking=_can_pin(device))
            for part, span in zip(parts, spans, strict=True):
                tensor = moved[span].view(part.dtype)
                if part.array.ndim != 1:
                    tensor = tensor.view(part.array.shape)
                # Autograd would take a change of one view for a change of all.
                part.receive(tensor.data)


def _staged(parts: Sequence[_Part], device: torch.device) -> tuple[Tensor, list[slice]]:
    """Returns a buffer on the host that has all parts, and the bytes of each."""
    spans = []
    end = 0
    for part in parts:
        size = part.array.nbytes
        spans.append(slice(end, end + size))
        end += size + -size % _ALIGNMENT
    host = _host_buffer(max(end, _ALIGNMENT), torch.uint8, device)
    memory = host.numpy()

    def fill_all() -> None:
        for (_, array, _), span in zip(parts, spans, strict=True):
            np.copyto(memory[span].view(array.dtype).reshape(array.shape), array)

    if end < _BACKGROUND_BYTES_MIN:
        fill_all()
    elif (error := _STAGING.submit(fill_all).wait()) is not None:
        raise error
    return host, spans


def _upload_beside(host: Tensor, device: torch.device) -> Tensor:
    stream = _copy_streams(device.index).upload
    with _using(stream) as computing:
        moved = host.to(device, non_blocking=True)
        computing.wait_stream(stream)
    # The memory belongs to the copy stream, whose next upload must not take it while it is read.
    moved.record_stream(computing)
    return moved


def upload(tensor: Tensor, device: torch.device) -> Tensor:
    """Returns a host tensor on `device`, in a transfer of its own."""
    moved: list[Tensor] = []
    transfer = Upload()
    transfer.add(tensor, device, moved.append)
    transfer.send()
    return moved[0]


class _Arrival(NamedTuple):
    """The tensors of one device, on their way to the host."""

    host: Floats
    sizes: list[int]
    stores: list[Callable[[Floats], None]]
    #: Marks the end of the copy, unless that has ended already.
    event: torch.cuda.Event | None
    device: torch.device


class Download:
    """Tensors that travel to the host together, so that each device is waited for once."""

    def __init__(self) -> None:
        self._groups: dict[torch.device, list[tuple[Tensor, Callable[[Floats], None]]]]
        self._groups = defaultdict(list)
        self._arrivals: list[_Arrival] = []
        self._has_host_tensors = False

    def add(self, tensors: Mapping[_Key, Tensor]) -> dict[_Key, Floats]:
        """Returns a dictionary that has each tensor as a flat array after `receive`.

        The array of a tensor on the CPU may share its memory.
        """
        arrays: dict[_Key, Floats] = {}
        for key, tensor in tensors.items():
            values = tensor.to_dense() if tensor.is_sparse else tensor
            if values.requires_grad or values.dtype != torch.float32:
                values = values.detach().float()
            if values.is_cpu:
                arrays[key] = values.numpy().ravel()
                self._has_host_tensors = True
            else:
                self._groups[values.device].append((values, partial(arrays.__setitem__, key)))
        return arrays

    def start(self) -> bool:
        """Starts to copy beside the later work of the GPUs, without waiting for them.

        Returns:
            Whether all tensors are on GPUs. The program may then change them at once.
        """
        if self._has_host_tensors or {device.type for device in self._groups} != {"cuda"}:
            return False
        self._copy(overlaps=True)
        return True

    def _copy(self, overlaps: bool) -> None:
        while self._groups:
            device, items = self._groups.popitem()
            joined = _torch_private.joined([values for values, _ in items])
            host = _host_buffer(joined.numel(), torch.float32, device)
            event = None
            if overlaps:
                event = _download_beside(joined, host)
            else:
                wait(partial(host.copy_, joined))
            sizes = [values.numel() for values, _ in items]
            stores = [store for _, store in items]
            self._arrivals.append(_Arrival(host.numpy(), sizes, stores, event, device))

    def wait(self) -> None:
        """Waits for the copies that have been started."""
        for arrival in self._arrivals:
            if arrival.event is not None:
                wait(arrival.event.synchronize)

    def collect(self) -> None:
        """Like `receive` after `start`, but for another thread than the program's."""
        for arrival in self._arrivals:
            if arrival.event is not None:
                # A new thread starts on the first GPU, on which a wait would create a context.
                with torch.cuda.device(arrival.device.index):
                    arrival.event.synchronize()
        self._store()

    def receive(self) -> None:
        if self._groups or self._arrivals:
            self._copy(overlaps=False)
            self.wait()
            self._store()

    def _store(self) -> None:
        for arrival in self._arrivals:
            for store, part in zip(arrival.stores, split(arrival.host, arrival.sizes), strict=True):
                store(part)


class _Waits(threading.local):
    #: Each worker of a process has a thread of its own.
    seconds = 0.0


_WAITS = _Waits()


def wait(call: Callable[[], object]) -> None:
    """Makes a call in which the program's thread waits for a device."""
    started = time.perf_counter()
    call()
    _WAITS.seconds += time.perf_counter() - started


def waited_s() -> float:
    """Returns the time that this thread has spent in `wait`."""
    return _WAITS.seconds


def _download_beside(values: Tensor, host: Tensor) -> torch.cuda.Event:
    stream = _copy_streams(values.device.index).download
    # Otherwise a thread that waits for the event would keep a core busy.
    event = torch.cuda.Event(blocking=True)
    with _using(stream) as computing:
        stream.wait_stream(computing)
        host.copy_(values, non_blocking=True)
        event.record()
    # The next step must not take this memory while it is read.
    values.record_stream(stream)
    return event


def download(tensors: Mapping[_Key, Tensor]) -> dict[_Key, Floats]:
    """Returns the elements of each tensor as a flat array, in a transfer of their own."""
    transfer = Download()
    arrays = transfer.add(tensors)
    transfer.receive()
    return arrays


def floats(tensor: Tensor) -> Floats:
    """Returns the elements of a tensor on any device, as a flat array."""
    return download({None: tensor})[None]
