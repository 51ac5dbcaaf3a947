"""Makes a state dict stand for the whole model, although the rows stay on the servers.

`state_dict()` adds a `Stamp` for each embedding module. `load_state_dict()` compares it with the
job's state, and restores its checkpoint if they differ.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from torch import Tensor

from downpour._stamp import Checkpoint, Stamp, checksum
from downpour.errors import ClusterError, NotFoundError, UsageError

if TYPE_CHECKING:
    from downpour._job import Job
    from downpour._model import AttachedModel

_log = logging.getLogger("downpour")

#: The number of checkpoints for state dicts at which a process warns of their size.
_SAVES_QUIET_MAX = 20
_WARM_START = "To start from a part of another model, use cluster.job(warm_start=...)"


def _check_layout(model: "AttachedModel", saved: Mapping[str, str]) -> None:
    """PyTorch does not compare tables, and compares the rest after the job has been restored."""
    own = model.layout()
    for name in {**own, **saved} if model.is_live and model.shares_dense else own:
        if own.get(name) != saved.get(name):
            raise UsageError(
                f"{name} is {own.get(name, 'missing')} in the model, but "
                f"{saved.get(name, 'missing')} in the state dict; build and convert the model "
                f"like the one that was saved. {_WARM_START}"
            )


class StateDicts:
    """Takes and loads the stamps of one job."""

    def __init__(self, job: "Job") -> None:
        self._job = job
        # This is a location of its own, so that `keep_checkpoints` does not apply to it.
        self.default_location = job.checkpoints and f"{job.checkpoints.rstrip('/')}/state-dicts"
        self._location = self.default_location
        #: New locations by their last component, for a trainer's checkpoint that may have moved.
        self.moved: dict[str, str] = {}
        #: The last checkpoint that this process has taken of each version.
        self._saved: dict[int | None, Checkpoint] = {}
        #: The location of each checkpoint that this process has taken, by its name.
        self.locations: dict[str, str] = {}
        #: The state in which the job was closed.
        self.final = Stamp(job.name)
        #: The key and the value of the last entry that was made.
        self._entry: tuple[str, Tensor] | None = None
        self._saves = 0

    @contextmanager
    def saving_to(self, location: str | None) -> Iterator[None]:
        """Makes the state dicts of this block save the job in `location`, or not at all."""
        previous = self._location
        self._location = location
        try:
            yield
        finally:
            self._location = previous

    def current_if_known(self) -> Stamp:
        """Returns the state of the job. A save or an exit must not fail for a stopped server."""
        try:
            return self.current(self._job._model)
        except ClusterError:
            return Stamp(self._job.name)

    def current(self, model: "AttachedModel | None") -> Stamp:
        """Returns the state of the job, which is unknown if it has none of the model's tables."""
        job = self._job
        tables = set(job._native.variables()) & set(model.tables) if model else ()
        if not tables:
            return Stamp(job.name)
        stamp = Stamp.from_json(job._native.model_version(min(tables)))
        return self._with_checkpoint(replace(stamp, job=job.name, passes=job._passes()))

    def _with_checkpoint(self, stamp: Stamp) -> Stamp:
        return replace(stamp, checkpoint=self._saved.get(stamp.version, stamp.checkpoint))

    def save(self, stamp: Stamp, location: str) -> Checkpoint:
        """Takes a checkpoint of the current state, which is `stamp`."""
        native = self._job._native
        checkpoint = Checkpoint(location, native.name(), native.save(location))
        self.locations[checkpoint.name] = location
        if stamp.version is not None:
            self._saved[stamp.version] = checkpoint
        return checkpoint

    def add_entry(self, model: "AttachedModel", destination: dict[str, Any], key: str) -> None:
        # All modules of one state dict must name the same state, while other workers train on.
        if self._entry is not None and destination.get(self._entry[0]) is self._entry[1]:
            destination[key] = self._entry[1].clone()
            return
        stamp = Stamp(self._job.name)
        if model.is_live:
            stamp = self._take(model)
        elif self._job._model is model:
            stamp = self._with_checkpoint(self.final)
        checksums = [checksum(path, tensor) for path, tensor in model.dense_tensors().items()]
        destination[key] = replace(stamp, checksums=checksums, layout=model.layout()).to_tensor()
        self._entry = (key, destination[key])

    def _take(self, model: "AttachedModel") -> Stamp:
        model.catch_up(model.embeddings[0])
        self._job._store_buffers()
        stamp = self.current(model)
        if self._location is None or (stamp.checkpoint and stamp.checkpoint.uri == self._location):
            return stamp
        if self._location == self.default_location:
            self._saves += 1
            if self._saves == _SAVES_QUIET_MAX:
                _log.warning(
                    "state_dict() has saved %d checkpoints in %s, which keep_checkpoints does not "
                    "limit; call it less often, or remove old ones with `psctl checkpoint delete`",
                    self._saves,
                    self._location,
                )
        return replace(stamp, checkpoint=self.save(stamp, self._location))

    def _checkpoint_for(
        self, model: "AttachedModel", stamps: list[Stamp], dense: Mapping[str, Tensor]
    ) -> Checkpoint | None:
        """Returns what the job must restore to match a state dict, or `None` if it matches.

        Raises:
            UsageError: The job cannot have that state.
        """
        job = self._job
        stamp = stamps[0]
        if any(other != stamp for other in stamps):
            raise UsageError(f"the model's tables were loaded from different states. {_WARM_START}")
        if stamp.version is None:
            raise UsageError(
                "the state dict has no rows, because its model was not attached to an open job; "
                "call state_dict() after job.optimizer(), and not on a copy of the model"
            )
        _check_layout(model, stamp.layout)
        for path, tensor in dense.items():
            if checksum(path, tensor) not in stamp.checksums:
                raise UsageError(
                    f"{path} does not have the value that belongs to the state dict's rows. A "
                    "state dict shares its tensors with the model, so keep "
                    f"copy.deepcopy(model.state_dict()), and load all of it. {_WARM_START}"
                )
        stamp = replace(stamp, checkpoint=stamp.checkpoint or self._saved.get(stamp.version))
        current = self.current(model)
        if stamp.is_same_state(current):
            return None
        origin = f"the state dict's rows are those of job {stamp.job!r} at step {stamp.step}"
        if stamp.checkpoint is None:
            cause = "has changed since" if stamp.life == current.life else "is another model"
            raise UsageError(
                f"{origin}, but job {job.name!r} {cause}, and no checkpoint has them. Next time, "
                "pass checkpoints= to cluster.job(), so that state_dict() saves the rows, or call "
                "job.save(location) before it"
            )
        uri = self.moved.get(stamp.checkpoint.uri.rpartition("/")[2], stamp.checkpoint.uri)
        if not job._is_worker:
            raise UsageError(
                f"{origin}, and a job from cluster.open() cannot change. Use cluster.open("
                f"{stamp.job!r}, checkpoint={f'{uri}/{stamp.checkpoint.name}'!r})"
            )
        return stamp.checkpoint._replace(uri=uri)

    def load(
        self, model: "AttachedModel", stamps: list[Stamp], dense: Mapping[str, Tensor]
    ) -> None:
        """Gives the job the state of a state dict. Raises as `_checkpoint_for` does."""
        if checkpoint := self._checkpoint_for(model, stamps, dense):
            self._restore(model, checkpoint)
        if passes := stamps[0].passes:
            self._job._set_passes(passes)

    def _restore(self, model: "AttachedModel", checkpoint: Checkpoint) -> None:
        try:
            self._job._restore(checkpoint, keeps_model=model.is_live)
        except ClusterError as error:
            if type(error) not in (ClusterError, NotFoundError):
                raise
            raise UsageError(
                f"the state dict's rows were saved in {checkpoint.uri}, but cannot be restored "
                f"({error}); keep that location together with the state dict"
            ) from None
