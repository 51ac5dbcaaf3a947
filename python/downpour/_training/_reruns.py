"""Notices code that runs again and would take an earlier run's work for its own."""

import json
import weakref
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from torch import nn

from downpour import _native
from downpour._training._failures import FailureWatch
from downpour.errors import UsageError

#: The options that decide what a loop trains, by their names in a message.
Settings = Mapping[str, object]

_SETTINGS_KEY = "settings"
_SCHEDULER_PREFIX = "scheduler/"


@dataclass
class Training:
    """What one worker of a connection has done with a job, through all of its sessions."""

    has_steps: bool = False
    #: Whether the last loop has failed, so that a new model is there to resume it.
    is_interrupted: bool = False
    #: Watches the last iteration over a training loader, until it ends or is closed.
    open_loader: FailureWatch | None = None
    #: The modules with weights that the worker has given to the job, and whether they trained.
    modules: weakref.WeakKeyDictionary[nn.Module, bool] = field(
        default_factory=weakref.WeakKeyDictionary
    )

    def add(self, model: nn.Module) -> None:
        self.modules.update(self._trained_by_module(model))

    def _trained_by_module(self, model: nn.Module) -> dict[nn.Module, bool]:
        return {
            module: self.modules.get(module, False) or any(own.requires_grad for own in weights)
            for module in model.modules()
            if (weights := list(module.parameters(recurse=False)))
        }

    def is_continued_by_mistake(self, model: nn.Module) -> bool:
        """Returns whether a model looks like the next fold of a cross-validation."""
        trained = self._trained_by_module(model)
        known = [module for module in trained if module in self.modules]
        # Folds may share a frozen part, such as a pretrained encoder.
        is_new = len(known) < len(trained) and not any(trained[module] for module in known)
        # A traceback or a variable may keep the iterator of a loop that has failed.
        has_failed = self.open_loader is not None and self.open_loader.has_new_error()
        return self.has_steps and not (self.is_interrupted or has_failed) and is_new


class _Untrained(NamedTuple):
    """A loop that was done before it began, with other settings than the program has."""

    message: str
    #: Whether it has asked for all epochs that the job has done.
    is_last: bool
    #: Whether it was the program's first loop. One of several may be followed by new work.
    is_first: bool


class LoopRecords:
    """One session's part in the job's records of loaders, which its checkpoints have too.

    Attributes:
        run: Identifies the data and the order of the training loader that is yielding batches.
        stepped_settings: Those of the last optimizer that has taken a step.
    """

    def __init__(self, name: str, index: int) -> None:
        self._name = name
        self._is_chief = index == 0
        self._scheduler_key = f"{_SCHEDULER_PREFIX}{index}"
        self.run: str | None = None
        self.stepped_settings: Settings | None = None
        self._scheduled_run: str | None = None
        self._loops = 0
        self._untrained: _Untrained | None = None
        self._has_reported = False

    def note_first_batch(self, job: _native.Job, settings: Settings | None) -> None:
        """Notes that a loader has work. A stream has no `settings`, because it is never done."""
        self.run, epochs = _current_loop(job)
        self._untrained = None
        if self._is_chief and settings is not None:
            record = {"run": self.run, "epochs": epochs, "settings": settings}
            _native.set_loop_record(job, _SETTINGS_KEY, json.dumps(record, default=str))

    def note_work(self) -> None:
        """Notes that this program's settings have trained the job."""
        self._untrained = None

    def note_done_before(self, job: _native.Job, settings: Settings) -> None:
        """Notes that an earlier program has done all the work of a loader."""
        text = _native.loop_records(job).get(_SETTINGS_KEY) if self._is_chief else None
        self._untrained = None
        if text is None:
            return
        record = json.loads(text)
        run, epochs = _current_loop(job)
        old, new = record["settings"], json.loads(json.dumps(settings, default=str))
        if record["run"] == run and old != new:
            name = next(name for name in {**new, **old} if old.get(name) != new.get(name))
            message = (
                f"job {self._name!r} has already finished this data, so nothing was trained with "
                f"the new settings: {name} was {old.get(name)}, and is {new.get(name)}. To start "
                "over with them, pass fresh=True to cluster.job(); to train further, raise "
                "`epochs` or pass another `seed`; to keep the model, give the loops that are done "
                "their earlier settings"
            )
            self._untrained = _Untrained(message, epochs >= record["epochs"], self._loops == 0)

    def note_end(self, job: _native.Job, is_stream: bool) -> None:
        self._loops += 1
        if is_stream:
            # The next loop gets new records, for which a new schedule is right.
            self._scheduled_run = None
            for key in _native.loop_records(job):
                if key.startswith(_SCHEDULER_PREFIX):
                    _native.set_loop_record(job, key, None)

    def require_trained(self, use: Literal["evaluate", "export", "close"]) -> None:
        """Fails if the program is about to take the old model for one of its new settings.

        The loop itself cannot fail, because the settings may be meant for one that follows it.
        """
        if (untrained := self._untrained) is None:
            return
        is_due = {
            "evaluate": untrained.is_last and untrained.is_first,
            "export": untrained.is_last,
            "close": not self._has_reported,
        }
        if is_due[use]:
            self._has_reported = True
            raise UsageError(untrained.message)

    @property
    def lacks_scheduler(self) -> bool:
        """Whether `note_scheduler` has anything to do."""
        return self.run is not None and self.run != self._scheduled_run

    def note_scheduler(self, job: _native.Job) -> None:
        """Records that this worker's program changes its rates during the current run."""
        if self._first_scheduled_step(job) is None:
            record = json.dumps([self.run, job.trained_steps()])
            _native.set_loop_record(job, self._scheduler_key, record)
        self._scheduled_run = self.run

    def has_scheduled_steps(self, job: _native.Job) -> bool:
        """Returns whether the current run has steps for which this worker had a scheduler."""
        first = None if self.run is None else self._first_scheduled_step(job)
        return first is not None and job.trained_steps() > first

    def _first_scheduled_step(self, job: _native.Job) -> int | None:
        text = _native.loop_records(job).get(self._scheduler_key)
        run, step = json.loads(text) if text else (None, 0)
        return int(step) if run == self.run else None


def _current_loop(job: _native.Job) -> tuple[str, int]:
    """Returns the run of the latest loader, and the total of epochs that it asks for."""
    passes = json.loads(job.passes())
    return f"{passes['plan']}/{passes['visit']}", passes["epochs"]
