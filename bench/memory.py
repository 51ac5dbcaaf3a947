#!/usr/bin/env python3
"""Compares compact tables with the defaults, as described in docs/benchmarks.md.

    cargo xtask bench memory -o json

Generates clicks whose keys follow a power law, and trains DeepFM with dim 32 twice, each time on a
new server. The baseline has the default storage and Adagrad. The compact run has admission, half
precision and row-wise Adagrad. `memory_ratio` is the compact server's resident memory after
training, divided by that of the baseline's server.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import script

LOCAL = "local --coordinators 1 --servers 1 -o json"
IDS_PER_FIELD = 10_000_000
COMPACT = '\n[[table]]\nprecision = "bf16"\nadmit_after = {}\n'


def run(*command):
    """Runs a program and returns the last line of its output, as JSON."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"{command[0]} failed:\n{done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])


def resident_bytes(pid):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmRSS:"))


def train(args, data, schema, *flags):
    """Trains on a new cluster. Returns the server's resident bytes and the test AUC."""
    path = data / "run.toml"
    path.write_text(schema)
    local = [args.bin_dir / "psctl", *LOCAL.split()]
    with subprocess.Popen(local, stdout=subprocess.PIPE, text=True) as process:
        try:
            lines = []
            for line in process.stdout:
                lines.append(line)
                if line == "}\n":
                    break
            else:
                sys.exit("the cluster did not start")
            cluster = json.loads("".join(lines))
            report = run(
                *(args.bin_dir / "downpour-worker", "train", "--job", "clicks", "--schema", path),
                *("--coordinators", cluster["coordinators"][0]["address"], "--shards", 4),
                *("--train", data / "train-*.parquet", "--test", data / "test.parquet"),
                *("--model", "deepfm", "--hidden", "64,32", *flags),
            )
            return resident_bytes(cluster["servers"][0]["pid"]), report["auc"]
        finally:
            process.terminate()


def compare(args, data):
    print(f"generating {args.rows:,} clicks", file=sys.stderr)
    size = ["--rows", args.rows, "--ids-per-field", IDS_PER_FIELD]
    generated = run(args.bin_dir / "downpour-gen", "clicks", *size, "--out", data, "-o", "json")
    schema = (data / "schema.toml").read_text().replace("dim = 16", "dim = 32")
    print("training with the defaults", file=sys.stderr)
    baseline_bytes, baseline_auc = train(args, data, schema)
    print("training with compact tables", file=sys.stderr)
    compact = schema + COMPACT.format(args.admit_after)
    memory_bytes, auc = train(args, data, compact, "--optimizer-table", "rowwise-adagrad")
    return {
        "memory_ratio": memory_bytes / baseline_bytes,
        "auc": auc,
        "baseline_auc": baseline_auc,
        "memory_bytes": memory_bytes,
        "baseline_memory_bytes": baseline_bytes,
        "distinct_keys": generated["distinct_keys"],
    }


def main():
    parser = script.parser(__doc__)
    parser.add_argument("--admit-after", type=int, default=3, help="default: 3")
    parser.add_argument("--quick", action="store_true", help="use a tenth of the data")
    args = parser.parse_args()
    args.rows = 160_000 if args.quick else 1_600_000
    with tempfile.TemporaryDirectory() as directory:
        report = compare(args, Path(directory))
    script.print_report(report, args.output)


if __name__ == "__main__":
    main()
