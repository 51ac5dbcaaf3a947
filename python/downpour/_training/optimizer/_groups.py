"""Relates the `param_groups` of an optimizer to the rules that the servers apply."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache, partial
from operator import is_
from typing import Any, TypeGuard

import numpy as np
import torch
from torch import Tensor

from downpour import _native
from downpour._base import _check
from downpour._training._model import AttachedModel
from downpour._training.dense._variables import Definition, Variable
from downpour.errors import UsageError
from downpour.nn._rows import TableDefinition, TableRows
from downpour.optim import (
    PROJECTION_OPTIONS,
    ROW_OPTIONS,
    SCHEDULE_OPTIONS,
    SGD,
    Adagrad,
    Adam,
    AdamW,
    RMSprop,
    Rule,
    SparseAdam,
)

Member = TableRows | Variable
RuleSource = Rule | type[torch.optim.Optimizer] | partial[torch.optim.Optimizer]
DenseSource = RuleSource | torch.optim.Optimizer | Sequence[torch.optim.Optimizer]

_RULES: dict[type, Callable[..., Rule]] = {
    getattr(torch.optim, rule.__name__): rule
    for rule in (SGD, Adagrad, RMSprop, Adam, AdamW, SparseAdam)
}

#: The options that every rule accepts, although it lists them only if they are set.
_COMMON_OPTIONS = {*ROW_OPTIONS, *SCHEDULE_OPTIONS}
#: The keys of a group, other than `lr`, that affect the update of some optimizer.
_OPTIONS = {
    *_COMMON_OPTIONS,
    *("alpha", "amsgrad", "beta", "betas", "centered", "dampening", "decoupled_weight_decay"),
    *("differentiable", "eps", "initial_accumulator_value", "l1", "l2", "lr_decay", "maximize"),
    *("momentum", "nesterov", "rule", "weight_decay"),
}


def is_for_workers(dense: object) -> bool:
    """Returns whether the `dense` argument names optimizers, and not a rule of the servers."""
    kind = dense.func if isinstance(dense, partial) else dense
    if isinstance(kind, type):
        return issubclass(kind, torch.optim.Optimizer) and kind not in _RULES
    return isinstance(dense, torch.optim.Optimizer | list | tuple)


def checked_rule(argument: str, rule: object) -> Rule:
    kind, options = (rule.func, rule.keywords) if isinstance(rule, partial) else (rule, {})
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer):
        if kind not in _RULES:
            names = ", ".join(known.__name__ for known in _RULES)
            raise ValueError(
                f"{argument}: the servers cannot run {kind.__name__}; of torch.optim, use {names}"
            )
        return _RULES[kind](**options)
    return _check.instance(argument, rule, Rule, "a rule such as downpour.optim.Adam(lr=1e-3)")


@cache
def _torch_defaults(name: str) -> Mapping[str, object]:
    for theirs in _RULES:
        if theirs.__name__ == name:
            return dict(theirs([torch.zeros(1, device="cpu")]).defaults)
    return {}


def _shared_settings(rules: Sequence[Rule]) -> dict[str, object]:
    """Returns the keys of PyTorch's groups for these rules, as far as the rules agree on them."""
    first, *others = ({**_torch_defaults(type(rule).__name__), **rule.options} for rule in rules)
    return {
        key: value
        for key, value in first.items()
        if all(key in other and other[key] == value for other in others)
    }


def _with_options(rule: Rule, options: Mapping[str, object]) -> Rule:
    """Fails for an option that the rule lacks, unless its value turns it off."""
    known = rule.options.keys() | _COMMON_OPTIONS
    for name in options.keys() - known:
        is_fixed_on = bool(_torch_defaults(type(rule).__name__).get(name))
        if bool(options[name]) != is_fixed_on:
            is_cycled = name in ("betas", "momentum")
            hint = ". For a cyclic scheduler, pass cycle_momentum=False" if is_cycled else ""
            raise UsageError(
                f"param_groups: {type(rule).__name__} does not apply {name}={options[name]!r}; "
                f"remove it from the group, or give its parameters a group of their own{hint}"
            )
    return rule.with_options({name: options[name] for name in options.keys() & known})


def _with_module_limit(rule: Rule, table: TableDefinition) -> Rule:
    """Adds the `max_norm` of the table's module to its rule."""
    assert table.limit is not None
    wanted = {"max_norm": table.limit.max_norm, "norm_type": table.limit.norm_type}
    given = {name: rule.options[name] for name in PROJECTION_OPTIONS if name in rule.options}
    if given and {"norm_type": 2, **given} != wanted:
        raise UsageError(
            f"the module of table {table.name!r} has {wanted}, but its rule has {given}; remove "
            "one of them, or give the table a group of its own"
        )
    return rule.with_options(wanted)


def _snapshot(value: object) -> object:
    """Copies a value that could be changed in place."""
    if isinstance(value, list | tuple):
        return tuple(map(_snapshot, value))
    return value.tolist() if isinstance(value, Tensor) else value


def _is_immutable(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_immutable, value))
    return not isinstance(value, list | Tensor | np.ndarray)


@cache
def _is_in_samples(length: str) -> bool:
    return _native.check_length(length) == "samples"


def _parameter(member: Member) -> Tensor:
    return member.tensor if isinstance(member, Variable) else member.parameter


class Part:
    """The tables or the dense weights of a group, which share a rule."""

    def __init__(self, members: Sequence[Member], rule: Rule) -> None:
        self.members = members
        self.names = [
            member.name if isinstance(member, Variable) else member.table.name for member in members
        ]
        self.initial_rule = rule
        #: The rule that the servers have.
        self.rule = rule
        #: Whether a step has run, and whether one has run with a momentum.
        self.has_stepped = False
        self.has_velocity = False
        self.check(rule)

    @property
    def counts_samples(self) -> bool:
        """Whether a length of the rule's schedule is in samples."""
        lengths = (self.rule.options.get(name) for name in ("warm_up", "lr_steps"))
        return any(_is_in_samples(length) for length in lengths if isinstance(length, str))

    def definitions(self, rule: Rule) -> list[Definition]:
        """Returns what the servers apply to each member under this rule."""
        shared = rule.definition()
        return [
            _with_module_limit(rule, member.table).definition()
            if isinstance(member, TableRows) and member.table.limit is not None
            else shared
            for member in self.members
        ]

    def check(self, rule: Rule) -> None:
        """Fails unless the servers can go on with this rule as PyTorch would."""
        is_dense = any(isinstance(member, Variable) for member in self.members)
        row_options = [name for name in ROW_OPTIONS if name in rule.options]
        if is_dense and (rule.is_for_tables_only or row_options):
            what = type(rule).__name__ if rule.is_for_tables_only else row_options[0]
            raise UsageError(f"dense: {what} applies only to tables")
        has_momentum = bool(rule.options.get("momentum"))
        if has_momentum == bool(self.rule.options.get("momentum")):
            return
        if self.has_stepped if isinstance(rule, RMSprop) else has_momentum and self.has_velocity:
            raise UsageError(
                f"param_groups: {type(rule).__name__} cannot turn its momentum on and off during "
                "training, because the servers would reset its state; keep the momentum above 0"
            )


class Group:
    """One of the `param_groups`. It may have both tables and dense weights.

    Attributes:
        entry: The dictionary that the group starts with.
    """

    def __init__(
        self, members: Sequence[Member], sparse: Rule, dense: Rule, given: Mapping[str, object]
    ) -> None:
        extra = dict(given)
        if (own := extra.pop("rule", None)) is not None:
            sparse = dense = checked_rule("groups: rule", own)
        options = {name: extra.pop(name) for name in extra.keys() & {*_OPTIONS, "lr"}}
        tables = [member for member in members if isinstance(member, TableRows)]
        weights = [member for member in members if isinstance(member, Variable)]
        self.parts = [
            Part(of_kind, _with_options(rule, options))
            for of_kind, rule in ((tables, sparse), (weights, dense))
            if of_kind
        ]
        # An empty group has settings too, which schedulers read.
        settings = _shared_settings([part.rule for part in self.parts] or [dense])
        if "lr" not in settings:
            rates = " and ".join(f"{part.rule.options['lr']:g}" for part in self.parts)
            raise UsageError(
                f"groups: a group has one rate, but its tables and dense weights have {rates}; "
                "give the group an 'lr', or put its tables into a group of their own"
            )
        self._params = [_parameter(member) for member in members]
        self.entry = {"params": list(self._params), **settings, **options, **extra}
        self._options = self._options_of(self.entry)
        self._rate: float | None = None
        #: The values of the entry at the last step, unless one could be changed in place.
        self._stepped_with: list[object] = []

    @staticmethod
    def _options_of(entry: Mapping[str, object]) -> dict[str, object]:
        return {name: _snapshot(entry[name]) for name in entry.keys() & _OPTIONS}

    def has_params(self, params: Sequence[Tensor]) -> bool:
        return list(map(id, params)) == list(map(id, self._params))

    def is_as_before(self, entry: Mapping[str, Any]) -> bool:
        """Returns True if the entry is known to be as it was at the last `note_step`."""
        values = [*entry.values(), *entry["params"]]
        return len(values) == len(self._stepped_with) and all(map(is_, values, self._stepped_with))

    def changed_rules(self, entry: Mapping[str, object]) -> dict[Part, Rule]:
        """Returns the rules that `entry` asks for, where they differ from those of the servers."""
        options = self._options_of(entry)
        if options == self._options:
            return {}
        rules = {part: _with_options(part.initial_rule, options) for part in self.parts}
        for part, rule in rules.items():
            part.check(rule)
        return {part: rule for part, rule in rules.items() if rule.options != part.rule.options}

    def adopt(self, entry: Mapping[str, object], rules: Mapping[Part, Rule]) -> None:
        """Notes that the servers have the result of `changed_rules`."""
        self._options = self._options_of(entry)
        self._stepped_with = []
        for part in self.parts:
            part.rule = rules.get(part, part.rule)

    def send_rate(self, rate: float, model: AttachedModel, force: bool = False) -> None:
        """Sets the learning rate of this worker's next steps."""
        if force or rate != self._rate:
            for part in self.parts:
                model.native.set_lr_scale(part.names, rate / (float(part.rule.options["lr"]) or 1))
            self._rate = rate
            self._stepped_with = []

    def note_step(self, entry: Mapping[str, Any]) -> None:
        options = map(entry.get, entry.keys() & {*_OPTIONS, "lr"})
        is_fixed = all(map(_is_immutable, options))
        self._stepped_with = [*entry.values(), *entry["params"]] if is_fixed else []
        for part in self.parts:
            part.has_stepped = True
            part.has_velocity |= bool(part.rule.options.get("momentum"))


def _is_several(params: object) -> TypeGuard[Iterable[object]]:
    return isinstance(params, Iterable) and not isinstance(params, Tensor | str)


def make_groups(
    model: AttachedModel, sparse: Rule, dense: Rule, given: Iterable[Mapping[str, object]]
) -> list[Group]:
    """Returns the given groups, and then one each for the other tables and dense weights."""
    known: dict[object, Member] = {}
    known.update(model.tables.items())
    known.update(model.table_of.items())
    known.update((id(variable.tensor), variable) for variable in model.mirror.served_weights)
    unused: dict[Member, None] = dict.fromkeys(known.values())
    groups = []
    for group in _check.instance("groups", given, Iterable, "a list of dictionaries"):  # type: ignore[type-abstract]
        if not isinstance(group, Mapping) or "params" not in group:
            raise TypeError("groups must be a list of dictionaries with the key 'params'")
        options = dict(group)
        params = options.pop("params")
        members: dict[Member, None] = {}
        for param in params if _is_several(params) else [params]:
            member = known.get(param if isinstance(param, str) else id(param))
            if member is None and id(param) in model.dense_paths():
                raise UsageError(
                    f"groups: {model.dense_paths()[id(param)]} is trained by the optimizer in "
                    "`dense`; give that optimizer the group instead"
                )
            if member is None:
                what = repr(param) if isinstance(param, str) else f"a {type(param).__name__}"
                raise UsageError(
                    f"groups: {what} is not a table or a shared parameter of the model"
                )
            if member not in unused and member not in members:
                raise UsageError("groups: a table or a parameter appears in more than one group")
            unused.pop(member, None)
            members[member] = None
        groups.append(Group(list(members), sparse, dense, options))
    for kind in (TableRows, Variable):
        if others := [member for member in unused if isinstance(member, kind)]:
            groups.append(Group(others, sparse, dense, {}))
    return groups


def defaults_of(groups: Sequence[Group], sparse: Rule, dense: Rule) -> dict[str, object]:
    """Returns an optimizer's `defaults`, where schedulers look for the options that they set."""
    parts = [part for group in groups for part in group.parts]
    has_dense = any(isinstance(part.members[0], Variable) for part in parts)
    base = dense if has_dense else sparse
    settings = [_shared_settings([part.rule]) for part in parts]
    keys = [key for key in settings[0] if all(key in other for other in settings)]
    preferred = {**settings[0], **_shared_settings([base])}
    defaults = {key: preferred[key] for key in keys}
    # A cyclic scheduler reads the second beta of each group, on which its rules may differ.
    if not all("betas" in group.entry for group in groups):
        defaults.pop("betas", None)
    if "betas" not in defaults and any(own.keys() & {"betas", "momentum"} for own in settings):
        # A cyclic scheduler then sets it, and the optimizer names the rule that lacks it.
        defaults.setdefault("momentum", 0.0)
    return defaults
