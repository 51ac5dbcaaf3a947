#!/usr/bin/env python3
"""Measures what TLS and network latency cost the two `job.loader` workers of python_sdk.py.

    cargo xtask bench network -o json

Each round trains on four new clusters in turn. A share is the throughput relative to that round's
plain cluster, and all figures are medians. Requires the `downpour` package and pyarrow.
"""

import os
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from pathlib import Path

import python_sdk
import script
from staleness import free_address

NETWORKS = {"plain": {}, "tls": {"tls": True}, "proxy": {"delay_ms": 0}, "delay": {"delay_ms": 10}}


@contextmanager
def cluster(directory, proxy, tls=False, delay_ms=None):
    """Runs a coordinator and a server, and makes `downpour.connect()` use them."""
    coordinator = free_address()
    server = free_address()
    advertised = server if delay_ms is None else free_address()
    with ExitStack() as stack:

        def start(*command):
            process = stack.enter_context(subprocess.Popen(command, stderr=subprocess.DEVNULL))
            stack.callback(process.kill)

        def flags(role, address):
            identity = [f"--tls-dir={directory}/certs/{role}"] if tls else []
            return [f"--listen={address}", f"--http={free_address()}", *identity]

        os.environ.pop("DOWNPOUR_TLS_DIR", None)
        state = tempfile.mkdtemp(dir=directory)
        start("downpour-coordinator", f"--data-dir={state}", *flags("coordinator", coordinator))
        peers = [f"--coordinators={coordinator}", f"--advertise={advertised}"]
        start("downpour-ps", "--name=ps", *peers, *flags("server", server))
        if delay_ms is not None:
            start(proxy, advertised, server, str(delay_ms))
        os.environ["DOWNPOUR_COORDINATORS"] = coordinator
        if tls:
            os.environ["DOWNPOUR_TLS_DIR"] = f"{directory}/certs/worker"
        yield


def measure(directory, proxy):
    result = {}
    for name, options in NETWORKS.items():
        with cluster(directory, proxy, **options):
            samples_s, auc = python_sdk.measure(directory, "loader", depth=0)
        print(f"{name}: {samples_s:.0f} samples/s, AUC {auc:.4f}", file=sys.stderr)
        result |= {f"{name}_samples_s": samples_s, f"{name}_auc": auc}
        result[f"{name}_share"] = samples_s / result["plain_samples_s"]
    return result


def main():
    parser = script.parser(__doc__, bin_dir=False)
    parser.add_argument("--proxy", default="target/release/examples/slow_network")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        python_sdk.prepare(directory, 500)
        command = ["psctl", "certs", "init", directory / "certs"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        rounds = [measure(directory, args.proxy) for _ in range(5)]
    medians = {name: statistics.median(result[name] for result in rounds) for name in rounds[0]}
    script.print_report(medians, args.output)


if __name__ == "__main__":
    main()
