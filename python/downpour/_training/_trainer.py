"""The public calls from which the adapters of trainers are built.

Every save uses a new location in its folder, because the old one must last until the trainer has
overwritten its own files.
"""

import logging
import re
import uuid
from collections.abc import Iterable, Iterator, MutableMapping
from contextlib import AbstractContextManager, contextmanager

import torch
import torch.distributed as dist

from downpour._base import _check, _environment
from downpour._training._loader import Loader
from downpour._training._model import AttachedModel
from downpour._training._worker import Worker
from downpour._training.optimizer._optimizer import Optimizer
from downpour._training.ranks import _process_group
from downpour.errors import UsageError
from downpour.nn import _stamp
from downpour.nn._rows import EmbeddingModule

_log = logging.getLogger("downpour")


class TrainerSupport:
    """The calls with which an adapter runs a job under a trainer. It is `Job.trainer_support`.

    The adapters of Lightning, Accelerate and Transformers use only these and
    `Loader.look_ahead` (docs/guides/trainers.md). Each checkpoint of the trainer gets a folder with
    a full checkpoint of the job, so that the two are moved and deleted together.

    Examples:
        >>> job, model = cluster.job("adapted"), Net()
        >>> optimizer = job.optimizer(model)
        >>> support = job.trainer_support
        >>> support.join(rank=0, world_size=1)
        >>> support.synchronize()
        >>> with support.saving_to("epoch-0.downpour"):
        ...     torch.save(model.state_dict(), "epoch-0.pt")
        >>> support.load_from("epoch-0.downpour")
        >>> model.load_state_dict(torch.load("epoch-0.pt"))
        <All keys matched successfully>
    """

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        self._session = worker.session

    @property
    def is_distributed(self) -> bool:
        """Whether `join` has reported several processes."""
        return self._session.is_lockstep

    def join(self, rank: int, world_size: int) -> None:
        """Tells the job that the trainer's processes are its workers, which wait for each other.

        Several processes need the default group of `torch.distributed` before they synchronize.

        Raises:
            UsageError: The arguments differ from `Job.worker` and `worker_count()`.
        """
        index = self._session.index
        count = _environment.worker_count()
        if (rank, world_size) != (index, count):
            raise UsageError(
                f"the trainer is rank {rank} of {world_size}, but this process is worker {index} "
                f"of {count}; start several workers with torchrun, and give the trainer as many "
                "processes (docs/guides/trainers.md)"
            )
        if world_size > 1:
            self._session.enter_lockstep()
            if dist.is_initialized():
                # The first wait connects the ranks, which must not be far apart then.
                _process_group.barrier()

    def is_on_servers(self, model: torch.nn.Module) -> bool:
        """Returns whether the servers train a module, which `DistributedDataParallel` must not."""
        attached = self._worker.model
        if attached is not None and model in attached.module.modules():
            return True
        return any(isinstance(module, EmbeddingModule) for module in model.modules())

    def check_optimizer(self) -> None:
        """Checks that the job's optimizer works without `DistributedDataParallel`.

        Raises:
            UsageError: There are several processes, and they own the dense weights together.
        """
        model = self._worker.model
        if self.is_distributed and model is not None and not model.shares_dense:
            raise UsageError(
                "an optimizer in `dense` needs DistributedDataParallel in a process group, which "
                "this adapter does not use; pass a rule of downpour.optim as `dense`"
            )

    def check_data(self, data: object) -> None:
        """Checks that a trainer whose processes wait for each other's steps can train on `data`.

        Raises:
            UsageError: There are several processes, and `data` is a training `Loader`.
        """
        if self.is_distributed and isinstance(data, Loader) and data.train:
            raise UsageError(
                "job.loader gives workers different numbers of batches, but this trainer's "
                "processes wait for each other's steps; use a DataLoader, or train with Accelerate "
                "or job.fit"
            )

    def averages(self, parameters: Iterable[torch.Tensor]) -> bool:
        """Returns whether the servers average the gradient of any of `parameters` in rounds.

        A process then has only its own share of that gradient, so the trainer must not clip it.
        It must call `clip_grad_norm_` in place of its own clipping by the norm.
        """
        model = self._worker.model
        if model is None or not (self.is_distributed and self._session.has_fixed_rounds()):
            return False
        return not set(map(id, parameters)).isdisjoint(map(id, model.module.parameters()))

    def clip_grad_norm_(
        self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2.0
    ) -> torch.Tensor:
        """Calls `Optimizer.clip_grad_norm_` for the arguments of PyTorch's function of that name.

        Returns:
            The norm of the averaged gradient before clipping.

        Raises:
            UsageError: `parameters` lacks a trained one of the model, or `norm_type` is not 2.
        """
        model = self._worker.require_model()
        parameters = list(parameters)
        trained = {id(own) for own in model.module.parameters() if own.requires_grad}
        is_whole = trained <= set(map(id, parameters))
        if not (isinstance(model.optimizer, Optimizer) and is_whole and float(norm_type) == 2):
            raise UsageError(
                "the servers can clip the averaged gradient only by its L2 norm over all "
                "parameters of job.optimizer(); pass model.parameters() and norm_type=2"
            )
        norm: torch.Tensor = model.optimizer.clip_grad_norm_(max_norm, others=parameters)
        return norm

    def check_value_clipping(self, parameters: Iterable[torch.Tensor]) -> None:
        """Checks that a trainer can clip the gradients of `parameters` by value.

        Raises:
            UsageError: The servers average those gradients, and a process has only its share.
        """
        if self.averages(parameters):
            raise UsageError(
                "clipping by value would change each worker's gradient before the servers average "
                "them, which DistributedDataParallel does afterward; clip by the norm instead"
            )

    def end_loop(self) -> None:
        """Closes a training loader that the trainer has left, so that the job has its position."""
        self._session.close_loop()

    def synchronize(self) -> None:
        """Waits until all workers have stopped pushing, and loads the dense weights.

        All processes must call it before they validate, save or load. It does nothing for one.
        """
        model = self._worker.model
        if self.is_distributed and model is not None and model.step.is_live:
            # This lets the others finish steps that would wait for this worker.
            self._session.native.leave_rounds()
            model.step.refresh(keep_buffers=model.step.has_gradients)
            _process_group.barrier()
            if self._session.has_fixed_rounds():
                _merge_buffers(model)
            self._session.native.rejoin_rounds()
            model.step.refresh(keep_buffers=model.step.has_gradients)
            # No worker may start the next round before all are expected in it.
            _process_group.barrier()

    def barrier(self) -> None:
        """Waits for all processes, so that none trains while another still validates or saves."""
        if self.is_distributed:
            _process_group.barrier()

    @contextmanager
    def saving_to(self, folder: _check.Path) -> Iterator[None]:
        """Makes the chief's `model.state_dict()` save the job in `folder` during a `with` block.

        Write the trainer's own files in the block. If it succeeds, the folder's earlier saves are
        deleted. A job that has `checkpoints` on a cluster of other machines is saved there instead.

        Args:
            folder: A directory or a URI that belongs to one checkpoint of the trainer.
        """
        session = self._session
        state_dicts = self._worker.state_dicts
        if session.index != 0:
            with self.without_saving():
                yield
            return
        place = _Folder(folder)
        if session.checkpoints and not session.is_on_this_machine:
            # Among the other state dicts, the trainer's best checkpoint would be pruned.
            location = f"{session.checkpoints.rstrip('/')}/trainer-state-dicts"
        else:
            location = place.new_location()
        with state_dicts.saving_to(location):
            yield
        place.remove_earlier()

    def without_saving(self) -> AbstractContextManager[None]:
        """Makes `model.state_dict()` take no checkpoint during a `with` block.

        Use it where a trainer takes the state dict before it knows the path, and `complete` later.
        """
        return self._worker.state_dicts.saving_to(None)

    def complete(self, state_dict: MutableMapping[str, object], model: torch.nn.Module) -> None:
        """Saves the job within `saving_to`, and names that checkpoint in an earlier state dict.

        Args:
            state_dict: A result of `model.state_dict()` since the last step, to change in place.
            model: The attached module, or one that contains it.
        """
        new = model.state_dict()
        state_dict.update({key: new[key] for key in state_dict if key.endswith(_stamp.KEY)})

    def load_from(self, folder: _check.Path) -> None:
        """Makes `model.load_state_dict` find the rows in a folder of `saving_to` that has moved."""
        for location in _Folder(folder).earlier_locations():
            self._worker.state_dicts.prefer(location)

    def remove(self, folder: _check.Path) -> None:
        """Deletes what `saving_to` has put into `folder`. It does nothing except on the chief."""
        if self._session.index == 0:
            _Folder(folder).remove_earlier()


def _merge_buffers(model: AttachedModel) -> None:
    """Stores the changes that were waiting for a round, in an order that does not vary.

    The chief comes last, because `DistributedDataParallel` keeps the buffers of rank 0.
    """
    if not (model.mirror.buffers or model.mirror.merged_buffers):
        return
    model.mirror.store_assignments()
    _process_group.barrier()
    for rank in reversed(range(dist.get_world_size())):
        if rank == model.session.index:
            model.step.store_buffers()
        _process_group.barrier()


class _Folder:
    """The place of the job's checkpoint in or beside a checkpoint of the trainer."""

    def __init__(self, path: _check.Path) -> None:
        # Programs without a trainer need not load fsspec.
        from fsspec.core import url_to_fs

        self._uri = _check.location("the trainer's checkpoint", path).uri()
        self._files, self._path = url_to_fs(_check.path("folder", path))
        entries = self._files.ls(self._path, detail=False) if self._files.isdir(self._path) else []
        names = (entry.rstrip("/").rpartition("/")[2] for entry in entries)
        #: The locations of earlier saves. Other names in the folder are not ours.
        self._earlier = [name for name in names if re.fullmatch("job-[0-9a-f]{32}", name)]

    def new_location(self) -> str:
        return f"{self._uri}/job-{uuid.uuid4().hex}"

    def earlier_locations(self) -> list[str]:
        return [f"{self._uri}/{name}" for name in self._earlier]

    def remove_earlier(self) -> None:
        """Deletes the checkpoints that were here before, once nothing refers to them."""
        for name in self._earlier:
            _log.info("deleting %s/%s, whose state dict is gone", self._uri, name)
            self._files.rm(f"{self._path}/{name}", recursive=True)
            if self._files.isdir(self._path) and not self._files.ls(self._path):
                self._files.rmdir(self._path)
