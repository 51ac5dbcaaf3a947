"""Trains a `LightningModule` on a job (docs/guides/trainers.md)."""

import inspect
import os
from collections.abc import MutableMapping
from contextlib import ExitStack
from typing import TypeVar

import torch
import torch.distributed as dist
from lightning.pytorch import Trainer
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.strategies import DDPStrategy, ParallelStrategy
from lightning.pytorch.utilities import GradClipAlgorithmType, rank_zero_only

from downpour import Job, Loader, Optimizer

__all__ = ["Strategy"]

_Value = TypeVar("_Value")
_Path = str | os.PathLike[str]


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
        if not isinstance(job, Job):
            raise TypeError(f"job must be the result of cluster.job(), got {type(job).__name__}")
        super().__init__()
        self._job = job
        self._support = job.trainer_support
        #: Gives the loaders their own look-ahead back, because they may outlive the trainer.
        self._declarations = ExitStack()

    @property
    def root_device(self) -> torch.device:
        device: torch.device = self.parallel_devices[self.local_rank]
        return device

    @property
    def is_distributed(self) -> bool:
        return bool(self.world_size > 1)

    @property
    def distributed_sampler_kwargs(self) -> dict[str, int] | None:
        return super().distributed_sampler_kwargs if self.is_distributed else None

    def setup_environment(self) -> None:
        self._support.join(self.global_rank, max(self.world_size, len(self.parallel_devices)))
        super().setup_environment()
        rank_zero_only.rank = self.global_rank
        if self.is_distributed and not dist.is_initialized():
            dist.init_process_group(dist.get_default_backend_for_device(self.root_device))

    def model_to_device(self) -> None:
        self.model.to(self.root_device)

    def setup(self, trainer: Trainer) -> None:
        super().setup(trainer)
        if self._job.model not in self.lightning_module.modules():
            if trainer.state.fn == "fit":
                raise ValueError("configure_optimizers must return job.optimizer(self)")
            self._job.attach(self.lightning_module)
        self._support.check_optimizer()
        # All of Lightning's clipping goes through this method.
        self.precision_plugin.clip_gradients = self._clip_gradients

    def _clip_gradients(
        self,
        optimizer: torch.optim.Optimizer,
        clip_val: float = 0.0,
        gradient_clip_algorithm: GradClipAlgorithmType = GradClipAlgorithmType.NORM,
    ) -> None:
        plugin = self.precision_plugin
        # Manual optimization passes a wrapper.
        own = optimizer.optimizer if isinstance(optimizer, LightningOptimizer) else optimizer
        if not isinstance(own, Optimizer) or clip_val <= 0:
            type(plugin).clip_gradients(plugin, optimizer, clip_val, gradient_clip_algorithm)
            return
        parameters = list(own.parameters())
        is_by_value = gradient_clip_algorithm == GradClipAlgorithmType.VALUE
        if is_by_value:
            self._support.check_value_clipping(parameters)
        # Lightning leaves the unscaling to this optimizer's step, and would refuse to clip.
        if (scaler := getattr(plugin, "scaler", None)) is not None:
            scaler.unscale_(own)
        if is_by_value:
            plugin.clip_grad_by_value(optimizer, clip_val)
        elif self._support.averages(parameters):
            self._support.clip_grad_norm_(parameters, clip_val)
        else:
            plugin.clip_grad_by_norm(optimizer, clip_val)

    def process_dataloader(self, dataloader: object) -> object:
        self._support.check_data(dataloader)
        # Lightning looks for the end of data without a length, unless the module fetches by itself.
        parameters = inspect.signature(self.lightning_module.training_step).parameters
        if isinstance(dataloader, Loader) and "dataloader_iter" not in parameters:
            declared = dataloader.look_ahead
            self._declarations.callback(setattr, dataloader, "look_ahead", declared)
            dataloader.look_ahead = max(declared or 0, 1)
        return dataloader

    def teardown(self) -> None:
        self._declarations.close()
        super().teardown()

    def barrier(self, name: str | None = None) -> None:
        self._support.barrier()

    def broadcast(self, obj: _Value, src: int = 0) -> _Value:
        objects = [obj]
        if self._support.is_distributed:
            dist.broadcast_object_list(objects, src)
        return objects[0]

    def reduce(self, tensor: object, group: object = None, reduce_op: object = "mean") -> object:
        # Lightning's own reduction needs nothing of its strategy.
        return DDPStrategy.reduce(self, tensor, group, reduce_op)

    def on_validation_start(self) -> None:
        self._support.synchronize()

    def on_validation_end(self) -> None:
        self.barrier()

    def on_train_end(self) -> None:
        self._support.synchronize()

    def lightning_module_state_dict(self) -> dict[str, object]:
        self._support.synchronize()
        with self._support.without_saving():
            state: dict[str, object] = super().lightning_module_state_dict()
        return state

    def save_checkpoint(
        self,
        checkpoint: dict[str, MutableMapping[str, object]],
        filepath: _Path,
        storage_options: object = None,
    ) -> None:
        with self._support.saving_to(_folder(filepath)):
            self._support.complete(checkpoint["state_dict"], self.lightning_module)
            super().save_checkpoint(checkpoint, filepath, storage_options)

    def load_checkpoint(self, checkpoint_path: _Path, *args: object, **kwargs: object) -> object:
        self._support.load_from(_folder(checkpoint_path))
        return super().load_checkpoint(checkpoint_path, *args, **kwargs)

    def remove_checkpoint(self, filepath: _Path) -> None:
        super().remove_checkpoint(filepath)
        self._support.remove(_folder(filepath))


def _folder(checkpoint: _Path) -> str:
    return f"{os.fspath(checkpoint)}.downpour"
