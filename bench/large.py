#!/usr/bin/env python3
"""Measures a model server whose memory is smaller than its model. Prints a JSON line per result.

    python large.py DIR build     trains 6 large and 20 small tables, and exports them (1 GB)
    python large.py DIR serve     serves that export with memory for all, a quarter and a tenth
    python large.py DIR group     serves it from a bucket with six servers, in a tenth each

Run it with the Python that has Downpour. The others need `build` first, and an idle machine. DIR
must be on a disk. Pass further options to the server in DOWNPOUR_* variables.

A memory limit is a cgroup, so it counts the page cache too. The script makes it below its own
cgroup (version 1), or below `--cgroup` (either version), and removes it afterward.

Targets: with memory for a tenth, 45% of the requests per second, and at most twice the p99 for a
cached row. A server of the group stores at most 40% of the export, and has its slices in half of
the time that the `--baseline` server takes for all.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import socket
import statistics
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import common
import numpy as np
from bucket import Bucket

LARGE = 6
SMALL = 20
DIM = 32
COLUMNS = [f"c{number + 1}" for number in range(LARGE + SMALL)]
#: What a server may use besides its share of the rows.
PROCESS_BYTES = 64 << 20
GROUP_SERVERS = 6
#: The seconds that a distant bucket takes for each request.
BUCKET_LATENCY = 0.03

_reservations = []


def report(**figures):
    for name, value in figures.items():
        figures[name] = float(f"{value:.4g}") if isinstance(value, float) else value
    print(json.dumps(figures), flush=True)


def zipf(random, values, size, exponent=1.05):
    """Draws ranks below `values` from a continuous approximation of Zipf's law."""
    power = 1 - exponent
    low = 0.5**power
    high = (values + 0.5) ** power
    ranks = (low + random.random(size) * (high - low)) ** (1 / power) - 0.5
    return np.minimum(ranks, values - 1).astype(np.int64)


def usage(pid):
    """Returns a process's CPU seconds, major page faults and bytes read from disk."""
    stat = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    read = re.search(r"^read_bytes: (\d+)", Path(f"/proc/{pid}/io").read_text(), re.M)[1]
    return np.array(
        [(int(stat[11]) + int(stat[12])) / os.sysconf("SC_CLK_TCK"), int(stat[9]), int(read)]
    )


@contextlib.contextmanager
def memory_limit(size, parent=None):
    """Yields a function that puts a process under a limit of `size` bytes, or of none."""
    if size is None:
        yield lambda pid: None
        return
    if parent is None:
        own = re.search(r"^\d+:memory:(.*)", Path("/proc/self/cgroup").read_text(), re.M)
        parent = f"/sys/fs/cgroup/memory{own[1]}" if own else sys.exit("pass --cgroup")
    group = Path(tempfile.mkdtemp(prefix="large-", dir=parent))
    try:
        name = "memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes"
        (group / name).write_text(str(int(size)))
        yield lambda pid: (group / "cgroup.procs").write_text(str(pid))
    finally:
        while (group / "cgroup.procs").read_text():
            time.sleep(0.1)
        group.rmdir()


def network():
    import torch

    import downpour

    class Network(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.schema = downpour.Schema(
                {"dim": DIM, "key": [{"columns": COLUMNS}], "label": [{"column": "label"}]}
            )
            self.bags = downpour.nn.EmbeddingBagCollection.from_schema(self.schema)
            self.top = torch.nn.Sequential(
                torch.nn.Linear(len(COLUMNS) * DIM, 16), torch.nn.ReLU(), torch.nn.Linear(16, 1)
            )

        def forward(self, batch):
            return self.top(self.bags(batch.sparse).values()).squeeze(1)

    torch.manual_seed(0)
    return Network()


def build(args):
    from torch.nn.functional import binary_cross_entropy_with_logits

    import downpour

    ids = np.arange(args.ids, dtype=np.int32)
    data = {name: ids if at < LARGE else ids % 1000 for at, name in enumerate(COLUMNS)}
    data["label"] = ids % 2
    model = network()
    with (
        common.local_cluster("--servers=1") as (address, _),
        downpour.connect(address) as cluster,
        cluster.job("large", checkpoints=args.dir / "checkpoints") as job,
    ):
        optimizer = job.optimizer(model, sparse=downpour.optim.RowwiseAdagrad(lr=0.05))
        for batch in job.loader(data, model.schema, 8192, shuffle=False):
            optimizer.zero_grad()
            binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
            optimizer.step()
        summary = job.export(args.dir / "export", outputs="logits")
    report(case="build", rows=summary["rows"], export_mb=summary["bytes"] / 1e6)


def infer(connection, ids):
    """Scores one row of `ids` per column, as binary tensors. Returns the status and the seconds."""
    tensor = {
        "datatype": "INT64",
        "shape": [ids.shape[1]],
        "parameters": {"binary_data_size": ids[0].nbytes},
    }
    head = json.dumps({"inputs": [{"name": name, **tensor} for name in COLUMNS]}).encode()
    start = time.perf_counter()
    headers = {"Inference-Header-Content-Length": len(head)}
    connection.request("POST", "/v2/models/large/infer", head + ids.tobytes(), headers)
    response = connection.getresponse()
    response.read()
    return response.status, time.perf_counter() - start


def model_server(*flags, enter):
    """Returns a context that yields the process and the port, once the server is ready."""

    def command(port):
        return [common.PROGRAMS / "downpour-serve", f"--listen=127.0.0.1:{port}", *flags]

    def request(port):
        common.fetch(port, "/v2/models/large")

    return common.model_server(command, request, preexec_fn=lambda: enter(os.getpid()))


def load(port, values, seconds, connections=4):
    """Keeps 100 rows in flight on each connection. Another one sends a hot row every 10 ms."""
    results = []
    hot = []
    end = time.monotonic() + seconds

    def client(is_hot):
        connection = http.client.HTTPConnection("127.0.0.1", port)
        random = np.random.default_rng()
        while time.monotonic() < end:
            if is_hot:
                hot.append(infer(connection, np.zeros((len(COLUMNS), 1), np.int64))[1])
                time.sleep(0.01)
            else:
                ids = np.concatenate(
                    [zipf(random, values, (LARGE, 100)), zipf(random, 1000, (SMALL, 100))]
                )
                results.append(infer(connection, ids))

    threads = [threading.Thread(target=client, args=(at == 0,)) for at in range(connections + 1)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return [seconds for status, seconds in results if status == 200], len(results), hot


def serve(args):
    files = list((args.dir / "export").iterdir())
    size = sum(path.stat().st_size for path in files)
    in_memory = None
    for share in args.shares:
        for path in files:
            with path.open("rb") as file:
                os.fsync(file.fileno())
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                while share == 1 and file.read(1 << 20):
                    pass
        limit = memory_limit(PROCESS_BYTES + share * size if share < 1 else None, args.cgroup)
        flags = ["--model", args.dir / "export", f"--threads={args.threads}"]
        with limit as enter, model_server(*flags, enter=enter) as (process, port):
            pid = process.pid
            connections = 4 * args.threads
            # Fill the cache, for at most a minute.
            for turn in range(30):
                load(port, args.ids, 2, connections)
                if turn >= 2 and (share == 1 or usage(pid)[2] > PROCESS_BYTES + share * size):
                    break
            before = usage(pid)
            start = time.monotonic()
            answered, sent, hot = load(port, args.ids, args.seconds, connections)
            rate = len(answered) / (time.monotonic() - start)
            cpu, faults, read = (usage(pid) - before) / len(answered)
        in_memory = rate if share == 1 else in_memory
        report(
            case="serve",
            share=share,
            threads=args.threads,
            requests_s=rate,
            ratio=in_memory and rate / in_memory,
            p99_ms=1000 * np.quantile(answered, 0.99),
            hot_row_p99_ms=1000 * np.quantile(hot, 0.99),
            refused=sent - len(answered),
            cpu_ms=1000 * cpu,
            major_faults=faults,
            read_kb=read / 1000,
        )


class BucketServer(contextlib.ExitStack):
    """A model server that has its own view of DIR as a bucket, and its own temporary directory."""

    def __init__(self, args, port, *flags, memory=None, latency=0.0, program=None):
        super().__init__()
        self.port = port
        self.bucket = self.enter_context(Bucket(args.dir, latency))
        self.callback(self.bucket.shutdown)
        self.scratch = self.enter_context(tempfile.TemporaryDirectory(dir=args.dir))
        enter = self.enter_context(memory_limit(memory, args.cgroup))
        program = program or common.PROGRAMS / "downpour-serve"
        command = [program, f"--listen=127.0.0.1:{port}", f"--threads={args.threads}", *flags]
        environment = os.environ | {"TMPDIR": self.scratch}
        self.started = time.monotonic()
        self.process = self.enter_context(
            common.started(*command, env=environment, preexec_fn=lambda: enter(os.getpid()))
        )

    def connect(self):
        return contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port))

    def wait_for(self, path):
        """Returns the seconds from the server's start until `path` has the status 200."""

        def answers():
            if self.process.poll() is not None:
                sys.exit(f"the model server exited with status {self.process.returncode}")
            with contextlib.suppress(OSError), self.connect() as connection:
                connection.request("GET", path)
                return connection.getresponse().status == 200
            return False

        common.wait_until(answers, "the model server")
        return time.monotonic() - self.started

    def downloaded_bytes(self):
        return sum(self.bucket.sent)

    def stored_bytes(self):
        """Adds the files in the temporary directory, and the deleted ones that are still mapped."""
        size = directory_bytes(Path(self.scratch))
        for line in Path(f"/proc/{self.process.pid}/maps").read_text().splitlines():
            if self.scratch in line and line.endswith("(deleted)"):
                start, end = line.split()[0].split("-")
                size += int(end, 16) - int(start, 16)
        return size

    def scores(self, ids):
        inputs = [
            {"name": name, "datatype": "INT64", "shape": [len(data)], "data": data}
            for name, data in zip(COLUMNS, ids.tolist(), strict=True)
        ]
        body = json.dumps({"inputs": inputs}).encode()
        response = common.fetch(self.port, "/v2/models/large/infer", body)
        return np.float32(response["outputs"][0]["data"]).tobytes()


def directory_bytes(directory):
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file())


def free_ports(count):
    """Reserves ports, which a bucket or a connection could take before their server starts."""
    for _ in range(count):
        reservation = socket.socket()
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        _reservations.append(reservation)
    return [reservation.getsockname()[1] for reservation in _reservations[-count:]]


def cpu_per_request(args, servers):
    """Returns the servers' CPU seconds per request of 100 rows, with six requests in flight."""

    def client(number, end):
        random = np.random.default_rng()
        answered = 0
        with servers[number % len(servers)].connect() as connection:
            while time.monotonic() < end:
                ids = [zipf(random, args.ids, (LARGE, 100)), zipf(random, 1000, (SMALL, 100))]
                status, _ = infer(connection, np.concatenate(ids))
                if status not in (200, 429):
                    sys.exit(f"a request has failed with status {status}")
                answered += status == 200
        return answered

    def run(seconds):
        ends = [time.monotonic() + seconds] * GROUP_SERVERS
        with ThreadPoolExecutor(GROUP_SERVERS) as pool:
            return sum(pool.map(client, range(GROUP_SERVERS), ends))

    def cpu_seconds():
        return sum(common.process_cpu_ns(server.process.pid) for server in servers) / 1e9

    # Fill the caches.
    run(3 * args.seconds)
    before = cpu_seconds()
    answered = run(args.seconds)
    return (cpu_seconds() - before) / answered


def measure_group(args, size, memory):
    """Compares six servers with one that has the export in memory, with and without a limit."""
    random = np.random.default_rng(0)
    # A tenth of the keys are unseen.
    highs = np.array([args.ids] * LARGE + [1000] * SMALL)[:, None] * 11 // 10
    requests = random.integers(0, highs, (20, len(COLUMNS), 100))
    with BucketServer(args, *free_ports(1), "--model", args.dir / "export") as single:
        single.wait_for("/v2/models/large")
        expected = [single.scores(ids) for ids in requests]
        single_cpu = cpu_per_request(args, [single])
    for limit in (memory, None):
        ports = free_ports(GROUP_SERVERS)
        with contextlib.ExitStack() as stack:
            servers = []
            for member, port in enumerate(ports):
                flags = ["--model=s3://bucket/export", *member_flags(ports, member)]
                servers.append(stack.enter_context(BucketServer(args, port, *flags, memory=limit)))
            for server in servers:
                server.wait_for("/v2/models/large")
            scores = [[server.scores(ids) for ids in requests] for server in servers]
            if scores != [expected] * GROUP_SERVERS:
                sys.exit("the scores of the group differ from those of one server")
            cpu = cpu_per_request(args, servers)
            report(
                case="group",
                memory_mb=limit and limit / 1e6,
                stored=[round(server.stored_bytes() / size, 3) for server in servers],
                downloaded=[round(server.downloaded_bytes() / size, 3) for server in servers],
                equal_scores=GROUP_SERVERS * requests[:, 0].size,
                cpu_ms=1000 * cpu,
                one_server_cpu_ms=1000 * single_cpu,
                cpu_ratio=cpu / single_cpu,
            )


def member_flags(ports, member):
    return ["--peers", ",".join(f"127.0.0.1:{port}" for port in ports), f"--member={member}"]


def measure_start(args, memory):
    """Starts one server of a group alone, and one server for everything, from a distant bucket."""

    def start(*flags, **options):
        with BucketServer(args, ports[2], *flags, latency=BUCKET_LATENCY, **options) as server:
            return server.wait_for("/v2/health/ready"), server.downloaded_bytes()

    ports = free_ports(GROUP_SERVERS)
    member = member_flags(ports, 2)
    export = "--model=s3://bucket/export"
    baseline_export = f"--model=s3://bucket/{args.baseline_export}"
    member_seconds = []
    whole_seconds = []
    for _ in range(3):
        member_seconds.append(start(export, *member, memory=memory)[0])
        whole_seconds.append(start(baseline_export, program=args.baseline)[0])
    report(
        case="start",
        member_s=statistics.median(member_seconds),
        whole_s=statistics.median(whole_seconds),
        ratio=statistics.median(member_seconds) / statistics.median(whole_seconds),
    )
    checkpoints = ["--follow=s3://bucket/checkpoints", "--job=large"]
    member_s, member_bytes = start(*checkpoints, *member)
    # Another version may be unable to read these checkpoints.
    whole_s, whole_bytes = start(*checkpoints)
    report(
        case="start without an export",
        member_s=member_s,
        whole_s=whole_s,
        downloaded=member_bytes / whole_bytes,
    )


def group(args):
    size = directory_bytes(args.dir / "export")
    memory = PROCESS_BYTES + size / 10
    measure_group(args, size, memory)
    measure_start(args, memory)


def main():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("dir", type=Path)
    parser.add_argument("case", choices=["build", "serve", "group"])
    parser.add_argument(
        "--shares",
        type=float,
        nargs="+",
        default=[1, 0.25, 0.1],
        help="the memory, as export sizes",
    )
    parser.add_argument("--ids", type=int, default=1_250_000, help="rows of each large table")
    parser.add_argument("--threads", type=int, default=1, help="of the model server")
    parser.add_argument("--seconds", type=float, default=5)
    parser.add_argument("--cgroup", help="a cgroup in which this user may make others")
    parser.add_argument(
        "--baseline",
        help="the downpour-serve whose start `group` compares with (default: this one)",
    )
    parser.add_argument(
        "--baseline-export", default="export", help="a folder in DIR that the baseline can read"
    )
    args = parser.parse_args()
    args.dir = args.dir.resolve()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    os.environ["OMP_NUM_THREADS"] = "1"
    {"build": build, "serve": serve, "group": group}[args.case](args)


if __name__ == "__main__":
    main()
