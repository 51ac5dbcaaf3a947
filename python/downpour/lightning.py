"""Trains a `LightningModule` on a job (docs/guides/trainers.md)."""

import os
from typing import Any

import torch.distributed as dist
from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy
from lightning.pytorch.utilities import rank_zero_only

from downpour import _trainers
from downpour._job import Job

__all__ = ["Strategy"]


class Strategy(ParallelStrategy):  # type: ignore[misc]
    """The strategy of a Lightning `Trainer` whose module returns `job.optimizer(self)`.

    Each checkpoint `NAME.ckpt` gets the job's rows and optimizer state in `NAME.ckpt.downpour`.
    Under torchrun, each process is a worker, and the servers combine their updates.

    Args:
        job: The result of `Cluster.job`.

    Examples:
        ```python
        trainer = lightning.Trainer(strategy=Strategy(job), devices=1, max_epochs=5)
        trainer.fit(model, train_data, validation_data, ckpt_path="last")
        ```
    """

    strategy_name = "downpour"

    def __init__(self, job: Job) -> None:
        super().__init__()
        self._job = job

    @property
    def root_device(self) -> Any:
        return self.parallel_devices[self.local_rank]

    @property
    def is_distributed(self) -> bool:
        return bool(self.world_size > 1)

    @property
    def distributed_sampler_kwargs(self) -> Any:
        return super().distributed_sampler_kwargs if self.is_distributed else None

    def setup_environment(self) -> None:
        _trainers.join(
            self._job, self.global_rank, max(self.world_size, len(self.parallel_devices))
        )
        super().setup_environment()
        rank_zero_only.rank = self.global_rank
        if self.is_distributed and not dist.is_initialized():
            dist.init_process_group(dist.get_default_backend_for_device(self.root_device))

    def model_to_device(self) -> None:
        self.model.to(self.root_device)

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        attached = self._job._model
        if attached is None or attached.module not in self.lightning_module.modules():
            if trainer.state.fn == "fit":
                raise ValueError("configure_optimizers must return job.optimizer(self)")
            self._job.attach(self.lightning_module)
        _trainers.check_dense(self._job)

    def process_dataloader(self, dataloader: object) -> object:
        _trainers.check_even_batches(self._job, dataloader)
        return dataloader

    def barrier(self, name: str | None = None) -> None:
        _trainers.barrier(self._job)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        objects = [obj]
        if self._job._is_lockstep:
            dist.broadcast_object_list(objects, src)
        return objects[0]

    def reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        # Lightning's own reduction needs nothing of its strategy.
        return DDPStrategy.reduce(self, tensor, group, reduce_op)

    def on_validation_start(self) -> None:
        _trainers.synchronize(self._job)

    def on_validation_end(self) -> None:
        self.barrier()

    def on_train_end(self) -> None:
        _trainers.synchronize(self._job)

    def _folder(self, path: Any) -> _trainers.Folder:
        return _trainers.Folder(self._job, f"{os.fspath(path)}.downpour")

    def lightning_module_state_dict(self) -> Any:
        _trainers.synchronize(self._job)
        with self._job._state_dicts.saving_to(None):
            return super().lightning_module_state_dict()

    def save_checkpoint(self, checkpoint: Any, filepath: Any, storage_options: Any = None) -> None:
        folder = self._folder(filepath)
        folder.save(checkpoint["state_dict"], self.lightning_module.state_dict)
        super().save_checkpoint(checkpoint, filepath, storage_options)
        folder.remove_earlier()

    def load_checkpoint(self, checkpoint_path: Any, *args: Any, **kwargs: Any) -> Any:
        self._folder(checkpoint_path).prefer()
        return super().load_checkpoint(checkpoint_path, *args, **kwargs)

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        if self.is_global_zero:
            self._folder(filepath).remove_earlier()
