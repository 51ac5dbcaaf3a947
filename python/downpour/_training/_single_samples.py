"""Lets the batch norms of a model train on a single sample, which PyTorch refuses.

A quiet stream consists of such batches, and the last one of a file may be one. The norm then uses
its running statistics and leaves them as they are. Hooks decide that from the input, because a
program may train a batch long after it has fetched it.
"""

from contextlib import ExitStack

import torch
from torch import Tensor, nn

from downpour._base import _torch_private

#: The attribute of a norm that is in the middle of such a pass.
_MARK = "is_normalizing_one_sample"


def has_batch_norm(model: nn.Module) -> bool:
    return any(map(_torch_private.is_batch_norm, model.modules()))


def add_hooks(model: nn.Module, hooks: ExitStack) -> None:
    for norm in filter(_torch_private.is_batch_norm, model.modules()):
        _torch_private.remove_hooks(norm, HOOKS)
        hooks.enter_context(norm.register_forward_pre_hook(_before_norm))
        hooks.enter_context(norm.register_forward_hook(_after_norm, prepend=True, always_call=True))


def _before_norm(norm: nn.Module, args: tuple[Tensor, ...]) -> tuple[Tensor, ...] | None:
    if not (norm.training and args and args[0].ndim > 1 and args[0].numel() == args[0].shape[1]):
        return None
    vars(norm)[_MARK] = True
    norm.training = False
    # Without running statistics, a sample is its own mean, as is a pair of equal ones.
    return (torch.cat([args[0], args[0]]), *args[1:]) if norm.running_mean is None else None


def _after_norm(norm: nn.Module, _: object, result: Tensor | None) -> Tensor | None:
    if not hasattr(norm, _MARK):
        return None
    delattr(norm, _MARK)
    norm.training = True
    return None if result is None else result[:1]


HOOKS = (_before_norm, _after_norm)
