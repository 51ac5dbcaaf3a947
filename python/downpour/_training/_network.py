"""Decides when a worker compares its model with the network that the job has stored.

docs/reference/scoring.md#the-stored-network has the rules, and docs/internals/protocol.md 8.19 says
how a checkpoint asks for a check.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from downpour._training._session import Session
from downpour._training._step import Step

_log = logging.getLogger("downpour")

#: A worker that cannot convert the network leaves a request to the others for this long.
_DEFERENCE_S = 0.5


class NetworkChecks:
    """One model's part in keeping the stored network equal to it.

    Args:
        verify: Compares the two, and replaces or withdraws a network that differs.
        is_sharded: Whether the model can run alone only at the moments that its group chooses.

    Attributes:
        stored_name: The name of the last network that this model has stored.
        may_convert: Whether this model knows how the job's network was exported.
    """

    def __init__(
        self, session: Session, step: Step, verify: Callable[[], None], is_sharded: bool
    ) -> None:
        self._session = session
        self._step = step
        self._verify = verify
        self._is_sharded = is_sharded
        self.stored_name: str | None = None
        self.may_convert = False
        #: The number of steps before the last check.
        self._checked_steps: int | None = None
        #: Whether the job has been told of the steps since then.
        self._is_announced = False
        self._requested_at: float | None = None
        self._is_suspended = False
        self._warnings: set[str] = set()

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

    def is_due(self) -> bool:
        """Returns whether the model has never been checked, or a checkpoint waits for that."""
        if not self._is_active:
            return False
        if self._checked_steps is None:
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
        native.begin_network_check()
        self._is_announced = False
        with self.suspended():
            yield
        self._checked_steps = self._step.pushes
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
