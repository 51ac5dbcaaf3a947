#!/usr/bin/env python3
"""Measures the time from the command to the first step of all three nodes, against torchrun.

    cargo xtask bench launch -o json

Each node is a network namespace. Requires Linux, root and iproute2.
"""

import json
import os
import secrets
import statistics
import sys
import time
from pathlib import Path

import script
from cluster import Hosts

STEP = """
import sys, time, torch
if sys.argv[1] == "torchrun":
    torch.distributed.init_process_group("gloo")
    model = torch.nn.Sequential(torch.nn.Embedding(1000, 8), torch.nn.Linear(8, 1))
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.Adagrad(model.parameters())
else:
    import downpour
    model = torch.nn.Sequential(downpour.nn.Embedding("item", 8), torch.nn.Linear(8, 1))
    optimizer = downpour.connect().job("launch").optimizer(model)
model(torch.arange(1000)).sum().backward()
optimizer.step()
print("stepped at", time.monotonic(), flush=True)
"""
LAUNCHERS = {
    "psctl": [Path(sys.executable).with_name("psctl"), "run", "--nodes=3", "--hosts=10.77.0.1"],
    "torchrun": [sys.executable, "-m", "torch.distributed.run", "--nnodes=3", "--master-addr=10.77.0.1", "--no-python"],
}


def seconds_to_first_step(name):
    with Hosts() as hosts:
        start = time.monotonic()
        for rank in range(3):
            hosts.start(f"node{rank}", *LAUNCHERS[name], f"--node-rank={rank}", "--", sys.executable, "-c", STEP, name)
        for process in hosts.processes.values():
            process.wait()
        logs = [log.read_text() for log in hosts.directory.glob("*.log")]
    assert all("stepped at" in log for log in logs), logs
    return max(float(log.split("stepped at")[1].split()[0]) for log in logs) - start


def main():
    args = script.parser(__doc__, bin_dir=False).parse_args()
    os.environ.update(DOWNPOUR_SECRET=secrets.token_hex(), GLOO_SOCKET_IFNAME="eth0", OMP_NUM_THREADS="1")
    rounds = [{name: seconds_to_first_step(name) for name in LAUNCHERS} for _ in range(3)]
    report = {f"{name}_seconds": statistics.median(times[name] for times in rounds) for name in LAUNCHERS}
    report["ratio"] = report["psctl_seconds"] / report["torchrun_seconds"]
    lines = (f"{key}: {script.show(value)}" for key, value in report.items())
    print(json.dumps(report) if args.output == "json" else "\n".join(lines))


if __name__ == "__main__":
    main()
