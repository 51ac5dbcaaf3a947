#!/usr/bin/env python3
"""Measures the CPU time that a step on a GPU takes, in each thread of the worker and the cluster.

    cargo xtask bench device -o json
    python bench/device.py --data DIR --case graph --steps 24    # one run, for a profiler

`job.fit` trains DLRM on the data of feed.py: 26 tables of 32 floats, in batches of 4,096. The case
`eager` has no CUDA graph, and `graph` has one. By default the device is the stub of the tests
(docs/internals/cuda-stub.md). Its kernels do nothing, and its matrix products take 5 ms per step.

main_ms             The main thread's CPU time per step, with 4 microseconds for each launch.
busy_share_max      The share of the time in which the device works, if the other threads keep up.
worker_thread_ms    The CPU time per step of the busiest of the worker's other threads.
cluster_thread_ms   The same for the servers and the coordinator.
worker_ms           The CPU time per step of all the worker's threads, including the main one.
cluster_ms, all_ms  The same for the cluster, and the sum of both.
cores_per_gpu       The cores that keep the device 90% busy, if the work is spread evenly.

With `--device cuda`, a real GPU runs the kernels. The report then has `samples_s`, and the
`busy_share` from nvidia-smi. There, `main_ms` includes the time in which CUDA polls during a wait.

The case `models` counts what a step of each ready model asks of the stub, at a pipeline depth of 2.
`Activity` in python/tests/stub_cuda.py describes the counts. `launches` is a median, `hazards` and
`races` are sums, and the others are maxima.

Times are medians of the rounds. Requires Linux, the `downpour` package and pyarrow.

Targets: a `main_ms` of 2.3 without a graph and 0.8 with one, a `busy_share_max` of 90% with a
graph, 4.0 ms for any other thread, and an `all_ms` of 31. They were set for an AMD EPYC that is
slower than Zen 5.
"""

import importlib
import os
import shutil
import statistics
import subprocess
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

import common
import numpy as np

TESTS = Path(__file__).resolve().parents[1] / "python/tests"
BATCH_SIZE = 4096
FILES = 4
#: The further options of `job.fit` in each timed case.
FIT_OPTIONS = {"eager": {}, "graph": {"compile": "cudagraphs"}}
#: A graph is captured within this many steps.
WARM_UP_STEPS_MIN = 6
#: The time that NVIDIA's driver takes for a launch.
LAUNCH_NS = 4000
BUSY_SHARE_GOAL = 0.9


def load_stub():
    """Returns the stub. It must be loaded before PyTorch, so the functions import that late."""
    sys.path.append(str(TESTS))
    try:
        return importlib.import_module("stub_cuda")
    except ImportError as error:
        sys.exit(str(error))


class CpuTimes:
    """The CPU ms that the worker, which is this process, and its cluster have used."""

    def __init__(self, ignored=None):
        #: By side, name and thread ID.
        self.threads = Counter()
        #: By side. Unlike `threads`, it includes the threads that have ended.
        self.sides = Counter()
        for pid in common.process_family() - {ignored}:
            side = "worker" if pid == os.getpid() else "cluster"
            with suppress(OSError):
                self.sides[side] += common.process_cpu_ns(pid) / 1e6
                for task in Path(f"/proc/{pid}/task").iterdir():
                    self.add_thread(side, task)

    def add_thread(self, side, task):
        with suppress(OSError):
            is_main = int(task.name) == os.getpid()
            name = "main" if is_main else (task / "comm").read_text().strip()
            ns = int((task / "schedstat").read_text().split()[0])
            self.threads[side, name, task.name] = ns / 1e6


class StubClock:
    """Times the main thread on the stub, which adds the time of the driver and of the device."""

    #: A process that belongs to the measurement, and not to the cluster.
    monitor_pid = None

    def __init__(self, stub, device_ms):
        self.stub = stub
        self.device_ms = device_ms
        self.products = 0
        self.marks = []
        stub.skip_values()
        stub.state.launch_ns = LAUNCH_NS

    def end_step(self, is_warm_up):
        state = self.stub.state
        if is_warm_up:
            state.product_ns = int(1e6 * self.device_ms / (state.products - self.products))
            self.products = state.products
            self.marks.clear()
        now = self.stub.library.stub_now()
        self.marks.append((now, now - state.waited_ns, state.launches, state.replays, state.bytes))

    def figures(self):
        step_ns, main_ns, launches, replays, size = np.median(np.diff(self.marks, axis=0), axis=0)
        return {
            "main_ms": main_ns / 1e6,
            "busy_share_max": min(1, 1e6 * self.device_ms / step_ns),
            "launches": launches,
            "replays": replays,
            "megabytes": size / 1e6,
        }


class GpuClock:
    """Times the main thread beside a real GPU, whose load nvidia-smi samples."""

    def __init__(self, device):
        import torch

        self.uuid = torch.cuda.get_device_properties(device).uuid
        self.monitor = None
        self.monitor_pid = None
        self.marks = []

    def end_step(self, is_warm_up):
        if is_warm_up:
            self.marks.clear()
        elif self.monitor is None and shutil.which("nvidia-smi"):
            query = ["--query-gpu=utilization.gpu", "--format=csv,noheader,nounits"]
            command = ["nvidia-smi", f"--id=GPU-{self.uuid}", *query, "--loop-ms=100"]
            self.monitor = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            self.monitor_pid = self.monitor.pid
        self.marks.append((time.monotonic(), time.thread_time()))

    def figures(self):
        seconds, main_seconds = np.diff(self.marks, axis=0).T
        figures = {
            "main_ms": 1000 * np.median(main_seconds),
            "samples_s": BATCH_SIZE / seconds.mean(),
        }
        if self.monitor is not None:
            self.monitor.terminate()
            lines = self.monitor.communicate()[0].split()
            if percentages := [int(line) for line in lines if line.isdigit()]:
                figures["busy_share"] = statistics.median(percentages) / 100
        return figures


class Finished(Exception):
    """Ends `job.fit` after the last step that is measured."""


class Meter:
    """Reads the clock after each step, and the threads' times after the warm-up and at the end."""

    def __init__(self, clock, steps):
        self.clock = clock
        self.warm_up_steps = max(steps // 4, WARM_UP_STEPS_MIN)
        self.timed_steps = steps - self.warm_up_steps
        self.steps = 0
        self.start = None
        self.figures = None
        self.thread_ms = None

    def end_step(self, *_):
        self.steps += 1
        self.clock.end_step(is_warm_up=self.steps <= self.warm_up_steps)
        if self.steps == self.warm_up_steps:
            self.start = CpuTimes(self.clock.monitor_pid)
        if self.steps == self.warm_up_steps + self.timed_steps:
            self.finish(CpuTimes(self.clock.monitor_pid))
            raise Finished

    def finish(self, end):
        threads = end.threads - self.start.threads
        sides = end.sides - self.start.sides
        figures = self.clock.figures()
        # The main thread's own time includes the work of the stub.
        sides["worker"] -= threads.pop(("worker", "main", str(os.getpid())))
        sides["worker"] += figures["main_ms"] * self.timed_steps
        for side in ("worker", "cluster"):
            busiest = max(ms for (owner, *_), ms in threads.items() if owner == side)
            figures[f"{side}_thread_ms"] = busiest / self.timed_steps
            figures[f"{side}_ms"] = sides[side] / self.timed_steps
        figures["all_ms"] = sides.total() / self.timed_steps
        self.figures = figures
        self.thread_ms = {}
        for (side, name, _), ms in threads.most_common():
            self.thread_ms.setdefault(f"{side} {name}", []).append(ms / self.timed_steps)

    def print_threads(self):
        for name, times in self.thread_ms.items():
            if sum(times) >= 0.1:
                shown = " + ".join(f"{ms:.1f}" for ms in times if ms >= 0.05)
                print(f"  {name:28}{shown} ms", file=sys.stderr)


def time_fit(args):
    """Runs one round of a timed case."""
    is_stub = args.device == "stub"
    clock = StubClock(load_stub(), args.device_ms) if is_stub else GpuClock(args.device)
    import feed
    import torch

    import downpour

    if not args.data.exists():
        args.data.mkdir(parents=True)
        feed.generate(args.data, FILES)
    torch.manual_seed(0)
    torch.set_num_threads(1)
    # The backward pass then counts as time of the main thread, which otherwise waits for it.
    torch.autograd.set_multithreading_enabled(False)
    model = downpour.models.DLRM(feed.SCHEMA).to("cuda" if is_stub else args.device)
    meter = Meter(clock, args.steps or (60 if is_stub else 280))
    options = {"epochs": 100, "pipeline_depth": args.depth, **FIT_OPTIONS[args.case]}
    with downpour.connect() as cluster, cluster.job("device", shards=64, compression="off") as job:
        optimizer = job.optimizer(model, downpour.optim.Adagrad(0.02), downpour.optim.Adam(1e-3))
        optimizer.register_step_post_hook(meter.end_step)
        try:
            job.fit(model, args.data, batch_size=BATCH_SIZE, progress=False, **options)
        except (Finished, downpour.UsageError):
            # On its way out, the loop reads the weights, and objects to the stub's made-up values.
            if meter.figures is None:
                raise
    meter.print_threads()
    figures = meter.figures
    if is_stub:
        if args.case == "graph" and not figures["replays"]:
            sys.exit("the steps have not run as a CUDA graph")
        figures["cores_per_gpu"] = figures["all_ms"] * BUSY_SHARE_GOAL / args.device_ms
    return {args.case: {name: round(float(value), 2) for name, value in figures.items()}}


def count_models():
    stub = load_stub()
    import ready_models
    import torch

    import downpour

    torch.set_num_threads(1)
    report = {}
    with downpour.connect() as cluster:
        for name in ready_models.NAMES:
            with cluster.job(name.lower(), shards=4) as job, stub.record() as run:
                steps = ready_models.record_fit(stub, job, name, steps=7, batch_size=64, tables=26)
            counts = {"launches": statistics.median_low(step.launches for step in steps)}
            for count in ("uploads", "downloads", "pageable", "waits", "stalls"):
                counts[count] = max(getattr(step, count) for step in steps)
            report[name] = counts | {"hazards": run.hazards, "races": run.races}
    return report


def run_all(args):
    """Runs each round in a process of its own, with a new cluster."""

    def run(case):
        command = [sys.executable, __file__, *sys.argv[1:], "--data", args.data]
        report = common.run_json(*command, "--case", case, "--output", "json")
        for name, figures in report.items():
            common.print_progress(name, figures)
        return report

    rounds = [{case: run(case)[case] for case in FIT_OPTIONS} for _ in range(args.rounds)]
    report = {case: common.summarize([cases[case] for cases in rounds]) for case in FIT_OPTIONS}
    return report | run("models") if args.device == "stub" else report


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--data", type=Path, help="keeps the generated files in this directory")
    parser.add_argument("--case", choices=[*FIT_OPTIONS, "models"], help="run only this, once")
    parser.add_argument("--device", default="stub", help="stub, or a GPU such as cuda:0")
    parser.add_argument("--device-ms", type=float, default=5, help="the stub's time per step")
    parser.add_argument("--cores", help="sizes the thread pools; default: 16 with the stub")
    parser.add_argument("--depth", type=int, help="default: 3 with the stub, else that of job.fit")
    parser.add_argument("--steps", type=int, help="default: 60 on the stub, and 280 on a GPU")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if args.steps is not None and args.steps <= WARM_UP_STEPS_MIN:
        parser.error(f"--steps must exceed the warm-up of {WARM_UP_STEPS_MIN} steps")
    if args.depth is None and args.device == "stub":
        # A loop chooses its depth by the clock, which does not show the stub's time.
        args.depth = 3
    if args.cores or args.device == "stub":
        os.environ["DOWNPOUR_CORES"] = args.cores or "16"
    with common.sandbox() as directory:
        args.data = args.data or directory / "clicks"
        if args.case is None:
            report = run_all(args)
        else:
            report = count_models() if args.case == "models" else time_fit(args)
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
