#!/usr/bin/env python3
"""Measures the model server, as described in docs/benchmarks.md.

    cargo xtask bench serve -o json

Trains DeepFM on Criteo-format rows, and serves it with downpour-serve and with serve_baseline.py.
Each server has one core, and the clients have another. Each round measures both servers in turn,
and every figure is the median over the rounds. Then a server follows the job under load, and
`freshness_s` is the longest time from the start of an update to a changed score.

`ratio_1` and `ratio_100` compare the requests per second for 1 and 100 rows on 32 connections, in
rounds of 3 seconds. `ratio_1_serial` has one connection, so no batches form. `p99_ms` is for one
row. The script fails if a request fails, if the two servers' scores differ by more than 1e-5, or if
the follower's differ from those of a fresh export.

Targets: a `ratio_1` of 10, a `ratio_100` of 3, and at most 5 s for `freshness_s` and for the first
answer with `--large-gb 4`.

Requires NumPy, and for the baseline FastAPI, httptools, orjson, PyTorch, safetensors, uvicorn and
uvloop.
"""

import itertools
import json
import multiprocessing
import os
import random
import select
import shutil
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

import common
import numpy as np
from common import TIMEOUT_S, run, wait_until

JOB, DIM = "ctr", 16
INFER = f"/v2/models/{JOB}/infer"
SCHEMA = f"""
dim = {DIM}
file.columns = ["label", "I1..I13", "C1..C26"]
label = [{{ column = "label" }}]
number = [{{ columns = "I1..I13", transform = "log" }}]
key = [{{ columns = "C1..C26" }}]
"""
#: The rows per request and the connections of each workload.
WORKLOADS = {"1": (1, 32), "100": (100, 32), "1_serial": (1, 1)}
CLIENT_CORE, SERVER_CORE = min(os.sched_getaffinity(0)), max(os.sched_getaffinity(0))


def body_of(rows):
    """Returns the request for rows of the TSV file, with null or "" for a missing value."""
    _, *columns = zip(*rows, strict=True)
    inputs = [
        (f"I{at}", "FP32", [int(it) if it else None for it in values])
        for at, values in enumerate(columns[:13], 1)
    ] + [(f"C{at}", "BYTES", values) for at, values in enumerate(columns[13:], 1)]
    inputs = [{"name": n, "shape": [len(rows)], "datatype": t, "data": d} for n, t, d in inputs]
    return json.dumps({"inputs": inputs}, separators=(",", ":")).encode()


def infer(port, body):
    """Returns the scores and the model's version."""
    reply = common.fetch(port, INFER, body)
    return np.array(reply["outputs"][0]["data"]), reply["model_version"]


@contextmanager
def serving(command, body):
    """Runs `command(port)` on the servers' core, and yields the port once it answers `body`."""
    pinned = {"preexec_fn": lambda: os.sched_setaffinity(0, {SERVER_CORE})}
    with common.model_server(command, lambda port: infer(port, body), **pinned) as (_, port):
        yield port


def downpour(args, *flags):
    program = args.bin_dir / "downpour-serve"
    return lambda port: [program, f"--listen=127.0.0.1:{port}", "--log-level=warn", *flags]


def load(port, bodies, connections, is_done):
    """Keeps one request in flight on each connection. Counts a status other than 200 as failed."""
    head = f"POST {INFER} HTTP/1.1\r\nHost: bench\r\nContent-Type: application/json\r\n".encode()
    requests = [b"%sContent-Length: %d\r\n\r\n%s" % (head, len(it), it) for it in bodies]
    requests, clients, latencies, failed = itertools.cycle(requests), {}, [], 0
    now, cores = time.perf_counter, os.sched_getaffinity(0)
    with ExitStack() as stack:
        os.sched_setaffinity(0, {CLIENT_CORE})
        stack.callback(os.sched_setaffinity, 0, cores)
        poll = stack.enter_context(select.epoll())
        for _ in range(connections):
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            poll.register(client, select.EPOLLIN)
            clients[client.fileno()] = [client, 0.0, b""]
        start, start_cpu, in_flight = now(), time.process_time(), connections
        for state in clients.values():
            state[1] = now()
            state[0].sendall(next(requests))
        while in_flight:
            events = poll.poll(TIMEOUT_S) or sys.exit("the server stopped answering")
            done = is_done()
            for descriptor, _ in events:
                client, sent, response = state = clients[descriptor]
                response += client.recv(65536) or sys.exit("the server closed a connection")
                head, complete, body = response.partition(b"\r\n\r\n")
                length = head.partition(b"content-length: ")[2].partition(b"\r")[0]
                if not complete or len(body) < int(length):
                    state[2] = response
                    continue
                failed += not head.startswith(b"HTTP/1.1 200")
                state[1:] = now(), b""
                latencies.append(state[1] - sent)
                if done:
                    in_flight -= 1
                else:
                    client.sendall(next(requests))
        seconds, cpu = now() - start, time.process_time() - start_cpu
    return {
        "requests_s": (len(latencies) - failed) / seconds,
        "p99_ms": 1000 * float(np.quantile(latencies, 0.99)),
        "client_cpu": cpu / seconds,
        "requests": len(latencies),
        "failed": failed,
    }


def load_for(seconds, *arguments):
    end = time.monotonic() + seconds
    result = load(*arguments, lambda: time.monotonic() > end)
    if result["failed"]:
        sys.exit(f"{result['failed']} of {result['requests']} requests failed")
    return result


def compare(args, export, bodies):
    baseline = [sys.executable, Path(__file__).with_name("serve_baseline.py"), export]
    with (
        serving(downpour(args, "--model", export), bodies[1][0]) as ours,
        serving(lambda port: [*baseline, port], bodies[1][0]) as theirs,
    ):
        samples = bodies[1][:20] + bodies[100][:10]
        gap = max(abs(infer(ours, it)[0] - infer(theirs, it)[0]).max() for it in samples)
        if not gap <= 1e-5:
            sys.exit(f"the scores of the two servers differ by {gap}")
        report = {"score_difference": gap}
        for name, (rows, connections) in WORKLOADS.items():
            rounds = []
            # The first round warms up both servers.
            for seconds in [args.seconds / 3, *[args.seconds] * args.rounds]:
                a, b = (load_for(seconds, it, bodies[rows], connections) for it in (ours, theirs))
                p99 = "p99_ms" if name == "1" else f"p99_ms_{name}"
                figures = {
                    f"ratio_{name}": a["requests_s"] / b["requests_s"],
                    f"requests_s_{name}": a["requests_s"],
                    f"baseline_requests_s_{name}": b["requests_s"],
                    p99: a["p99_ms"],
                    f"baseline_{p99}": b["p99_ms"],
                    f"client_cpu_{name}": a["client_cpu"],
                }
                common.print_progress(name, figures)
                rounds.append(figures)
            report |= common.summarize(rounds[1:])
    return report


@contextmanager
def background_load(port, bodies):
    """Yields a dictionary that receives the results when the block ends."""
    context = multiprocessing.get_context("fork")
    stop, (reader, writer), results = context.Event(), context.Pipe(), {}
    process = context.Process(target=lambda: writer.send(load(port, bodies, 32, stop.is_set)))
    process.start()
    writer.close()
    try:
        yield results
    finally:
        stop.set()
        process.join()
    results |= reader.recv()


def follow(args, directory, rows, bodies, train):
    psctl, uri = args.bin_dir / "psctl", f"{directory}/checkpoints"
    run(psctl, "checkpoint", "schedule", JOB, "--to", uri, "--every=1s", "--full-every=60")
    row = next(row for row in rows if row[14])
    probe, update, delays = body_of([row]), directory / "update.csv", []
    command = downpour(args, "--model", directory / "export", "--follow", uri)
    with serving(command, probe) as port:
        with background_load(port, bodies[1]) as results:
            for trial in range(1, args.rounds + 1):
                header = ",".join(f"v{at}" for at in range(DIM + 1))
                update.write_text(f"id,{header}\n{row[14]},{(-1) ** trial}{',0' * DIM}\n")
                # Updates must fall on all phases of the checkpoint schedule.
                time.sleep(random.random())
                before, start = infer(port, probe)[0], time.monotonic()
                run(psctl, "table", "import", JOB, "C1", "--from", update, "--whole-rows")
                wait_until(lambda old=before: infer(port, probe)[0] != old, "a changed score")
                delays.append(time.monotonic() - start)
            train(seed=2, rows=args.rows // 10)
            run(psctl, "checkpoint", "schedule", JOB, "--off")
            # This fails while the last scheduled checkpoint is in progress.
            create = [psctl, "checkpoint", "create", JOB, "--to", uri, "--incremental"]
            wait_until(
                lambda: subprocess.run(create, capture_output=True).returncode == 0, "a checkpoint"
            )
            run(psctl, "export", JOB, "--from", uri, "--to", directory / "final", "--unseen=zero")
            with serving(downpour(args, "--model", directory / "final"), probe) as fresh:
                version = infer(fresh, probe)[1]
                wait_until(lambda: infer(port, probe)[1] == version, "the last checkpoint")
                expected = [infer(fresh, it)[0] for it in bodies[100]]
        scores = [infer(port, it)[0] for it in bodies[100]]
    return {
        "freshness_s": max(delays),
        "median_freshness_s": statistics.median(delays),
        "follow_requests": results["requests"],
        "follow_failed_requests": results["failed"],
        "follow_score_difference": abs(np.array(scores) - expected).max(),
    }


def time_to_ready(args, export, body):
    """Times the first response from a copy of `export` with one huge table that is not cached."""
    large = shutil.copytree(export, export.with_name("large"))
    spec = json.loads((large / "features.json").read_text())
    table, chunk = spec["tables"]["C1"], 1 << 20
    rows = table["rows"] = chunk * -int(-args.large_gb * 1e9 // (chunk * (8 + 4 * table["dim"])))
    keys_end, end = 8 * rows, (8 + 4 * table["dim"]) * rows
    header = {
        "keys": {"dtype": "U64", "shape": [rows], "data_offsets": [0, keys_end]},
        "rows": {"dtype": "F32", "shape": [rows, table["dim"]], "data_offsets": [keys_end, end]},
    }
    with (large / table["file"]).open("wb") as file:
        file.write((1024).to_bytes(8, "little") + json.dumps(header).ljust(1024).encode())
        for start in range(0, rows, chunk):
            file.write(np.arange(start, start + chunk, dtype=np.uint64) * ((2**64 - 1) // rows))
        values = np.random.default_rng(0).random((chunk, table["dim"]), np.float32)
        file.writelines([values] * (rows // chunk))
        file.flush()
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        spec["files"][table["file"]]["bytes"] = file.tell()
    (large / "features.json").write_text(json.dumps(spec))
    start = time.monotonic()
    with serving(downpour(args, "--model", large), body):
        return {"large_gb": end / 1e9, "large_ready_s": time.monotonic() - start}


def measure(args, directory):
    psctl, schema = args.bin_dir / "psctl", directory / "schema.toml"
    schema.write_text(SCHEMA)
    with common.local_cluster("--servers=1", "--replicas=1", programs=args.bin_dir) as (address, _):
        os.environ["DOWNPOUR_COORDINATORS"] = address

        def train(seed, rows):
            data = directory / f"criteo-{seed}.tsv"
            flags = [f"--rows={rows}", f"--seed={seed}", f"--out={data}"]
            run(args.bin_dir / "downpour-gen", "criteo", *flags)
            flags = ["--model=deepfm", "--set", "model.hidden=[64,32]", "job.shards=4"]
            flags += ["--coordinators", address, "--job", JOB, "--schema", schema, "--train", data]
            run(args.bin_dir / "downpour-worker", "train", *flags)
            return data

        lines = train(seed=1, rows=args.rows).read_text().splitlines()
        rows = [line.split("\t") for line in lines[:5000]]
        bodies = {
            size: [body_of(rows[at : at + size]) for at in range(0, len(rows) - size + 1, size)]
            for size in (1, 100)
        }
        export, uri = directory / "export", f"{directory}/checkpoints"
        run(psctl, "export", JOB, "--take", "--from", uri, "--to", export, "--unseen=zero")
        report = compare(args, export, bodies) | follow(args, directory, rows, bodies, train)
    return report | (time_to_ready(args, export, bodies[100][0]) if args.large_gb else {})


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--bin-dir", type=Path, default="target/release", help="the programs")
    parser.add_argument("--quick", action="store_true", help="train less, and run one short round")
    parser.add_argument(
        "--large-gb", type=float, help="also time the start with an export this big"
    )
    args = parser.parse_args()
    args.rows, args.rounds, args.seconds = (2000, 1, 1) if args.quick else (100_000, 5, 3)
    if CLIENT_CORE == SERVER_CORE:
        sys.exit("the benchmark needs two cores")
    os.environ["OMP_NUM_THREADS"] = "1"
    with common.sandbox() as directory:
        report = measure(args, directory)
    common.print_report(report, args.output)
    if report["follow_failed_requests"] or report["follow_score_difference"]:
        sys.exit("the following server failed requests, or differs from a fresh export")


if __name__ == "__main__":
    main()
