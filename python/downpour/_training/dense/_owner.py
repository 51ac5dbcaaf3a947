"""The three owners of dense weights (docs/reference/optimizer.md#who-owns-the-dense-weights)."""

import math
import time
from collections.abc import Collection, Sequence
from enum import Enum, auto
from typing import cast

import numpy as np
import torch
from torch import nn

from downpour._base import _torch_private
from downpour._base._device import Download, Floats
from downpour._base._environment import group_size
from downpour._training._session import Session
from downpour._training.dense import _packing
from downpour._training.dense._dense_optimizers import DenseOptimizers, Paths, State
from downpour._training.dense._mirror import Mirror
from downpour._training.dense._variables import OwnedWeight, take_weight_changes
from downpour._training.ranks import _wrappers
from downpour._training.step._late_push import Gradients, RowUpdate, read_rows
from downpour.errors import UsageError
from downpour.nn._rows import Tables

#: The shortest time between two uploads of the optimizer state that no save has asked for.
_UPLOAD_SECONDS = 10.0
#: Those uploads take at most this share of the chief's time.
_UPLOAD_SHARE = 0.01


class Ownership(Enum):
    """Who updates the dense weights of a model."""

    #: The servers apply the gradients.
    SERVERS = auto()
    #: Each worker steps its own optimizer, and pushes the difference.
    WORKERS = auto()
    #: The ranks of a process group keep their weights equal, so no step pushes them.
    GROUP = auto()


def ownership_of(module: nn.Module) -> Ownership:
    """Returns the owner of a model whose dense weights have an optimizer of PyTorch."""
    is_wrapped = _wrappers.replicator(module) is not None or _wrappers.sharded_modules(module)
    # A program may wrap its model later. If it never does, the first step fails.
    return Ownership.GROUP if is_wrapped or group_size() > 1 else Ownership.WORKERS


def stored_state(session: Session) -> State | None:
    """Returns the state of the workers' optimizers, if the job has one for any parameter."""
    content = session.native.optimizer_state()
    return None if content is None else cast(State, _packing.unpack(content)) or None


def drop_stored_state(session: Session, paths: Collection[str]) -> None:
    """Removes the state of weights that the servers now update, which their steps would outdate."""
    state = stored_state(session) or {}
    kept = {path: own for path, own in state.items() if path not in paths}
    if len(kept) < len(state):
        session.store_optimizer_state(_packing.pack(kept))


class DenseOwner:
    """Updates the dense weights. `Step` calls the methods, in their order here.

    This class leaves all of that to the servers.
    """

    #: Whether the methods may wait for other processes, which must then call them too.
    is_collective = False
    #: Whether a step may end before its gradients have reached the host, and so skip `update`.
    may_defer = True

    def load(self) -> None:
        """Takes what the job has stored, after an attachment or a return to the best model."""

    def read(self, transfer: Download) -> None:
        """Adds what `update` needs on the host to the transfer of a step's gradients."""

    def update(self, gradients: Gradients, tables: Tables) -> Gradients:
        """Takes its part of a step, and returns what the servers get."""
        return gradients

    def after_push(self) -> None:
        """Notes that a step has been pushed."""

    def store(self, mirror: Mirror) -> None:
        """Gives the job what a checkpoint must have, and no push has brought."""


class OptimizerOwner(DenseOwner):
    """Steps optimizers of PyTorch."""

    may_defer = False

    def __init__(self, session: Session, optimizers: DenseOptimizers, paths: Paths) -> None:
        self._session = session
        self.optimizers = optimizers
        self.paths = paths

    def update(self, gradients: Gradients, tables: Tables) -> Gradients:
        rows, dense, loss = gradients
        is_finite = all(np.isfinite(own.gradient).all() for own in rows)
        is_finite = is_finite and math.isfinite(loss or 0)
        with _torch_private.profiled("downpour::dense_step"):
            applies = self.agree(is_finite)
            rows = self._step_with_hooks(applies, rows, tables)
        if self.is_collective and is_finite and not applies:
            # The engine then rejects the step as it does on the rank that is at fault.
            loss = math.nan
        return Gradients(rows, [*dense, *self.changes()], loss)

    def _step_with_hooks(
        self, applies: bool, rows: Sequence[RowUpdate], tables: Tables
    ) -> Sequence[RowUpdate]:
        """Returns the gradients of the rows, which a hook of the optimizers may clip."""
        versions = _gradient_versions(tables)
        self.step(applies)
        # Such a hook runs after the mean over the ranks.
        tables.was_clipped_locally = False
        # What the program holds on the CPU may change without a trace, even after the step.
        held = tables.gradients() if tables.held else []
        if _gradient_versions(tables) == versions and not any(own.gradient.is_cpu for own in held):
            return rows
        transfer = Download()
        changed = read_rows(tables, transfer)
        transfer.receive()
        return changed()

    def agree(self, is_finite: bool) -> bool:
        """Returns whether the step applies, given whether its loss and its rows are finite."""
        return is_finite

    def lr_scale(self) -> float:
        return self._session.native.plateau_scale()

    def step(self, is_finite: bool) -> None:
        if is_finite:
            self.optimizers.step(self.lr_scale())

    def changes(self) -> list[tuple[int, Floats]]:
        """Returns what to push for the step, each with the index of its variable."""
        return []

    def store(self, mirror: Mirror) -> None:
        mirror.store_weights()
        self.store_state()

    def store_state(self) -> None:
        raise NotImplementedError


def _gradient_versions(tables: Tables) -> list[tuple[int, int]]:
    gradients = (own.gradient for own in tables.gradients())
    return [(own.data_ptr(), _torch_private.version(own)) for own in gradients]


class AsynchronousOwner(OptimizerOwner):
    """Pushes the difference that each step makes. The chief's optimizer state is the job's."""

    def __init__(
        self, session: Session, optimizers: DenseOptimizers, paths: Paths, mirror: Mirror
    ) -> None:
        super().__init__(session, optimizers, paths)
        self._mirror = mirror
        #: The sum of each gradient of the step, which is finite if all of its elements are.
        self._gradient_sums: dict[OwnedWeight, Floats] = {}
        self._is_assigned: dict[OwnedWeight, Floats] = {}
        self._changes: dict[OwnedWeight, Floats] = {}
        self._has_checked_workers = False
        #: Whether a weight has arrived with the change of another worker.
        self._has_met_others = False
        #: The version of the optimizers' state that the job is known to have.
        self._stored_version: int | None = None
        self._upload_due = 0.0

    def load(self) -> None:
        self._require_asynchrony()
        state = stored_state(self._session)
        if state is not None or self.optimizers.version > 0:
            self.optimizers.load_state(state, self.paths)
        # The program may have loaded a state before it gave the optimizers to a new job.
        is_missing = state is None and self.optimizers.has_state
        self._stored_version = None if is_missing else self.optimizers.version
        self._upload_due = 0.0

    def _require_asynchrony(self) -> None:
        native = self._session.native
        mode = native.consistency()
        if mode.startswith(("sync", "hybrid")) and native.other_workers():
            raise UsageError(
                f"job {self._session.name!r} has several workers in mode {mode!r}, but an "
                "optimizer in `dense` would get only its own worker's gradients; wrap the model in "
                'DistributedDataParallel, pass a rule of downpour.optim, or use consistency="async"'
            )

    def read(self, transfer: Download) -> None:
        weights = self._mirror.owned_weights
        sums = {
            weight: gradient.sum(dtype=torch.float32)
            for weight in weights
            if (gradient := weight.tensor.grad) is not None
        }
        self._gradient_sums = transfer.add(sums)
        self._is_assigned = transfer.add({weight: weight.is_assigned() for weight in weights})

    def agree(self, is_finite: bool) -> bool:
        if group_size() > 1 and not self._session.is_lockstep:
            # Each rank would push the difference that their common gradient has made.
            raise UsageError(
                "torch.distributed has got a process group since job.optimizer() was called; call "
                "init_process_group() first"
            )
        is_alone = all(weight.is_alone for weight in self._mirror.owned_weights)
        self._has_met_others |= not is_alone
        if not (self._has_checked_workers and is_alone):
            self._require_asynchrony()
            self._has_checked_workers = True
        return is_finite and not self._nonfinite_weights()

    def _nonfinite_weights(self) -> list[OwnedWeight]:
        sums = self._gradient_sums.items()
        return [weight for weight, total in sums if not math.isfinite(total[0])]

    def step(self, is_finite: bool) -> None:
        if not is_finite:
            # The engine rejects such a step, and names the variable.
            self._changes = {
                weight: np.full(weight.tensor.numel(), np.nan, np.float32)
                for weight in self._nonfinite_weights()
            }
            return
        assigned = {
            weight: weight.assigned_elements()
            for weight, is_assigned in self._is_assigned.items()
            if is_assigned
        }
        self.optimizers.step(self.lr_scale(), self._missed_steps())
        changed = [
            weight
            for weight in self._mirror.owned_weights
            if weight in self._gradient_sums or weight in assigned or weight.is_written()
        ]
        self._changes = take_weight_changes(changed, assigned)

    def _missed_steps(self) -> int:
        # The engine's estimate also counts records that change no weight, such as those of rounds.
        is_stale = self._has_met_others and not self._session.has_fixed_rounds()
        return self._session.native.missed_steps() if is_stale else 0

    def changes(self) -> list[tuple[int, Floats]]:
        changes = self._changes
        self._changes = {}
        return [
            (index, changes[variable])
            for index, variable in enumerate(self._mirror.variables)
            if isinstance(variable, OwnedWeight) and variable in changes
        ]

    def after_push(self) -> None:
        # The servers take checkpoints at any time, with the state that they have then.
        if self._session.index == 0 and (started := time.monotonic()) >= self._upload_due:
            self._session.native.offer_optimizer_state(self._packed_state())
            duration = time.monotonic() - started
            self._upload_due = started + max(_UPLOAD_SECONDS, duration / _UPLOAD_SHARE)

    def store_state(self) -> None:
        if self._session.index == 0 and self._stored_version != self.optimizers.version:
            self._session.store_optimizer_state(self._packed_state())
            self._stored_version = self.optimizers.version

    def _packed_state(self) -> bytes:
        return _packing.pack(self.optimizers.state(self.paths))
