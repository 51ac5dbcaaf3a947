#!/usr/bin/env python3
"""Measures what pipeline depth costs in AUC, on loopback and with network latency.

    cargo xtask bench staleness

Generates clicks with 10 mostly low-cardinality features, and trains DeepFM on them with one worker
and one server. Prints one JSON object per run. Repeat `--bin-dir` to compare builds. Flags
after `--` go to the worker. Requires numpy.
"""

import argparse, contextlib, json, pathlib, socket, subprocess, sys, tempfile
import numpy as np

CARDINALITIES = [1000, 4000, 7, 7, 2, 3, 2, 9, 80, 230]
TRAIN_ROWS, TEST_ROWS, RANK = 200_000, 50_000, 4


def clicks(rows):
    """Returns labels that depend on all pairs of features, and the features' Zipf keys."""
    random = np.random.default_rng(0)
    keys, vectors = [], []
    for count in CARDINALITIES:
        shares = 1 / np.arange(1, count + 1)
        keys.append(random.choice(count, rows, p=shares / shares.sum()))
        vector = random.normal(size=(count, RANK))[keys[-1]]
        vectors.append(vector - vector.mean(0))
    logits = (sum(vectors) ** 2 - sum(vector**2 for vector in vectors)).sum(1)
    return 6 * logits / logits.std() + random.logistic(size=rows) > 0, keys


def generate(directory):
    labels, keys = clicks(TRAIN_ROWS + TEST_ROWS)
    table, names = np.column_stack([labels, *keys]), [f"c{at}" for at in range(len(keys))]
    for name, part in ("train", table[:TRAIN_ROWS]), ("test", table[TRAIN_ROWS:]):
        header = ",".join(["click", *names])
        np.savetxt(directory / f"{name}.csv", part, "%d", ",", header=header, comments="")
    schema = f'dim = 16\n[[label]]\ncolumn = "click"\n[[key]]\ncolumns = {json.dumps(names)}\n'
    (directory / "schema.toml").write_text(schema)


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


@contextlib.contextmanager
def cluster(binaries, proxy, delay_ms, directory):
    """Runs a coordinator and a server, and yields the coordinator's address."""
    coordinator, server = free_address(), free_address()
    advertised = free_address() if delay_ms else server
    commands = [
        [binaries / "downpour-coordinator", "--cluster", "bench", "--id", "1", "--peers",
         f"1={coordinator}", "--listen", coordinator, "--http", free_address(), "--data-dir",
         tempfile.mkdtemp(dir=directory)],
        [binaries / "downpour-ps", "--name", "ps", "--coordinators", coordinator, "--listen",
         server, "--advertise", advertised, "--http", free_address()],
    ]
    if delay_ms:
        commands.append([proxy, advertised, server, str(delay_ms)])
    with contextlib.ExitStack() as stack:
        for command in commands:
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)
        yield coordinator


def train(binaries, coordinator, data, out, depth, seed, flags):
    config = out / "config.toml"
    config.write_text("batch_size = 1024\nhidden = [128, 64]\n")
    command = [
        binaries / "downpour-worker", "train", "--config", config, "--coordinators", coordinator,
        "--job", f"depth-{depth}-seed-{seed}", "--model", "deepfm", "--schema",
        data / "schema.toml", "--train", data / "train.csv", "--test", data / "test.csv",
        "--pipeline-depth", str(depth), "--seed", str(seed), "--out", out, *flags,
    ]
    run = subprocess.run(command, capture_output=True, text=True)
    if run.returncode:
        sys.exit(run.stderr)
    last = json.loads((out / "metrics.jsonl").read_text().splitlines()[-1])
    return {
        "auc": round(json.loads(run.stdout)["auc"], 4),
        "samples_per_s": round(last["run_samples"] / last["wall_s"]),
        "stale_steps": round(last.get("run_stale_steps", last["staleness"]), 2),
        "depth_used": round(last.get("run_pipeline_depth", depth), 1),
    }


def main():
    split = sys.argv.index("--") if "--" in sys.argv else len(sys.argv)
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--bin-dir", dest="binaries", action="append", type=pathlib.Path, required=True)
    parser.add_argument("--proxy", default="target/release/examples/slow_network")
    parser.add_argument("--data", type=pathlib.Path, help="has schema.toml, train.csv, test.csv")
    parser.add_argument("--delays", nargs="+", type=int, default=[0, 10], help="ms each way")
    parser.add_argument("--depths", nargs="+", type=int, default=[1, 8])
    parser.add_argument("--seeds", type=int, default=3)
    args = parser.parse_args(sys.argv[1:split])
    with tempfile.TemporaryDirectory() as directory:
        directory = pathlib.Path(directory)
        if not args.data:
            generate(directory)
        for delay_ms in args.delays:
            for binaries in args.binaries:
                with cluster(binaries, args.proxy, delay_ms, directory) as coordinator:
                    for depth in args.depths:
                        for seed in range(args.seeds):
                            result = train(binaries, coordinator, args.data or directory,
                                           directory, depth, seed, sys.argv[split + 1:])
                            run = dict(build=str(binaries), delay_ms=delay_ms, depth=depth)
                            print(json.dumps({**run, "seed": seed, **result}), flush=True)


if __name__ == "__main__":
    main()
