"""Decides when a worker compares its model with the network that the job has stored.

docs/reference/scoring.md#the-stored-network has the rules, and docs/internals/protocol.md 8.19 says
how a checkpoint asks for a check.
"""

import logging
import statistics
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from downpour._training._session import Session
from downpour._training.step._step import Step
from downpour.errors import DownpourError

_log = logging.getLogger("downpour")

#: A worker that cannot convert the network leaves a request to the others for this long.
_DEFERENCE_S = 0.5
#: How often a thread looks for a request that the model's own thread is too busy to see.
_WATCH_INTERVAL_S = 0.25
#: That thread claims a request at this look, which is within the 2 s that a checkpoint waits.
_LOOKS_BEFORE_CLAIM = 4
#: By this look, the checkpoint has stopped waiting for a claim.
_LOOKS_UNTIL_MISSED = 10
#: A step that has just ended has this long to answer a claimed request.
_STEP_END_S = 1.0
#: How often that thread compares the model's attributes, so that a change outlasts a kill.
_COMPARISON_INTERVAL_S = 2.0


class NetworkChecks:
    """One model's part in keeping the stored network equal to it.

    Args:
        verify: Compares the two, and replaces or withdraws a network that differs.
        attributes: Returns the model's Python values. Any thread may call it.
        is_sharded: Whether the model can run alone only at the moments that its group chooses.

    Attributes:
        stored_name: The name of the last network that this model has stored.
        may_convert: Whether this model knows how the job's network was exported.
    """

    def __init__(
        self,
        session: Session,
        step: Step,
        verify: Callable[[], None],
        attributes: Callable[[], object],
        is_sharded: bool,
    ) -> None:
        self._session = session
        self._step = step
        self._verify = verify
        self._attributes = attributes
        self._is_sharded = is_sharded
        self.stored_name: str | None = None
        self.may_convert = False
        #: The number of steps before the last check.
        self._checked_steps: int | None = None
        self._checked_attributes: object = None
        #: Whether the job has been told that the attributes have changed since then.
        self._has_changed = False
        self._compared_at = 0.0
        #: Whether the job has been told of the steps since then.
        self._is_announced = False
        self._requested_at: float | None = None
        self._is_suspended = False
        self._warnings: set[str] = set()
        #: Keeps the watcher from changing the job's state during a check.
        self._lock = threading.RLock()
        self._watcher: threading.Thread | None = None
        #: Whether the watcher has made a checkpoint wait for this worker's next step.
        self._is_claimed = False
        self._looks_at_request = 0
        self._stepped_at: float | None = None
        #: The seconds between the latest steps.
        self._intervals: deque[float] = deque(maxlen=5)
        #: The time after which this worker counts as idle, unless a step is in progress.
        self._busy_until = 0.0

    @property
    def _is_active(self) -> bool:
        # A model that has not trained may still have the initial values of its attributes.
        is_responsible = self._step.has_pushed and not self._session.saves.is_left_to_leader
        if not is_responsible or self._is_suspended or not self._step.is_live:
            return False
        # This process may hear of its own export only later.
        return self.stored_name is not None or self._session.native.network_check() != "unneeded"

    def after_step(self) -> None:
        """Makes a check that is due, or else tells the job that its next checkpoint needs one."""
        if not self._is_active:
            return
        native = self._session.native
        if not self._is_sharded and self.is_due():
            self.check()
        elif not self._is_announced or native.network_check() == "current":
            native.outdate_network_check()
            self._is_announced = True
        self._expect_next_step()

    def _expect_next_step(self) -> None:
        now = time.monotonic()
        if self._stepped_at is not None:
            self._intervals.append(now - self._stepped_at)
            self._busy_until = now + 2 * statistics.median_low(self._intervals)
        self._stepped_at = now
        if self._watcher is None or not self._watcher.is_alive():
            self._watcher = threading.Thread(
                target=_watch, args=[weakref.ref(self)], name="downpour-network", daemon=True
            )
            self._watcher.start()

    def claim_if_busy(self) -> bool:
        """Makes a checkpoint wait for a step that takes long. Returns false once none can follow.

        Another thread calls this, so it must not use the model.
        """
        with self._lock, suppress(DownpourError):
            if not self._step.is_live:
                return False
            native = self._session.native
            now = time.monotonic()
            is_requested = native.network_check() == "requested"
            self._looks_at_request = self._looks_at_request + 1 if is_requested else 0
            is_busy = self._step.is_in_progress or now < self._busy_until
            if self._is_claimed and self._step.is_in_progress:
                self._busy_until = max(self._busy_until, now + _STEP_END_S)
            is_checked = self._checked_steps == self._step.pushes
            if not is_checked:
                self._report_change(now)
            if not is_busy or is_checked:
                is_missed = self._is_claimed or self._looks_at_request >= _LOOKS_UNTIL_MISSED
                if is_missed and not is_checked:
                    self._warn_of_missed_check("paused between steps")
                if self._is_claimed:
                    native.outdate_network_check()
                    self._is_claimed = False
            elif self._looks_at_request >= _LOOKS_BEFORE_CLAIM:
                if self._is_claimed:
                    self._warn_of_missed_check("was in a long step")
                self._is_claimed = True
                self._looks_at_request = 0
                native.begin_network_check()
        return True

    def have_attributes_changed(self) -> bool:
        """Returns whether the model's Python values differ from those at its last check."""
        checked = self._checked_attributes
        return checked is not None and self._attributes() != checked

    def _report_change(self, now: float) -> None:
        """Keeps a checkpoint that gets no check from being served, if the model has changed."""
        # The check of another worker ends the report, so each request gets a new one.
        is_requested = self._looks_at_request == 1
        is_due = not self._has_changed and now - self._compared_at >= _COMPARISON_INTERVAL_S
        if is_requested or is_due:
            self._compared_at = now
            if self._has_changed or self.have_attributes_changed():
                self._session.native.doubt_network()
                self._has_changed = True

    def _warn_of_missed_check(self, activity: str) -> None:
        if self._has_changed:
            self.warn_once(
                f"job {self._session.name!r} saved a checkpoint while this worker {activity}, and "
                "the model's Python attributes had changed, so it is neither served nor exported; "
                "call job.save before a pause, or keep such numbers in buffers"
            )

    def is_due(self) -> bool:
        """Returns whether the model has never been checked, or a checkpoint waits for that."""
        if not self._is_active:
            return False
        if self._checked_steps is None or self._is_claimed:
            return True
        if self._session.native.network_check() != "requested":
            self._requested_at = None
            return False
        now = time.monotonic()
        self._requested_at = self._requested_at or now
        return self.may_convert or now - self._requested_at > _DEFERENCE_S

    def check_if_due(self) -> None:
        if self.is_due():
            self.check()

    def check_if_trained(self) -> None:
        """Prepares for a time without steps, in which this worker could answer no request."""
        if self._checked_steps != self._step.pushes:
            self.check()

    def check(self) -> None:
        if self._is_active:
            with self.checking():
                self._verify()

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Makes checkpoints wait for a block that compares or stores the network."""
        native = self._session.native
        with self._lock:
            native.begin_network_check()
            self._is_announced = False
            self._is_claimed = False
            with self.suspended():
                yield
            self._checked_steps = self._step.pushes
            self._checked_attributes = self._attributes()
            self._has_changed = False
            self._compared_at = time.monotonic()
            self._requested_at = None
            native.end_network_check()

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Makes no check during a block."""
        was_suspended = self._is_suspended
        self._is_suspended = True
        try:
            yield
        finally:
            self._is_suspended = was_suspended

    def warn_once(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            _log.warning("%s", message)


def _watch(reference: "weakref.ref[NetworkChecks]") -> None:
    while (checks := reference()) is not None and checks.claim_if_busy():
        # This thread must not keep the model alive.
        del checks
        time.sleep(_WATCH_INTERVAL_S)
