"""Trains with Hugging Face Accelerate on a job (docs/guides/trainers.md)."""

from typing import Any

import accelerate

from downpour import _trainers
from downpour._job import Job

__all__ = ["Accelerator"]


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

    def __init__(self, job: Job, **options: Any) -> None:
        super().__init__(**options)
        self._job = job
        _trainers.join(job, self.process_index, self.num_processes)
        self.register_load_state_pre_hook(lambda _, path: self._folder(path).prefer())

    def _folder(self, path: Any) -> _trainers.Folder:
        return _trainers.Folder(self._job, f"{path}/downpour")

    def prepare_model(
        self, model: Any, device_placement: Any = None, evaluation_mode: bool = False
    ) -> Any:
        # This mode only leaves out DistributedDataParallel, which other models still need.
        is_shared = _trainers.is_on_servers(self._job, model)
        return super().prepare_model(model, device_placement, evaluation_mode or is_shared)

    def prepare_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        _trainers.check_dense(self._job)
        return super().prepare_optimizer(*args, **kwargs)

    def wait_for_everyone(self) -> None:
        """Waits for all workers and their pushes, so that each has the same model."""
        _trainers.synchronize(self._job)
        super().wait_for_everyone()

    def save_state(self, *args: Any, **kwargs: Any) -> Any:
        folders = []

        def save_job(models: list[Any], states: list[Any], path: Any) -> None:
            folders.append(self._folder(path))
            for model, state in zip(models, states, strict=True):
                folders[0].save(state, model.state_dict)

        self.wait_for_everyone()
        with self.register_save_state_pre_hook(save_job), self._job._state_dicts.saving_to(None):
            path = super().save_state(*args, **kwargs)
        folders[0].remove_earlier()
        _trainers.barrier(self._job)
        return path

    def load_state(self, *args: Any, **kwargs: Any) -> None:
        self.wait_for_everyone()
        # safetensors takes a state dict to list the model's tensors.
        with self._job._state_dicts.saving_to(None):
            super().load_state(*args, **kwargs)
        _trainers.barrier(self._job)
