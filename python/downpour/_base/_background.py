"""A thread that takes copying and waiting off the main thread."""

import os
import threading
from collections.abc import Callable
from queue import SimpleQueue


class Call:
    """A function that a `Background` thread runs."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()

    def run(self) -> None:
        try:
            self._function()
        except BaseException as error:
            self._error = error
        finally:
            del self._function
            self._running.release()

    def wait(self) -> BaseException | None:
        """Waits for the function's end, and returns what it has raised."""
        with self._running:
            return self._error


class Background:
    """Runs functions in their order, on a thread that starts with the first.

    An executor of the standard library would refuse work once the main thread has ended, although
    other threads may still train.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        self._calls: SimpleQueue[Call] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._starting = threading.Lock()

    def submit(self, function: Callable[[], None]) -> Call:
        with self._starting:
            if self._thread is None:
                thread = threading.Thread(target=self._serve, name=self._name, daemon=True)
                thread.start()
                self._thread = thread
        call = Call(function)
        self._calls.put(call)
        return call

    def _serve(self) -> None:
        while True:
            self._calls.get().run()
