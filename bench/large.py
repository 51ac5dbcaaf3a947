#!/usr/bin/env python3
"""Measures a model server whose memory is smaller than its model. Prints a JSON line per result.

    python large.py DIR build     trains 6 large and 20 small tables, and exports them (1 GB)
    python large.py DIR serve     serves that export with memory for all, a quarter and a tenth

Run it with the Python that has Downpour. `serve` needs `build` first, and an idle machine. DIR must
be on a disk. Pass further options to the server in DOWNPOUR_* variables.

A memory limit is a cgroup, so it counts the page cache too. The script makes it below its own
cgroup (version 1), or below `--cgroup` (either version), and removes it afterward.
"""

import argparse
import contextlib
import http.client
import json
import os
import re
import sys
import threading
import time
from pathlib import Path

import common
import numpy as np

LARGE = 6
SMALL = 20
DIM = 32
COLUMNS = [f"c{number + 1}" for number in range(LARGE + SMALL)]
#: What a server may use besides its share of the rows.
PROCESS_BYTES = 64 << 20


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
    group = Path(parent, f"large-{os.getpid()}")
    group.mkdir()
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


def main():
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("dir", type=Path)
    parser.add_argument("case", choices=["build", "serve"])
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
    args = parser.parse_args()
    args.dir = args.dir.resolve()
    os.environ.pop("DOWNPOUR_COORDINATORS", None)
    os.environ["OMP_NUM_THREADS"] = "1"
    {"build": build, "serve": serve}[args.case](args)


if __name__ == "__main__":
    main()
