"""Programs for test_process.py. Each runs in a fork, so that PyTorch is imported only once."""

import atexit
import gc
import os
import signal
import sys
import threading
import time
import weakref
from contextlib import closing, suppress

from support import Net, batches, train
from torch.optim.optimizer import _global_optimizer_pre_hooks

import downpour
from downpour import connect

ADDRESS = sys.argv[1]
STATUSES = {}


def exits_with(status):
    return lambda program: STATUSES.setdefault(program, status)


def terminate(*_):
    signal.raise_signal(signal.SIGTERM)


def terminate_in_a_callback():
    reference = weakref.ref(set(), terminate)
    assert reference() is None


def process_hooks():
    return signal.getsignal(signal.SIGTERM), sys.excepthook, sys.unraisablehook


def new_job(cluster):
    return cluster.job(f"ending-{os.getpid()}", shards=1)


@exits_with(143)
def sigterm_in_a_weakref_callback():
    with connect(ADDRESS):
        terminate_in_a_callback()
        time.sleep(60)
        os._exit(0)


@exits_with(143)
def sigterm_in_a_callback_on_the_last_line():
    connect(ADDRESS)
    terminate_in_a_callback()


@exits_with(143)
def sigterm_in_an_exit_handler():
    connect(ADDRESS)
    atexit.register(terminate)


@exits_with(143)
def sigterm_while_another_exception_is_ignored():
    sys.unraisablehook = terminate
    with connect(ADDRESS):
        weakref.finalize(set(), int, "no number")
        time.sleep(60)
        os._exit(0)


@exits_with(143)
def caught_sigterm_before_a_step():
    model = Net()
    optimizer = new_job(connect(ADDRESS)).optimizer(model)
    with suppress(BaseException):
        terminate()
    train(model, optimizer, batches(1))


@exits_with(143)
def caught_sigterm_before_closing():
    with connect(ADDRESS), suppress(BaseException):
        terminate()


@exits_with(-signal.SIGTERM)
def sigterm_after_another_thread_has_closed():
    thread = threading.Thread(target=connect(ADDRESS).close)
    thread.start()
    thread.join()
    terminate()


@exits_with(76)
def eviction_that_closes_the_connections():
    with closing(connect(ADDRESS)), connect(ADDRESS):
        raise downpour.EvictedError("on purpose")


@exits_with(0)
def the_programs_own_handler_stays():
    with connect(ADDRESS):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    terminate()


@exits_with(0)
def closing_removes_all_hooks():
    before = process_hooks()
    for error in (None, downpour.EvictedError):
        model = Net(norm=True)
        with suppress(downpour.EvictedError), connect(ADDRESS) as cluster:
            connect(ADDRESS).close()
            assert not set(process_hooks()) & set(before)
            train(model, new_job(cluster).optimizer(model), batches(1))
            if error:
                raise error("on purpose")
        gc.collect()
        assert process_hooks() == before
        assert not _global_optimizer_pre_hooks
        assert not any(parameter._backward_hooks for parameter in model.parameters())
        for module in model.modules():
            assert not any(hooks for name, hooks in vars(module).items() if name.endswith("hooks"))


# Otherwise each child would search all of PyTorch's objects for garbage.
gc.freeze()
for program, expected in STATUSES.items():
    if not (child := os.fork()):
        program()
        break
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == expected, f"{program.__name__} exited with {status}"
