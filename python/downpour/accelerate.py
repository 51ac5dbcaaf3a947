"""Trains with Hugging Face Accelerate on a job (docs/guides/trainers.md)."""

import os
from collections.abc import Iterable
from contextlib import ExitStack

import accelerate
import torch

from downpour import Job

__all__ = ["Accelerator"]

_Path = str | os.PathLike[str]
_Parameters = torch.Tensor | Iterable[torch.Tensor]


class Accelerator(accelerate.Accelerator):  # type: ignore[misc]
    """An `accelerate.Accelerator` for a model that `job.optimizer` trains.

    `save_state` puts the job's rows and optimizer state into the subfolder `downpour`, and
    `load_state` restores them. All processes must call both. Under torchrun, each process is a
    worker, and the servers combine their updates in place of `DistributedDataParallel`.

    Args:
        job: The result of `Cluster.job`.
        options: The arguments of `accelerate.Accelerator`.

    Examples:
        ```python
        accelerator = Accelerator(job)
        model, optimizer, data = accelerator.prepare(model, job.optimizer(model), data)
        accelerator.save_state("epoch-0")
        ```
    """

    def __init__(self, job: Job, **options: object) -> None:
        if not isinstance(job, Job):
            raise TypeError(f"job must be the result of cluster.job(), got {type(job).__name__}")
        super().__init__(**options)
        self._support = job.trainer_support
        self._support.join(self.process_index, self.num_processes)
        self.register_load_state_pre_hook(lambda _, path: self._support.load_from(_folder(path)))

    def prepare_model(
        self,
        model: torch.nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> torch.nn.Module:
        # This mode only leaves out DistributedDataParallel, which other models still need.
        is_shared = self._support.is_on_servers(model)
        prepared: torch.nn.Module = super().prepare_model(
            model, device_placement, evaluation_mode or is_shared
        )
        return prepared

    def prepare_optimizer(self, *args: object, **kwargs: object) -> torch.optim.Optimizer:
        self._support.check_optimizer()
        optimizer: torch.optim.Optimizer = super().prepare_optimizer(*args, **kwargs)
        return optimizer

    def clip_grad_norm_(
        self, parameters: _Parameters, max_norm: float, norm_type: float = 2
    ) -> torch.Tensor:
        """Clips as Accelerate does. In "sync" mode, the norm is that of the averaged gradient."""
        parameters = _listed(parameters)
        if not self._support.averages(parameters):
            norm: torch.Tensor = super().clip_grad_norm_(parameters, max_norm, norm_type)
            return norm
        self.unscale_gradients()
        return self._support.clip_grad_norm_(parameters, max_norm, norm_type)

    def clip_grad_value_(self, parameters: _Parameters, clip_value: float) -> None:
        """Clips as Accelerate does. Raises `UsageError` for several workers in "sync" mode."""
        parameters = _listed(parameters)
        self._support.check_value_clipping(parameters)
        super().clip_grad_value_(parameters, clip_value)

    def wait_for_everyone(self) -> None:
        """Waits for all workers and their pushes, so that each has the same model."""
        self._support.synchronize()
        super().wait_for_everyone()

    def save_state(self, *args: object, **kwargs: object) -> _Path:
        def save_job(
            models: list[torch.nn.Module], states: list[dict[str, object]], path: _Path
        ) -> None:
            saving.enter_context(self._support.saving_to(_folder(path)))
            for model, state in zip(models, states, strict=True):
                self._support.complete(state, model)

        self.wait_for_everyone()
        with ExitStack() as saving:
            # Accelerate takes the state dicts before it tells the hook where they go.
            saving.enter_context(self._support.without_saving())
            saving.enter_context(self.register_save_state_pre_hook(save_job))
            path: _Path = super().save_state(*args, **kwargs)
        self._support.barrier()
        return path

    def load_state(self, *args: object, **kwargs: object) -> None:
        self.wait_for_everyone()
        # safetensors takes a state dict to list the model's tensors.
        with self._support.without_saving():
            super().load_state(*args, **kwargs)
        self._support.barrier()


def _listed(parameters: _Parameters) -> list[torch.Tensor]:
    return [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)


def _folder(checkpoint: _Path) -> str:
    return f"{checkpoint}/downpour"
