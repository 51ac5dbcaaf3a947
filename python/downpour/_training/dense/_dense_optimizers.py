"""The optimizers of PyTorch that train a worker's dense weights. This module knows no job."""

import copy
import inspect
import logging
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, TypedDict

import torch
from torch import Tensor, nn

from downpour._base._torch_private import pytree
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

#: The `id` of each dense parameter of a model, and its name.
Paths = Mapping[int, str]
#: A parameter group or a state dict, whose values have the types that its optimizer chooses.
Entries = dict[str, Any]


class ParameterState(TypedDict):
    """What an optimizer knows of one parameter, whatever its place among the others."""

    #: The name of the optimizer's class.
    optimizer: str
    state: Entries
    #: For the first parameter of a group, the entries of the group that the steps have changed.
    group: Entries
    #: For an optimizer's first parameter, the entries that its class adds to `state_dict()`.
    extra: Entries


#: The state of all optimizers, by the paths of their parameters.
State = dict[str, ParameterState]


def build(given: object, module: nn.Module, tables: Container[int]) -> list[torch.optim.Optimizer]:
    """Returns the optimizers for a `dense` argument that is not a rule of the servers."""
    if isinstance(given, type | partial):
        dense = [parameter for parameter in module.parameters() if id(parameter) not in tables]
        return [given(dense)] if dense else []
    items = given if isinstance(given, list | tuple) else [given]
    optimizers = [item for item in items if isinstance(item, torch.optim.Optimizer)]
    if not optimizers or len(optimizers) < len(items):
        raise TypeError("dense: a list must hold one or more instances of torch.optim.Optimizer")
    return optimizers


def _check(optimizer: torch.optim.Optimizer, paths: Paths, tables: Container[int]) -> None:
    name = type(optimizer).__name__
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise UsageError(
            f"dense: {name} needs a closure, but a step computes the gradients of its rows only "
            "once; use an optimizer that needs none"
        )
    for group in optimizer.param_groups:
        ids = [id(parameter) for parameter in group["params"]]
        if ids and all(key in tables for key in ids):
            raise UsageError(
                f"dense: a group of {name} has only tables, which the servers train; give them "
                "their options with `sparse` or `groups`"
            )
        if any(key not in paths and key not in tables for key in ids):
            raise UsageError(
                f"dense: {name} has a parameter outside the model, which the job would not store; "
                "create the optimizer after downpour.convert and fully_shard, which replace "
                "parameters. Add any other to the model, or step it with an optimizer of its own"
            )


def _remove_tables(optimizer: torch.optim.Optimizer, tables: Container[int]) -> None:
    for group in optimizer.param_groups:
        is_dense = [id(parameter) not in tables for parameter in group["params"]]
        for key in group.keys() & {"params", "param_names"}:
            group[key] = [item for item, keeps in zip(group[key], is_dense, strict=True) if keeps]
    for parameter in [parameter for parameter in optimizer.state if id(parameter) in tables]:
        del optimizer.state[parameter]


def keep_groups(optimizer: torch.optim.Optimizer, groups: Sequence[Entries]) -> None:
    """Puts back the last `groups` after `load_state_dict` has replaced them, with its values."""
    first = len(optimizer.param_groups) - len(groups)
    for group, loaded in zip(groups, optimizer.param_groups[first:], strict=True):
        group.update(loaded)
    optimizer.param_groups[first:] = groups


def _corrections(group: Entries, lr_scale: float, missed_steps: int) -> Entries:
    """Returns the options that differ in one step (docs/reference/training.md#stale-gradients)."""
    workers = 1 + missed_steps
    options: Entries = {}
    if (lr_scale != 1 or missed_steps) and group.get("lr") is not None:
        options["lr"] = group["lr"] * lr_scale / workers**0.25
    if missed_steps and isinstance(group.get("momentum"), float):
        options["momentum"] = group["momentum"] / workers
    return options


@contextmanager
def _replacing(groups: Sequence[Entries], options: Sequence[Entries]) -> Iterator[None]:
    originals = [dict(group) for group in groups]
    for group, own in zip(groups, options, strict=True):
        group.update(own)
    try:
        yield
    finally:
        for group, own, original in zip(groups, options, originals, strict=True):
            group.update({key: original[key] for key in own if group[key] is own[key]})


class DenseOptimizers:
    """Steps several optimizers as one, and converts their state to a form that a job can store.

    Args:
        paths: The dense parameters of the model.
        tables: The `id` of each table's parameter. The optimizers lose those.

    Attributes:
        param_groups: The groups of all optimizers. They stay the same objects.
        version: Counts the changes of the state.
        is_stepping: Whether `step` is running.
    """

    def __init__(
        self, optimizers: Sequence[torch.optim.Optimizer], paths: Paths, tables: Container[int]
    ) -> None:
        self.optimizers = optimizers
        self.param_groups = [group for one in optimizers for group in one.param_groups]
        for optimizer in optimizers:
            _check(optimizer, paths, tables)
        dense = [id(parameter) for parameter in self.parameters() if id(parameter) in paths]
        if len(set(dense)) < len(dense):
            repeated = next(key for key in dense if dense.count(key) > 1)
            raise UsageError(f"dense: {paths[repeated]} is in two groups; remove it from one")
        for optimizer in optimizers:
            _remove_tables(optimizer, tables)
            hook = partial(self._after_load, list(optimizer.param_groups))
            optimizer.register_load_state_dict_post_hook(hook)
        self.version = 0
        self.is_stepping = False
        #: By the `id` of a group, the keys in which its optimizer keeps state, such as a count.
        self._state_keys: dict[int, set[str]] = {id(group): set() for group in self.param_groups}
        #: What a parameter returns to if a restored job has no state for it.
        self._initial_states = copy.deepcopy(self.state_dicts())

    def parameters(self) -> list[Tensor]:
        return [parameter for group in self.param_groups for parameter in group["params"]]

    @property
    def has_state(self) -> bool:
        return any(optimizer.state for optimizer in self.optimizers)

    def has_groups(self, groups: Sequence[Entries]) -> bool:
        """Returns whether both `groups` and those of the optimizers are still the initial ones."""
        own = (group for optimizer in self.optimizers for group in optimizer.param_groups)
        return list(map(id, groups)) == list(map(id, own)) == list(self._state_keys)

    def _after_load(self, groups: Sequence[Entries], optimizer: torch.optim.Optimizer) -> None:
        keep_groups(optimizer, groups)
        self.version += 1

    def step(self, lr_scale: float = 1.0, missed_steps: int = 0) -> None:
        """Updates the parameters from gradients that have missed `missed_steps` other steps."""
        groups = self.param_groups
        before = [dict(group) for group in groups]
        options = [_corrections(group, lr_scale, missed_steps) for group in groups]
        self.version += 1
        self.is_stepping = True
        try:
            with _replacing(groups, options):
                for optimizer in self.optimizers:
                    optimizer.step()
        finally:
            self.is_stepping = False
            # Autocast keeps its copy of each weight until the outermost block ends.
            torch.clear_autocast_cache()
        for group, old in zip(groups, before, strict=True):
            changed = (key for key, value in group.items() if value is not old.get(key))
            self._state_keys[id(group)].update(changed)

    def state_dicts(self) -> list[Entries]:
        return [optimizer.state_dict() for optimizer in self.optimizers]

    def state(self, paths: Paths, whole: Callable[[Tensor], Tensor] | None = None) -> State:
        """Returns the state, which shares its tensors with the optimizers.

        The options of the groups are left out, since the program of a resumed job decides them.

        Args:
            whole: Converts each tensor, for example by gathering its shards.
        """
        result: State = {}
        for optimizer in self.optimizers:
            extra = dict(optimizer.state_dict())
            states = extra.pop("state")
            for group, saved in zip(optimizer.param_groups, extra.pop("param_groups"), strict=True):
                # No step has trained a group that was added later.
                if id(group) not in self._state_keys:
                    continue
                own = {key: saved[key] for key in sorted(self._state_keys[id(group)] - {"params"})}
                for parameter, index in zip(group["params"], saved["params"], strict=True):
                    result[paths[id(parameter)]] = ParameterState(
                        optimizer=type(optimizer).__name__,
                        state=states.get(index, {}),
                        group=own,
                        extra=extra,
                    )
                    own = {}
                    extra = {}
        return result if whole is None else pytree.tree_map_only(Tensor, whole, result)

    def load_state(
        self,
        state: State | None,
        paths: Paths,
        local: Callable[[Tensor, Tensor], Tensor] | None = None,
    ) -> None:
        """Loads a result of `state`. A parameter that had another optimizer, or none, starts over.

        Args:
            local: Converts each tensor for a parameter, which is the second argument.
        """
        for optimizer, initial in zip(self.optimizers, self._initial_states, strict=True):
            loaded = copy.deepcopy(initial)
            for group, entry in zip(optimizer.param_groups, loaded["param_groups"], strict=True):
                keys = self._state_keys[id(group)]
                entry.update({key: group[key] for key in group.keys() - keys - {"params"}})
                for key in keys - entry.keys():
                    group.pop(key, None)
                for parameter, index in zip(group["params"], entry["params"], strict=True):
                    if saved := _saved_for(optimizer, state or {}, paths[id(parameter)]):
                        own = saved["state"]
                        if local is not None:
                            own = _converted(own, parameter, local)
                        loaded["state"].update({index: own} if own else {})
                        entry.update(saved["group"])
                        keys.update(saved["group"])
                        loaded.update(saved["extra"])
            optimizer.load_state_dict(loaded)


def _saved_for(optimizer: torch.optim.Optimizer, state: State, path: str) -> ParameterState | None:
    saved = state.get(path)
    if saved is None or saved["optimizer"] == type(optimizer).__name__:
        return saved
    _log.info("%s starts without optimizer state, because it had %s", path, saved["optimizer"])
    return None


def _converted(
    state: Entries, parameter: Tensor, local: Callable[[Tensor, Tensor], Tensor]
) -> Entries:
    converted: Entries = pytree.tree_map_only(Tensor, lambda value: local(value, parameter), state)
    return converted
