"""Makes the stub as late as a busy GPU is. bench/quality.py uses it too.

The stub computes at once, so a step's push would often come in time for the next step.
"""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from unittest.mock import patch

from downpour._base._device import Download


@contextmanager
def holding_downloads(seconds: float = 120) -> Iterator[Callable[[], None]]:
    """Lets each download end only when the program waits for it, or after this time.

    Yields:
        A function that ends the latest download. Without it, the end of an epoch takes `seconds`.
    """
    start, wait, collect = Download.start, Download.wait, Download.collect
    latest = threading.Event()

    def held_start(transfer):
        nonlocal latest
        transfer.has_ended = latest = threading.Event()
        return start(transfer)

    def held_wait(transfer):
        if hasattr(transfer, "has_ended"):
            transfer.has_ended.set()
        wait(transfer)

    def held_collect(transfer):
        transfer.has_ended.wait(seconds)
        collect(transfer)

    with patch.multiple(Download, start=held_start, wait=held_wait, collect=held_collect):
        try:
            yield lambda: latest.set()
        finally:
            latest.set()
