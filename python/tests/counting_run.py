"""A training script that counts how often each row is applied: python counting_run.py DIRECTORY

All workers must share the directory, which gets the checkpoints and these files:

- Worker N appends a line to `steps-N` for each acknowledged step. Every worker that starts checks
  that the job has all of those steps.
- A step takes 0.75 s until the test creates `hurry`. There are 400 steps.
- Worker N creates `done-N` once it has checked that each row was applied exactly once.
- Worker N creates `warned-N` on SIGUSR1.
"""

import signal
import sys
import time
from pathlib import Path

import numpy as np

import downpour

SCHEMA = {"dim": 1, "key": [{"column": "row", "raw": True}]}
ROWS = np.arange(20_000)


def acknowledged(directory):
    # The last line of a file may be incomplete.
    lines = (line for log in directory.glob("steps-*") for line in log.read_text().split("\n")[:-1])
    return [int(row) for line in lines for row in line.split()]


def main(directory):
    worker = downpour.worker_index()
    signal.signal(signal.SIGUSR1, lambda *_: (directory / f"warned-{worker}").touch())
    with downpour.connect() as cluster:
        job = cluster.job("counting", checkpoints=directory, shards=6, staleness_correction=False)
        table = downpour.nn.Embedding("row", 1, init=downpour.init.Constant(0.0))
        optimizer = job.optimizer(table, sparse=downpour.optim.SGD(lr=1.0))
        earlier = acknowledged(directory)
        assert (job.table("row").read(ROWS)[earlier] == 1).all(), "an acknowledged step is lost"
        with (directory / f"steps-{worker}").open("a", buffering=1) as log:
            for batch in job.loader({"row": ROWS}, SCHEMA, 50, progress=False):
                optimizer.zero_grad()
                (-table(batch["row"]).sum()).backward()
                optimizer.step()
                if not (directory / "hurry").exists():
                    job.refresh()
                    log.write(" ".join(map(str, batch["row"].tolist())) + "\n")
                    time.sleep(0.75)
        assert (job.table("row").read(ROWS) == 1).all(), "a row was not applied exactly once"
    (directory / f"done-{worker}").touch()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
