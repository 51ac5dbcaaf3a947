"""A process group whose ranks outlast a test, because importing PyTorch takes longer than most."""

import datetime
import faulthandler
import multiprocessing
import os
import traceback
from collections.abc import Callable
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

import downpour

_TIMEOUT_S = 240


def wrap(model: nn.Module, wrapper: str, **options: Any) -> nn.Module:
    """Applies "ddp" or "fsdp". The latter shards the last child by itself, like a block."""
    if wrapper == "ddp":
        return nn.parallel.DistributedDataParallel(model, **options)
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (list(model.children())[-1], model):
        fully_shard(module, mesh=mesh, **options)
    return model


def whole(tensor: torch.Tensor) -> torch.Tensor:
    tensor = tensor.detach()
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor.clone()


def _serve(rank: int, size: int, store: Path, address: str, pipe: Connection) -> None:
    os.environ.update(RANK=str(rank), WORLD_SIZE=str(size), GLOO_SOCKET_IFNAME="lo")
    torch.set_num_threads(1)
    timeout = datetime.timedelta(seconds=_TIMEOUT_S)
    dist.init_process_group("gloo", store.as_uri(), timeout, size, rank)
    while True:
        function, args = pipe.recv()
        faulthandler.dump_traceback_later(_TIMEOUT_S - 1)
        try:
            with downpour.connect(address) as cluster:
                result = function(cluster, *args)
        except BaseException:
            pipe.send((None, traceback.format_exc()))
            return
        faulthandler.cancel_dump_traceback_later()
        pipe.send((result, None))


class Ranks:
    """Runs functions on all ranks. It starts new processes after one has failed."""

    def __init__(self, size: int, address: str, directory: Path) -> None:
        self._size = size
        self._address = address
        self._directory = directory
        self._starts = 0
        self._pipes: list[Connection] = []
        self.processes: list[Any] = []

    def _start(self) -> None:
        self._starts += 1
        store = self._directory / f"store-{self._starts}"
        context = multiprocessing.get_context("spawn")
        for rank in range(self._size):
            pipe, other = context.Pipe()
            args = (rank, self._size, store, self._address, other)
            self.processes.append(context.Process(target=_serve, args=args))
            self.processes[-1].start()
            other.close()
            self._pipes.append(pipe)

    def run(self, function: Callable[..., Any], *args: Any) -> list[Any]:
        """Calls `function(cluster, *args)` on each rank. The results must hold no tensors."""
        if not self.processes:
            self._start()
        results: dict[Connection, Any] = {}
        try:
            for pipe in self._pipes:
                pipe.send((function, args))
            while pending := [pipe for pipe in self._pipes if pipe not in results]:
                ready = wait(pending, _TIMEOUT_S)
                assert ready, "the ranks hang"
                for pipe in (pipe for pipe in pending if pipe in ready):
                    results[pipe], failure = pipe.recv()
                    assert failure is None, f"rank {self._pipes.index(pipe)}: {failure}"
        except BaseException:
            self.close()
            raise
        return [results[pipe] for pipe in self._pipes]

    def close(self) -> None:
        for process in self.processes:
            process.kill()
            process.join()
        self.processes = []
        self._pipes = []
