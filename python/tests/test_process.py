"""Exits, signals, threads and forks."""

import json
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path

import pytest
from support import SCHEMA, Net, batches, loss_of, processes, psctl, server, train, write_clicks

import downpour

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded")

# Imports PyTorch once, and then forks a program for each way to end that it reads.
PROGRAMS = """
import os, signal, sys
from downpour import connect

signal.signal(signal.SIGINT, signal.default_int_handler)
for ending in map(str.strip, sys.stdin):
    if child := os.fork():
        print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
        continue
    os.setsid()
    cluster = connect()
    job = cluster.job("job", shards=1)
    if ending == "return":
        if not os.fork():
            sys.exit()
        os.wait()
        assert cluster.jobs() == ["job"], "the exit of a forked child has harmed the cluster"
    print(cluster.address, flush=True)
    input()
    if ending == "return":
        break
    if ending == "raise":
        raise RuntimeError("on purpose")
    os.killpg(0, signal.SIGINT) if ending == "SIGINT" else signal.raise_signal(vars(signal)[ending])
    signal.pause()
"""


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def test_a_local_cluster_ends_with_its_program(tmp_path):
    statuses = {"return": 0, "raise": 1, "SIGINT": -2, "SIGTERM": 143, "SIGKILL": -9}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with subprocess.Popen([sys.executable, "-c", PROGRAMS], env=environment, **pipes) as parent:

        def answer(line):
            print(line, file=parent.stdin, flush=True)
            return parent.stdout.readline().strip()

        for ending, status in statuses.items():
            address = answer(ending)
            assert len(processes(address)) == 2
            assert int(answer("")) == status
            if ending == "SIGKILL":
                wait_until(lambda address=address: not processes(address))
            else:
                assert not processes(address) and not list(tmp_path.glob("*downpour*")), ending


def test_a_program_ends_with_the_right_status_and_no_hooks(cluster):
    program = Path(__file__).with_name("endings.py")
    subprocess.run([sys.executable, program, cluster.address], check=True)
    for name in [name for name in cluster.jobs() if name.startswith("ending-")]:
        cluster.delete_job(name)


@contextmanager
def interrupted():
    """Presses Ctrl-C once the body is blocked, and expects it to end with `KeyboardInterrupt`.

    The thread that does so can run only if the body has released the GIL.
    """
    main, done, pressed = threading.get_ident(), threading.Event(), []

    def press():
        previous = None
        while not done.wait(0.25):
            frame = sys._current_frames()[main]
            if previous == (previous := (frame, frame.f_lasti)):
                pressed.append(time.monotonic())
                return os.kill(os.getpid(), signal.SIGINT)

    handler = signal.signal(signal.SIGINT, signal.default_int_handler)
    thread = threading.Thread(target=press)
    thread.start()
    try:
        with pytest.raises(KeyboardInterrupt):
            yield
        # This is far below every timeout that could end the wait instead.
        assert time.monotonic() - pressed[0] < 15
    finally:
        done.set()
        thread.join()
        signal.signal(signal.SIGINT, handler)


def test_ctrl_c_interrupts_connecting():
    with socket.create_server(("127.0.0.1", 0)) as silent, interrupted():
        downpour.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=300)


@pytest.mark.parametrize("source", ["own batches", "loader"])
def test_ctrl_c_interrupts_a_paused_job_which_can_then_continue(cluster, job, source, tmp_path):
    model, path = Net(), write_clicks(tmp_path / "clicks.parquet")
    optimizer = job.optimizer(model)
    psctl(cluster, "job", "pause", job.name, "--yes")
    with interrupted():
        endless = job.loader(path, SCHEMA, epochs=10**6) if source == "loader" else batches(10**9)
        train(model, optimizer, endless)
    psctl(cluster, "job", "resume", job.name, "--yes")
    train(model, optimizer)


def test_ctrl_c_interrupts_a_synchronous_round(cluster, job):
    job.consistency = "sync"
    job.optimizer(slow := Net())
    loss_of(slow, next(batches(1)))
    other, model = cluster.job(job.name, worker=1), Net()
    optimizer = other.optimizer(model)
    with interrupted(), other:
        train(model, optimizer)
    assert other.closed


def test_ctrl_c_interrupts_a_wait_for_a_stopped_server(cluster, job):
    model, (pid, _) = Net(), server(cluster)
    optimizer = job.optimizer(model)
    os.kill(pid, signal.SIGSTOP)
    try:
        with interrupted():
            train(model, optimizer)
    finally:
        os.kill(pid, signal.SIGCONT)
    train(model, optimizer)


def test_use_after_fork_is_an_error_and_a_new_connection_works(cluster, job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    loader = iter(job.loader(write_clicks(tmp_path / "clicks.parquet"), SCHEMA, 200))
    batch, table = next(loader), job.table("t")

    def child():
        for call in (
            lambda: model(batch),
            lambda: table.read([1]),
            lambda: next(loader),
            lambda: job.save(tmp_path),
            lambda: cluster.job("new"),
            optimizer.step,
            cluster.jobs,
        ):
            with pytest.raises(downpour.ForkError, match="fork"):
                call()
        job.close()
        cluster.close()
        with downpour.connect(cluster.address) as own:
            own.job(job.name, worker=1).table("t").write([99], [[1, 2, 3, 4]])

    process = multiprocessing.get_context("fork").Process(target=child, daemon=True)
    process.start()
    process.join(60)
    process.kill()
    assert process.exitcode == 0
    train(model, optimizer, [batch])
    train(model, optimizer, loader)
    assert table.read(99).tolist() == [1, 2, 3, 4]


def test_the_stubs_list_what_the_native_module_has():
    source = Path(downpour.__file__).with_name("_native.pyi").read_text()
    stubs = {}
    exec("from __future__ import annotations\n" + source, stubs)

    def public(owner):
        return {name for name in vars(owner) if not name.startswith("_")}

    for name in public(downpour._native):
        real = getattr(downpour._native, name)
        assert name in stubs or name in stubs["__annotations__"]
        assert not isinstance(real, type) or public(real) == public(stubs[name])


@pytest.mark.parametrize(
    "workload", ["sparse --rows 100 --steps 2 --ids-per-step 10 --repeats 1", "dense --mb 1"]
)
def test_psctl_of_the_package_runs_benchmarks(cluster: downpour.Cluster, workload: str) -> None:
    report = json.loads(psctl(cluster, "bench", *workload.split(), "--shards=2", "-o", "json"))
    assert report["check_err"] < 1e-4
