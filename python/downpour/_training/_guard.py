"""Stops other optimizers from updating a model whose weights live on the servers.

Trainers often make an optimizer of their own, whose steps would train nothing. Only PyTorch's
global hook sees such an optimizer, so it is registered while a model trains, and no longer.
"""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from downpour.errors import UsageError

if TYPE_CHECKING:
    from downpour._training._model import AttachedModel

# All models share one hook, because a step fails if another thread changes several under it.
_models: list["AttachedModel"] = []
_hook = ExitStack()
_lock = threading.RLock()


@contextmanager
def rejecting_other_optimizers(model: "AttachedModel") -> Iterator[None]:
    with _lock:
        if not _models:
            _hook.enter_context(register_optimizer_step_pre_hook(_before_step))
        _models.append(model)
    try:
        yield
    finally:
        with _lock:
            _models.remove(model)
            if not _models:
                _hook.close()


@torch.compiler.disable
def _before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    # A trainer's wrapper has the job's optimizer as an attribute.
    kinds = {type(candidate) for candidate in (optimizer, *vars(optimizer).values())}
    for model in list(_models):
        if type(model.optimizer) in kinds or not model.step.is_live:
            continue
        shared = {*model.table_of, *(id(variable.tensor) for variable in model.mirror.parameters)}
        params = (param for group in optimizer.param_groups for param in group["params"])
        if any(id(param) in shared and param.grad is not None for param in params):
            raise UsageError(
                f"{type(optimizer).__name__} cannot update the model of job "
                f"{model.session.name!r}, whose weights live on the servers; step the result of "
                "job.optimizer(), or pass it to your trainer"
            )
