"""Keeps the trainers of torch-rechub from dropping their penalty on converted tables."""

import functools
import importlib
from collections.abc import Iterable
from typing import Protocol

import torch
from torch import nn

from downpour.nn._rows import EmbeddingModule
from downpour.nn._weight import reject_gradient


class _Penalty(Protocol):
    embedding_l1: float
    embedding_l2: float


def guard_penalty(modules: Iterable[nn.Module]) -> None:
    """Makes the library's penalty raise for converted tables, if one of `modules` is its own."""
    if any(type(module).__module__.startswith("torch_rechub.") for module in modules):
        _wrap_penalty()


@functools.cache
def _wrap_penalty() -> None:
    # torch-rechub 0.9 finds tables by their class, so it never asks for a gradient of their weight.
    losses = importlib.import_module("torch_rechub.basic.loss_func")
    if (kind := getattr(losses, "RegularizationLoss", None)) is None:
        return
    original = kind.forward

    @functools.wraps(original)
    def forward(self: _Penalty, model: nn.Module) -> object:
        tables = [module for module in model.modules() if isinstance(module, EmbeddingModule)]
        for module in tables if self.embedding_l1 > 0 or self.embedding_l2 > 0 else ():
            if module.first_parameter.requires_grad:
                reject_gradient(next(iter(module.definitions.values())).name)
        if not tables:
            return original(self, model)
        # Outside of such a module, the tables would get the penalty of the dense weights.
        holder = nn.Embedding(0, 0, _weight=torch.empty(0, 0), _freeze=True)
        holder.add_module("tables", nn.ModuleList(tables))
        return original(self, nn.ModuleList([model, holder]))

    kind.forward = forward
