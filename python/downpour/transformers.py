"""Trains with the Transformers `Trainer` on a job (docs/guides/trainers.md)."""

from collections.abc import Iterable, Iterator
from functools import partial

import torch
import transformers

from downpour import Job, Loader

__all__ = ["Trainer"]


class _Inputs:
    """A loader's batches as the keyword arguments of a model."""

    def __init__(self, loader: Loader, is_resumed: bool = False) -> None:
        self._loader = loader
        self._is_resumed = is_resumed

    def __iter__(self) -> Iterator[dict[str, object]]:
        declared = self._loader.look_ahead
        # The Trainer fetches all batches of a step at once, but none of the next step.
        self._loader.look_ahead = declared or 0
        try:
            for batch in self._loader:
                self._is_resumed = False
                yield {"batch": batch, "labels": batch.labels}
        finally:
            self._loader.look_ahead = declared
        # The save came right after an epoch's last step, and the Trainer stops at an empty epoch.
        if self._is_resumed:
            self._is_resumed = False
            yield from self


class _Callback(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self, job: Job) -> None:
        self._support = job.trainer_support

    def on_train_begin(self, *args: object, **kwargs: object) -> None:
        self._support.check_optimizer()
        self._support.synchronize()

    def on_epoch_end(self, *args: object, **kwargs: object) -> None:
        # After `max_steps`, this hands the exact position to the job before it is saved.
        self._support.end_loop()
        self._support.synchronize()


class Trainer(transformers.Trainer):  # type: ignore[misc]
    """A `transformers.Trainer` for a model that `job.optimizer` trains.

    Each checkpoint gets the job's rows and optimizer state in the subfolder `downpour`. Under
    torchrun, each process is a worker, and the servers combine their updates. A dataset may be a
    `Job.loader`; the model then gets `batch` and `labels`, and training needs `max_steps`.

    Args:
        job: The result of `Cluster.job`.
        options: The arguments of `transformers.Trainer`, with `optimizers` for training.

    Examples:
        ```python
        optimizers = (job.optimizer(model), None)
        trainer = Trainer(job, model=model, args=args, train_dataset=data, optimizers=optimizers)
        trainer.train(resume_from_checkpoint=True)
        ```
    """

    def __init__(self, job: Job, **options: object) -> None:
        if not isinstance(job, Job):
            raise TypeError(f"job must be the result of cluster.job(), got {type(job).__name__}")
        super().__init__(**options)
        self._support = job.trainer_support
        self._resumes_loader = False
        self._support.join(self.args.process_index, self.args.world_size)
        self._support.check_data(self.train_dataset)
        self.add_callback(_Callback(job))
        # This mode only leaves out DistributedDataParallel.
        accelerator = self.accelerator
        accelerator.prepare_model = partial(accelerator.prepare_model, evaluation_mode=True)
        self._clip_own_gradient = accelerator.clip_grad_norm_
        accelerator.clip_grad_norm_ = self._clip_gradient

    def _clip_gradient(
        self, parameters: Iterable[torch.Tensor], max_norm: float, norm_type: float = 2
    ) -> torch.Tensor:
        parameters = list(parameters)
        if not self._support.averages(parameters):
            norm: torch.Tensor = self._clip_own_gradient(parameters, max_norm, norm_type)
            return norm
        self.accelerator.unscale_gradients()
        return self._support.clip_grad_norm_(parameters, max_norm, norm_type)

    def create_optimizer(self, *args: object, **kwargs: object) -> torch.optim.Optimizer:
        optimizer: torch.optim.Optimizer | None = self.optimizer
        if optimizer is None:
            raise ValueError(
                "the servers train the model; pass optimizers=(job.optimizer(model), None)"
            )
        return optimizer

    def get_train_dataloader(self) -> Iterable[object]:
        if isinstance(self.train_dataset, Loader):
            return _Inputs(self.train_dataset, is_resumed=self._resumes_loader)
        batches: Iterable[object] = super().get_train_dataloader()
        return batches

    def get_eval_dataloader(self, eval_dataset: object = None) -> Iterable[object]:
        data = self.eval_dataset if eval_dataset is None else eval_dataset
        data = self.eval_dataset[data] if isinstance(data, str) else data
        if isinstance(data, Loader):
            return self.get_test_dataloader(data)
        batches: Iterable[object] = super().get_eval_dataloader(eval_dataset)
        return batches

    def get_test_dataloader(self, test_dataset: object) -> Iterable[object]:
        if not isinstance(test_dataset, Loader):
            batches: Iterable[object] = super().get_test_dataloader(test_dataset)
            return batches
        if test_dataset.train:
            raise ValueError("a job.loader for evaluation needs train=False")
        return _Inputs(test_dataset)

    def evaluate(self, *args: object, **kwargs: object) -> dict[str, float]:
        self._support.synchronize()
        metrics: dict[str, float] = super().evaluate(*args, **kwargs)
        return metrics

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        # Users often call this on one rank only.
        if _internal_call:
            self._support.synchronize()
        with self._support.saving_to(_folder(output_dir or self.args.output_dir)):
            super().save_model(output_dir, _internal_call)
        if _internal_call:
            self._support.barrier()

    def _load_from_checkpoint(self, path: str, *args: object, **kwargs: object) -> None:
        self._support.load_from(_folder(path))
        super()._load_from_checkpoint(path, *args, **kwargs)
        self._resumes_loader = isinstance(self.train_dataset, Loader)

    def _init_training_state(self, *args: object, **kwargs: object) -> tuple[int, int]:
        position: tuple[int, int] = super()._init_training_state(*args, **kwargs)
        if not self._resumes_loader:
            return position
        self._resumes_loader = False
        # The job knows the position in the epoch, so the Trainer must skip no batches.
        return self.train_dataset.state_dict()["epochs_done"], 0

    def _load_best_model(self) -> None:
        self._support.load_from(_folder(self.state.best_model_checkpoint))
        super()._load_best_model()


def _folder(checkpoint: str) -> str:
    return f"{checkpoint}/downpour"
