"""Trains with the Transformers `Trainer` on a job (docs/guides/trainers.md)."""

from collections.abc import Iterator
from functools import partial
from typing import Any

import transformers

from downpour import _trainers
from downpour._job import Job
from downpour.data._loader import Loader

__all__ = ["Trainer"]


class _Inputs:
    """A loader's batches as the keyword arguments of a model."""

    def __init__(self, loader: Loader, is_resumed: bool = False) -> None:
        self._loader = loader
        self._is_resumed = is_resumed

    def __iter__(self) -> Iterator[dict[str, Any]]:
        for batch in self._loader:
            self._is_resumed = False
            yield {"batch": batch, "labels": batch.labels}
        # The save came right after an epoch's last step, and the Trainer stops at an empty epoch.
        if self._is_resumed:
            self._is_resumed = False
            yield from self


class _Callback(transformers.TrainerCallback):  # type: ignore[misc]
    def __init__(self, job: Job) -> None:
        self._job = job

    def on_train_begin(self, *args: Any, **kwargs: Any) -> None:
        _trainers.check_dense(self._job)
        _trainers.synchronize(self._job)

    def on_epoch_end(self, *args: Any, **kwargs: Any) -> None:
        # After `max_steps`, this hands the exact position to the job before it is saved.
        self._job._close_loop()
        _trainers.synchronize(self._job)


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

    def __init__(self, job: Job, **options: Any) -> None:
        super().__init__(**options)
        self._job = job
        self._resumes_loader = False
        _trainers.join(job, self.args.process_index, self.args.world_size)
        _trainers.check_even_batches(job, self.train_dataset)
        self.add_callback(_Callback(job))
        # This mode only leaves out DistributedDataParallel.
        accelerator = self.accelerator
        accelerator.prepare_model = partial(accelerator.prepare_model, evaluation_mode=True)

    def _folder(self, path: str) -> _trainers.Folder:
        return _trainers.Folder(self._job, f"{path}/downpour")

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        if self.optimizer is None:
            raise ValueError(
                "the servers train the model; pass optimizers=(job.optimizer(model), None)"
            )
        return self.optimizer

    def get_train_dataloader(self) -> Any:
        if isinstance(self.train_dataset, Loader):
            return _Inputs(self.train_dataset, is_resumed=self._resumes_loader)
        return super().get_train_dataloader()

    def get_eval_dataloader(self, eval_dataset: Any = None) -> Any:
        data = self.eval_dataset if eval_dataset is None else eval_dataset
        data = self.eval_dataset[data] if isinstance(data, str) else data
        if isinstance(data, Loader):
            return self.get_test_dataloader(data)
        return super().get_eval_dataloader(eval_dataset)

    def get_test_dataloader(self, test_dataset: Any) -> Any:
        if not isinstance(test_dataset, Loader):
            return super().get_test_dataloader(test_dataset)
        if test_dataset._options["train"]:
            raise ValueError("a job.loader for evaluation needs train=False")
        return _Inputs(test_dataset)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        _trainers.synchronize(self._job)
        return super().evaluate(*args, **kwargs)

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        folder = self._folder(output_dir or self.args.output_dir)
        # Users often call this on one rank only.
        if _internal_call:
            _trainers.synchronize(self._job)
        with self._job._state_dicts.saving_to(folder.new_location()):
            super().save_model(output_dir, _internal_call)
        folder.remove_earlier()
        if _internal_call:
            _trainers.barrier(self._job)

    def _load_from_checkpoint(self, path: str, *args: Any, **kwargs: Any) -> None:
        self._folder(path).prefer()
        super()._load_from_checkpoint(path, *args, **kwargs)
        self._resumes_loader = isinstance(self.train_dataset, Loader)

    def _init_training_state(self, *args: Any, **kwargs: Any) -> Any:
        position = super()._init_training_state(*args, **kwargs)
        if not self._resumes_loader:
            return position
        self._resumes_loader = False
        # The job knows the position in the epoch, so the Trainer must skip no batches.
        return self.train_dataset.state_dict()["epochs_done"], 0

    def _load_best_model(self) -> None:
        self._folder(self.state.best_model_checkpoint).prefer()
        super()._load_best_model()
