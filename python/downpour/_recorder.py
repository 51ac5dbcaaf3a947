"""Records what happens during `Job.fit`, and passes it to the callbacks."""

import logging
import threading
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial

from downpour._base import _check
from downpour._evaluation._history import Record
from downpour._training._metric_events import Event, EventFeed
from downpour._training._session import Session
from downpour.callbacks import Callback, Start

_log = logging.getLogger("downpour")

#: A stream has no end, so beyond this many events of a kind, the record keeps every other one.
_EVENTS_MAX = 4096
_WARNINGS_MAX = 100
_MORE_WARNINGS = f"there were more than {_WARNINGS_MAX} warnings; the log has the others"


def checked(callbacks: Iterable[Callback]) -> list[Callback]:
    if not isinstance(callbacks, Iterable):
        raise TypeError(f"callbacks must be a list, got {type(callbacks).__name__}")
    expected = "an instance of downpour.callbacks.Callback"
    return [_check.instance("each callback", one, Callback, expected) for one in callbacks]


class Recorder:
    """Listens to the events of one call of `Job.fit`."""

    def __init__(self, session: Session, feed: EventFeed, callbacks: list[Callback]) -> None:
        self._session = session
        self._feed = feed
        self._is_chief = session.index == 0
        self._callbacks = callbacks if self._is_chief else []
        self._started: list[Callback] = []
        #: The methods that have failed, each with the identity of its callback.
        self._failed: set[tuple[int, str]] = set()
        self._thread = threading.get_ident()
        #: The last step that the callbacks have got, by the kind of event.
        self._last_steps: dict[str, int] = {}
        self._first_step = 0
        self._seen: Counter[str] = Counter()
        self._strides: dict[str, int] = {}
        #: The samples since the last validation, and the sum of their losses.
        self._samples = 0
        self._loss_sum = 0.0
        self.record = Record(session.name)

    @contextmanager
    def recording(self) -> Iterator[None]:
        began = time.monotonic()
        # These are from earlier loops.
        self._session.native.take_metric_events(False)
        self._feed.listener = self._observe
        self._feed.counts_rows = self._is_chief
        with ExitStack() as ending:
            # A handler would keep `logging` from printing the warnings of an unconfigured program.
            _log.addFilter(self._note_log_record)
            ending.callback(_log.removeFilter, self._note_log_record)
            self._start_callbacks(ending)
            try:
                yield
            except BaseException:
                if self._started and self._session.is_usable:
                    self._feed.counts_rows = False
                    self._session.native.wait_for_last_events()
                    self._feed.deliver()
                raise
            self._feed.counts_rows = False
            if self._is_chief and self.record.events:
                self._session.native.count_rows()
            self._feed.deliver()
        self.record.seconds = time.monotonic() - began
        for message in self._session.native.warnings():
            self._note_warning(message)

    def add_loss(self, samples: int, loss: float) -> None:
        self._samples += samples
        self._loss_sum += samples * loss

    def _start_callbacks(self, ending: ExitStack) -> None:
        if not self._callbacks:
            return
        native = self._session.native
        self._first_step = native.trained_steps()
        start = Start(self._session.name, native.life(), self._first_step)
        for callback in self._callbacks:
            if self._call(callback, "on_start", partial(callback.on_start, start)):
                self._started.append(callback)
                ending.callback(self._call, callback, "on_end", callback.on_end)

    def _observe(self, event: Event) -> None:
        self._keep(event)
        if event.kind in ("train", "tables"):
            # An interval may have only skipped steps, and the best model may be an earlier one.
            if event.step <= self._last_steps.get(event.kind, self._first_step):
                return
            self._last_steps[event.kind] = event.step
        event = replace(event, _on_stop=self._feed.stop)
        for callback in self._started:
            self._call(callback, "on_metrics", partial(callback.on_metrics, event))

    def _keep(self, event: Event) -> None:
        kind = event.kind
        kept = self.record.events.setdefault(kind, [])
        if kind == "validation":
            self.record.losses.append(self._loss_sum / self._samples if self._samples else None)
            self._samples = 0
            self._loss_sum = 0.0
        elif len(kept) == _EVENTS_MAX:
            del kept[1::2]
            self._strides[kind] = 2 * self._strides.get(kind, 1)
        if self._seen[kind] % self._strides.get(kind, 1) == 0:
            kept.append(event)
        self._seen[kind] += 1

    def _call(self, callback: Callback, method: str, call: Callable[[], None]) -> bool:
        """Returns whether a method of a callback has succeeded."""
        try:
            call()
        except Exception as error:
            if (id(callback), method) not in self._failed and self._session.is_usable:
                self._failed.add((id(callback), method))
                place = traceback.extract_tb(error.__traceback__)[-1]
                self._session.native.warn(
                    f"the callback {type(callback).__name__}.{method} has raised {error!r} at "
                    f"{place.filename}:{place.lineno}, so its output may be incomplete, but "
                    "training goes on; fix the callback, or call event.stop() to end the run"
                )
            return False
        return True

    def _note_log_record(self, record: logging.LogRecord) -> bool:
        # Other threads may train other jobs.
        if record.levelno >= logging.WARNING and threading.get_ident() == self._thread:
            self._note_warning(record.getMessage())
        return True

    def _note_warning(self, message: str) -> None:
        warnings = self.record.warnings
        if message not in warnings and len(warnings) <= _WARNINGS_MAX:
            warnings.append(message if len(warnings) < _WARNINGS_MAX else _MORE_WARNINGS)
