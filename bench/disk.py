#!/usr/bin/env python3
"""Measures parameter servers that keep rows on disk. Prints a JSON line per result.

    python disk.py DIR train       a click model with memory for all rows, and for a quarter
    python disk.py DIR capacity    one server with five times the rows that fit into its memory
    python disk.py DIR lifecycle   8 GiB of rows on three servers of 2 GiB, from training to serving

Run it with the Python that has Downpour, on an idle machine. DIR must be on an SSD. `lifecycle`
needs the extra `onnx`, and three times `--rows-mb` there. All files are deleted afterward.

A memory limit is a cgroup, as in large.py. As in the manifests, a server is told nine tenths of it.

Targets: in `train`, all rows keep their bits, at 60% of the speed in memory. In `capacity`, five
times the rows train at 40% of the rate per CPU second in memory. A byte that leaves the cache costs
at most 2.5 bytes of writes and 1.7 bytes of disk.
"""

import argparse
import contextlib
import hashlib
import json
import math
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import common
import numpy as np
import torch
from large import PROCESS_BYTES, directory_bytes, free_ports, memory_limit, report, zipf

import downpour

JOB = "disk"
MIB = 1 << 20
BATCH_SIZE = 4096
DIM = 64
#: The weights and the Adagrad state of a row.
ROW_BYTES = 8 * DIM
#: The number of samples in Criteo's Kaggle data, and of the distinct values in each column.
CRITEO_SAMPLES = 45_840_617
CRITEO_KEYS = [
    *(1460, 583, 10_131_227, 2_202_608, 305, 24, 12_517, 633, 3, 93_145, 5683, 8_351_593, 3194),
    *(27, 14_992, 5_461_306, 10, 5652, 2173, 4, 7_046_547, 18, 15, 286_181, 105, 142_572),
]
#: The number of values of a column whose IDs never stop arriving.
ENDLESS = 1e17


# Clusters


class Program(contextlib.ExitStack):
    """A process with a memory limit in bytes, or `None`. It is killed, so that it saves nothing."""

    def __init__(self, args, memory, program, *flags, **options):
        super().__init__()
        enter = self.enter_context(memory_limit(memory, args.cgroup))
        options["preexec_fn"] = lambda: enter(os.getpid())
        options["env"] = os.environ | {"TMPDIR": str(args.dir)}
        started = common.started(common.PROGRAMS / program, *flags, **options)
        self.process = self.enter_context(started)
        self.callback(self.process.kill)

    def check(self):
        if self.process.poll() is not None:
            sys.exit(f"{self.process.args[0]} has exited with status {self.process.returncode}")


class Server(Program):
    def __init__(self, args, name, coordinator, memory, disk_bytes):
        self.name = name
        self.disk = args.dir / name
        [self.http] = free_ports(1)
        flags = [f"--name={name}", f"--coordinators={coordinator}", f"--http=127.0.0.1:{self.http}"]
        flags.append(f"--memory-limit={int(0.9 * (memory or 0))}")
        if disk_bytes:
            self.disk.mkdir(exist_ok=True)
            flags += [f"--disk={self.disk}", f"--disk-limit={int(disk_bytes)}"]
        super().__init__(args, memory, "downpour-ps", *flags)

    def get(self, path):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{self.http}{path}", timeout=60) as response:
            return response.read().decode()

    def is_ready(self):
        self.check()
        with contextlib.suppress(OSError):
            self.get("/readyz")
            return True
        return False

    def metric(self, name):
        found = re.search(rf"^downpour_ps_{name} (\S+)", self.get("/metrics"), re.M)
        return float(found[1]) if found else 0.0

    def counters(self):
        """Returns totals since the start. Those of the disk's bytes are the kernel's."""
        io = Path(f"/proc/{self.process.pid}/io").read_text()
        names = ["misses", "blocking_reads", "spilled_bytes"]
        return {name: self.metric(f"disk_{name}_total") for name in names} | {
            "read_bytes": int(re.search(r"^read_bytes: (\d+)", io, re.M)[1]),
            "written_bytes": int(re.search(r"^write_bytes: (\d+)", io, re.M)[1]),
            "cpu_s": common.process_cpu_ns(self.process.pid) / 1e9,
            "seconds": time.monotonic(),
        }

    def since(self, before):
        return {name: value - before[name] for name, value in self.counters().items()}

    def disk_bytes(self):
        """Returns the space that the server's files take. They have no names."""
        size = 0
        for link in Path(f"/proc/{self.process.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                if link.readlink().is_relative_to(self.disk):
                    size += 512 * link.stat().st_blocks
        return size


class Cluster(contextlib.ExitStack):
    """A coordinator, and servers that each have this much memory and disk."""

    def __init__(self, args, memory=None, disk_bytes=0):
        super().__init__()
        self.args = args
        self.sizes = (memory, disk_bytes)
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.servers = {}

    def start(self, servers=1):
        data = self.enter_context(tempfile.TemporaryDirectory(dir=self.args.dir))
        flags = ["--id=1", f"--listen={self.address}", f"--data-dir={data}"]
        self.enter_context(Program(self.args, None, "downpour-coordinator", *flags))
        for number in range(servers):
            self.start_server(f"ps-{number}")
        self.connection = self.enter_context(downpour.connect(self.address))

    def start_server(self, name):
        server = self.enter_context(Server(self.args, name, self.address, *self.sizes))
        self.servers[name] = server
        common.wait_until(server.is_ready, name)

    def psctl(self, *arguments):
        flags = [f"--coordinators={self.address}", "-o", "json"]
        return json.loads(common.run(common.PROGRAMS / "psctl", *arguments, *flags))

    def rows(self):
        return sum(table["rows"] for table in self.psctl("table", "list", JOB))


@contextlib.contextmanager
def single_server(args, memory=None, disk_bytes=0):
    """Yields a cluster, its server and a new job."""
    with Cluster(args, memory, disk_bytes) as cluster:
        cluster.start()
        with cluster.connection.job(JOB, shards=args.shards, timeout=600) as job:
            yield cluster, cluster.servers["ps-0"], job


# Models


class Network(torch.nn.Module):
    def __init__(self, columns, dim, hidden=None):
        super().__init__()
        torch.manual_seed(0)
        self.schema = downpour.Schema(common.click_schema(dim, columns))
        self.bags = downpour.nn.EmbeddingBagCollection.from_schema(self.schema)
        width = len(columns) * dim
        layers = [torch.nn.Linear(width, hidden), torch.nn.ReLU()] if hidden else []
        self.top = torch.nn.Sequential(*layers, torch.nn.Linear(hidden or width, 1))

    def forward(self, batch):
        return self.top(self.bags(batch.sparse).values()).squeeze(1)


class Trainer:
    """Trains one step at a time, so that two runs have the same bits."""

    def __init__(self, job, model):
        self.job = job
        self.model = model
        self.optimizer = job.optimizer(model, sparse=downpour.optim.Adagrad(lr=0.05))

    def steps(self, data):
        options = {"shuffle": False, "pipeline_depth": 1, "progress": False}
        loader = self.job.loader(data, self.model.schema, BATCH_SIZE, **options)
        for batch in loader:
            self.optimizer.zero_grad()
            logits = self.model(batch)
            torch.nn.functional.binary_cross_entropy_with_logits(logits, batch.labels).backward()
            self.optimizer.step()
            yield

    def train(self, data):
        if not list(self.steps(data)):
            sys.exit("the job has skipped data that it had already trained")


def part(data, start, end):
    return {name: column[start:end] for name, column in data.items()}


def distinct_ids(columns, ids):
    return dict.fromkeys(columns, ids) | {"click": (ids % 2).astype(np.int8)}


def digest(arrays):
    result = hashlib.sha256()
    for array in arrays:
        result.update(array.tobytes())
    return result.hexdigest()


def all_rows(job, columns):
    return digest(array for name in columns for array in job.table(name).to_numpy())


# A quarter in memory


def clicks(samples):
    """Five columns whose IDs never stop arriving, and items that are replaced four times."""
    random = np.random.default_rng(0)
    data = {f"c{number}": zipf(random, ENDLESS, samples, 1.12) for number in range(1, 6)}
    data["c6"] = zipf(random, 20_000, samples) + 20_000 * (np.arange(samples) * 5 // samples)
    effects = random.normal(size=1 << 20)
    logits = 0
    for at, ids in enumerate(data.values()):
        logits += effects[(ids + 99_991 * at) % len(effects)] * (1.5 if at == 5 else 0.5)
    return data | {"click": (random.logistic(size=samples) < logits).astype(np.int8)}


def train(args):
    dim = 32
    columns = [f"c{number}" for number in range(1, 7)]
    data = clicks(args.samples)
    test = part(data, -20_000, None)
    data = part(data, 0, -20_000)
    keys = sum(len(np.unique(data[name])) for name in columns)
    size = keys * (24 + 8 * dim)
    # A server accepts no limit below 128 MiB.
    memory = max(PROCESS_BYTES + args.share * size, 128 * MIB + 1) / 0.9
    cases = {"memory": (None, 0), "disk": (memory, 4 * size)}
    reference = None
    for case, sizes in cases.items():
        with single_server(args, *sizes) as (cluster, server, job):
            trainer = Trainer(job, Network(columns, dim, hidden=16))
            training = trainer.steps(data)
            next(training)
            before = server.counters()
            steps = len(list(training))
            used = server.since(before)
            result = {"bits": all_rows(job, columns), "steps_s": steps / used["seconds"]}
            reference = reference or result
            report(
                case=f"train, {case}",
                keys=keys,
                rows_kept=cluster.rows() / keys,
                cold_share=server.metric("cold_rows") / keys,
                auc=job.evaluate(test)["auc"],
                same_bits=result["bits"] == reference["bits"],
                steps_s=result["steps_s"],
                ratio=result["steps_s"] / reference["steps_s"],
                server_cpu_ms=1000 * used["cpu_s"] / steps,
                read_kb=used["read_bytes"] / steps / 1000,
                blocking_reads=int(used["blocking_reads"]),
            )


# Five times the rows


def endless_exponent(keys):
    """Returns the exponent of the Zipf law that has so many distinct values in Criteo's samples."""
    low = 1.05
    high = 3.0
    for _ in range(40):
        exponent = (low + high) / 2
        scale = CRITEO_SAMPLES * (exponent - 1) * 0.5 ** (exponent - 1)
        if math.gamma(1 - 1 / exponent) * scale ** (1 / exponent) > keys:
            low = exponent
        else:
            high = exponent
    return exponent


def criteo_log(keys):
    """Returns a log with at least so many distinct keys, and their number."""
    random = np.random.default_rng(0)
    samples = 8 * BATCH_SIZE
    chunks = {name: [] for name in common.KEY_COLUMNS}
    seen = {name: set() for name in common.KEY_COLUMNS}
    while (found := sum(map(len, seen.values()))) < keys:
        for name, values in zip(common.KEY_COLUMNS, CRITEO_KEYS, strict=True):
            if values > 1e6:
                ids = zipf(random, ENDLESS, samples, endless_exponent(values))
            else:
                ids = zipf(random, values, samples)
            chunks[name].append(ids)
            seen[name].update(np.unique(ids).tolist())
    data = {name: np.concatenate(ids) for name, ids in chunks.items()}
    return data | {"click": (data["c0"] % 2).astype(np.int8)}, found


def updated_rows(data):
    """Returns the sum of the distinct keys of all steps."""
    starts = range(0, len(data["click"]), BATCH_SIZE)
    batches = (data[name][at : at + BATCH_SIZE] for name in common.KEY_COLUMNS for at in starts)
    return sum(len(np.unique(ids)) for ids in batches)


def rows_without_a_disk(args, memory):
    columns = common.KEY_COLUMNS
    with single_server(args, memory) as (cluster, _, job):
        trainer = Trainer(job, Network(columns, DIM))
        ids = np.arange(memory // ROW_BYTES // len(columns))
        # Small steps fill the server as far as it goes, because their messages need little memory.
        try:
            for some in np.array_split(ids, math.ceil(len(ids) / 1024)):
                trainer.train(distinct_ids(columns, some))
        except downpour.ClusterError as error:
            if "no memory for new keys" not in str(error):
                raise
            return cluster.rows()
        sys.exit("the server without a disk is not full")


def capacity(args):
    memory = (args.memory_mb or 512) * MIB
    held = rows_without_a_disk(args, memory)
    data, keys = criteo_log(args.times * held)
    fifth = math.ceil(len(data["click"]) / BATCH_SIZE / 5) * BATCH_SIZE
    # The first phase has most of the rows already, and the second has no new key.
    phases = {"last fifth": part(data, -fifth, None), "second epoch": part(data, 0, 2 * fifth)}
    in_memory = {}
    for has_disk in (False, True):
        sizes = (memory, 4 * keys * ROW_BYTES) if has_disk else ()
        with single_server(args, *sizes) as (cluster, server, job):
            trainer = Trainer(job, Network(common.KEY_COLUMNS, DIM))
            trainer.train(part(data, 0, -fifth))
            for phase, rows in phases.items():
                before = server.counters()
                trainer.train(rows)
                used = server.since(before)
                rate = updated_rows(rows) / used["cpu_s"]
                cold_bytes = max(server.metric("cold_rows") * ROW_BYTES, 1)
                figures = {
                    "ratio": rate / in_memory.setdefault(phase, rate),
                    "miss_share": used["misses"] / updated_rows(rows),
                    "blocking_reads": int(used["blocking_reads"]),
                    "written_per_byte": used["written_bytes"] / max(used["spilled_bytes"], 1),
                    "disk_per_cold_byte": server.disk_bytes() / cold_bytes,
                    "disk_per_byte": server.disk_bytes() / (keys * ROW_BYTES),
                }
                case = f"{phase}, {'disk' if has_disk else 'memory'}"
                report(case=case, rows_per_cpu_s=rate, **(figures if has_disk else {}))
            peak = peak_bytes(server.process.pid)
            bits = all_rows(job, common.KEY_COLUMNS)
            is_same = bits == in_memory.setdefault("bits", bits)
            if has_disk:
                rows = cluster.rows()
                report(
                    case="capacity",
                    memory_mb=memory // MIB,
                    peak_mb=peak // MIB,
                    rows_without_a_disk=held,
                    rows=rows,
                    times=rows / held,
                    rows_kept=rows / keys,
                    same_bits=is_same,
                )


# From training to serving


def peak_bytes(pid):
    """Returns the peak resident memory of a process, or 0 if it has ended."""
    with contextlib.suppress(OSError):
        found = re.search(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
        return 1024 * int(found[1]) if found else 0
    return 0


@contextlib.contextmanager
def stage(args, name):
    """Reports the time, the peak memory of each program, and the least free space in DIR."""
    peaks = {}
    free = []
    ended = threading.Event()

    def sample():
        free.append(shutil.disk_usage(args.dir).free)
        for pid in common.process_family():
            with contextlib.suppress(OSError):
                command = Path(f"/proc/{pid}/cmdline").read_text()
                program = program_of(command) if pid != os.getpid() else "worker"
                if program:
                    peaks[program] = max(peaks.get(program, 0), peak_bytes(pid) // MIB)

    def watch():
        while not ended.wait(0.25):
            sample()

    for pid in common.process_family():
        with contextlib.suppress(OSError):
            Path(f"/proc/{pid}/clear_refs").write_text("5")
    watcher = threading.Thread(target=watch)
    watcher.start()
    start = time.monotonic()
    figures = {}
    try:
        yield figures
    finally:
        ended.set()
        watcher.join()
    seconds = time.monotonic() - start
    sample()
    disk_mb = (args.free_bytes - min(free)) // MIB
    report(stage=name, seconds=seconds, peak_mb=peaks, peak_disk_mb=disk_mb, **figures)


def program_of(command):
    """Names a program by a flag that only it gets. A fork that has not started yet has none."""
    flags = {"--disk=": "ps", "--data-dir=": "coordinator", "--peers=": "serve", "--to=": "psctl"}
    return next((program for flag, program in flags.items() if flag in command), None)


def wait_for(condition, programs):
    """Waits without a time limit, for as long as all `programs` run."""
    while not condition():
        for program in programs:
            program.check()
        time.sleep(0.5)


def check_rows(cluster, job, sample, expected, rows):
    hashed = {name: downpour.hash_ids(name, ids) for name, ids in sample.items() if name != "click"}
    found = digest(job.table(name).read(keys) for name, keys in hashed.items())
    if expected not in (None, found) or cluster.rows() != rows:
        sys.exit("the job's rows have changed")
    return found


def is_repaired(cluster):
    shards = cluster.psctl("shard", "list")
    return all(len(shard["in_sync"]) >= 2 and not shard["moving"] for shard in shards)


def lifecycle(args):
    memory = (args.memory_mb or 2048) * MIB
    size = args.rows_mb * MIB
    columns = common.KEY_COLUMNS[:8]
    ids = np.arange(size // ROW_BYTES // len(columns), dtype=np.int32)
    rows = len(ids) * len(columns)
    sample = distinct_ids(columns, ids[:: max(len(ids) // 2000, 1)])
    checkpoints = args.dir / "checkpoints"
    export = args.dir / "export"
    args.free_bytes = shutil.disk_usage(args.dir).free
    # Two servers have room for all replicas.
    sizes = (memory, 1.25 * size + 64 * MIB)

    with Cluster(args, *sizes) as cluster:
        cluster.start(servers=3)
        with cluster.connection.job(JOB, replicas=2, timeout=600) as job:
            model = Network(columns, DIM)
            trainer = Trainer(job, model)
            trainer.train(sample)
            # This stores the network with the job, while that is still small.
            job.export(export, outputs="logits")
            shutil.rmtree(export)
            with stage(args, "train") as figures:
                trainer.train(distinct_ids(columns, ids))
                # These rows are on disk by now.
                trainer.train(distinct_ids(columns, ids[1::16]))
                cold = sum(server.metric("cold_rows") for server in cluster.servers.values())
                figures |= {"rows": rows, "cold_share": cold / rows / 2}
            bits = check_rows(cluster, job, sample, None, rows)
            with stage(args, "kill"):
                cluster.servers["ps-0"].close()
                check_rows(cluster, job, sample, bits, rows)
                trainer.train(distinct_ids(columns, ids[2:BATCH_SIZE]))
            bits = check_rows(cluster, job, sample, None, rows)
            with stage(args, "repair"):
                cluster.start_server("ps-0")
                wait_for(lambda: is_repaired(cluster), cluster.servers.values())
            check_rows(cluster, job, sample, bits, rows)
            with torch.no_grad():
                batches = job.loader(sample, model.schema, BATCH_SIZE, train=False, shuffle=False)
                scores = torch.cat([model.eval()(batch).sigmoid() for batch in batches]).numpy()
        with stage(args, "checkpoint") as figures:
            cluster.psctl("checkpoint", "create", JOB, f"--to={checkpoints}", "--within=2h")
            figures["files_mb"] = directory_bytes(checkpoints) // MIB
        for server in cluster.servers.values():
            server.check()

    with Cluster(args, *sizes) as cluster:
        cluster.start(servers=3)
        with stage(args, "restore"):
            cluster.psctl("checkpoint", "restore", checkpoints, JOB)
            wait_for(lambda: is_repaired(cluster), cluster.servers.values())
        with cluster.connection.open(JOB) as job:
            check_rows(cluster, job, sample, bits, rows)
        for server in cluster.servers.values():
            server.check()

    with stage(args, "export") as figures:
        flags = ["export", JOB, f"--from={checkpoints}", f"--to={export}"]
        with Program(args, memory, "psctl", *flags, stdout=subprocess.DEVNULL) as exporter:
            if exporter.process.wait():
                exporter.check()
        figures["files_mb"] = directory_bytes(export) // MIB
    shutil.rmtree(checkpoints)

    with contextlib.ExitStack() as group, stage(args, "serve"):
        ports = free_ports(3)
        peers = ",".join(f"127.0.0.1:{port}" for port in ports)
        members = []
        for member, port in enumerate(ports):
            flags = [f"--listen=127.0.0.1:{port}", f"--peers={peers}", f"--member={member}"]
            program = Program(args, memory, "downpour-serve", f"--model={export}", *flags)
            members.append(group.enter_context(program))
        wait_for(lambda: all(map(has_model, ports)), members)
        for port in ports:
            if not np.allclose(served_scores(port, sample, columns), scores, atol=1e-5):
                sys.exit("the group's scores differ from those of the trained model")


def has_model(port):
    with contextlib.suppress(OSError):
        return common.fetch(port, f"/v2/models/{JOB}")
    return False


def served_scores(port, data, columns):
    tensor = {"datatype": "INT64", "shape": [len(data["click"])]}
    inputs = [{"name": name, "data": data[name].tolist(), **tensor} for name in columns]
    body = json.dumps({"inputs": inputs}).encode()
    return common.fetch(port, f"/v2/models/{JOB}/infer", body)["outputs"][0]["data"]


def main():
    cases = {"train": train, "capacity": capacity, "lifecycle": lifecycle}
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("dir", type=Path)
    parser.add_argument("case", choices=cases)
    parser.add_argument("--samples", type=int, default=1_200_000, help="for train")
    parser.add_argument("--share", type=float, default=0.25, help="of the rows, for train's memory")
    parser.add_argument("--times", type=float, default=5, help="the rows that fit, for capacity")
    parser.add_argument("--shards", type=int, default=8, help="for train and capacity")
    parser.add_argument("--rows-mb", type=int, default=8192, help="of one replica, for lifecycle")
    parser.add_argument(
        "--memory-mb", type=int, help="of a server (default: 512 for capacity, 2048 for lifecycle)"
    )
    parser.add_argument("--cgroup", help="a cgroup in which this user may make others")
    args = parser.parse_args()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    torch.set_num_threads(1)
    args.dir.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=args.dir) as directory:
        args.dir = Path(directory).resolve()
        cases[args.case](args)


if __name__ == "__main__":
    main()
