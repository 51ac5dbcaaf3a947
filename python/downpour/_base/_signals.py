"""How a program ends: the hooks for SIGTERM and evictions, which last as long as a connection."""

import _thread
import os
import signal
import sys
import threading
import time
import weakref
from enum import Enum, auto
from types import FrameType, TracebackType

from downpour.errors import EVICTED_STATUS, EvictedError

TERMINATED_STATUS = 128 + signal.SIGTERM
#: The time that a callback gets to return before a SIGTERM that it has lost is sent again.
_RESEND_DELAY_S = 0.01
#: The longest time for which SIGTERM is deferred. Launchers kill a worker after 15 seconds.
_DEFERRAL_MAX_S = 10.0


def is_failure(error: BaseException | None) -> bool:
    return error is not None and not (isinstance(error, SystemExit) and not error.code)


def is_stop(error: BaseException) -> bool:
    """Returns whether an exception stands for SIGTERM or Ctrl-C."""
    return _is_termination(error) or isinstance(error, KeyboardInterrupt)


def _is_termination(error: BaseException | None) -> bool:
    return isinstance(error, SystemExit) and error.code == TERMINATED_STATUS


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


class _Sigterm(Enum):
    NOT_RECEIVED = auto()
    #: The handler has left it to the end of a process group's step.
    DEFERRED = auto()
    #: The handler has raised `SystemExit`.
    RAISED = auto()
    #: Python has ignored that exception, so a thread is about to send the signal again.
    LOST = auto()


class _Hooks:
    """The hooks of one process, from its first `connect` until it has no open connection."""

    def __init__(self) -> None:
        self.connections = 0
        self.sigterm = _Sigterm.NOT_RECEIVED
        self.defers = False
        self._process = os.getpid()
        self._previous_excepthook = sys.excepthook
        self._previous_unraisablehook = sys.unraisablehook
        sys.excepthook = self._on_uncaught
        sys.unraisablehook = self._on_unraisable

    @property
    def is_active(self) -> bool:
        return self.connections > 0 and self._process == os.getpid()

    def remove(self, error: BaseException | None) -> None:
        """Restores each hook that the program has not replaced since."""
        # No other thread may change a handler. One that stays acts as the default does.
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) is _on_sigterm:
            signal.signal(signal.SIGTERM, signal.SIG_DFL)
        if sys.unraisablehook == self._on_unraisable:
            sys.unraisablehook = self._previous_unraisablehook
        if isinstance(error, EvictedError):
            # The eviction that has closed the connection may still end the program.
            weakref.finalize(error, self.remove_excepthook)
        else:
            self.remove_excepthook()

    def remove_excepthook(self) -> None:
        if sys.excepthook == self._on_uncaught:
            sys.excepthook = self._previous_excepthook

    def _on_uncaught(
        self, kind: type[BaseException], error: BaseException, traceback: TracebackType | None
    ) -> None:
        """Gives an eviction the exit status that launchers expect."""
        self._previous_excepthook(kind, error, traceback)
        if isinstance(error, EvictedError) and not (hasattr(sys, "ps1") or sys.flags.inspect):
            sys.exit(EVICTED_STATUS)

    def _on_unraisable(self, unraisable: "sys.UnraisableHookArgs") -> None:
        """Python ignores an exception in a weakref callback, a finalizer or a fork handler."""
        is_raised_here = self.sigterm is _Sigterm.RAISED and _is_main_thread()
        if is_raised_here and _is_termination(unraisable.exc_value):
            self._resend()
        else:
            self._previous_unraisablehook(unraisable)

    def terminate(self, frame: FrameType | None) -> None:
        if self.defers:
            if self.sigterm is _Sigterm.NOT_RECEIVED:
                self.sigterm = _Sigterm.DEFERRED
                _thread.start_new_thread(self._limit_deferral, (threading.get_ident(),))
            return
        while frame is not None:
            if frame.f_code is self._on_unraisable.__code__:
                # No hook would learn of an exception that is ignored here.
                self._resend()
                return
            frame = frame.f_back
        self.sigterm = _Sigterm.RAISED
        raise SystemExit(TERMINATED_STATUS)

    def _limit_deferral(self, thread: int) -> None:
        time.sleep(_DEFERRAL_MAX_S)
        if self.sigterm is _Sigterm.DEFERRED:
            self.defers = False
            signal.pthread_kill(thread, signal.SIGTERM)

    def _resend(self) -> None:
        def send(thread: int) -> None:
            time.sleep(_RESEND_DELAY_S)
            signal.pthread_kill(thread, signal.SIGTERM)

        self.sigterm = _Sigterm.LOST
        # The interrupted code may hold a lock that `threading.Thread` needs.
        _thread.start_new_thread(send, (threading.get_ident(),))


_hooks: _Hooks | None = None
_lock = threading.RLock()


def _on_sigterm(number: int, frame: FrameType | None) -> None:
    """Turns the first SIGTERM into `SystemExit`, and ignores the further ones of a scheduler."""
    if _hooks is not None and _hooks.is_active:
        if _hooks.sigterm is not _Sigterm.RAISED:
            _hooks.terminate(frame)
    else:
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)


def add_connection() -> None:
    global _hooks
    with _lock:
        if _hooks is None or not _hooks.is_active:
            if _hooks is not None:
                # A fork or an eviction may have left them.
                _hooks.remove(None)
            _hooks = _Hooks()
        _hooks.connections += 1
        if _is_main_thread() and signal.getsignal(signal.SIGTERM) == signal.SIG_DFL:
            signal.signal(signal.SIGTERM, _on_sigterm)


def remove_connection() -> None:
    """Undoes `add_connection`. Call it while the exception that closes one is being handled."""
    with _lock:
        assert _hooks is not None
        _hooks.connections -= 1
        if not _hooks.connections:
            _hooks.remove(sys.exc_info()[1])


def is_terminated() -> bool:
    """Returns whether SIGTERM has arrived. Raises its `SystemExit` if that is still due."""
    if _hooks is None or not _hooks.is_active:
        return False
    if _hooks.sigterm in (_Sigterm.NOT_RECEIVED, _Sigterm.DEFERRED):
        return False
    if _hooks.sigterm is _Sigterm.LOST:
        # The signal ends this wait. It must not arrive later, while the worker leaves its job.
        time.sleep(1)
    return True


def exit_if_terminated() -> None:
    """Stops a program that has caught the `SystemExit`, or a thread that did not get it."""
    if _hooks is not None and _hooks.sigterm is not _Sigterm.NOT_RECEIVED and is_terminated():
        raise SystemExit(TERMINATED_STATUS)


def start_deferring() -> None:
    """Makes SIGTERM wait for `stop_deferring`, for a few seconds at most."""
    if _hooks is not None:
        _hooks.defers = True


def is_deferred() -> bool:
    """Returns whether a SIGTERM is waiting."""
    return _hooks is not None and _hooks.sigterm is _Sigterm.DEFERRED


def stop_deferring() -> None:
    """Raises the `SystemExit` of a SIGTERM that is waiting."""
    if _hooks is not None:
        _hooks.defers = False
    if is_deferred():
        accept_stop()
        raise SystemExit(TERMINATED_STATUS)


def accept_stop() -> None:
    """Notes that this process is about to exit as if after SIGTERM, which then does nothing."""
    if _hooks is not None:
        _hooks.sigterm = _Sigterm.RAISED
