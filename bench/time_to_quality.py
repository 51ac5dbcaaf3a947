#!/usr/bin/env python3
"""Measures how much sooner 8 workers reach the final log loss of one, on the scale model.

    cargo xtask bench time-to-quality -o json

DeepFM trains on the task `clicks` of the benchmark `quality`, with the hosts, links and devices of
the benchmark `cluster`. One worker trains 4 epochs. Both sides score the test data after each
epoch, and their times include that. Requires root and iproute2.
"""

import json
import sys
import time
from pathlib import Path

import cluster
import pandas as pd
import quality
import script
import tasks
import torch

import downpour

DEVICE_SECONDS = 0.25
LINK_MBIT = 200
EPOCHS = 4


def work(directory, schema, index, count):
    directory = Path(directory)
    torch.set_num_threads(1)
    # The first optimizer of a process loads modules for several seconds.
    torch.optim.SGD([torch.zeros(1)])
    with downpour.connect(cluster.COORDINATOR) as connection:
        job = connection.job("clicks", replicas=2, worker=index)
        (directory / f"ready-{index}").touch()
        while len(list(directory.glob("ready-*"))) < count:
            time.sleep(0.05)
        start = time.monotonic()

        def validate():
            report = job.evaluate(directory / "test.parquet", progress=False)
            with open(directory / "scores.csv", "a") as scores:
                scores.write(f"{time.monotonic() - start},{report['logloss']}\n")
            return report

        case = quality.Case("workers", "clicks", "DeepFM", epochs=100)
        validation = downpour.Validation(validate)
        quality.fit(job, case, schema, directory, DEVICE_SECONDS, validation=validation)


def train(count, epochs, target=0.0):
    """Returns the seconds and the log loss after `epochs`, or once `target` is reached."""
    with cluster.Hosts() as hosts:
        schema = tasks.write("clicks", hosts.directory)
        path = hosts.directory / "scores.csv"
        path.write_text("seconds,logloss\n")
        cluster.start_servers(hosts, 4)
        for index in range(count):
            task = json.dumps([str(hosts.directory), schema, index, count])
            hosts.start(f"worker{index}", sys.executable, __file__, "--task", task)
        for host in hosts.processes:
            hosts.limit(host, LINK_MBIT)
        while len(scores := pd.read_csv(path)) < epochs and (scores.logloss > target).all():
            hosts.wait(1)
    print(f"{count} workers:\n{scores}", file=sys.stderr)
    return scores.iloc[-1]


def main():
    args = script.parser(__doc__, bin_dir=False).parse_args()
    one = train(1, EPOCHS)
    many = train(8, 3 * EPOCHS, one.logloss)
    if many.logloss > one.logloss:
        sys.exit(f"8 workers did not reach a log loss of {one.logloss:.4f}")
    report = {"logloss": one.logloss, "seconds_1": one.seconds, "seconds_8": many.seconds}
    script.print_report(report | {"ratio": one.seconds / many.seconds}, args.output)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--task"]:
        work(*json.loads(sys.argv[2]))
    else:
        main()
