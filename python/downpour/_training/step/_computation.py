"""Records a model's passes, from which the engine tells whether the program fetches ahead."""

from collections.abc import Sequence
from typing import NamedTuple

from downpour.nn._batch_rows import Request
from downpour.nn._rows import TableRows


class Computation(NamedTuple):
    """What the model has done since the engine was last told."""

    has_forward: bool = False
    #: Whether the program has discarded gradients without a step.
    has_discarded: bool = False
    #: Whether a backward pass has left gradients of rows since then.
    has_gradients: bool = False
    #: The lookups that have got those gradients, if the engine has asked for them.
    lookups: Sequence[Request] = ()


class ComputationLog:
    """Collects the next `Computation`."""

    def __init__(self) -> None:
        self._has_forward = False
        self._has_discarded = False
        self._has_gradients = False
        #: `None` unless the engine has asked for them.
        self._lookups: list[Request] | None = None
        #: A table whose gradient lasts until the next step, unless the program discards it.
        #: `model.zero_grad()` does that without any event.
        self._witness: TableRows | None = None

    def list_lookups(self) -> None:
        self._lookups = []

    def note_forward(self) -> None:
        self._has_forward = True

    def note_backward(self, lookup: Request, table: TableRows) -> None:
        """Notes that `table` is about to get its part of the gradient of a lookup."""
        if self._witness is not None:
            self._notice_discard(self._witness)
        self._witness = table
        self._has_gradients = True
        if self._lookups is not None:
            self._lookups.append(lookup)

    def note_step(self) -> None:
        """Notes that a step of the optimizer is about to use up the gradients."""
        if self._witness is not None:
            self._notice_discard(self._witness)
        self._witness = None

    def take(self) -> Computation:
        if self._witness is not None:
            self._notice_discard(self._witness)
        computation = Computation(
            self._has_forward, self._has_discarded, self._has_gradients, self._lookups or ()
        )
        self._has_forward = False
        self._has_discarded = False
        self._has_gradients = False
        self._lookups = None
        return computation

    def _notice_discard(self, witness: TableRows) -> None:
        if not witness.has_gradient:
            self._witness = None
            self._has_discarded = True
            self._has_gradients = False
            if self._lookups is not None:
                self._lookups.clear()
