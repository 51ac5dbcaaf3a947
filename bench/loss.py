#!/usr/bin/env python3
"""Measures how a cluster finds a server that loses packets, relieves it, and uses it again.

    cargo xtask bench loss -o json
    cargo xtask bench loss --backups-only

Every process has its own network namespace, and the switch drops packets at random. A sleep stands
for the device. One job trains through these phases:

1. `healthy`: no packets are lost.
2. `even_loss`: the link of every server loses a few. `marked_by_even_loss` should be 0.
3. `lossy`: only the link of the first server loses packets, until the cluster names it.
4. `relieved`: its shards have moved away. The loss continues.
5. `recovered`: the loss has ended, and the cluster has given the server shards again.
6. `without`: the server is drained.

`named_s` and `relieved_s` count from the start of phase 3, and `used_again_s` from the end of the
loss. `regained_share` is the speed of phase 4 divided by that of phase 6. Requires Linux, root,
iproute2 and nftables.

Targets: a `named_s` of at most 120, and a `regained_share` of 80%.
"""

import argparse
import os
import shutil
import sys
import time

import common
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
from cluster import COORDINATOR, RAMP_STEPS, Hosts, start_servers

KEY_COLUMNS = common.KEY_COLUMNS[:4]
SCHEMA = common.click_schema(16, KEY_COLUMNS)
BATCH_SIZE = 128
SAMPLES = 400_000
DENSE_WEIGHTS = 4096
LOSSY = "ps0"
#: The longest wait for the cluster to react, in seconds.
REACTION_S = 300


def work(args):
    import torch

    import downpour

    model = torch.nn.Module()
    model.tables = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA)
    model.dense = torch.nn.Parameter(0.05 * torch.randn(DENSE_WEIGHTS))
    data = f"{args.directory}/data.parquet"
    with (
        open(f"{args.directory}/steps", "ab", buffering=0) as counter,
        downpour.connect(COORDINATOR) as cluster,
    ):
        job = cluster.job("ctr", replicas=args.replicas, shards=args.shards, worker=args.rank)
        optimizer = job.optimizer(model)
        for batch in job.loader(data, SCHEMA, BATCH_SIZE, epochs=1000, progress=False):
            pooled = model.tables(batch.sparse).values()
            time.sleep(args.device_ms / 1000)
            optimizer.zero_grad()
            (pooled.square().mean() + model.dense.square().mean()).backward()
            optimizer.step()
            counter.write(b".")


class Experiment:
    """A job that trains on a network whose links can lose packets."""

    def __init__(self, hosts, args):
        self.hosts = hosts
        self.counter = hosts.directory / "steps"
        self.counter.touch()
        random = np.random.default_rng(1)
        columns = {name: random.integers(0, 10_000, SAMPLES) for name in KEY_COLUMNS}
        table = pa.table(columns | {"click": random.integers(0, 2, SAMPLES)})
        pq.write_table(table, hosts.directory / "data.parquet", row_group_size=8192)
        start_servers(hosts, args.servers)
        for rank in range(args.workers):
            flags = [*sys.argv[1:], f"--rank={rank}", f"--directory={hosts.directory}"]
            hosts.start(f"worker{rank}", sys.executable, __file__, *flags)
        self.wait_until(lambda: self.steps() >= args.workers * RAMP_STEPS, "the first steps")

    def steps(self):
        return self.counter.stat().st_size

    def speed(self, seconds):
        """Returns the steps per second in the coming `seconds`."""
        steps = self.steps()
        started = time.monotonic()
        self.hosts.wait(seconds)
        return (self.steps() - steps) / (time.monotonic() - started)

    def lose(self, percent, servers):
        """Makes only the links of `servers` lose packets, in both directions."""
        chance = f"numgen random mod 10000 < {round(100 * percent)}"
        ends = [f"{side} {server}" for server in servers for side in ("iifname", "oifname")]
        rules = "".join(f"{end} {chance} drop; " for end in ends)
        chain = f"chain links {{ type filter hook forward priority 0; {rules} }}"
        script = f"flush ruleset; table bridge loss {{ {chain}; }}"
        common.run("ip", "netns", "exec", self.hosts.switch, "nft", script)

    def marked(self):
        nodes = self.hosts.psctl("node list")
        return [node["name"] for node in nodes if node["admission"] == "slow"]

    def replicas_at_rest(self):
        """Returns the number of replicas on the lossy server, or None while any shard moves."""
        shards = self.hosts.psctl("shard list")
        if any(shard["moving"] or shard["learner"] for shard in shards):
            return None
        return sum(LOSSY in shard["in_sync"] for shard in shards)

    def hand_over_primaries(self):
        for shard in self.hosts.psctl("shard list"):
            if shard["primary"] == LOSSY:
                backup = next(name for name in shard["in_sync"] if name != LOSSY)
                self.hosts.psctl(f"shard move ctr {shard['shard']} --to {backup} --yes")

    def wait_until(self, condition, what):
        deadline = time.monotonic() + REACTION_S
        while not condition():
            if time.monotonic() > deadline:
                sys.exit(f"timed out waiting for {what}")
            self.hosts.wait(1)


def measure(hosts, args):
    """Yields the name and the value of each figure."""
    experiment = Experiment(hosts, args)
    if args.backups_only:
        experiment.hand_over_primaries()
    yield "healthy_steps_per_s", experiment.speed(args.seconds)

    experiment.lose(args.even_percent, [f"ps{index}" for index in range(args.servers)])
    yield "even_loss_steps_per_s", experiment.speed(args.even_seconds)
    # A mark may have ended by now, but its event remains.
    events = hosts.psctl("events --limit 512")
    yield "marked_by_even_loss", sum("marked slow:" in event["text"] for event in events)

    experiment.lose(args.percent, [LOSSY])
    started = time.monotonic()
    steps = experiment.steps()
    experiment.wait_until(experiment.marked, "a server to be named")
    named_s = time.monotonic() - started
    if (marked := experiment.marked()) != [LOSSY]:
        sys.exit(f"the cluster named {marked} instead of {LOSSY}")
    yield "lossy_steps_per_s", (experiment.steps() - steps) / named_s
    yield "named_s", named_s
    experiment.wait_until(lambda: experiment.replicas_at_rest() == 0, "its shards to move away")
    yield "relieved_s", time.monotonic() - started
    relieved = experiment.speed(args.seconds)
    yield "relieved_steps_per_s", relieved

    experiment.lose(0, [])
    ended = time.monotonic()
    experiment.wait_until(experiment.replicas_at_rest, "it to get shards again")
    yield "used_again_s", time.monotonic() - ended
    yield "recovered_replicas", experiment.replicas_at_rest()
    yield "recovered_steps_per_s", experiment.speed(args.seconds)

    hosts.psctl(f"node drain {LOSSY} --yes")
    without = experiment.speed(args.seconds)
    yield "without_steps_per_s", without
    yield "regained_share", relieved / without


def arguments():
    parser = common.parser(__doc__)
    for flag, default, meaning in [
        ("--servers", 4, "number of parameter servers"),
        ("--replicas", 2, "copies of each shard; fewer than there are servers"),
        ("--shards", 24, "number of shards"),
        ("--workers", 1, "number of workers"),
        ("--device-ms", 20, "time that a step computes"),
        ("--percent", 5.0, "loss on the link of the first server"),
        ("--even-percent", 1.0, "loss on the links of all servers"),
        ("--even-seconds", 120, "length of the even loss"),
        ("--seconds", 20, "length of each other measurement"),
    ]:
        text = f"{meaning}; default: {default}"
        parser.add_argument(flag, type=type(default), default=default, help=text)
    parser.add_argument("--backups-only", action="store_true", help="the server has no primaries")
    parser.add_argument("--rank", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--directory", help=argparse.SUPPRESS)
    return parser.parse_args()


def main():
    args = arguments()
    if args.rank is not None:
        work(args)
        return
    if os.geteuid() != 0 or not shutil.which("ip") or not shutil.which("nft"):
        sys.exit("this benchmark drops packets; install iproute2 and nftables, and run it as root")
    os.environ["OMP_NUM_THREADS"] = "1"
    os.environ["PATH"] = f"{common.PROGRAMS}:{os.environ['PATH']}"
    report = {}
    with Hosts() as hosts:
        for name, value in measure(hosts, args):
            common.print_progress("loss", {name: value})
            report[name] = value
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
