"""Keeps a learning rate scheduler of PyTorch in line with the job's progress."""

import copy
import gc
import logging
from collections.abc import Callable

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from downpour._base import _check
from downpour._base._environment import group_size
from downpour._training._reruns import Settings
from downpour._training._session import Session
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

_SAMPLES_MAX = 2**64 - 1
#: The interval between the snapshots of a scheduler. It must be a power of two.
_SNAPSHOT_STEPS = 64


class _Snapshot:
    """The state of a scheduler, with the options of its optimizer's groups."""

    def __init__(self, scheduler: LRScheduler) -> None:
        self._state = copy.deepcopy(scheduler.state_dict())
        self._options = [
            {name: copy.deepcopy(value) for name, value in group.items() if name != "params"}
            for group in scheduler.optimizer.param_groups
        ]

    def restore(self, scheduler: LRScheduler) -> None:
        scheduler.load_state_dict(copy.deepcopy(self._state))
        for group, options in zip(scheduler.optimizer.param_groups, self._options, strict=True):
            group.update(copy.deepcopy(options))


class _Follower:
    """A scheduler that takes one step for every `samples_per_step` samples of the job."""

    def __init__(self, scheduler: LRScheduler, samples_per_step: int, start: int) -> None:
        self._scheduler = scheduler
        self.samples_per_step = samples_per_step
        self._start = start
        self._steps = 0
        #: Earlier states by their step. Most schedulers derive a rate from the last one, so none
        #: can step back.
        self._snapshots = {0: _Snapshot(scheduler)}

    def rewind(self, steps: int | None = None) -> None:
        """Returns to the latest snapshot that is not after `steps`, or else the current step."""
        limit = self._steps if steps is None else steps
        self._snapshots = {step: own for step, own in self._snapshots.items() if step <= limit}
        self._steps = max(self._snapshots)
        self._snapshots[self._steps].restore(self._scheduler)

    def _take_snapshot(self) -> None:
        """Keeps about two snapshots for each doubling of the distance from the current step."""
        self._snapshots[self._steps] = _Snapshot(self._scheduler)
        for step in list(self._snapshots)[1:]:
            power_of_two = step & -step
            if self._steps - step > 2 * power_of_two:
                del self._snapshots[step]

    def move_to(self, progress: int) -> None:
        # A ChainedScheduler has no count of its own.
        if getattr(self._scheduler, "last_epoch", self._steps) != self._steps:
            raise UsageError(
                "the scheduler follows the job's progress, but the program has changed it too; "
                "remove the calls of scheduler.step() and scheduler.load_state_dict()"
            )
        steps = max(progress - self._start, 0) // self.samples_per_step
        if steps < self._steps:
            self.rewind(steps)
        while self._steps < steps:
            self._scheduler.step()
            self._steps += 1
            if self._steps % _SNAPSHOT_STEPS == 0:
                self._take_snapshot()


class Scheduling:
    """Steps the scheduler of an optimizer, or checks it against the steps that the job has."""

    def __init__(
        self, optimizer: torch.optim.Optimizer, session: Session, settings: Settings
    ) -> None:
        self._session = session
        self._settings = settings
        #: The program's schedulers, once they have been searched for.
        self._schedulers: list[LRScheduler] | None = None
        self._follower: _Follower | None = None
        self._has_loaded_state = False
        #: The job's steps that a loaded state accounts for. `None` until the step after the load.
        self._restored_steps: int | None = 0
        self._is_checking = True
        self._has_stepped = False
        #: A program that changes a rate replaces its object.
        self._first_rates = [group.get("lr") for group in optimizer.param_groups]
        optimizer.register_load_state_dict_post_hook(self._note_loaded_state)

    @property
    def counts_samples(self) -> bool:
        """Whether the scheduler would lag behind if each step counted as one sample."""
        return self._follower is not None and self._follower.samples_per_step > 1

    def follow(
        self,
        optimizer: torch.optim.Optimizer,
        scheduler: LRScheduler,
        samples_per_step: int,
        start: int,
    ) -> None:
        _check.instance("scheduler", scheduler, LRScheduler, "a torch.optim.lr_scheduler")
        samples_per_step = _check.integer("samples_per_step", samples_per_step, 1, _SAMPLES_MAX)
        start = _check.integer("start", start, 0, _SAMPLES_MAX)
        if isinstance(scheduler, ReduceLROnPlateau):
            raise TypeError(
                "scheduler: ReduceLROnPlateau follows a metric, and not the progress; use "
                "downpour.Validation(plateau_factor=...) instead"
            )
        if scheduler.optimizer is not optimizer:
            raise ValueError("scheduler belongs to another optimizer; create it with this one")
        if getattr(scheduler, "last_epoch", 0) != 0 or self._has_loaded_state:
            raise ValueError(
                "scheduler must be at its first step, because the job's progress restores it; call "
                "follow_progress before any scheduler.step() or load_state_dict()"
            )
        self._follower = _Follower(scheduler, samples_per_step, start)

    def _note_loaded_state(self, _: torch.optim.Optimizer) -> None:
        self._has_loaded_state = True
        self._restored_steps = None
        if self._follower is not None:
            self._follower.rewind()

    def before_step(self, optimizer: torch.optim.Optimizer, maximum: Callable[[int], int]) -> None:
        """Sets or checks the rates. `maximum` returns the largest value of a group's ranks."""
        session = self._session
        if self._follower is not None:
            self._follower.move_to(maximum(session.native.progress()))
            return
        if not self._has_stepped and maximum(self._starts_over(optimizer)):
            raise UsageError(
                f"job {session.name!r} resumes in the middle of its data, but the learning rate "
                "scheduler is at its first step. Replace scheduler.step() with one call of "
                "optimizer.follow_progress(scheduler, samples_per_step=batch_size) before the "
                "loop, or load the state dicts of the scheduler and the optimizer"
            )
        self._has_stepped = True
        session.records.stepped_settings = self._settings
        if session.records.lacks_scheduler and self._has_advanced(optimizer):
            session.records.note_scheduler(session.native)
        if self._is_checking and _counts_steps(optimizer):
            self._check_steps()

    def _has_advanced(self, optimizer: torch.optim.Optimizer) -> bool:
        """Returns false while a new scheduler would be right, as one of epochs is in the first."""
        if not _counts_steps(optimizer):
            rates = zip(optimizer.param_groups, self._first_rates, strict=False)
            return any(group.get("lr") is not rate for group, rate in rates)
        if self._schedulers is None:
            self._schedulers = _schedulers_of(optimizer)
        return not _are_at_first_step(self._schedulers)

    def _starts_over(self, optimizer: torch.optim.Optimizer) -> bool:
        """Returns whether a scheduler is new, although its worker had one earlier in this run."""
        session = self._session
        # A notebook cell that runs again after an interruption has the same settings.
        has_other_settings = session.records.stepped_settings not in (None, self._settings)
        is_next_phase = session.pushes > 0 and (
            session.saves.has_finished_loop or has_other_settings
        )
        if self._has_loaded_state or is_next_phase:
            return False
        if not session.records.has_scheduled_steps(session.native):
            return False
        # A loop over epochs steps its scheduler also for those that are done.
        return _are_at_first_step(_schedulers_of(optimizer))

    def _check_steps(self) -> None:
        # Each rank of a process group counts its own steps, as with DistributedDataParallel, so
        # only a resume is a fault. The other ranks may have taken their first step by now.
        ranks = max(group_size(), 1)
        missed = self._session.native.trained_steps() - ranks * self._session.pushes
        if self._restored_steps is None:
            self._restored_steps = missed
        self._is_checking = ranks == 1
        if missed - self._restored_steps >= ranks:
            self._is_checking = False
            _log.warning(
                "job %r has steps of other workers or of an earlier run, which this worker's "
                "learning rate scheduler does not count, so it lags behind; replace "
                "scheduler.step() with one call of optimizer.follow_progress(scheduler, "
                "samples_per_step=batch_size) before the loop",
                self._session.name,
            )


def _counts_steps(optimizer: torch.optim.Optimizer) -> bool:
    """Every scheduler that counts steps leaves this key in the groups."""
    return "initial_lr" in optimizer.param_groups[0]


def _are_at_first_step(schedulers: list[LRScheduler]) -> bool:
    return bool(schedulers) and all(getattr(own, "last_epoch", 0) <= 0 for own in schedulers)


def _schedulers_of(optimizer: torch.optim.Optimizer) -> list[LRScheduler]:
    """Searches all objects, because an optimizer has no link to its schedulers."""
    groups = set(map(id, optimizer.param_groups))
    return [
        found
        for found in gc.get_objects()
        # `isinstance` would run the code of proxies.
        if issubclass(type(found), LRScheduler)
        and hasattr(found, "optimizer")
        and not groups.isdisjoint(map(id, found.optimizer.param_groups))
    ]
