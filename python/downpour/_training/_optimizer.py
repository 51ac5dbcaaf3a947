"""The optimizer that pushes gradients to the servers."""

import logging
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, NoReturn, TypeGuard

import torch
from torch import Tensor, nn

from downpour._base import _check
from downpour._base._environment import group_size
from downpour._base._malloc import keep_freed_memory
from downpour._training import _network
from downpour._training._mirror import Definition, Variable
from downpour._training._model import AttachedModel
from downpour.errors import UsageError
from downpour.nn._rows import TableRows
from downpour.optim import SCHEDULE_OPTIONS, SGD, Adagrad, Adam, AdamW, RMSprop, Rule

_log = logging.getLogger("downpour")

_Member = TableRows | Variable
RuleSource = Rule | type[torch.optim.Optimizer] | partial[torch.optim.Optimizer]

_RULES: dict[type, Callable[..., Rule]] = {
    getattr(torch.optim, rule.__name__): rule for rule in (SGD, Adagrad, RMSprop, Adam, AdamW)
}


class _Group:
    """The variables of a parameter group, and the settings that the servers have for them."""

    def __init__(self, members: list[_Member], rule: Rule, name: object = None) -> None:
        is_dense = isinstance(members[0], Variable)
        if is_dense and (rule.is_for_tables_only or "clip_row_norm" in rule.options):
            what = type(rule).__name__ if rule.is_for_tables_only else "clip_row_norm"
            raise ValueError(f"dense: {what} applies only to tables")
        self.members = members
        self.rule = rule
        self.scale = 1.0
        self.changes = 0
        self.names = [
            member.name if isinstance(member, Variable) else member.table.name for member in members
        ]
        params = [
            member.tensor if isinstance(member, Variable) else member.parameter
            for member in members
        ]
        self.entry = {"params": params, **rule.options, **({} if name is None else {"name": name})}

    def apply(self, entry: Mapping[str, Any], model: AttachedModel, force: bool = False) -> None:
        """Sends the changes that a scheduler or the user has made to the group's `entry`."""
        options = {name: entry[name] for name in self.rule.options if name != "lr"}
        if any(value != self.rule.options[name] for name, value in options.items()):
            rule = self.rule.with_options(options)
            model.native.set_optimizers([(self.names, rule.definition())])
            self.rule = rule
            self.changes = self.changes + 1
            if self.changes == 10:
                _log.warning(
                    "changing options other than lr takes a request to the coordinators, which "
                    "slows down every step; for a cyclic scheduler, pass cycle_momentum=False"
                )
        for name in entry.keys() & _OPTIONS - self.rule.options.keys():
            if entry[name]:
                raise ValueError(f"param_groups: {self.rule} does not apply {name}; remove it")
        scale = _check.number("lr", entry["lr"], 0) / (float(self.rule.options["lr"]) or 1.0)
        if force or scale != self.scale:
            model.native.set_lr_scale(self.names, scale)
            self.scale = scale


# Options that would have no effect in a group whose rule lacks them.
_OPTIONS = {"amsgrad", "betas", "clip_row_norm", "lr_decay", "maximize", "momentum", "weight_decay"}
_OPTIONS.update(SCHEDULE_OPTIONS)


def _rule(argument: str, rule: object) -> Rule:
    kind, options = (rule.func, rule.keywords) if isinstance(rule, partial) else (rule, {})
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer):
        if kind not in _RULES:
            names = ", ".join(known.__name__ for known in _RULES)
            raise ValueError(
                f"{argument}: the servers cannot run {kind.__name__}; of torch.optim, use {names}"
            )
        return _RULES[kind](**options)
    return _check.instance(argument, rule, Rule, "a rule such as downpour.optim.Adam(lr=1e-3)")


def _is_several(params: object) -> TypeGuard[Iterable[object]]:
    return isinstance(params, Iterable) and not isinstance(params, Tensor | str)


def _groups(
    model: AttachedModel, sparse: Rule, dense: Rule | None, given: Iterable[Mapping[str, object]]
) -> list[_Group]:
    """Returns the given groups, and then one each for the other tables and dense weights."""
    known: dict[object, _Member] = {}
    known.update(model.tables.items())
    known.update(model.table_of.items())
    known.update((id(variable.tensor), variable) for variable in model.mirror.parameters)
    unused: dict[_Member, None] = dict.fromkeys(known.values())
    groups = []

    def add(members: list[_Member], options: dict[str, object]) -> None:
        name = options.pop("name", None)
        own = options.pop("rule", None)
        for kind, rule in ((TableRows, sparse), (Variable, dense)):
            if (of_kind := [member for member in members if isinstance(member, kind)]) and rule:
                rule = rule if own is None else _rule("groups: rule", own)
                groups.append(_Group(of_kind, rule.with_options(options), name))

    for group in _check.instance("groups", given, Iterable, "a list of dictionaries"):  # type: ignore[type-abstract]
        if not isinstance(group, Mapping) or "params" not in group:
            raise TypeError("groups must be a list of dictionaries with the key 'params'")
        options = dict(group)
        params = options.pop("params")
        members: dict[_Member, None] = {}
        for param in params if _is_several(params) else [params]:
            member = known.get(param if isinstance(param, str) else id(param))
            if member is None:
                what = repr(param) if isinstance(param, str) else f"a {type(param).__name__}"
                raise ValueError(
                    f"groups: {what} is not a table or a shared parameter of the model"
                )
            if member not in unused and member not in members:
                raise ValueError("groups: a table or a parameter appears in more than one group")
            unused.pop(member, None)
            members[member] = None
        add(list(members), options)
    add(list(unused), {})
    return groups


class Optimizer(torch.optim.Optimizer):
    """Pushes gradients to the servers, which update the model. Returned by `Job.optimizer`.

    `param_groups` holds the groups that were passed, then one group with the other tables, and one
    with the other dense parameters. A change of `lr` applies to this worker's next step at no cost.
    A change of another option applies to all workers.

    Between `backward()` and `step()`, a table's parameter has one row for each distinct ID of the
    step, with shape `[ids, dim]`. The optimizer's state is on the servers and in the job's
    checkpoints, so `state_dict()` has only the groups.

    Examples:
        >>> job = cluster.job("descent")
        >>> items = downpour.nn.Embedding("item", 2, init=downpour.init.Constant(1.0))
        >>> optimizer = job.optimizer(items, sparse=downpour.optim.SGD(lr=0.25))
        >>> items(torch.tensor([7])).sum().backward()
        >>> optimizer.step()
        >>> job.table("item").read([7, 8]).tolist()
        [[0.75, 0.75], [1.0, 1.0]]
    """

    # A gradient scaler then calls `step` after an overflow too, which lets it discard the rows.
    _step_supports_amp_scaling = True

    def __init__(
        self,
        model: AttachedModel,
        sparse: RuleSource,
        dense: RuleSource | None,
        groups: Iterable[Mapping[str, object]],
        skip_nonfinite: bool,
    ) -> None:
        self._model = model
        dense = None if dense is None else _rule("dense", dense)
        self._groups = _groups(model, _rule("sparse", sparse), dense, groups)
        # Schedulers look here for the options that they may set in every group.
        first, *others = (group.rule.options for group in self._groups)
        defaults = {
            key: value for key, value in first.items() if all(key in options for options in others)
        }
        self._is_built = False
        super().__init__([group.entry for group in self._groups], defaults)
        self._is_built = True
        keep_freed_memory()
        model.attach_again = partial(self._attach, skip_nonfinite)
        self._attach(skip_nonfinite)

    def _attach(self, skip_nonfinite: bool) -> None:
        model = self._model
        rules: dict[_Member, Definition] = {}
        for group in self._groups:
            rules.update(dict.fromkeys(group.members, group.rule.definition()))
        model.attach(rules.__getitem__, skip_nonfinite)
        # An all-reduce of the dense gradients waits for every worker, so none may wait for a slot.
        has_all_reduce = group_size() > 0 and not model.shares_dense
        model.native.set_lockstep(has_all_reduce or model.session.is_lockstep)
        for group, entry in zip(self._groups, self.param_groups, strict=True):
            group.apply(entry, model, force=True)

    def parameters(self) -> Iterator[nn.Parameter]:
        """Yields the parameters of all groups, for example for `clip_grad_norm_`."""
        for group in self.param_groups:
            yield from group["params"]

    def add_param_group(self, param_group: dict[str, object]) -> None:
        """Raises `UsageError`: pass `groups` to `Job.optimizer` instead."""
        if self._is_built:
            raise UsageError("param_group cannot be added later; pass `groups` to job.optimizer()")
        super().add_param_group(param_group)

    @torch.compiler.disable
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Discards the gradients. Those of tables are always set to `None`."""
        if self._model.step.has_gradients:
            self._model.step.abandon()
        super().zero_grad(set_to_none)

    @torch.compiler.disable
    def step(
        self, closure: Callable[[], Any] | None = None, *, loss: Tensor | float | None = None
    ) -> Any:
        """Pushes the gradients. The servers apply them exactly once.

        With `Job.loader` and `Job.prefetch`, the push continues in the background, and the next
        batch brings the new dense weights. Otherwise the call waits for the update and loads them.

        Args:
            closure: A function that computes the gradients and returns the loss.
            loss: The mean loss of the step, for the progress bar, `psctl top` and the warning about
                a loss that is far too high.

        Returns:
            The result of `closure`.

        Raises:
            NonFiniteError: The loss or a gradient is not finite. Nothing is pushed.
            ClusterError: This or an earlier push failed.
        """
        result = None
        if closure is not None:
            with torch.enable_grad():
                result = closure()
        loss = result if loss is None else loss
        if isinstance(loss, Tensor):
            if loss.numel() != 1:
                raise ValueError(f"loss must have one element, got shape {list(loss.shape)}")
            loss = loss.item() if loss.is_cpu else loss
        elif loss is not None and not isinstance(loss, float):
            loss = _check.number("loss", loss)
        model = self._model
        model.step.require_job()
        if getattr(self, "found_inf", False):
            model.step.skip_overflow()
            return result
        if (scale := getattr(self, "grad_scale", None)) is not None:
            for scaled in (param.grad for param in self.parameters() if param.grad is not None):
                scaled.div_(scale.to(scaled.device))
        for group, entry in zip(self._groups, self.param_groups, strict=True):
            group.apply(entry, model)
        if not model.step.has_pushed:
            _network.withdraw_if_changed(model.native, model.fingerprint)
        model.step.push(loss)
        return result

    def __reduce__(self) -> NoReturn:
        raise TypeError("a downpour.Optimizer cannot be pickled or copied; save its state_dict()")
