"""Looks through `DistributedDataParallel` and `fully_shard`. This module knows no job."""

import copy
import dataclasses
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, TypeGuard, TypeVar

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from downpour._base import _torch_private

if TYPE_CHECKING:
    from torch.distributed.fsdp import FSDPModule
    from torch.distributed.tensor import DTensor

_Argument = TypeVar("_Argument")
_FSDP = "torch.distributed.fsdp"


def is_sharded(tensor: Tensor) -> TypeGuard["DTensor"]:
    # Importing these packages takes a second, and only a program that has done so can use them.
    package = sys.modules.get("torch.distributed.tensor")
    return package is not None and isinstance(tensor, package.DTensor)


def _is_fsdp_class(kind: type) -> bool:
    package = sys.modules.get(_FSDP)
    return package is not None and issubclass(kind, package.FSDPModule)


def sharded_modules(model: nn.Module) -> list["FSDPModule"]:
    """Returns the modules that have been passed to `fully_shard`."""
    return [module for module in model.modules() if _is_fsdp_class(type(module))]  # type: ignore[misc]


def replicator(model: nn.Module) -> DistributedDataParallel | None:
    """Returns the `DistributedDataParallel` around a whole model, which may be compiled."""
    outer = _torch_private.uncompiled(model)
    return outer if isinstance(outer, DistributedDataParallel) else None


def unwrapped(model: nn.Module) -> nn.Module:
    """Returns the model inside of `DistributedDataParallel` and `torch.compile`."""
    wrapper = replicator(model)
    return _torch_private.uncompiled(model if wrapper is None else wrapper.module)


def whole(tensor: Tensor) -> Tensor:
    """Returns all of a tensor. For a sharded one, every rank must make this call."""
    detached = tensor.detach()
    return detached.full_tensor() if is_sharded(detached) else detached


def local(tensor: Tensor) -> Tensor:
    """Returns this rank's elements of a tensor, without a copy."""
    detached = tensor.detach()
    return detached.to_local() if is_sharded(detached) else detached


def distributed_like(values: Tensor, parameter: Tensor) -> Tensor:
    """Gives a parameter's value or optimizer state, which every rank has whole, its layout."""
    if not is_sharded(parameter) or values.ndim == 0:
        return values
    from torch.distributed.tensor import distribute_tensor

    # State of another shape, such as a factor of Adafactor, is replicated.
    placements = parameter.placements if values.shape == parameter.shape else None
    return distribute_tensor(values, parameter.device_mesh, placements, src_data_rank=None)


def total_norm(tensors: Iterable[Tensor]) -> Tensor:
    """Returns the L2 norm of tensors, on the CPU. Every rank must pass its sharded ones."""
    by_mesh: dict[object, list[Tensor]] = {}
    for tensor in tensors:
        by_mesh.setdefault(tensor.device_mesh if is_sharded(tensor) else None, []).append(tensor)
    norms = [whole(nn.utils.get_total_norm(own)).float().cpu() for own in by_mesh.values()]
    return nn.utils.get_total_norm(norms)


def with_zero_gradient(result: object) -> object:
    """Copies a model's result. Its backward pass takes the same course, but computes zeros."""

    def convert(leaf: object) -> object:
        if isinstance(leaf, Tensor) and leaf.requires_grad:
            tensor = leaf.clone()
            tensor.register_hook(torch.zeros_like)
            return tensor
        if not dataclasses.is_dataclass(leaf):
            return leaf
        copied = copy.copy(leaf)
        for field in dataclasses.fields(leaf):
            object.__setattr__(copied, field.name, with_zero_gradient(getattr(leaf, field.name)))
        return copied

    return _torch_private.pytree.tree_map(convert, result)


@contextmanager
def running_alone(model: nn.Module, whole_of: Callable[[nn.Module, str], Tensor]) -> Iterator[None]:
    """Lets one rank run a model without the others, during a `with` block.

    Args:
        whole_of: Returns the values of a sharded parameter, given its module and its attribute.
    """
    with ExitStack() as undo:
        if (wrapper := replicator(model)) is not None:
            undo.enter_context(_replacing_forward(wrapper, wrapper.module))
        if sharded := sharded_modules(model):
            undo.enter_context(_torch_private.without_forward_hooks(model, _FSDP))
        # Tied weights must stay one parameter.
        replacements: dict[int, nn.Parameter] = {}
        for module in model.modules() if sharded else ():
            for name, shard in list(module.named_parameters(recurse=False, remove_duplicate=False)):
                if id(shard) not in replacements:
                    values = whole_of(module, name).to(local(shard).device)
                    replacements[id(shard)] = nn.Parameter(values, shard.requires_grad)
                undo.callback(setattr, module, name, shard)
                setattr(module, name, replacements[id(shard)])
        yield


@contextmanager
def _replacing_forward(module: nn.Module, forward: Callable[..., object]) -> Iterator[None]:
    attributes = vars(module)
    earlier = attributes.get("forward")
    attributes["forward"] = forward
    try:
        yield
    finally:
        attributes.pop("forward", None)
        if earlier is not None:
            attributes["forward"] = earlier


def synchronizing(
    model: nn.Module, method: Callable[[_Argument], Tensor]
) -> Callable[[_Argument], Tensor]:
    """Runs a method of the unwrapped model in place of its `forward`.

    `DistributedDataParallel` averages only the gradients of passes that it has seen, and
    `torch.compile` compiles only those.
    """
    if replicator(model) is None:
        return _torch_private.compiled_like(model, method)

    def call(argument: _Argument) -> Tensor:
        with ExitStack() as redirection:

            @torch.compiler.disable(recursive=False)
            def forward(moved: _Argument) -> Tensor:
                # The method may call the model.
                redirection.close()
                return method(moved)

            redirection.enter_context(_replacing_forward(unwrapped(model), forward))
            result: Tensor = model(argument)
        return result

    return call
