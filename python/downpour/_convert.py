"""Converts models between PyTorch's embedding modules and those of `downpour.nn`."""

import copy
import re
from collections import defaultdict
from collections.abc import Iterable
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, TypeVar, cast

import numpy as np
import torch
from torch import Tensor, UntypedStorage, nn

from downpour import _rechub
from downpour._base import _check, _torch_private
from downpour._job import Job
from downpour._training import _model
from downpour._training._model import AttachedModel, attached_model
from downpour._training._session import Session
from downpour._training._table import Table
from downpour._training.optimizer._optimizer import Optimizer
from downpour.errors import UsageError
from downpour.nn import Embedding, EmbeddingBag
from downpour.nn._rows import EmbeddingModule
from downpour.nn._weight import note_old_memory, redirect, reject_gradient

_Model = TypeVar("_Model", bound=nn.Module)
_Plain = nn.Embedding | nn.EmbeddingBag

#: Hashed IDs are nearly always larger, and so large a `weight` would not fit in memory.
_INDEX_MAX = 2**31


def convert(model: _Model, *, exclude: Iterable[str | nn.Module] = ()) -> _Model:
    """Replaces the `nn.Embedding` and `nn.EmbeddingBag` modules of a model, in place.

    Each table is named after the first module that uses it, such as "towers.user". Shared weights,
    `padding_idx`, `max_norm`, `requires_grad` and the values are kept. `Job.optimizer` uploads the
    values if the job does not have the table yet, so a resumed job keeps its trained rows. A weight
    on the meta device has no values, and its rows start as `downpour.init.Normal()`.

    A new module keeps `num_embeddings`, and has a read-only `weight` with the job's current rows.
    The replaced parameter stands for that `weight` too. Other tensors in its memory, such as an
    earlier view or state dict, raise a `RuntimeError` when they are used, unless it stays frozen.

    Args:
        model: The model, after its constructor has initialized it.
        exclude: The modules to leave as they are, with all that they contain. A string is a name as
            in `named_modules()`, in which `*` matches any text. Exclude tables of positions, and
            those whose `weight` the model trains or writes. They become dense weights.

    Returns:
        `model`, or its replacement if it is an embedding module itself.

    Raises:
        ValueError: A module cannot be replaced, or there is none. The model is unchanged.
        UsageError: Later, if the program writes a `weight` or needs its gradient.

    Examples:
        >>> tables = {"item": torch.nn.Embedding(100, 8), "position": torch.nn.Embedding(10, 8)}
        >>> model = downpour.convert(torch.nn.ModuleDict(tables), exclude=["position"])
        >>> optimizer = cluster.job("converted").optimizer(model)
        >>> model["item"](torch.tensor(7)).equal(model["item"].weight[7])
        True
    """
    _check.instance("model", model, nn.Module, "a torch.nn.Module")
    modules = dict(model.named_modules(remove_duplicate=False))
    excluded = _excluded(modules, [exclude] if isinstance(exclude, str | nn.Module) else exclude)
    chosen = {
        path: module
        for path, module in modules.items()
        if isinstance(module, _Plain) and module not in excluded
    }
    if not chosen and not any(isinstance(module, EmbeddingModule) for module in modules.values()):
        raise ValueError("model has no nn.Embedding or nn.EmbeddingBag that is not excluded")
    users: dict[Tensor, dict[str, nn.Module]] = defaultdict(dict)
    for path, module in modules.items():
        for parameter in module.parameters(recurse=False):
            users[parameter][path] = module
    memories = {module: module.weight.untyped_storage() for module in chosen.values()}
    tenants = _tensors_by_memory(model)
    for path, module in chosen.items():
        if obstacle := _obstacle(module, users[module.weight], chosen, tenants[memories[module]]):
            raise ValueError(f"cannot convert {path}, because {obstacle}; add it to `exclude`")
    _rechub.guard_penalty(modules.values())
    names = _table_names(chosen, modules.values())
    replacements = {
        module: _replacement(module, names[module.weight], users[module.weight].values())
        for module in chosen.values()
    }
    for weight, name in names.items():
        if weight.requires_grad:
            # Results that were computed before this call do not follow the redirection below.
            weight.register_hook(partial(reject_gradient, name))
    for module, replacement in replacements.items():
        redirect(module.weight, replacement)
        note_old_memory(replacement, memories[module])
    for path, module in chosen.items():
        if path:
            parent, _, attribute = path.rpartition(".")
            setattr(modules[parent], attribute, replacements[module])
    return cast(_Model, replacements[chosen[""]]) if "" in chosen else model


def _excluded(modules: dict[str, nn.Module], exclude: Iterable[str | nn.Module]) -> set[nn.Module]:
    excluded: set[nn.Module] = set()
    for entry in exclude:
        matches = [
            module
            for path, module in modules.items()
            if module is entry or (isinstance(entry, str) and fnmatchcase(path, entry))
        ]
        if not matches:
            tables = [path for path, module in modules.items() if isinstance(module, _Plain)]
            raise ValueError(f"exclude: {entry!r} matches no module; the tables are {tables}")
        excluded.update(child for module in matches for child in module.modules())
    return excluded


def _norm_limit(module: nn.Module) -> tuple[object, object] | None:
    return None if module.max_norm is None else (module.max_norm, module.norm_type)


def _tensors_by_memory(model: nn.Module) -> dict[UntypedStorage, dict[str, Tensor]]:
    tensors: dict[UntypedStorage, dict[str, Tensor]] = defaultdict(dict)
    for path, tensor in (*model.named_parameters(), *model.named_buffers()):
        if not nn.parameter.is_lazy(tensor) and tensor.layout == torch.strided:
            tensors[tensor.untyped_storage()][path] = tensor
    return tensors


def _obstacle(
    module: _Plain,
    users: dict[str, nn.Module],
    chosen: dict[str, _Plain],
    tenants: dict[str, Tensor],
) -> str | None:
    """Returns why a replacement would compute something else.

    `users` are the modules that have its weight, and `tenants` the tensors in that weight's memory.
    """
    if type(module).forward not in (nn.Embedding.forward, nn.EmbeddingBag.forward):
        return f"its class {type(module).__name__} has a forward of its own"
    if list(module.state_dict()) != ["weight"]:
        return "it has other tensors than a plain weight"
    if _torch_private.has_hooks(module):
        return "it has hooks"
    if other_users := users.keys() - chosen.keys():
        return f"{min(other_users) or 'the model'} shares its weight"
    aliases = [path for path, tensor in tenants.items() if tensor is not module.weight]
    if aliases and any(tensor.requires_grad for tensor in tenants.values()):
        return f"its weight is not a clone, but in the same memory as {min(aliases)}"
    if module.max_norm is not None and module.norm_type not in (1, 2):
        return f"the servers apply max_norm with a norm_type of 1 or 2, not {module.norm_type}"
    if any(_norm_limit(user) != _norm_limit(module) for user in users.values()):
        return "the modules that share its weight differ in max_norm"
    if isinstance(module, nn.EmbeddingBag) and module.scale_grad_by_freq:
        return "an EmbeddingBag does not support scale_grad_by_freq"
    return None


def _table_names(chosen: dict[str, _Plain], modules: Iterable[nn.Module]) -> dict[Tensor, str]:
    present = [module for module in modules if isinstance(module, EmbeddingModule)]
    taken = {table.name for module in present for table in module.definitions.values()}
    names = {}
    for path, module in chosen.items():
        if module.weight not in names:
            path = _torch_private.uncompiled_path(path)
            name = re.sub(r"[^A-Za-z0-9._-]", "_", path) or "embedding"
            while name in taken:
                name += "_"
            taken.add(name)
            names[module.weight] = name
    return names


def _options(module: nn.Module) -> dict[str, Any]:
    """Returns the arguments that both kinds of module have."""
    is_bag = isinstance(module, nn.EmbeddingBag | EmbeddingBag)
    names = ["mode", "include_last_offset"] if is_bag else ["scale_grad_by_freq"]
    return {
        name: getattr(module, name) for name in ("padding_idx", "max_norm", "norm_type", *names)
    }


def _replacement(module: _Plain, name: str, users: Iterable[nn.Module]) -> EmbeddingModule:
    kind = Embedding if isinstance(module, nn.Embedding) else EmbeddingBag
    weight = module.weight
    if weight.is_meta:
        new = kind(name, module.embedding_dim, dtype=weight.dtype, **_options(module))
    else:
        new = kind.from_pretrained(name, weight, **_options(module))
    if isinstance(new, Embedding) and any(user.padding_idx != new.padding_idx for user in users):
        # Another module trains the row that this one takes for padding.
        new.padding_key = None
    new.num_embeddings = module.num_embeddings
    return cast(EmbeddingModule, new.requires_grad_(weight.requires_grad).train(module.training))


def to_torch(model: _Model) -> _Model:
    """Returns a copy of an attached model in plain PyTorch, with the job's current weights.

    Row `i` of each `weight` is that of ID `i`. A table has the size that it had before `convert`,
    or else ends at its largest trained ID. The copy needs neither a cluster nor this package.

    Raises:
        UsageError: The model is not attached, it has an `EmbeddingBagCollection`, or a table has
            hashed or negative IDs. `Job.export` handles such models.

    Examples:
        >>> model = downpour.convert(torch.nn.Sequential(torch.nn.Embedding(100, 8)))
        >>> optimizer = cluster.job("returned").optimizer(model)
        >>> downpour.to_torch(model)[0].weight.shape
        torch.Size([100, 8])
    """
    _check.instance("model", model, nn.Module, "a torch.nn.Module")
    # Model libraries keep their optimizer in an attribute.
    attributes = (value for module in model.modules() for value in vars(module).values())
    copies: dict[int, nn.Module | None] = {
        id(value): None for value in attributes if isinstance(value, Optimizer | Job)
    }
    weights: dict[tuple[Session, str], nn.Parameter] = {}
    for module in model.modules():
        if not isinstance(module, EmbeddingModule):
            continue
        if not isinstance(module, Embedding | EmbeddingBag):
            raise UsageError(f"PyTorch has no module like {module}; use job.export() instead")
        module.require_source()
        attached = attached_model(module)
        assert attached is not None
        session = attached.session
        if not any(session is known for known, _ in weights):
            attached.step.refresh()
        if (session, module.name) not in weights:
            weights[session, module.name] = _weight(attached, module)
        copies[id(module)] = _plain(module, weights[session, module.name])
    copied = copy.deepcopy(model, copies)
    for module in copied.modules():
        _model.remove_copied_hooks(module)
    return copied


def _weight(attached: AttachedModel, module: Embedding | EmbeddingBag) -> nn.Parameter:
    table = Table(attached.session, module.name)
    keys = np.append(table.to_numpy()[0], module.padding_key or 0)
    if keys.min() < 0 or keys.max() >= _INDEX_MAX:
        raise UsageError(
            f"table {module.name!r} has hashed, negative or huge IDs, which cannot index a weight; "
            f"use job.export(), or job.table({module.name!r}).to_numpy()"
        )
    size = max(getattr(module, "num_embeddings", 0), int(keys.max()) + 1)
    rows = module.get_parameter("rows")
    values = module.read_rows(np.arange(size)).to(rows)
    return nn.Parameter(values, rows.requires_grad)


def _plain(module: Embedding | EmbeddingBag, weight: nn.Parameter) -> nn.Module:
    kind = nn.Embedding if isinstance(module, Embedding) else nn.EmbeddingBag
    if kind is nn.Embedding and module.padding_key is not None and weight[module.padding_key].any():
        raise UsageError(
            f"{module} embeds its padding to zeros, but another module uses that row, which "
            "PyTorch cannot express; give all modules of the table the same padding_idx"
        )
    plain = kind(len(weight), module.embedding_dim, device="meta", **_options(module))
    plain.weight = weight
    return plain.train(module.training)
