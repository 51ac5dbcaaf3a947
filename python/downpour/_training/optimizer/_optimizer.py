"""The optimizer that pushes gradients to the servers."""

import logging
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain
from operator import itemgetter
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler

from downpour._base import _check, _torch_private
from downpour._base._environment import group_size
from downpour._base._malloc import keep_freed_memory
from downpour._training._model import AttachedModel
from downpour._training.dense import _dense_optimizers
from downpour._training.dense._dense_optimizers import DenseOptimizers
from downpour._training.dense._owner import (
    AsynchronousOwner,
    DenseOwner,
    OptimizerOwner,
    Ownership,
    drop_stored_state,
)
from downpour._training.dense._variables import Definition
from downpour._training.optimizer._groups import (
    DenseSource,
    Group,
    Member,
    RuleSource,
    checked_rule,
    defaults_of,
    make_groups,
)
from downpour._training.optimizer._scheduler import Scheduling
from downpour._training.ranks import _wrappers
from downpour._training.ranks._group_owner import GroupOwner
from downpour._training.ranks._process_group import Point
from downpour.errors import UsageError
from downpour.nn._rows import discard_gradients

_log = logging.getLogger("downpour")

#: The number of changes of other options than `lr` after which a warning names their cost.
_FREQUENT_CHANGES = 10
#: The entry of a state dict that has those of the optimizers in `dense`.
_DENSE_KEY = "dense_optimizers"
#: The options of those that a rerun must keep. The others vary with the version of PyTorch.
_DENSE_SETTINGS = ("lr", "betas", "eps", "momentum", "weight_decay")


class Optimizer(torch.optim.Optimizer):
    """Pushes gradients to the servers, which update the model. Returned by `Job.optimizer`.

    `param_groups` holds the groups that were passed, then one group with the other tables, and one
    with the other dense parameters. A change of `lr` applies to this worker's next step at no cost.
    A change of another option applies to all workers, or raises `UsageError` if the group's rule
    lacks it. Other keys of a group are kept for the program.

    Between `backward()` and `step()`, a table's parameter has one row for each distinct ID of the
    step, with shape `[ids, dim]`. Combining its `grad` with one for other IDs raises `UsageError`.
    The state of the servers' rules is in the job's checkpoints, and not in `state_dict()`.

    If the workers own the dense weights, `step()` also steps their optimizers. The groups of those
    follow the groups of the tables, and any change of them applies to this worker at no cost.

    Attributes:
        skips_nonfinite: Whether `Job.optimizer` was given `on_nonfinite="skip"`.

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
        dense: DenseSource,
        groups: Iterable[Mapping[str, object]],
        skip_nonfinite: bool,
    ) -> None:
        self._model = model
        self.skips_nonfinite = skip_nonfinite
        sparse = checked_rule("sparse", sparse)
        is_served = model.ownership is Ownership.SERVERS
        rule = checked_rule("dense", dense) if is_served else sparse
        self._groups = make_groups(model, sparse, rule, groups)
        owner = None if is_served else _new_owner(model, dense)
        model.step.owner = owner or DenseOwner()
        self._dense = None if owner is None else owner.optimizers
        self._is_built = False
        super().__init__([group.entry for group in self._groups] or [{"params": []}], {})
        self._is_built = True
        # The constructor would have copied these into the groups that lack them.
        self.defaults = defaults_of(self._groups, sparse, rule) if self._groups else {}
        if self._dense is not None:
            self._adopt(self._dense)
        model.settings = self._settings()
        self._changes = 0
        model.step.before_training = self._send_rules
        self._scheduling = Scheduling(self, model.session, model.settings)
        keep_freed_memory()
        model.attach_again = self._attach
        self._attach()

    def _adopt(self, dense: DenseOptimizers) -> None:
        """Shares the groups of the dense optimizers, so that schedulers and scalers reach them."""
        self.param_groups[len(self._groups) :] = dense.param_groups
        keep = partial(_dense_optimizers.keep_groups, groups=dense.param_groups)
        self.register_load_state_dict_post_hook(keep)
        # A scheduler sets an option in all groups if it finds that here.
        defaults = [self.defaults] if self._groups else []
        first, *others = defaults + [optimizer.defaults for optimizer in dense.optimizers]
        self.defaults = {key: first[key] for key in first if all(key in own for own in others)}

    def _settings(self) -> dict[str, object]:
        """Returns the options as the program has given them, before any scheduler."""
        settings: dict[str, object] = {}
        for part in (part for group in self._groups for part in group.parts):
            options = {"rule": type(part.rule).__name__, **part.rule.options}
            settings |= {f"the {key} of {part.names[0]!r}": options[key] for key in options}
        for index, own in enumerate(self._dense.optimizers if self._dense else ()):
            given = {key: own.defaults[key] for key in _DENSE_SETTINGS if key in own.defaults}
            options = {"class": type(own).__name__, **given}
            settings |= {f"the {key} of dense[{index}]": options[key] for key in options}
        return settings

    def _attach(self) -> None:
        model = self._model
        rules: dict[Member, Definition] = {}
        for group in self._groups:
            for part in group.parts:
                rules.update(zip(part.members, part.definitions(part.rule), strict=True))
        model.attach(rules.__getitem__, self.skips_nonfinite)
        if served := {variable.path for variable in model.mirror.served_weights}:
            drop_stored_state(model.session, served)
        # An all-reduce of the dense gradients waits for every worker, so none may wait for a slot.
        model.native.set_lockstep(model.group is not None or model.session.is_lockstep)
        self._send_rates(force=True)

    def _send_rules(self) -> None:
        """Sends the changes that a scheduler or the program has made to options other than `lr`."""
        groups = list(zip(self._groups, self.param_groups, strict=False))
        others = self.param_groups[len(self._groups) :]
        if not (
            len(groups) == len(self._groups)
            and all(group.has_params(entry["params"]) for group, entry in groups)
            and (not others if self._dense is None else self._dense.has_groups(others))
        ):
            raise UsageError(
                "the groups in param_groups and their 'params' cannot be added, removed or "
                "reordered; pass `groups` to job.optimizer(), or freeze with requires_grad_(False)"
            )
        rules = {}
        for group, entry in groups:
            rules.update(group.changed_rules(entry))
        if rules:
            changes = [
                ([name], definition)
                for part, rule in rules.items()
                for name, definition in zip(part.names, part.definitions(rule), strict=True)
            ]
            self._model.native.set_optimizers(changes)
            for group, entry in groups:
                group.adopt(entry, rules)
            self._changes += 1
            if self._changes == _FREQUENT_CHANGES:
                _log.warning(
                    "changing options other than lr takes a request to the coordinators, which "
                    "slows down every step; for a cyclic scheduler, pass cycle_momentum=False"
                )

    def _send_rates(self, force: bool = False) -> None:
        for group, entry in zip(self._groups, self.param_groups, strict=False):
            group.send_rate(_check.number("lr", entry["lr"], 0), self._model, force)

    def _require_known_samples(self) -> None:
        """Fails if a schedule counts samples, but no embedding module or loader does."""
        parts = (part for group in self._groups for part in group.parts)
        if self._scheduling.counts_samples or any(part.counts_samples for part in parts):
            raise UsageError(
                "the learning rate schedule counts samples, but the model has no embedding module "
                "that could tell the size of a batch; call optimizer.step(samples=batch_size)"
            )

    def parameters(self) -> Iterator[nn.Parameter]:
        """Yields the parameters of all groups, for example to inspect their gradients."""
        for group in self.param_groups:
            yield from group["params"]

    def follow_progress(
        self, scheduler: LRScheduler, samples_per_step: int, *, start: int = 0
    ) -> None:
        """Lets `Job.progress` drive a scheduler, in place of the calls of `scheduler.step()`.

        Each `step()` first brings the scheduler to step `(job.progress - start) //
        samples_per_step`. The rates thus depend neither on the number of workers nor on restarts,
        and the scheduler needs no saved state. A later call replaces the scheduler.

        Args:
            scheduler: A new scheduler of `torch.optim.lr_scheduler` for this optimizer.
            samples_per_step: The samples of all workers that make one step of the scheduler, such
                as the batch size, or the size of the data for a scheduler that counts epochs.
            start: The progress at which the schedule begins, in samples.

        Raises:
            TypeError: The scheduler is a `ReduceLROnPlateau`.
            ValueError: The scheduler has been stepped, or the optimizer has loaded a state dict.

        Examples:
            >>> job = cluster.job("scheduled")
            >>> items = downpour.nn.Embedding("item", 1, init=downpour.init.Constant(0.0))
            >>> optimizer = job.optimizer(items, sparse=downpour.optim.SGD(lr=1.0))
            >>> scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.5)
            >>> optimizer.follow_progress(scheduler, samples_per_step=2)
            >>> for ids in torch.arange(6).view(3, 2):
            ...     items(ids).sum().backward()
            ...     optimizer.step()
            >>> job.table("item").read([0, 2, 4]).tolist()
            [[-1.0], [-0.5], [-0.25]]
        """
        self._scheduling.follow(self, scheduler, samples_per_step, start)

    def add_param_group(self, param_group: dict[str, object]) -> None:
        """Raises `UsageError`: pass `groups` to `Job.optimizer` instead."""
        if self._is_built:
            raise UsageError("param_group cannot be added later; pass `groups` to job.optimizer()")
        super().add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Returns the groups, and the state dicts of the optimizers that were passed as `dense`."""
        state_dict = super().state_dict()
        if self._dense is not None:
            state_dict[_DENSE_KEY] = self._dense.state_dicts()
        return state_dict

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Loads a result of `state_dict()`.

        Raises:
            UsageError: The state dict is that of a `torch.optim` optimizer, or has other optimizers
                for the dense weights.
        """
        if state_dict.get("state"):
            raise UsageError(
                "state_dict has the state of another optimizer, which cannot be moved to the "
                "servers; to load only its groups, set state_dict['state'] = {}"
            )
        optimizers = [] if self._dense is None else self._dense.optimizers
        saved = state_dict.get(_DENSE_KEY, [])
        if len(saved) != len(optimizers):
            raise UsageError(
                f"state_dict has the state of {len(saved)} optimizers for dense weights, but this "
                f"one has {len(optimizers)}; pass the same `dense` to job.optimizer() as before"
            )
        for optimizer, own in zip(optimizers, saved, strict=True):
            optimizer.load_state_dict(own)
        super().load_state_dict(state_dict)

    @torch.compiler.disable
    def zero_grad(self, set_to_none: bool = True) -> None:
        """Discards the gradients. Those of tables are always set to `None`."""
        if self._model.step.has_gradients:
            self._model.step.abandon()
        if not set_to_none:
            super().zero_grad(set_to_none)
            return
        # PyTorch's method takes several times as long.
        discard_gradients(chain(*map(itemgetter("params"), self.param_groups)))

    @torch.compiler.disable
    def clip_grad_norm_(self, max_norm: float, *, others: Iterable[Tensor] = ()) -> Tensor:
        """Scales all gradients of the model in place, so that their L2 norm is at most `max_norm`.

        This is `torch.nn.utils.clip_grad_norm_` for rows and dense weights together, whoever owns
        those. In "sync" and "hybrid" mode, it waits for the other workers and uses the norm of
        their averaged gradient, as `DistributedDataParallel` would. Each worker must then call it,
        as must every rank of a process group. With a `GradScaler`, call `unscale_` first.

        Args:
            max_norm: The largest norm that is left unchanged.
            others: Parameters outside the model that count toward the norm and are scaled too.

        Returns:
            The norm before clipping, as a scalar. It is not finite if any worker's gradient is not.

        Raises:
            UsageError: Several processes would scale `others` by different factors, because there
                is no round in which they could agree.
            ClusterTimeoutError: A worker has not come within the job's `round_timeout`.

        Examples:
            >>> job = cluster.job("clipping")
            >>> items = downpour.nn.Embedding("item", 4)
            >>> optimizer = job.optimizer(items)
            >>> items(torch.tensor([7])).sum().backward()
            >>> optimizer.clip_grad_norm_(1.0)
            tensor(2.)
            >>> optimizer.step()
        """
        # Programs pass infinity to get the norm without clipping.
        if max_norm != math.inf:
            max_norm = _check.number("max_norm", max_norm, 0)
        model = self._model
        served = (group["params"] for group in self.param_groups[: len(self._groups)])
        shared_ids = {id(param) for params in served for param in params}
        # FSDP may have left other parameters in the model than those that have the gradients.
        candidates = (*model.module.parameters(), *self.parameters(), *others)
        parameters = {id(param): param for param in candidates}
        unshared = [param for key, param in parameters.items() if key not in shared_ids]
        own = [param.grad for param in unshared if param.grad is not None]
        pushed = model.step.gradients()
        gradients = [*pushed, *own]
        if model.group is not None:
            model.group.before_round(Point.CLIP)
        averaged = model.step.averaged_norm()
        if model.group is not None:
            norm = model.group.total_norm(pushed, averaged, own)
        elif averaged is None:
            self._require_no_replicas(unshared)
            norm = nn.utils.get_total_norm(gradients)
        else:
            norm = nn.utils.get_total_norm(own).float()
            norm = norm.hypot(torch.tensor(averaged, device=norm.device))
        # Finite gradients must stay so, because a gradient scaler has already looked at them.
        factor = (max_norm / (norm + 1e-6)).clamp(max=1.0).nan_to_num(0.0)
        with torch.no_grad():
            for gradient in gradients:
                values = _wrappers.local(gradient)
                values.mul_(factor.to(values.device))
        return norm

    def _require_no_replicas(self, parameters: Iterable[Tensor]) -> None:
        """Fails if another process may have a copy of a parameter that is clipped here."""
        owned = {id(weight.tensor) for weight in self._model.mirror.owned_weights}
        others = (param for param in parameters if id(param) not in owned)
        if group_size() > 1 and any(param.grad is not None for param in others):
            raise UsageError(
                "clip_grad_norm_ would scale each process's `others` by another factor, because "
                'their rows differ; pass consistency="sync" to cluster.job()'
            )

    @torch.compiler.disable
    def step(
        self,
        closure: Callable[[], Any] | None = None,
        *,
        loss: Tensor | float | None = None,
        samples: int | None = None,
    ) -> Any:
        """Pushes the gradients. The servers apply them exactly once.

        With `Job.loader` and `Job.prefetch`, the push continues in the background, and the next
        batch brings the new dense weights. Otherwise the call waits for the update and loads them.
        On a GPU, the next batch may start before the push (docs/guides/gpus.md#two-steps-are-open).

        Args:
            closure: A function that computes the gradients and returns the loss.
            loss: The mean loss of the step, for the progress bar, `psctl top` and the warning about
                a loss that is far too high.
            samples: What the step adds to `Job.progress`, unless its batches come from
                `Job.loader`. Default: the first dimension of the IDs that the embedding modules
                got in this step, summed over the calls of each, for the module with the fewest.
                It is 1 for a model without such modules.

        Returns:
            The result of `closure`.

        Raises:
            NonFiniteError: The loss or a gradient is not finite. Nothing is pushed, and in "sync"
                mode the other workers skip their steps, unless the batch is from `Job.loader`.
                On a GPU, it may be the previous step's.
            ClusterTimeoutError: A worker has not come within the job's `round_timeout`.
            ClusterError: This or an earlier push failed.
            UsageError: A schedule counts samples, and such a model needs `samples` for that. Or
                `torch.nn.utils` has clipped only this worker's part of a synchronous gradient, or
                a loader has resumed and the program's scheduler has started over.
        """
        samples = _check.optional_integer("samples", samples)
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
        if hasattr(self, "found_inf") and self._has_overflowed():
            model.step.skip_overflow()
            return result
        if (scale := getattr(self, "grad_scale", None)) is not None:
            for scaled in (param.grad for param in self.parameters() if param.grad is not None):
                scaled.div_(scale.to(scaled.device))
        if (group := model.group) is not None and group.is_counted_by_leader:
            samples = 0
        if samples is None and not model.embeddings and model.batch is None:
            self._require_known_samples()
        model.clipping.check(is_in_group=group is not None)
        self._scheduling.before_step(self, self._maximum)
        model.eval_mode.note_step()
        is_plain = self._dense is None and len(self.param_groups) == len(self._groups)
        if not (is_plain and all(map(Group.is_as_before, self._groups, self.param_groups))):
            self._send_rules()
            self._send_rates()
            for own, entry in zip(self._groups, self.param_groups, strict=False):
                own.note_step(entry)
        # A gradient scaler must lower its scale on every worker of a round that is skipped.
        awaits_round = hasattr(self, "found_inf") and model.native.is_in_fixed_round()
        model.step.push(loss, samples)
        if awaits_round and model.native.has_round_overflowed():
            _torch_private.note_overflow()
        model.network.after_step()
        return result

    def _has_overflowed(self) -> bool:
        """Returns whether a gradient scaler has found an overflow, on any rank of a group."""
        found = getattr(self, "found_inf", None)
        group = self._model.group
        if found is None or group is None:
            return bool(found)
        has_overflowed = bool(group.maximum(Point.SCALE, bool(found)))
        if has_overflowed:
            group.before_round(Point.SCALE)
            _torch_private.note_overflow()
        return has_overflowed

    def _maximum(self, value: int) -> int:
        """Returns the largest value of any rank, since a group's ranks must have the same rates."""
        group = self._model.group
        return value if group is None else int(group.maximum(Point.SCHEDULE, value))

    def __reduce__(self) -> NoReturn:
        raise TypeError("a downpour.Optimizer cannot be pickled or copied; save its state_dict()")


def _new_owner(model: AttachedModel, dense: DenseSource) -> OptimizerOwner:
    paths = model.dense_paths()
    given = _dense_optimizers.build(dense, model.module, model.table_of)
    if any(isinstance(optimizer, Optimizer) for optimizer in given):
        raise TypeError("dense is a result of job.optimizer(); pass an optimizer of torch.optim")
    optimizers = DenseOptimizers(given, paths, model.table_of)
    if model.ownership is Ownership.GROUP:
        group = GroupOwner(
            model.session, optimizers, paths, model.module, model.table_of, model.network
        )
        model.step.pushes_rows = group.pushes_rows
        return group
    return AsynchronousOwner(model.session, optimizers, paths, model.mirror)
