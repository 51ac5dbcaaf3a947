"""Compares the two Python workers of python_sdk.py with the systems that users would choose.

    cargo xtask bench peers -o json

Each round trains the same model for one epoch on the same data with every system in turn. The peers
have their batches in memory, as Downpour has with a `DataLoader`. With `job.loader`, Downpour also
reads and shuffles a Parquet file. All figures are medians, and a ratio is the loader's speed
divided by that of a peer in the same round.

Targets: the loader is 1.5 times as fast as one PyTorch process, and 1.8 times as fast as
TensorFlow.

Requires the `downpour` package and pyarrow.
"""

import sys
from pathlib import Path

import common
import python_sdk

HERE = Path(__file__).parent


def measure(data, peers):
    results = {kind: python_sdk.measure(data, kind, depth=0) for kind in ("loader", "dataloader")}
    for name, command in peers.items():
        report = common.run_json(*command)
        results[name] = report["samples_s"], report["auc"]
    report = {}
    for name, (samples_s, auc) in results.items():
        common.print_progress(name, {"samples_s": samples_s, "auc": auc})
        report |= {f"{name}_samples_s": samples_s, f"{name}_auc": auc}
        if name in peers:
            report[f"{name}_ratio"] = report["loader_samples_s"] / samples_s
    return report


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="one round of 100 batches")
    parser.add_argument("--torchrec-python", required=True, help="a Python that has TorchRec")
    parser.add_argument("--tensorflow-python", required=True, help="a Python that has TensorFlow")
    args = parser.parse_args()
    with common.sandbox() as data:
        peers = {
            "pytorch": [sys.executable, HERE / "pytorch_clicks.py", data],
            "ddp": [sys.executable, HERE / "pytorch_sync.py", data, "ddp"],
            "torchrec": [args.torchrec_python, HERE / "pytorch_sync.py", data, "torchrec"],
            "tensorflow": [args.tensorflow_python, HERE / "tensorflow_ps.py", data],
        }
        python_sdk.prepare(data, 100 if args.quick else 500)
        rounds = [measure(data, peers) for _ in range(1 if args.quick else 5)]
    common.print_report(common.summarize(rounds), args.output)


if __name__ == "__main__":
    main()
