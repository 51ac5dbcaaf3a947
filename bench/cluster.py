#!/usr/bin/env python3
"""Measures how training scales, on a model of a cluster in which every process has its own link.

    cargo xtask bench cluster -o json
    cargo xtask bench cluster --systems downpour --workers 4 --slow 4 --settle 90

This is a scale model. Links and devices are 50 times slower than 10 Gbit/s and a step of 5 ms, so
one machine can play a dozen. It shows what bytes cost. It hides CPU time, latency, packet loss and
the quality of the model. A sleep stands for the device. The peers run only the collectives of
DistributedDataParallel (`replicated`) or of TorchRec (`sharded`), without overlap.

A case is named SYSTEM/WORKERS. `busy_share` is the share of the time in which the devices work. The
megabytes are per step, in both directions together, and include all headers. Requires Linux, root
and iproute2.

Targets: with 8 workers, 4 servers and 2 replicas, at most 4.5 MB of the servers per step, and a
`busy_share` of 70%. With 10 million dense weights, 4 workers and 1 server, 5.85 steps per second.
With 4 workers and a link that is 4 or 10 times slower, 85% of the speed without that server.
"""

import argparse
import itertools
import json
import os
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import common
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

DIM = 32
SCHEMA = common.click_schema(DIM)
BATCH_SIZE = 1024
POOLED_FLOATS = BATCH_SIZE * len(common.KEY_COLUMNS) * DIM
SAMPLES = 600_000
#: Downpour's ramp is over after this many steps per worker.
RAMP_STEPS = 36
PEERS = ["sharded-16", "sharded-f32", "replicated-16", "replicated-f32"]
SYSTEMS = ["downpour", "downpour-f32", *PEERS]
COORDINATOR = "10.77.0.1:7070"


def generate(path):
    random = np.random.default_rng(1)
    keys = common.power_law_ids(random, SAMPLES)
    table = pa.table(keys | {"click": random.integers(0, 2, SAMPLES)})
    pq.write_table(table, path, row_group_size=8192)


def downpour_steps(task):
    """Trains with random gradients. Yields whenever the device would compute."""
    import torch

    import downpour

    model = torch.nn.Module()
    model.tables = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA)
    model.dense = torch.nn.Parameter(0.05 * torch.randn(task.dense))
    gradients = [1e-4 * torch.randn(size) for size in (POOLED_FLOATS, task.dense)]
    compression = "auto" if task.system == "downpour" else "off"
    with downpour.connect(COORDINATOR) as cluster:
        job = cluster.job("ctr", replicas=task.replicas, worker=task.rank, compression=compression)
        optimizer = job.optimizer(model)
        options = {"epochs": 1000, "progress": False, "pipeline_depth": task.depth}
        for batch in job.loader(task.data, SCHEMA, BATCH_SIZE, **options):
            pooled = model.tables(batch.sparse).values().flatten()
            yield
            optimizer.zero_grad()
            pooled.backward(gradients[0][: len(pooled)])
            model.dense.backward(gradients[1].neg_())
            optimizer.step()


def peer_steps(task):
    """Like `downpour_steps`, for the collectives of a synchronous step."""
    import torch
    import torch.distributed as dist

    os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
    store = dist.FileStore(task.store, task.workers)
    dist.init_process_group("gloo", store=store, rank=task.rank, world_size=task.workers)
    dtype = torch.float32 if task.system.endswith("f32") else torch.float16
    batch = next(pq.ParquetFile(task.data).iter_batches(BATCH_SIZE, columns=common.KEY_COLUMNS))
    keys = torch.arange(sum(len(column.unique()) for column in batch.columns))
    rows = torch.zeros(len(keys), DIM, dtype=dtype)
    pooled = torch.zeros(task.workers, POOLED_FLOATS // task.workers, dtype=dtype)
    dense = torch.zeros(task.dense, dtype=dtype)
    while True:
        yield
        if task.system.startswith("sharded"):
            for _ in ("forward", "backward"):
                dist.all_to_all_single(torch.empty_like(pooled), pooled)
        else:
            # This is how gloo reduces a sparse gradient.
            for part in (keys, rows):
                dist.all_gather([torch.empty_like(part) for _ in range(task.workers)], part)
        dist.all_reduce(dense)


def work(task):
    with open(task.counter, "ab", buffering=0) as counter:
        for _ in peer_steps(task) if task.system in PEERS else downpour_steps(task):
            time.sleep(task.device_ms / 1000)
            counter.write(b".")


def run(command):
    return common.run(*command.split())


class Hosts(ExitStack):
    """Network namespaces with one process each, on a switch that leads nowhere else."""

    def __init__(self):
        super().__init__()
        self.directory = self.enter_context(common.sandbox())
        self.processes = {}
        self.prefix = f"downpour-{os.getpid()}-"
        self.switch = self.add_namespace("switch")
        run(f"ip -n {self.switch} link add name switch up type bridge")

    def add_namespace(self, host):
        name = self.prefix + host
        run(f"ip netns add {name}")
        self.callback(run, f"ip netns delete {name}")
        run(f"ip -n {name} link set lo up")
        return name

    def next_address(self):
        return f"10.77.0.{len(self.processes) + 1}"

    def start(self, host, *command):
        namespace = self.add_namespace(host)
        cable = f"type veth peer name eth0 netns {namespace}"
        run(f"ip -n {self.switch} link add name {host} up master switch {cable}")
        run(f"ip -n {namespace} address add {self.next_address()}/24 dev eth0")
        run(f"ip -n {namespace} link set eth0 up")
        command = ["ip", "netns", "exec", namespace, *command]
        with open(self.directory / f"{host}.log", "w") as log:
            process = self.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        self.callback(process.kill)
        self.processes[host] = process

    def limit(self, host, mbit):
        rule = f"root tbf rate {mbit}mbit burst 256k latency 50ms"
        run(f"tc -n {self.switch} qdisc add dev {host} {rule}")
        run(f"tc -n {self.prefix}{host} qdisc add dev eth0 {rule}")

    def megabytes(self, kind):
        """Returns what the hosts whose names start with `kind` have received and sent."""
        links = json.loads(run(f"ip -n {self.switch} -statistics -json link"))
        counts = [link["stats64"] for link in links if link["ifname"].startswith(kind)]
        return sum(count["rx"]["bytes"] + count["tx"]["bytes"] for count in counts) / 1e6

    def psctl(self, command):
        psctl = f"ip netns exec {self.prefix}coordinator psctl"
        return json.loads(run(f"{psctl} {command} --coordinators {COORDINATOR} -o json"))

    def wait(self, seconds):
        time.sleep(seconds)
        for host, process in self.processes.items():
            if process.poll() is not None:
                sys.exit(f"{host} has exited:\n{(self.directory / f'{host}.log').read_text()}")


def start_servers(hosts, count):
    flags = ["--cluster=model", "--id=1", f"--peers=1={COORDINATOR}", f"--listen={COORDINATOR}"]
    flags.append(f"--data-dir={hosts.directory}/raft")
    hosts.start("coordinator", "downpour-coordinator", "--insecure", *flags)
    for index in range(count):
        flags = [f"--name=ps{index}", f"--listen={hosts.next_address()}:7170", "--insecure"]
        hosts.start(f"ps{index}", "downpour-ps", f"--coordinators={COORDINATOR}", *flags)
    while len(hosts.psctl("node list")) < count:
        hosts.wait(0.5)


def measure(hosts, args, system, workers):
    data = hosts.directory / "data.parquet"
    generate(data)
    counter = hosts.directory / "steps"
    counter.touch()
    if system not in PEERS:
        start_servers(hosts, args.servers)
    task = vars(args) | {"system": system, "workers": workers}
    task |= {"data": data, "counter": counter, "store": hosts.directory / "store"}
    for rank in range(workers):
        text = json.dumps(task | {"rank": rank}, default=str)
        hosts.start(f"worker{rank}", sys.executable, __file__, "--task", text)
    while counter.stat().st_size < workers * (2 if system in PEERS else RAMP_STEPS):
        hosts.wait(0.5)
    for host in hosts.processes:
        hosts.limit(host, args.mbit / (args.slow if host == "ps0" else 1))
    if args.kill and system not in PEERS:
        hosts.processes.pop("ps0").kill()

    def sample():
        # Synchronous steps end together, so a window must not cut through one.
        steps = (counter.stat().st_size // workers + 1) * workers
        while counter.stat().st_size < steps:
            hosts.wait(0.01)
        return np.array([time.monotonic(), steps, hosts.megabytes("worker"), hosts.megabytes("ps")])

    hosts.wait(0 if system in PEERS else args.settle)
    before = sample()
    hosts.wait(args.seconds)
    seconds, steps, worker_mb, server_mb = (sample() - before).tolist()
    return {
        "steps_per_s": steps / seconds,
        "busy_share": steps * args.device_ms / 1000 / seconds / workers,
        "worker_mb": worker_mb / steps,
        "server_mb": server_mb / steps,
    }


def plot(speeds, path):
    """Draws the steps per second, given by system and then by the number of workers."""
    with common.plot(path, (6.4, 3.6)) as axes:
        for system, points in speeds.items():
            style = "o--" if system in PEERS else "o-"
            axes.plot(list(points), list(points.values()), style, label=system)
        axes.set(xlabel="Workers", ylabel="Steps per second, in the scale model", ylim=0)
        axes.set_xticks(sorted(set().union(*speeds.values())))
        axes.grid(alpha=0.3)


def arguments():
    parser = common.parser(__doc__)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS)
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 4, 8], help="their numbers")
    for flag, default, meaning in [
        ("--servers", 4, "number of parameter servers"),
        ("--replicas", 2, "copies of each shard"),
        ("--mbit", 200, "speed of each link"),
        ("--device-ms", 250, "time that a step computes"),
        ("--dense", 500_000, "number of dense weights"),
        ("--slow", 1, "divides the speed of the first server's link"),
        ("--settle", 15, "seconds before the measurement"),
        ("--seconds", 30, "length of the measurement"),
    ]:
        parser.add_argument(flag, type=int, default=default, help=f"{meaning}; default: {default}")
    parser.add_argument("--depth", type=int, help="pipeline depth; default: automatic")
    parser.add_argument("--kill", action="store_true", help="kill the first server")
    parser.add_argument("--plot", type=Path, help="draw speed against workers in this SVG file")
    parser.add_argument("--task", type=json.loads, help=argparse.SUPPRESS)
    return parser.parse_args()


def main():
    args = arguments()
    if args.task:
        work(argparse.Namespace(**args.task))
        return
    if os.geteuid() != 0 or not shutil.which("tc"):
        sys.exit("this benchmark creates network namespaces; install iproute2, and run it as root")
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ["PATH"] = f"{common.PROGRAMS}:{os.environ['PATH']}"
    report = {}
    speeds = {system: {} for system in args.systems}
    for system, workers in itertools.product(args.systems, args.workers):
        with Hosts() as hosts:
            figures = measure(hosts, args, system, workers)
        case = f"{system}/{workers}"
        common.print_progress(case, figures)
        report[case] = figures
        speeds[system][workers] = figures["steps_per_s"]
    common.print_report(report, args.output)
    if args.plot:
        plot(speeds, args.plot)


if __name__ == "__main__":
    main()
