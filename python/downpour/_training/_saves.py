"""Decides whether this process must save a job. This module does no I/O."""

from collections.abc import Callable
from dataclasses import replace

from downpour.nn._stamp import Checkpoint, Stamp


class Saves:
    """What this process has changed in a job, and which checkpoints it has taken.

    Args:
        location: The job's own checkpoint location, if it has one.
    """

    def __init__(self, location: str | None) -> None:
        self._location = location
        #: Whether this process has made changes that the job's location lacks.
        self._has_changes = False
        #: Whether another worker has finished the data since this one's last update.
        self._is_left_to_others = False
        #: Whether this process is a rank of a process group, whose rank 0 saves for all.
        self.is_left_to_leader = False
        #: Whether a loop has come to its end, and no step has followed.
        self.has_finished_loop = False
        #: The checkpoints that the program has restored, and thus has a location for.
        self._restored: set[str] = set()
        self._by_version: dict[int | None, Checkpoint] = {}
        self._locations: dict[str, str] = {}

    @property
    def has_any(self) -> bool:
        """Whether the job has a location, or this process has saved it elsewhere."""
        return bool(self._location or self._locations)

    def note_update(self) -> None:
        """Notes a push, or a write of rows."""
        self._has_changes = True
        self._is_left_to_others = False

    def note_assignment(self) -> None:
        """Notes a write of initial rows or of a buffer, which all workers make alike."""
        self._has_changes = True

    def note_skipped_batches(self) -> None:
        """Notes that the last batches count as done, which earlier checkpoints do not know."""
        self._has_changes = True

    def note_end_of_data(self, is_finisher: bool) -> None:
        """Makes the worker that has finished a loader's data save the updates of all."""
        if is_finisher:
            self.note_update()
        else:
            self._is_left_to_others = True

    def note_checkpoint(self, stamp: Stamp, checkpoint: Checkpoint) -> None:
        self._locations[checkpoint.name] = checkpoint.uri
        if stamp.version is not None:
            self._by_version[stamp.version] = checkpoint
        if checkpoint.uri == self._location:
            self._has_changes = False

    def note_restore(self, checkpoint: Checkpoint, is_temporary: bool) -> None:
        self._has_changes = False
        if not is_temporary:
            self._restored.add(checkpoint.name)

    def outlasts_cluster(self, checkpoint: Checkpoint) -> bool:
        """Returns false for one that may be in a temporary place, as that of a best model is."""
        is_known = checkpoint.name in self._locations or checkpoint.name in self._restored
        return is_known or checkpoint.uri == self._location

    def is_due_at_close(self, other_workers: Callable[[], list[str]]) -> bool:
        if self.is_left_to_leader:
            return False
        return self._has_changes and not (self._is_left_to_others and other_workers())

    def is_due_for(self, stamp: Stamp, location: str) -> bool:
        """Returns whether `location` lacks the state that a state dict is about to name."""
        checkpoint = self.with_checkpoint(stamp).checkpoint
        return checkpoint is None or checkpoint.uri != location

    def with_checkpoint(self, stamp: Stamp) -> Stamp:
        """Names the last checkpoint that this process has taken of a state, if there is one."""
        return replace(stamp, checkpoint=self._by_version.get(stamp.version, stamp.checkpoint))

    def location_of(self, name: str) -> str | None:
        return self._locations.get(name, self._location)
