"""Stops other optimizers from updating a model whose weights live on the servers.

Trainers often make an optimizer of their own, whose steps would train nothing. Only PyTorch's
global hook sees such an optimizer, so it is registered while a model trains, and no longer.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

_Check = Callable[[torch.optim.Optimizer], None]

# All models share one hook, because a step fails if another thread changes several under it.
_checks: list[_Check] = []
_hook = ExitStack()
_lock = threading.RLock()


@contextmanager
def checking_optimizers(check: _Check) -> Iterator[None]:
    """Calls `check` before each step of any optimizer, during the block."""
    with _lock:
        if not _checks:
            _hook.enter_context(register_optimizer_step_pre_hook(_before_step))
        _checks.append(check)
    try:
        yield
    finally:
        with _lock:
            _checks.remove(check)
            if not _checks:
                _hook.close()


@torch.compiler.disable
def _before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    for check in list(_checks):
        check(optimizer)
