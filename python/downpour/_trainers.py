"""What the adapters of Lightning, Accelerate and the Transformers Trainer share.

Each checkpoint of a trainer gets a folder with a full checkpoint of the job, so that the two are
moved and deleted together. Every save uses a new location in that folder, because the old one must
last until the trainer has overwritten its own files.
"""

import logging
import re
import uuid
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from fsspec.core import url_to_fs

from downpour import _check, _environment, _stamp
from downpour._job import Job
from downpour.data._loader import Loader
from downpour.errors import UsageError
from downpour.nn._rows import EmbeddingModule

_log = logging.getLogger("downpour")


def join(job: Job, rank: int, world_size: int) -> None:
    """Checks that the trainer's processes are the job's workers."""
    _check.instance("job", job, Job, "the result of cluster.job()")
    if (rank, world_size) != (job.worker, _environment.worker_count()):
        raise UsageError(
            f"the trainer is rank {rank} of {world_size}, but this process is worker {job.worker} "
            f"of {_environment.worker_count()}; start several workers with torchrun, and give the "
            "trainer as many processes (docs/guides/trainers.md)"
        )
    if world_size > 1:
        job._is_lockstep = True
        job._native.set_lockstep(True)


def is_on_servers(job: Job, model: torch.nn.Module) -> bool:
    if job._model is not None and model in job._model.module.modules():
        return True
    return any(isinstance(module, EmbeddingModule) for module in model.modules())


def check_dense(job: Job) -> None:
    if job._is_lockstep and job._model is not None and not job._model.shares_dense:
        raise UsageError(
            "with dense=None, each worker would train dense weights of its own, because this "
            "adapter does not use DistributedDataParallel; pass a dense rule to job.optimizer()"
        )


def check_even_batches(job: Job, data: object) -> None:
    if job._is_lockstep and isinstance(data, Loader) and data._options["train"]:
        raise UsageError(
            "job.loader gives workers different numbers of batches, but this trainer's processes "
            "wait for each other's steps; use a DataLoader, or train with Accelerate or job.fit"
        )


def synchronize(job: Job) -> None:
    """Waits until all workers have stopped pushing, and loads the dense weights."""
    model = job._model
    if job._is_lockstep and model is not None and model.is_live:
        # The first refresh lets the others finish steps that would wait for this worker.
        model.refresh(keep_buffers=model.has_gradients)
        dist.barrier()
        model.refresh(keep_buffers=model.has_gradients)


def barrier(job: Job) -> None:
    if job._is_lockstep:
        dist.barrier()


class Folder:
    """The place of the job's checkpoint in or beside a checkpoint of the trainer."""

    def __init__(self, job: Job, path: str) -> None:
        self._job = job
        self._uri = _check.location("the trainer's checkpoint", path).uri()
        self._files, self._path = url_to_fs(path)
        #: The locations of earlier saves. Other names in the folder are not ours.
        entries = self._files.ls(self._path, detail=False) if self._files.isdir(self._path) else []
        names = (entry.rstrip("/").rpartition("/")[2] for entry in entries)
        self._earlier = [name for name in names if re.fullmatch("job-[0-9a-f]{32}", name)]

    def new_location(self) -> str | None:
        """Returns where the state dict of this checkpoint saves the job."""
        job = self._job
        if not job.is_chief:
            return None
        if job.checkpoints and not job._cluster._is_on_this_machine():
            return job._state_dicts.default_location
        return f"{self._uri}/job-{uuid.uuid4().hex}"

    def save(self, state: dict[str, Any], take: Callable[[], Mapping[str, Any]]) -> None:
        """Saves the job, and names the checkpoint in `state`, an earlier result of `take`."""
        with self._job._state_dicts.saving_to(self.new_location()):
            new = take()
        state.update({key: new[key] for key in state if key.endswith(_stamp.KEY)})

    def prefer(self) -> None:
        """Makes state dicts find their checkpoint here, wherever it was saved."""
        self._job._state_dicts.moved.update({name: f"{self._uri}/{name}" for name in self._earlier})

    def remove_earlier(self) -> None:
        """Deletes the checkpoints that were here before, once nothing refers to them."""
        for name in self._earlier if self._job.is_chief else ():
            _log.info("deleting %s/%s, whose state dict is gone", self._uri, name)
            self._files.rm(f"{self._path}/{name}", recursive=True)
            if self._files.isdir(self._path) and not self._files.ls(self._path):
                self._files.rmdir(self._path)
