"""What a step pushes, and the thread that does so while the device computes the next one."""

from collections.abc import Callable, Sequence
from functools import partial
from operator import attrgetter
from typing import NamedTuple

from downpour import _native
from downpour._base._background import Background
from downpour._base._device import Download, Floats
from downpour.data._keys import Keys
from downpour.nn._rows import Tables

_PUSHING = Background("downpour-push")


class RowUpdate(NamedTuple):
    """The gradient of tables of one dimension. The engine sends these arrays without a copy."""

    tables: Sequence[str]
    #: The number of keys of each table.
    counts: Sequence[int]
    keys: Keys
    gradient: Floats

    @staticmethod
    def copied(table: str, keys: Keys, gradient: Floats) -> "RowUpdate":
        return RowUpdate([table], [len(keys)], keys.copy(), gradient.copy())


def read_rows(tables: Tables, transfer: Download) -> Callable[[], list[RowUpdate]]:
    """Returns a function that has the tables' gradients once `transfer` has been received."""
    # The engine sends a gradient while the program goes on, and perhaps changes it.
    found = tables.gradients(copies_held=True)
    rows = list(map(attrgetter("rows"), found))
    arrays = transfer.add(dict(enumerate(map(attrgetter("gradient"), found))))
    return lambda: [
        RowUpdate(own.names, own.counts, own.keys, arrays[at]) for at, own in enumerate(rows)
    ]


class Gradients(NamedTuple):
    """What a step pushes, on the host."""

    rows: Sequence[RowUpdate]
    #: The gradients and changes of dense variables, each with its index.
    dense: Sequence[tuple[int, Floats]]
    loss: float | None


class LatePush:
    """A step whose gradients are on their way from the device to the engine.

    The push needs nothing further from the program's thread, and the engine counts it as in flight.
    So a save, an evaluation, a barrier or a wait for data sees it as it sees any other push.

    Args:
        transfer: The download, which has been started.
        gradients: Runs on the other thread once `transfer` has been received. It must not use the
            model, whose tensors belong to the next step by then.

    Attributes:
        callbacks: They run in `wait`, on the program's thread.
    """

    def __init__(
        self, native: _native.DeferredPush, transfer: Download, gradients: Callable[[], Gradients]
    ) -> None:
        self._transfer = transfer
        self.callbacks: list[Callable[[], None]] = []
        self._call = _PUSHING.submit(partial(_push, native, transfer, gradients))

    def wait(self) -> BaseException | None:
        """Waits until the engine has the gradients. Returns the error if it has refused them."""
        self._transfer.wait()
        error = self._call.wait()
        while self.callbacks and error is None:
            self.callbacks.pop(0)()
        return error


def _push(
    native: _native.DeferredPush, transfer: Download, gradients: Callable[[], Gradients]
) -> None:
    try:
        transfer.collect()
        native.push(*gradients())
    finally:
        native.cancel()
