#!/usr/bin/env python3
"""Measures how fast Downpour reads data, as described in docs/benchmarks.md.

    cargo xtask bench data -o json

`read` compares reading, hashing and batching Criteo-format rows with pyarrow only reading the same
file, each in a new process on one core. `train` compares training from SeaweedFS on loopback with
training from local files. Each round runs all programs in turn, and every figure is the median over
the rounds.

Requires pyarrow and NumPy. `train` also needs SeaweedFS, which it installs from conda-forge.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import script

sys.path.append(str(Path(__file__).resolve().parents[1] / "python" / "tests"))
import seaweedfs

COLUMNS = pa.schema(
    [(name, pa.int64()) for name in ["label", *(f"I{n}" for n in range(1, 14))]]
    + [(f"C{n}", pa.string()) for n in range(1, 27)]
)
SCHEMA = """
dim = 16
file.columns = ["label", "I1..I13", "C1..C26"]
label = [{ column = "label" }]
number = [{ columns = "I1..I13", transform = "log" }]
key = [{ columns = "C1..C26" }]
"""
TRAIN = "local --coordinators 1 --servers 1 --workers 1 --replicas 1 -- train --model deepfm"


def read_with_pyarrow(path):
    if path.suffix == ".parquet":
        return pq.ParquetFile(path).read(use_threads=False)
    return pyarrow.csv.read_csv(
        path,
        pyarrow.csv.ReadOptions(use_threads=False, column_names=COLUMNS.names),
        pyarrow.csv.ParseOptions(delimiter="\t"),
        pyarrow.csv.ConvertOptions(column_types=COLUMNS, strings_can_be_null=True),
    )


def with_many_ids(table):
    """Replaces the categories by log-uniform IDs from vocabularies of 10 to 10 million."""
    random = np.random.default_rng(0)
    for number, size in enumerate(np.geomspace(10, 10**7, 26), 1):
        ids = (size ** random.random(len(table))).astype(np.uint32) * np.uint32(2654435761)
        digits = pa.array(np.frombuffer(ids.tobytes().hex().encode(), "S8")).cast(pa.string())
        table = table.set_column(13 + number, f"C{number}", digits)
    return table


def run(*command, **options):
    """Runs a program and returns its JSON report."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, **options)
    if done.returncode:
        sys.exit(f"{command[0]} failed:\n{done.stderr}")
    return json.loads(done.stdout)


def read(args, schema, path):
    core = max(os.sched_getaffinity(0))

    def rows_s(*command):
        report = run(*command, preexec_fn=lambda: os.sched_setaffinity(0, {core}))
        assert report["rows"] == args.rows, report
        return report["rows"] / report["seconds"]

    downpour = [args.bin_dir / "downpour-gen", "read", "--schema", schema, path]
    arrow = rows_s(sys.executable, __file__, "--pyarrow", path)
    ordered, shuffled = rows_s(*downpour), rows_s(*downpour, "--shuffle")
    return {
        "pyarrow_rows_s": arrow,
        "ordered_rows_s": ordered,
        "shuffled_rows_s": shuffled,
        "ordered_ratio": ordered / arrow,
        "shuffled_ratio": shuffled / arrow,
    }


def train(args, schema, path, url, store):
    def samples_s(data):
        flags = [*TRAIN.split(), "--hidden", "64,32", "--schema", schema, "--train", data]
        report = run(args.bin_dir / "psctl", "-o", "json", *flags, env=os.environ | store)
        assert report["samples"] == args.rows, report
        return report["samples_per_s"]

    local, remote = samples_s(path), samples_s(url)
    return {"local_samples_s": local, "s3_samples_s": remote, "s3_ratio": remote / local}


def medians(args, measure, inputs):
    report = {}
    for name, arguments in inputs.items():
        rounds = []
        for number in range(args.rounds):
            rounds.append(measure(args, *arguments))
            figures = ", ".join(f"{key} {script.show(value)}" for key, value in rounds[-1].items())
            print(f"{measure.__name__} {name}, round {number + 1}: {figures}", file=sys.stderr)
        report |= {
            f"{name}_{key}": statistics.median(it[key] for it in rounds) for key in rounds[0]
        }
    return report


def compare(args, directory):
    schema = directory / "schema.toml"
    schema.write_text(SCHEMA)
    files = {name: directory / f"criteo.{name}" for name in ["tsv", "parquet"]}
    run(args.bin_dir / "downpour-gen", "criteo", "--rows", args.rows, "--out", files["tsv"])
    pq.write_table(read_with_pyarrow(files["tsv"]), files["parquet"])
    report = {}
    if args.only != "train":
        inputs = files | {"many_ids": directory / "many_ids.parquet"}
        pq.write_table(with_many_ids(pq.read_table(files["parquet"])), inputs["many_ids"])
        report |= medians(args, read, {name: (schema, path) for name, path in inputs.items()})
    if args.only != "read":
        with seaweedfs.SeaweedFS(directory / "store") as store:
            inputs = {
                name: (schema, path, store.upload(path), store.environment)
                for name, path in files.items()
            }
            report |= medians(args, train, inputs)
    return report


def main():
    parser = script.parser(__doc__)
    parser.add_argument("--rows", type=int, default=1_000_000, help="default: 1,000,000")
    parser.add_argument("--rounds", type=int, default=5, help="default: 5")
    parser.add_argument("--only", choices=["read", "train"], help="default: both")
    parser.add_argument("--pyarrow", type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.pyarrow:
        started = time.perf_counter()
        table = read_with_pyarrow(args.pyarrow)
        return print(json.dumps({"rows": len(table), "seconds": time.perf_counter() - started}))
    try:
        if args.only != "read":
            seaweedfs.install()
    except seaweedfs.NotInstalled as error:
        sys.exit(f"{error}; `bench/data.py --only read` runs without it")
    with tempfile.TemporaryDirectory() as directory:
        report = compare(args, Path(directory))
    script.print_report(report, args.output)


if __name__ == "__main__":
    main()
