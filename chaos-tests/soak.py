"""Trains on a Kafka topic for hours, and checks that no process grows.

    cargo xtask chaos --scenario soak --seconds 7200 --plot soak.svg

Two Python workers train through 3 servers and 3 coordinators, with mutual TLS, two replicas, a
table that evicts rows, and a checkpoint every 2 seconds. A model server follows the job under load.
Each quarter of the run has the same five faults. They kill only the last process of each kind,
because a restart would hide a leak in the others. Between two faults, each coordinator leads
briefly, and then the first one leads again.

Exits with 1 if a record was lost or trained twice, a request failed, a process exited by itself, or
a process that was never restarted used over 10% more anonymous memory, threads, open files or disk
in the last quarter than in the second, by the mean for threads and the median for the others. Short
runs can fail that check, because the table is still filling.
"""

import http.client
import json
import multiprocessing
import os
import signal
import ssl
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from pathlib import Path

import numpy as np
import pandas as pd
import psutil
import scenario
import torch

import downpour

sys.path.append(str(Path(__file__).parents[1] / "python/tests"))
import clusters
from clusters import JOB, wait_until
from kafka_broker import Broker

#: Record n has the key n modulo this number, and the new ID n.
KEYS = 50_000
RECENT_ROWS = 100_000
RECORDS_PER_S = 2000
REQUESTS_PER_S = 50
GROWTH_MAX = 1.1
SCHEMA = {
    "dim": 2,
    "key": [
        {"column": "key", "table": "t", "raw": True},
        {"column": "id", "table": "recent", "dim": 16, "raw": True},
    ],
}
MEASURES = {"memory": "Memory, MB", "threads": "Threads", "files": "Open files", "disk": "Disk, MB"}


class Model(torch.nn.Module):
    """Its score for a key is the number of times that the key was trained."""

    def __init__(self):
        super().__init__()
        self.counts = downpour.nn.Embedding("t", 2, init=downpour.init.Constant(0.0))
        storage = downpour.Storage(max_rows=RECENT_ROWS)
        self.recent = downpour.nn.Embedding("recent", 16, storage=storage)
        self.unused = torch.nn.Parameter(torch.zeros(1))

    def forward(self, key, id):
        return self.counts(key).mean(1) + 0 * self.recent(id).sum(1)


def work(address, directory, topic, index):
    torch.set_num_threads(1)
    options = {"shards": 8, "replicas": 2, "checkpoint_every": "2s", "worker": index}
    with (
        downpour.connect(address, tls_dir=directory / "certs/worker") as cluster,
        cluster.job(JOB, checkpoints=directory / "checkpoints", **options) as job,
    ):
        model = Model()
        optimizer = job.optimizer(model, sparse=downpour.optim.SGD(lr=1.0))
        if job.is_chief:
            rows = {"key": [0, 1, 2, 3], "id": [0, 1, 2, 3]}
            [example] = downpour.Dataset(rows, SCHEMA, shard=False)
            job.export(
                directory / "model", example, predict=lambda batch: model(batch["key"], batch["id"])
            )
        for batch in job.loader(topic, SCHEMA, 256, progress=False):
            optimizer.zero_grad()
            rows = model.counts(batch["key"]).sum() + model.recent(batch["id"]).sum()
            (model.unused.sum() - rows).backward()
            optimizer.step()


class Worker:
    """A worker, with the methods of `clusters.Process`."""

    def __init__(self, *arguments):
        self._arguments = arguments
        self.start()

    def start(self):
        self.child = multiprocessing.get_context("spawn").Process(target=work, args=self._arguments)
        self.child.start()

    def kill(self):
        self.child.kill()
        self.child.join()


def kept_for_their_age(directory):
    """Returns the checkpoints from earlier hours and days, of which a stream's job keeps six.

    Their number rises with the clock for three days, which is no leak.
    """
    old = []
    for manifest in sorted(directory.glob("*/*/manifest.json")):
        with suppress(FileNotFoundError):
            if time.time() - manifest.stat().st_mtime > 300:
                old.append(manifest.parent)
    return old[:6]


def megabytes(directory):
    total = 0
    skipped = kept_for_their_age(directory)
    for folder, _, names in os.walk(directory):
        if Path(folder) in skipped:
            continue
        for name in names:
            with suppress(FileNotFoundError):
                total += Path(folder, name).stat().st_blocks * 512
    return total / 1e6


class Soak(ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        self.produced = 0
        self.requests = 0
        self.problems = []
        self.samples = []
        self.is_over = threading.Event()

    def start(self):
        certs = self.directory / "certs"
        clusters.run_psctl("certs", "init", certs)
        os.environ["DOWNPOUR_TLS_DIR"] = str(certs / "operator")
        self.broker = self.enter_context(Broker(self.directory / "kafka"))
        topic = self.broker.create_topic("soak", partitions=4)
        flags = [[f"--tls-dir={certs / role}"] for role in ("server", "coordinator")]
        self.cluster = self.enter_context(
            clusters.Cluster(self.directory, 3, *flags, coordinators=3)
        )
        self.workers = [Worker(self.cluster.address, self.directory, topic, at) for at in range(2)]
        self.callback(lambda: [worker.kill() for worker in self.workers])
        flags = [f"--tls-cert={certs}/server/tls.crt", f"--tls-key={certs}/server/tls.key"]
        self.follower = clusters.Follower(self.directory, self.directory / "checkpoints", *flags)
        self.callback(self.follower.kill)
        # The certificate names a role, not a host.
        self.tls = ssl.create_default_context(cafile=certs / "server/ca.crt")
        self.tls.check_hostname = False
        wait_until(self.is_serving, 300)
        self.started = time.monotonic()
        threads = self.enter_context(ThreadPoolExecutor(2))
        self.callback(self.is_over.set)
        self.loads = [threads.submit(task) for task in (self.produce, self.ask)]

    def connect(self):
        return http.client.HTTPSConnection(self.follower.address, timeout=30, context=self.tls)

    def scores(self, connection, keys):
        tensor = {"datatype": "INT64", "shape": [len(keys)], "data": keys.tolist()}
        body = json.dumps({"inputs": [tensor | {"name": name} for name in ("key", "id")]})
        connection.request("POST", f"/v2/models/{JOB}/infer", body)
        response = connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise OSError(f"status {response.status}: {text.decode()}")
        scores = np.array(json.loads(text)["outputs"][0]["data"], float)
        if scores.shape != keys.shape or not np.isfinite(scores).all():
            raise OSError(f"{len(keys)} keys got the scores {scores}")
        return scores

    def is_serving(self):
        with suppress(OSError):
            self.scores(self.connect(), np.arange(1))
            return True

    def produce(self):
        # Records wait in the producer while the broker is down.
        producer = self.broker.producer({"queue.buffering.max.messages": 1_000_000})
        while not self.is_over.wait(0.05):
            due = int((time.monotonic() - self.started) * RECORDS_PER_S)
            for number in range(self.produced, due):
                producer.produce("soak", b'{"key":%d,"id":%d}' % (number % KEYS, number))
            self.produced = due
            producer.poll(0)
        producer.flush()

    def ask(self):
        random = np.random.default_rng(0)
        connection = self.connect()
        while not self.is_over.wait(1 / REQUESTS_PER_S):
            self.requests += 1
            # New connections show whether the server releases the old ones.
            if self.requests % 100 == 0:
                connection.close()
            try:
                self.scores(connection, random.integers(0, KEYS, 32))
            except (OSError, http.client.HTTPException) as error:
                self.problems.append(f"a request failed: {error}")
                connection.close()

    def processes(self):
        """Yields the name of each process, the process, and the directory that it fills."""
        for number, process in enumerate(self.cluster.coordinators, 1):
            suffix = f"-{number}" if number > 1 else ""
            yield f"coordinator {number}", process, self.cluster.directory / f"data{suffix}"
        for number, process in enumerate(self.cluster.servers, 1):
            yield f"server {number}", process, self.directory / "checkpoints"
        for number, process in enumerate(self.workers, 1):
            yield f"worker {number}", process, None
        yield "model server", self.follower, self.follower.scratch

    def sample(self):
        """Measures every process. Raises an error if a process or a load has stopped."""
        # Without its load, the cluster would lose nothing and never grow.
        for load in self.loads:
            if load.done():
                load.result()
        for name, process, directory in self.processes():
            measured = psutil.Process(process.child.pid)
            if measured.status() == psutil.STATUS_ZOMBIE:
                raise RuntimeError(f"{name} has exited by itself")
            memory = measured.memory_info()
            self.samples.append(
                {
                    "process": name,
                    "pid": measured.pid,
                    "seconds": time.monotonic() - self.started,
                    # The kernel can drop the pages of files, which would hide a leak.
                    "memory": (memory.rss - memory.shared) / 1e6,
                    "threads": measured.num_threads(),
                    "files": measured.num_fds(),
                    "disk": megabytes(directory) if directory else 0,
                }
            )

    def rotate_leader(self):
        """Gives each coordinator the same role and clients in every quarter, whoever won elections.

        A client connects to a coordinator when that one leads, and then keeps the connection.
        """
        for number in (3, 2, 1):
            if self.cluster.leader() is not self.cluster.coordinators[number - 1]:
                self.cluster.psctl("coordinator", "transfer-leader", number, "--yes")
            time.sleep(2)

    def pause_leader(self):
        child = self.cluster.leader().child
        child.send_signal(signal.SIGSTOP)
        time.sleep(3)
        child.send_signal(signal.SIGCONT)

    def run(self, seconds):
        victims = {
            "worker 2": self.workers[-1],
            "server 3": self.cluster.servers[-1],
            "coordinator 3": self.cluster.coordinators[-1],
            "the broker": self.broker,
        }
        faults = 4 * [*victims, None]
        for number, name in enumerate(faults):
            self.watch(number / len(faults) * seconds, seconds)
            self.rotate_leader()
            self.watch((number + 0.5) / len(faults) * seconds, seconds)
            if name == "the broker":
                # The restarted server is empty, so its next restart would otherwise test nothing.
                self.cluster.psctl("shard", "rebalance", "--all", "--yes")
            action = f"restarting {name}" if name else "pausing the leader"
            print(f"{time.monotonic() - self.started:.0f} s: {action}", file=sys.stderr)
            if name:
                victims[name].kill()
                victims[name].start()
            else:
                self.pause_leader()
        self.watch(seconds, seconds)

    def watch(self, until, seconds):
        while (left := self.started + until - time.monotonic()) > 0:
            time.sleep(min(left, seconds / 500))
            self.sample()

    def count(self):
        """Lets the job catch up, and compares its rows and the served scores with the records."""
        self.is_over.set()
        wait(self.loads)
        expected = np.bincount(np.arange(self.produced) % KEYS, minlength=KEYS)
        keys = np.arange(KEYS)

        def is_served():
            connection = self.connect()
            served = [self.scores(connection, part) for part in np.array_split(keys, 10)]
            return np.array_equal(np.concatenate(served), expected)

        try:
            wait_until(is_served, 300)
        except AssertionError:
            self.problems.append("the served scores differ from the numbers of records")
        with self.cluster.connection.open(JOB) as job:
            surplus = np.array(clusters.counts(job, keys)) - expected
        self.sample()
        counts = {"lost": -surplus[surplus < 0].sum(), "repeated": surplus[surplus > 0].sum()}
        self.problems += [f"{count:.0f} records {name}" for name, count in counts.items() if count]
        return {name: int(count) for name, count in counts.items()}


def growth(samples, seconds):
    """Returns the last quarter's averages divided by the second's, for each process and measure.

    It leaves out the restarted processes, whose quarters belong to different lives.
    """
    samples = samples[samples.groupby("process")["pid"].transform("nunique") == 1]
    # The median of a few threads can only move by a whole thread, which alone exceeds the limit.
    averages = dict.fromkeys(MEASURES, "median") | {"threads": "mean"}
    quarters = (4 * samples["seconds"] // seconds).clip(upper=3)
    second, last = (
        samples[quarters == quarter].groupby("process").agg(averages) for quarter in (1, 3)
    )
    return (last / second).fillna(1.0)


def draw(samples, path):
    import matplotlib.pyplot as plt

    plt.rcParams["svg.fonttype"] = "none"
    figure, rows = plt.subplots(len(MEASURES), sharex=True, figsize=(8, 9), layout="constrained")
    for axes, (measure, label) in zip(rows, MEASURES.items(), strict=True):
        for name, series in samples.groupby("process"):
            axes.plot(series["seconds"] / 60, series[measure], label=name, linewidth=1)
        axes.set(ylabel=label, ylim=0)
    axes.set(xlabel="Minutes")
    figure.legend(*axes.get_legend_handles_labels(), loc="outside upper center", ncols=5)
    figure.savefig(path)


def check(directory, args):
    """Runs the scenario, prints its report, and exits if it has found a problem."""
    with Soak(directory) as soak:
        soak.start()
        soak.run(args.seconds)
        counts = soak.count()
    samples = pd.DataFrame(soak.samples)
    draw(samples, args.plot)
    ratios = growth(samples, args.seconds)
    for (name, measure), ratio in ratios.stack().items():
        if ratio > GROWTH_MAX:
            soak.problems.append(f"{name} has grown by {ratio - 1:.0%} in {measure}")
    report = {"records": soak.produced, **counts, "requests": soak.requests}
    if args.output == "json":
        print(json.dumps(report | {"growth": ratios.to_dict("index")}))
    else:
        print(pd.Series(report).to_string(), ratios.round(2), sep="\n\n")
    if soak.problems:
        sys.exit("\n".join(dict.fromkeys(soak.problems)))


def main():
    parser = scenario.parser("soak", __doc__)
    parser.add_argument("--seconds", type=int, default=7200, help="default: 7200, at least 400")
    parser.add_argument("--plot", default="target/soak.svg", help="default: target/soak.svg")
    args = parser.parse_args()
    if args.seconds < 400:
        parser.error("--seconds must be at least 400, or the cluster cannot recover between faults")
    with scenario.directory("soak") as directory:
        check(directory, args)


if __name__ == "__main__":
    main()
