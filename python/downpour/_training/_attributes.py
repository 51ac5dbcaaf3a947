"""Lists the Python values that a traced network has frozen, without running the model.

A thread can thus tell that the stored network may be stale while the model's own thread is away.
"""

import dis
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from types import CodeType, FunctionType, MethodType, ModuleType

import numpy as np
import torch
from torch import Tensor

from downpour._base._torch_private import version
from downpour.nn._rows import EmbeddingModule

#: The most references that are followed from a module, as in `self.config.loss["margin"]`.
_DEPTH_MAX = 4
#: Only this many elements of a container are compared, because it may be a vocabulary.
_ELEMENTS_MAX = 256
#: The objects of these packages hold no settings that a program changes, except for modules.
_LIBRARIES = ("torch", "downpour", "numpy", "logging", "threading", "tqdm", "builtins")
#: Weights and buffers are inputs of the network, and it is traced in evaluation mode.
_MODULE_FIELDS = frozenset(vars(torch.nn.Module()))


def snapshot(model: torch.nn.Module, predict: object) -> list[object]:
    """Returns a list that changes with the attributes, closures and globals that `model` has."""
    modules = _modules(model)
    seen = set(map(id, modules))
    values = [predict]
    for module in modules:
        if not isinstance(module, EmbeddingModule):
            fields = vars(module).copy()
            values += [value for name, value in fields.items() if name not in _MODULE_FIELDS]
    for kind in dict.fromkeys(base for module in modules for base in type(module).__mro__):
        if not _is_of_library(kind):
            values += vars(kind).copy().values()
    return [*map(id, modules), *_leaves(values, seen, _DEPTH_MAX)]


def _modules(model: torch.nn.Module) -> list[torch.nn.Module]:
    while True:
        try:
            return list(model.modules())
        except RuntimeError:
            # The model's thread has just added a module.
            continue


def _is_of_library(value: type | FunctionType) -> bool:
    return (value.__module__ or "").partition(".")[0] in _LIBRARIES


def _leaves(values: Iterable[object], seen: set[int], depth: int) -> Iterator[object]:
    for value in values:
        if isinstance(value, float | np.generic):
            # NaN does not equal itself.
            yield repr(value)
        elif value is None or isinstance(value, int | str):
            yield value
        elif isinstance(value, Tensor):
            # Others are weights, or results that the last pass has left behind.
            if not value.requires_grad and not isinstance(value, torch.nn.Parameter):
                yield id(value), None if value.is_inference() else version(value)
        elif isinstance(value, np.ndarray):
            yield value.flat[:_ELEMENTS_MAX].tobytes()
        elif depth > 0 and id(value) not in seen:
            seen.add(id(value))
            yield from _leaves(_members(value), seen, depth - 1)


def _members(value: object) -> Iterable[object]:
    if isinstance(value, dict):
        return [len(value), *list(value.values())[:_ELEMENTS_MAX]]
    if isinstance(value, list | tuple):
        return [len(value), *value[:_ELEMENTS_MAX]]
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, partial):
        return [value.func, *value.args, *value.keywords.values()]
    if isinstance(value, property):
        return [value.fget]
    if isinstance(value, FunctionType):
        return [id(value.__code__), *_read_by(value)]
    # An optimizer of the user's own changes as it trains or loads, and no network has its state.
    if isinstance(value, ModuleType | torch.optim.Optimizer) or _is_of_library(
        value if isinstance(value, type) else type(value)
    ):
        return []
    return list(getattr(value, "__dict__", {}).values())[:_ELEMENTS_MAX]


def _read_by(function: FunctionType) -> Iterator[object]:
    if wrapped := getattr(function, "__wrapped__", None):
        yield wrapped
    elif not _is_of_library(function):
        yield from map(function.__globals__.get, _global_names(function.__code__))
        for cell in function.__closure__ or ():
            with suppress(ValueError):
                yield cell.cell_contents


@lru_cache(maxsize=4096)
def _global_names(code: CodeType) -> tuple[str, ...]:
    names = [own.argval for own in dis.get_instructions(code) if own.opname == "LOAD_GLOBAL"]
    inner = (own for own in code.co_consts if isinstance(own, CodeType))
    return (*names, *(name for own in inner for name in _global_names(own)))
