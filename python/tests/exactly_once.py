"""Trains records that each have their own key while processes are killed, and counts the updates.

As a program, this file is one of the workers.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
from clusters import JOB, Cluster, Counter, listed, wait_until

import downpour

SCHEMA = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
#: The number of steps in a run. With their pauses, they leave time for every fault.
STEPS = 2000


def work(address: str, location: str, data: str, batch_size: str, worker: str) -> None:
    source = downpour.Stream(data, follow=False) if data.startswith("kafka:") else data
    options = {"shards": 4, "replicas": 2, "checkpoint_every": "1s", "keep_checkpoints": 1000}
    allowance = Path(location).with_name("allowance")
    with (
        downpour.connect(address) as cluster,
        cluster.job(JOB, checkpoints=location, worker=int(worker), **options) as job,
    ):
        counter = Counter(job)
        for batch in job.loader(source, SCHEMA, int(batch_size)):
            counter.push(batch["key"])
            time.sleep(0.03 if allowance.exists() else 0.3)


def produce(broker: Any, records: int) -> str:
    """Returns a topic with the keys from 1, and with aborted records between them."""
    path = broker.create_topic("counted", partitions=3)
    producer = broker.producer({"transactional.id": "counted", "linger.ms": 50})
    producer.init_transactions()
    for keys in np.array_split(np.arange(1, records + 1), 40):
        for batch, end in [
            (keys, producer.commit_transaction),
            ([*keys[:100], *(keys[:100] + records)], producer.abort_transaction),
        ]:
            producer.begin_transaction()
            for key in map(int, batch):
                producer.produce("counted", b'{"key":%d}' % key, partition=key % 3)
            producer.flush()
            end()
    return path


class Run(ExitStack):
    """A cluster, and two workers that are restarted whenever they fail."""

    def __init__(self, directory: Path, data: str, records: int) -> None:
        super().__init__()
        flags = ["--session-timeout-ms=5000"]
        self.cluster = self.enter_context(Cluster(directory, 2, (), flags, coordinators=3))
        self.location = directory / "checkpoints"
        self._records = records
        self._log = self.enter_context((directory / "workers.log").open("a"))
        arguments = [self.cluster.address, self.location, data, records // STEPS]
        self._command = [sys.executable, __file__, *map(str, arguments)]
        self.workers = [self._start(index) for index in range(2)]
        self.callback(lambda: [worker.kill() for worker in self.workers])

    def _start(self, index: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen([*self._command, str(index)], stdout=self._log, stderr=self._log)

    def _share_done(self) -> float:
        time.sleep(0.2)
        for index, worker in enumerate(self.workers):
            if worker.poll():
                self.workers[index] = self._start(index)
        described = self.cluster.psctl("job", "describe", JOB, "-o", "json", check=False)
        data = json.loads(described.stdout or "{}").get("data")
        return data["samples"] / self._records if data else 0

    def _wait_while_training(self, is_done: Callable[[float], bool]) -> None:
        """Fails only if the job stalls, because unoptimized servers on busy cores are very slow."""
        share = 0.0

        def has_advanced() -> bool:
            nonlocal share
            before = share
            share = self._share_done()
            return share > before or is_done(share)

        while not is_done(share):
            wait_until(has_advanced, 300)

    def train(self, share: float = 0.05) -> None:
        """Lets the workers train a share of the data. They crawl at all other times."""
        allowance = self.location.with_name("allowance")
        target = self._share_done() + share
        assert target < 1, "the data has ended before the last fault"
        allowance.touch()
        self._wait_while_training(lambda done: done >= target)
        allowance.unlink()

    def finish(self) -> None:
        self.location.with_name("allowance").touch()
        self._wait_while_training(
            lambda done: done > 0 and all(worker.poll() == 0 for worker in self.workers)
        )

    def kill_leader(self) -> None:
        self.restart(self.cluster.leader())

    def restart(self, process: Any) -> None:
        process.kill()
        process.start()

    def restore(self) -> None:
        self.cluster.restore(self.location, listed(self.location)[-2]["checkpoint"])


def count_faults(directory: Path, data: str, records: int, broker: Any = None) -> dict[str, int]:
    """Returns the number of keys without an update, and the number of surplus updates."""
    with Run(directory, data, records) as run:
        faults = [
            lambda: run.workers[0].kill(),
            lambda: run.restart(run.cluster.servers[0]),
            run.restore,
            run.kill_leader,
            lambda: run.restart(broker) if broker else None,
            lambda: run.workers[1].kill(),
            run.cluster.restart_servers,
            run.restore,
        ]
        for fault in faults:
            run.train()
            fault()
        run.finish()
        with run.cluster.connection.open(JOB) as job:
            keys, rows = job.table("t").to_numpy()
    trained = np.count_nonzero((keys <= records) & (rows[:, 0] > 0))
    updates = rows[:, 0].sum(dtype=np.float64)
    return {"lost": int(records - trained), "repeated": int(updates - trained)}


if __name__ == "__main__":
    work(*sys.argv[1:])
