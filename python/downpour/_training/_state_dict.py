"""Makes a state dict stand for the whole model, although the rows stay on the servers.

`state_dict()` adds a `Stamp` for each embedding module. `load_state_dict()` compares it with the
job's state, and restores its checkpoint if they differ.
"""

import logging
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from torch import Tensor, nn

from downpour import _native
from downpour._training import _migration
from downpour._training._network import NetworkChecks
from downpour._training._session import Session
from downpour._training.dense._mirror import Mirror
from downpour._training.step._step import Step
from downpour.errors import CheckpointError, ClusterError, NotFoundError, UsageError
from downpour.nn._rows import Tables
from downpour.nn._stamp import Checkpoint, Stamp, checksum
from downpour.nn._unsaved import UnsavedEntry

_log = logging.getLogger("downpour")

#: The number of state dicts whose rows a job keeps if the program limits its checkpoints.
_KEPT_MAX = 50
#: How long any retention spares a job's own checkpoint, once a state dict names it.
_KEPT_SECONDS = 30 * 24 * 3600
_WARM_START = "To start from a part of another model, use cluster.job(warm_start=...)"


class Model(Protocol):
    """The parts of an attached model that its state dict describes."""

    module: nn.Module
    trains: bool
    tables: Tables
    mirror: Mirror
    step: Step
    network: NetworkChecks

    @property
    def shares_dense(self) -> bool: ...

    def layout(self) -> dict[str, str]: ...


def _without_inits(layout: Mapping[str, str], tables: Iterable[str]) -> dict[str, str]:
    keys = layout.keys() & {f"table {name!r}" for name in tables}
    return {
        **layout,
        **{key: re.sub(r" with the init \w+\(.*?\)", "", layout[key]) for key in keys},
    }


def _check_layout(model: Model, own: Mapping[str, str], saved: Mapping[str, str]) -> None:
    """PyTorch does not compare tables, and compares the rest after the job has been restored."""
    # These tables take the job's initializer, and their program may have skipped the first fills.
    tables = [
        name
        for name, rows in model.tables.items()
        if rows.table.has_default_init or not model.trains
    ]
    own, saved = _without_inits(own, tables), _without_inits(saved, tables)
    for name in {**own, **saved} if model.step.is_live and model.shares_dense else own:
        if own.get(name) != saved.get(name):
            raise UsageError(
                f"{name} is {own.get(name, 'missing')} in the model, but "
                f"{saved.get(name, 'missing')} in the state dict; build and convert the model "
                f"like the one that was saved. {_WARM_START}"
            )


class StateDicts:
    """Takes and loads the stamps of one job.

    Args:
        restore: Returns the job to a checkpoint. Its second argument says whether the job keeps
            its attached model.
    """

    def __init__(self, session: Session, restore: Callable[[Checkpoint, bool], None]) -> None:
        self._session = session
        self._restore_job = restore
        own = session.checkpoints
        # This is a location of its own, so that scheduled checkpoints do not displace these.
        self._default_location = own and f"{own.rstrip('/')}/state-dicts"
        self._location = self._default_location
        #: Whether a trainer's adapter decides where the rows are saved, and when.
        self._is_adapted = False
        #: New locations by their last component, for a trainer's checkpoint that may have moved.
        self._moved: dict[str, str] = {}
        #: The state in which the job was closed.
        self._final = Stamp(session.name)
        #: The key and the value of the last entry that was made.
        self._entry: tuple[str, Tensor] | None = None
        self._has_warned = False
        #: The checkpoint that this process has protected from retention.
        self._kept: Checkpoint | None = None

    @contextmanager
    def saving_to(self, location: str | None) -> Iterator[None]:
        """Makes the state dicts of this block save the job in `location`, or not at all."""
        previous = self._location, self._is_adapted
        self._location, self._is_adapted = location, True
        try:
            yield
        finally:
            self._location, self._is_adapted = previous

    def prefer(self, location: str) -> None:
        """Makes `location` stand for any other that has the same last component."""
        self._moved[location.rpartition("/")[2]] = location

    def take_final(self, model: Model | None) -> Stamp:
        """Returns the state of a job that is being closed, which later state dicts will name."""
        self._final = self.current_if_known(model)
        return self._final

    def current_if_known(self, model: Model | None) -> Stamp:
        """Returns the state of the job. A save or an exit must not fail for a stopped server."""
        try:
            return self.current(model)
        except ClusterError:
            return Stamp(self._session.name)

    def current(self, model: Model | None) -> Stamp:
        """Returns the state of the job, which is unknown if it has none of the model's tables."""
        session = self._session
        tables = set(session.native.variables()) & set(model.tables) if model else ()
        if not tables:
            return Stamp(session.name)
        found = session.native.model_version(min(tables))
        checkpoint = None if found.checkpoint is None else Checkpoint(*found.checkpoint)
        stamp = Stamp(
            session.name, found.life, found.step, found.version, checkpoint, session.passes()
        )
        return session.saves.with_checkpoint(stamp)

    def add_entry(self, model: Model, destination: MutableMapping[str, Tensor], key: str) -> None:
        # All modules of one state dict must name the same state, while other workers train on.
        if self._entry is not None and destination.get(self._entry[0]) is self._entry[1]:
            destination[key] = self._entry[1].clone()
            return
        stamp = Stamp(self._session.name)
        if model.step.is_live:
            stamp = self._take(model)
        elif model.step.is_attached:
            stamp = self._session.saves.with_checkpoint(self._final)
        if stamp.checkpoint is not None and self._is_left_to_retention(stamp.checkpoint):
            self._keep(stamp.checkpoint)
        checksums = [checksum(path, tensor) for path, tensor in model.mirror.tensors().items()]
        destination[key] = replace(stamp, checksums=checksums, layout=model.layout()).to_tensor()
        if not (self._is_adapted or self._is_lasting(stamp.checkpoint)):
            destination[key] = destination[key].as_subclass(UnsavedEntry)
        self._entry = (key, destination[key])

    def _is_lasting(self, checkpoint: Checkpoint | None) -> bool:
        if checkpoint is None:
            return False
        if self._is_left_to_retention(checkpoint):
            return checkpoint == self._kept
        return self._session.saves.outlasts_cluster(checkpoint)

    def _is_left_to_retention(self, checkpoint: Checkpoint) -> bool:
        """Returns true for a job's final checkpoint, and for one that `cluster.open` has read."""
        session = self._session
        if session.is_worker:
            return session.is_closed and checkpoint.uri == session.checkpoints
        return session.saves.location_of(checkpoint.name) is None

    def _take(self, model: Model) -> Stamp:
        model.step.catch_up()
        model.step.prepare_save()
        stamp = self.current(model)
        if self._location is None or not self._session.saves.is_due_for(stamp, self._location):
            return stamp
        model.network.check()
        checkpoint = self._session.save(stamp, self._location)
        if self._location == self._default_location and not self._session.keeps_all:
            self._prune(checkpoint)
        return replace(stamp, checkpoint=checkpoint)

    def _prune(self, latest: Checkpoint) -> None:
        try:
            if _native.prune_checkpoints(latest, _KEPT_MAX):
                self._warn_once(
                    f"{latest.uri} keeps the rows of the latest {_KEPT_MAX} state dicts, so older "
                    "ones can no longer be loaded; to keep all, omit `keep_checkpoints`"
                )
        except CheckpointError as error:
            self._warn_once(
                f"this worker cannot delete the rows of old state dicts ({error}); remove them "
                "with `psctl checkpoint delete`"
            )

    def _keep(self, checkpoint: Checkpoint) -> None:
        if checkpoint == self._kept:
            return
        try:
            _native.keep_checkpoint(checkpoint, _KEPT_SECONDS)
            self._kept = checkpoint
        except CheckpointError as error:
            self._warn_once(
                f"this process cannot protect checkpoint {checkpoint.name} from retention, so a "
                f"state dict that names it cannot be saved: {error}"
            )

    def _warn_once(self, message: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _log.warning("%s", message)

    def _checkpoint_for(
        self, model: Model, stamps: list[Stamp], dense: Mapping[str, Tensor]
    ) -> Checkpoint | None:
        """Returns what the job must restore to match a state dict, or `None` if it matches.

        Raises:
            UsageError: The job cannot have that state.
        """
        session = self._session
        stamp = stamps[0]
        if any(other != stamp for other in stamps):
            raise UsageError(f"the model's tables were loaded from different states. {_WARM_START}")
        if stamp.version is None:
            raise UsageError(
                "the state dict has no rows, because its model was not attached to an open job; "
                "call state_dict() after job.optimizer(), and not on a copy of the model"
            )
        dense, layout = _migration.as_stamped(stamp, model.module, dense, model.layout())
        _check_layout(model, layout, stamp.layout)
        for path, tensor in dense.items():
            if checksum(path, tensor) not in stamp.checksums:
                raise UsageError(
                    f"{path} does not have the value that belongs to the state dict's rows. A "
                    "state dict shares its tensors with the model, so keep "
                    f"copy.deepcopy(model.state_dict()), and load all of it. {_WARM_START}"
                )
        if stamp.checkpoint is None:
            stamp = session.saves.with_checkpoint(stamp)
        current = self.current(model)
        if stamp.is_same_state(current):
            return None
        origin = f"the state dict's rows are those of job {stamp.job!r} at step {stamp.step}"
        if stamp.checkpoint is None:
            cause = "has changed since" if stamp.life == current.life else "is another model"
            raise UsageError(
                f"{origin}, but job {session.name!r} {cause}, and no checkpoint has them. Next "
                "time, pass checkpoints= to cluster.job(), so that state_dict() saves the rows, or "
                "call job.save(location) before it"
            )
        uri = self._moved.get(stamp.checkpoint.uri.rpartition("/")[2], stamp.checkpoint.uri)
        if not session.is_worker:
            raise UsageError(
                f"{origin}, and a job from cluster.open() cannot change. Use cluster.open("
                f"{stamp.job!r}, checkpoint={f'{uri}/{stamp.checkpoint.name}'!r})"
            )
        return stamp.checkpoint._replace(uri=uri)

    def load(self, model: Model, stamps: list[Stamp], dense: Mapping[str, Tensor]) -> None:
        """Gives the job the state of a state dict. Raises as `_checkpoint_for` does."""
        if checkpoint := self._checkpoint_for(model, stamps, dense):
            self._restore(model, checkpoint)
        if passes := stamps[0].passes:
            self._session.set_passes(passes)

    def _restore(self, model: Model, checkpoint: Checkpoint) -> None:
        try:
            self._restore_job(checkpoint, model.step.is_live)
        except ClusterError as error:
            if type(error) not in (ClusterError, NotFoundError):
                raise
            raise UsageError(
                f"the state dict's rows were saved in {checkpoint.uri}, but cannot be restored "
                f"({error}); keep that location together with the state dict"
            ) from None
