#!/usr/bin/env python3
"""Measures the steps around training, for large data and large models.

    cargo xtask bench size -o json
    cargo xtask bench size --cases tables export --baseline OLD_ENVIRONMENT/bin/python

The function of each case says what it measures. `--baseline` runs the cases in another version of
Downpour too. The case `lifecycle` needs 16 GiB of memory and 10 GiB in TMPDIR.

Targets, as upper limits: a worker that joins reads 55 MiB before its first batch, and a shuffle
downloads each byte 2.5 times. A worker with 500 features takes 2,092 MiB. With 200 tables, the
server takes 200 ms per step at first and 109 ms later, 264 MiB of memory, and 12.5 MiB for a nearly
empty increment. One of four workers does 35% of shared work. An export takes 3.9 s as f32, and 7.4
s and 610 MiB of writes as int8. A job and its follower write 738 MiB, and the served model is 10 s
old.
"""

import argparse
import contextlib
import json
import logging
import multiprocessing
import os
import re
import shutil
import statistics
import sys
import time
from itertools import islice
from pathlib import Path

import common
import numpy as np
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from bucket import Bucket
from common import PROGRAMS

import downpour

MIB = 1 << 20
MODEL = "/v2/models/size"
RANDOM = np.random.default_rng(0)


def schema_of(features, dim):
    return {"dim": dim, "key": [{"columns": f"c1..c{features}"}], "label": [{"column": "label"}]}


def samples(features, ids):
    """Returns a table whose features each have the result of one call of `ids`."""
    columns = {f"c{number + 1}": ids() for number in range(features)}
    return pa.table(columns | {"label": columns["c1"] % 2})


def drawn(features, rows, values):
    return samples(features, lambda: RANDOM.integers(values, size=rows))


def distinct(features, start, stop):
    return samples(features, lambda: np.arange(start, stop))


def write_copies(folder, table, files):
    """Writes one file with the defaults of pyarrow, and gives it many names."""
    folder.mkdir()
    pq.write_table(table, folder / "0.parquet")
    for number in range(1, files):
        os.link(folder / "0.parquet", folder / f"{number}.parquet")
    return folder


class Linear(torch.nn.Module):
    """A model that costs little besides its rows."""

    def __init__(self, features, dim):
        super().__init__()
        self.schema = downpour.Schema(schema_of(features, dim))
        self.bags = downpour.nn.EmbeddingBagCollection.from_schema(self.schema)
        self.top = torch.nn.Linear(features * dim, 1)

    def forward(self, batch):
        return self.top(self.bags(batch.sparse).values()).squeeze(1)


def steps(job, model, data, batch_size=1024):
    """Trains, and yields before each step."""
    optimizer = job.optimizer(model)
    for batch in job.loader(data, model.schema, batch_size):
        yield
        optimizer.zero_grad()
        torch.nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels).backward()
        optimizer.step()


def skip(iterator, count):
    for _ in islice(iterator, count):
        pass


def peak_mib(pid="self"):
    """Returns the highest resident memory since the previous call."""
    status = Path(f"/proc/{pid}/status").read_text()
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return int(re.search(r"VmHWM:\s*(\d+)", status)[1]) / 1024


def size_of(folder):
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


def psctl(*words):
    return json.loads(common.run(PROGRAMS / "psctl", *words, "-o", "json"))


@contextlib.contextmanager
def local_cluster(servers=1):
    """Yields a connection and the processes of the servers."""
    with (
        common.local_cluster(f"--servers={servers}") as (address, pids),
        downpour.connect(address) as cluster,
    ):
        yield cluster, [psutil.Process(pid) for pid in pids]


@contextlib.contextmanager
def extra_server(address):
    """Yields a server that may be killed. `psctl local` would stop if it lost one of its own."""
    flags = ["--coordinators", address]
    with common.started(PROGRAMS / "downpour-ps", "--name=extra", *flags) as process:
        while all(node["name"] != "extra" for node in psctl("node", "list", *flags)):
            assert process.poll() is None, "the server has failed"
        yield process


@contextlib.contextmanager
def model_server(*flags):
    """Yields the process and the port of a model server."""

    def command(port):
        return [PROGRAMS / "downpour-serve", f"--listen=127.0.0.1:{port}", *flags]

    def request(port):
        common.fetch(port, MODEL)

    with common.model_server(command, request, interval=0.05) as (process, port):
        yield psutil.Process(process.pid), port


def version_at(port):
    time.sleep(0.05)
    with contextlib.suppress(OSError):
        return common.fetch(port, MODEL)["versions"][0]


def join(root):
    """What a second worker downloads before its first batch, in a run of 8,000 files."""
    write_copies(root / "data", drawn(26, 5000, 1000), 8000)
    bucket = Bucket(root)
    with downpour.connect() as cluster:
        for worker in range(2):
            bucket.sent.clear()
            with cluster.job("size", worker=worker) as job:
                training = steps(job, Linear(26, 4), "s3://bucket/data")
                next(training)
                result = {"mib": sum(bucket.sent) / MIB, "requests": len(bucket.sent)}
                skip(training, 2)
                training.close()
    return result


def shuffle(root):
    """Downloaded bytes per trained byte, for 24 of 201 row groups of a million rows."""
    table = drawn(2, MIB, 10).append_column("price", [RANDOM.random(MIB)])
    folder = write_copies(root / "data", table, 201)
    bucket = Bucket(root)
    model = Linear(2, 1)
    model.schema = schema_of(2, 1) | {"number": [{"column": "price"}]}
    with downpour.connect() as cluster, cluster.job("size", shards=2) as job:
        training = steps(job, model, "s3://bucket/data", MIB // 64)
        next(training)
        bucket.sent.clear()
        skip(training, 24 * 64)
        training.close()
    return {"ratio": sum(bucket.sent) / (24 * (folder / "0.parquet").stat().st_size)}


def wide(root):
    """The peak memory of a worker with 500 features, at its first batch and after 300,000 rows."""
    folder = write_copies(root / "data", drawn(500, 1 << 16, 20), 160)
    pa.default_memory_pool().release_unused()
    with downpour.connect() as cluster, cluster.job("size", shards=2) as job:
        training = steps(job, Linear(500, 1), folder)
        peak_mib()
        next(training)
        result = {"first_batch_mib": peak_mib()}
        skip(training, 300)
        result["later_mib"] = peak_mib()
        training.close()
    return result


def tables(root):
    """The server's costs for 200 tables of 2,500 rows on 1,024 shards."""
    with local_cluster() as (cluster, [server]), cluster.job("size", shards=1024) as job:
        model = Linear(200, 16)
        seconds = [
            sum(server.cpu_times()[:2]) for _ in steps(job, model, drawn(200, 41 << 10, 2500))
        ]
        result = {
            "first_20_steps_cpu_ms": (seconds[20] - seconds[0]) * 50,
            "next_20_steps_cpu_ms": (seconds[40] - seconds[20]) * 50,
            "mib": server.memory_info().rss / MIB,
        }
        job.save(root)
        job.fit(model, distinct(200, 0, 2))
        return result | {"increment_mib": size_of(root / "size" / job.save(root)) / MIB}


def filled(cluster, root, rows, dim):
    """Returns a job with this many rows in two tables, its model, and a checkpoint."""
    model = Linear(2, dim)
    job = cluster.job("size", checkpoints=root / "checkpoints")
    job.fit(model, write_copies(root / "data", distinct(2, 0, rows // 2), 1), batch_size=16384)
    return job, model, job.export(root / "model", rows="int8", outputs="logits")["checkpoint"]


def export(root):
    """Exports of 2 GiB of weights and optimizer state, and the bytes that they write."""
    with downpour.connect() as cluster:
        filled(cluster, root, 8_000_000, 32)
    result = {"checkpoint_mib": size_of(root / "checkpoints") / MIB}
    for rows in ("f32", "int8"):
        times = []
        for _ in range(3):
            shutil.rmtree(root / "model")
            # The counters include the children that have ended.
            before = psutil.Process().io_counters().write_chars
            start = time.monotonic()
            psctl(
                "export",
                "size",
                "--from",
                root / "checkpoints",
                "--to",
                root / "model",
                "--rows",
                rows,
            )
            times.append(time.monotonic() - start)
        result[f"{rows}_seconds"] = statistics.median(times)
        result[f"{rows}_written_mib"] = (psutil.Process().io_counters().write_chars - before) / MIB
    return result


def take_a_share(worker, address, root, barrier, results):
    messages = []
    logging.getLogger("downpour").setLevel(logging.INFO)
    logging.getLogger("downpour").addFilter(lambda record: messages.append(record.getMessage()))
    scored = []
    model = Linear(2, 32)
    model.register_forward_hook(
        lambda _, __, logits: scored.append(len(logits) * (not model.training))
    )
    # PyTorch takes seconds to build its first optimizer.
    torch.optim.SGD(model.top.parameters())
    options = {"worker": worker, "warm_start": root / "checkpoints", "checkpoints": root / "next"}
    with downpour.connect(address) as cluster, cluster.job("size-2", **options) as job:
        barrier.wait()
        job.optimizer(model)
        share = {"warm_start": sum(map(int, re.findall(r"took (\d+) rows", "\n".join(messages))))}
        barrier.wait()
        if job.is_chief:
            summary = job.export(root / "shared", rows="int8", weights_only=True)
            share |= {"export": summary["parts"]}
        else:
            share |= {"export": downpour.assist_export(root / "shared")}
        barrier.wait()
        history = job.fit(model, distinct(2, 0, 200_000), validation=root / "data", epochs=1)
        share["validation"] = sum(scored)
        for report in history["validation"]:
            alone = job.evaluate(root / "data")
            assert all(
                abs(report[name] - alone[name]) < 1e-8 for name in ("auc", "logloss", "samples")
            )
    results.put((worker, share))


def checksums(export):
    features = json.loads((export / "features.json").read_text())
    return [features["files"][name] for name in ["dense.safetensors", *features["parts"]]]


def shares(root):
    """The largest share that one of four workers has, whose results must equal one worker's."""
    context = multiprocessing.get_context("spawn")
    results = context.Queue()
    with downpour.connect() as cluster:
        filled(cluster, root, 8_000_000, 32)
        arguments = (cluster.address, root, context.Barrier(4, timeout=600), results)
        workers = [
            context.Process(target=take_a_share, args=(index, *arguments)) for index in range(4)
        ]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    done = dict(results.get(timeout=1) for _ in workers)
    assert checksums(root / "shared") == checksums(root / "model")
    done[0]["export"] -= sum(done[worker]["export"] for worker in (1, 2, 3))
    work = {stage: [share[stage] for share in done.values()] for stage in done[0]}
    assert (sum(work["warm_start"]), sum(work["validation"])) == (8_000_000, 4_000_000)
    return {stage: max(amounts) / sum(amounts) for stage, amounts in work.items()}


def follow(root, latency=None, rounds=130):
    """What a job of a million rows and its follower write, if 400 rows change per checkpoint."""
    bucket = latency and Bucket(root, latency)
    location = "s3://bucket/checkpoints" if bucket else root / "checkpoints"
    flags = ["--model", root / "model", "--follow", location, "--scratch-dir", root]
    with downpour.connect() as cluster:
        job, model, name = filled(cluster, root, 1_000_000, 32)
        with model_server(*flags) as (server, port):
            before = server.io_counters().write_chars
            begun = {name: time.monotonic()}
            saved = 0
            ages = []
            for start in range(0, 200 * rounds, 200):
                job.fit(model, distinct(2, start, start + 200), batch_size=1024)
                now = time.monotonic()
                name = job.save()
                begun[name] = now
                saved += size_of(root / "checkpoints/size" / name)
                while time.monotonic() < now + 2 if bucket else version_at(port) != name:
                    ages.append(time.monotonic() - begun[version_at(port)])
            written = server.io_counters().write_chars - before
    if bucket:
        return {"median_age_seconds": statistics.median(ages), "highest_age_seconds": max(ages)}
    return {"job_mib": saved / MIB, "follower_mib": written / MIB}


def freshness(root):
    """The age of the served model, with a checkpoint every 2 s and 100 ms per bucket request."""
    return follow(root, latency=0.1, rounds=135)


def lifecycle(root):
    """From Parquet to a served model of 100 million rows, on 4 servers of which one is killed."""
    rows = 500_000
    pq.write_table(distinct(200, 0, rows), root / "data.parquet", row_group_size=50_000)
    pa.default_memory_pool().release_unused()
    result = {}

    @contextlib.contextmanager
    def stage(name, processes):
        peak_mib()
        start = time.monotonic()
        yield
        result[f"{name}_seconds"] = time.monotonic() - start
        result[f"{name}_worker_mib"] = peak_mib()
        result[f"{name}_server_mib"] = max(peak_mib(process.pid) for process in processes)

    probe = distinct(200, 0, 100)
    model = Linear(200, 4)
    with local_cluster(3) as (cluster, servers), extra_server(cluster.address) as victim:
        options = {"checkpoints": root / "checkpoints", "checkpoint_every": "10h", "replicas": 2}
        with cluster.job("size", **options) as job:
            with stage("training", servers):
                for step, _ in enumerate(steps(job, model, root / "data.parquet", 4096)):
                    if step == 30:
                        victim.kill()
            with stage("checkpoint", servers):
                job.save()
            with stage("export", servers):
                summary = job.export(root / "model", outputs="logits")
            with torch.no_grad():
                [expected] = [model(batch).sigmoid() for batch in job.loader(probe, train=False)]
    assert summary["rows"] == 200 * rows
    result["checkpoint_mib"] = size_of(root / "checkpoints") / MIB
    result["export_mib"] = summary["bytes"] / MIB
    columns = probe.drop_columns("label").to_pydict()
    inputs = [
        {"name": name, "datatype": "INT64", "shape": [100], "data": ids}
        for name, ids in columns.items()
    ]
    start = time.monotonic()
    with model_server("--model", root / "model") as (server, port):
        result["serving_start_seconds"] = time.monotonic() - start
        response = common.fetch(port, f"{MODEL}/infer", json.dumps({"inputs": inputs}).encode())
        assert np.allclose(response["outputs"][0]["data"], expected, atol=1e-5)
        return result | {"serving_mib": peak_mib(server.pid)}


COMPARED = [join, shuffle, wide, tables, export, follow, freshness]
CASES = {case.__name__: case for case in [*COMPARED, shares, lifecycle]}


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--baseline", help="a Python that has another version of Downpour")
    parser.add_argument("--run-in", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    os.environ["OMP_NUM_THREADS"] = "1"
    if args.run_in:
        print(json.dumps(CASES[args.cases[0]](args.run_in)))
        return
    report = {}
    for case in args.cases:
        pythons = {case: sys.executable}
        if args.baseline and CASES[case] in COMPARED:
            pythons[f"{case}, baseline"] = args.baseline
        for name, python in pythons.items():
            with common.sandbox() as directory:
                command = [python, __file__, "--cases", case, "--run-in", directory]
                report[name] = common.run_json(*command)
            common.print_progress(name, report[name])
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
