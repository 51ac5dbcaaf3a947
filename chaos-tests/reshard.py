"""Changes the number of shards of a large job twice, under two workers and a model server.

    cargo xtask chaos --scenario reshard --megabytes 2048

The job goes from 16 shards to 64 and then to 24, on 3 servers. The run needs memory for twice the
rows, and disk for six times the rows.

Exits with 1 if a push was lost or applied twice, a row has changed, a request failed, or the
workers paused for over 1.5 times as long as a full checkpoint and a restore take. Small jobs can
fail that check, because a pause also has a fixed part.
"""

import json
import multiprocessing
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import scenario
import torch

import downpour

sys.path.append(str(Path(__file__).parents[1] / "python/tests"))
import clusters
from clusters import JOB, wait_until

SHARDS = (16, 64, 24)
DIM = 64
#: Each step adds 1 to these rows. Every later row has its key as its value.
TRAINED = np.arange(1024)
WRITTEN_AT_ONCE = 1 << 17
PAUSE_RATIO_MAX = 1.5
CONTEXT = multiprocessing.get_context("spawn")


def work(address, index, steps, longest_step, is_over):
    torch.set_num_threads(1)
    with downpour.connect(address) as cluster, cluster.job(JOB, worker=index) as job:
        counter = clusters.Counter(job, DIM)
        while not is_over.wait(0.01):
            started = time.monotonic()
            counter.push(TRAINED)
            longest_step.value = max(longest_step.value, time.monotonic() - started)
            steps.value += 1


class Worker:
    """A process that counts its own steps."""

    def __init__(self, address, index, is_over):
        self.steps = CONTEXT.Value("q")
        self.longest_step = CONTEXT.Value("d")
        arguments = (address, index, self.steps, self.longest_step, is_over)
        self.child = CONTEXT.Process(target=work, args=arguments)
        self.child.start()

    def wait_for_steps(self):
        before = self.steps.value
        wait_until(lambda: self.steps.value > before + 10 or not self.child.is_alive(), 300)
        if not self.child.is_alive():
            raise RuntimeError("a worker has exited by itself")


def seconds_of(cluster, *command):
    started = time.monotonic()
    cluster.psctl(*command)
    return time.monotonic() - started


def ask(follower, is_over):
    """Returns the numbers of all requests and of the failed ones."""
    requests = 0
    failed = 0
    while not is_over.wait(0.02):
        requests += 1
        failed += follower.counts() is None
    return requests, failed


def fill(job, megabytes):
    """Writes the rows that nobody trains, and returns a sample of their keys."""
    keys = len(TRAINED) + np.arange((megabytes << 20) // (4 * DIM))
    for first in range(0, len(keys), WRITTEN_AT_ONCE):
        some = keys[first : first + WRITTEN_AT_ONCE]
        job.table("t").write(some, np.repeat(some[:, None], DIM, 1).astype(np.float32))
    return keys[:: max(1, len(keys) // 50_000)]


def run(stack, directory, megabytes):
    location = directory / "checkpoints"
    cluster = stack.enter_context(clusters.Cluster(directory, servers=3))
    job = cluster.job(location, shards=SHARDS[0])
    clusters.Counter(job, DIM)
    clusters.export(job, directory / "model")
    sample = fill(job, megabytes)
    save = ["checkpoint", "create", JOB, "--barrier", "--to", location]
    report = {"checkpoint_s": seconds_of(cluster, *save)}
    report["restore_s"] = seconds_of(cluster, "checkpoint", "restore", location, JOB, "--as=copy")
    cluster.psctl("job", "delete", "copy", "--yes")

    follower = clusters.Follower(directory, location)
    stack.callback(follower.kill)
    wait_until(follower.counts, 600)
    stops_training = CONTEXT.Event()
    workers = [Worker(cluster.address, index, stops_training) for index in (1, 2)]
    stack.callback(lambda: [worker.child.kill() for worker in workers])
    stops_asking = threading.Event()
    asking = stack.enter_context(ThreadPoolExecutor(1)).submit(ask, follower, stops_asking)
    stack.callback(stops_asking.set)
    report["pauses_s"] = []
    for shards in SHARDS[1:]:
        for worker in workers:
            worker.wait_for_steps()
        for worker in workers:
            worker.longest_step.value = 0
        print(f"resharding to {shards} shards", file=sys.stderr)
        cluster.psctl("job", "reshard", JOB, shards)
        for worker in workers:
            worker.wait_for_steps()
        report["pauses_s"].append(max(worker.longest_step.value for worker in workers))

    stops_training.set()
    for worker in workers:
        worker.child.join()
    report["steps"] = steps = sum(worker.steps.value for worker in workers)
    trained = np.array(clusters.counts(job, TRAINED))
    untrained = np.array(clusters.counts(job, sample))
    report["wrong_rows"] = int((trained != steps).sum() + (untrained != np.float32(sample)).sum())
    job.save()
    wait_until(lambda: follower.counts() == clusters.counts(job), 600)
    stops_asking.set()
    report["requests"], report["failed_requests"] = asking.result()
    report["failed_workers"] = sum(worker.child.exitcode != 0 for worker in workers)
    return report


def check(directory, args):
    """Runs the scenario, prints its report, and exits if it has found a problem."""
    with ExitStack() as stack:
        report = run(stack, directory, args.megabytes)
    report["pause_ratio"] = max(report["pauses_s"]) / (report["checkpoint_s"] + report["restore_s"])
    if args.output == "json":
        print(json.dumps(report))
    else:
        print("\n".join(f"{name:16}{np.round(value, 2)}" for name, value in report.items()))
    counted = ("wrong_rows", "failed_requests", "failed_workers")
    problems = [f"{name} is {report[name]}" for name in counted if report[name]]
    if report["pause_ratio"] > PAUSE_RATIO_MAX:
        problems.append(f"pause_ratio is over {PAUSE_RATIO_MAX}")
    if problems:
        sys.exit("\n".join(problems))


def main():
    parser = scenario.parser("reshard", __doc__)
    parser.add_argument("--megabytes", type=int, default=2048, help="MiB of rows; default: 2048")
    args = parser.parse_args()
    if args.megabytes < 1:
        parser.error("--megabytes must be at least 1")
    with scenario.directory("reshard") as directory:
        check(directory, args)


if __name__ == "__main__":
    main()
