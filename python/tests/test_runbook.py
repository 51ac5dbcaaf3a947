"""Runs the commands of the runbook against Kafka, with two workers and servers under load."""

import json
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pages
import pandas as pd
import pytest
from clusters import JOB, Cluster, Follower, counts, run_psctl, wait_until
from test_serve import call

PAGE = "operations/runbook.md"
REQUEST = {
    "inputs": [
        {"name": name, "datatype": "INT64", "shape": [2], "data": [0, 1]}
        for name in ("key", "item", "city")
    ]
}


def now_ms():
    return time.time_ns() // 1_000_000


class Site(ExitStack):
    """Producers, workers, model servers and clients."""

    def __init__(self, directory, broker):
        super().__init__()
        self.directory = directory
        self.location = directory / "checkpoints"
        self.cluster = self.enter_context(Cluster(directory))
        self.environment = os.environ | {
            "LOCATION": str(self.location),
            "DOWNPOUR_COORDINATORS": self.cluster.address,
        }
        self.random = np.random.default_rng(0)
        self.producer = broker.producer()
        self.topic = "first"
        self.bad_times = range(0)
        #: How often each record must be trained, by its key.
        self.expected = []
        self.workers = []
        self.callback(lambda: [worker.kill() for worker in self.workers])
        self.servers = [
            Follower(directory, self.location, f"--channel={channel}", poll_ms=500)
            for channel in ("live", "live", "canary")
        ]
        for server in self.servers:
            self.callback(server.kill)
        #: The servers that get requests, as a load balancer would choose them.
        self.ready = []
        self.lock = threading.Lock()
        self.requests = 0
        pool = self.enter_context(ThreadPoolExecutor())
        self.ended = threading.Event()
        self.callback(self.ended.set)
        shutil.copy(Path(__file__).with_name("runbook_worker.py"), directory / "online.py")
        pd.DataFrame([self.record() for _ in range(3000)]).to_parquet(directory / "history.parquet")
        self.load = [pool.submit(self.produce), pool.submit(self.request)]

    def record(self, is_bad=False):
        item, city, noise = self.random.integers(10, size=3).tolist()
        self.expected.append(int(not is_bad))
        click = item % 2 ^ (noise == 0) ^ is_bad
        return {"key": len(self.expected) - 1, "item": item, "city": city, "click": click}

    def produce(self):
        while not self.ended.wait(0.2):
            for index in range(100):
                # One producer's clock is a day ahead.
                written_ms = now_ms() + 86_400_000 * (index == 0)
                record = json.dumps(self.record(written_ms in self.bad_times))
                self.producer.produce(self.topic, record, timestamp=written_ms)
            self.producer.flush()

    def request(self):
        while not self.ended.wait(0.03):
            with self.lock:
                for server in self.ready:
                    self.version(server)
                    self.requests += 1

    def version(self, server):
        route = f"/v2/models/{JOB}/infer"
        response = json.loads(call(server.address, route, json.dumps(REQUEST).encode()))
        disliked, liked = response["outputs"][0]["data"]
        assert disliked < liked
        return response["model_version"]

    def has_model(self, server):
        try:
            return self.version(server)
        except OSError:
            return False

    def run(self, block):
        command = ["bash", "-euc", block.code]
        subprocess.run(command, cwd=self.directory, env=self.environment, check=True)

    def deploy(self, **changes):
        path = self.directory / "release.json"
        path.write_text(
            json.dumps((json.loads(path.read_text()) if path.exists() else {}) | changes)
        )

    def stream(self):
        assert all(worker.poll() is None for worker in self.workers)
        shown = self.cluster.psctl("stream", "show", JOB, "-o", "json", check=False)
        return json.loads(shown.stdout or "{}") if shown.returncode == 0 else {}

    def start_workers(self):
        for index in "01":
            environment = self.environment | {"DOWNPOUR_WORKER": index}
            self.workers.append(
                subprocess.Popen([sys.executable, "online.py"], cwd=self.directory, env=environment)
            )
        approved = set()

        def has_approvals():
            time.sleep(0.5)
            approved.add(self.stream().get("approved"))
            return len(approved - {None}) > 3

        wait_until(has_approvals, 240)

    def stop_workers(self):
        for worker in self.workers:
            worker.terminate()
        while self.workers:
            self.workers.pop().wait(60)

    def drain(self):
        # A worker looks at the source every half second.
        time.sleep(3)
        wait_until(lambda: self.stream()["lag_records"] == 0)

    def channels(self):
        rows = json.loads(run_psctl("model", "status", self.location, JOB, "-o", "json").stdout)
        by_name = {row["channel"]: row for row in rows}
        return [by_name.get(name, by_name["live"]) for name in ("live", "live", "canary")]

    def check_servers(self):
        """Restarts a replica, and checks that all have their channel's version after two polls."""
        with self.lock:
            self.ready = self.ready[1:]
        self.servers[0].kill()
        self.servers[0].start()
        wait_until(lambda: all(map(self.has_model, self.servers)))
        self.ready = self.servers
        before = self.channels()
        for server in self.servers:
            server.catch_up()
        versions = list(map(self.version, self.servers))
        for earliest, version, latest in zip(before, versions, self.channels(), strict=True):
            assert earliest["version"] <= version <= latest["version"]
        return [row["current"] for row in before]


@pytest.mark.full
@pytest.mark.timeout(1500)
def test_no_procedure_fails_a_request_or_loses_a_record(tmp_path, broker):
    text = (pages.DOCS / PAGE).read_text().replace("page not tested", "")
    blocks = pages.parse(PAGE, text)
    accept, release, canary, promote, take_back, delete, roll_back, restore, leave = blocks
    first, second = (broker.create_topic(name, 3) for name in ("first", "second"))
    with Site(tmp_path, broker) as site:
        site.deploy(features=["item"], activation="Identity", topic=first)
        site.start_workers()
        site.check_servers()

        site.stop_workers()
        site.deploy(features=["item", "city"])
        site.run(accept)
        site.run(release)
        site.start_workers()
        assert site.check_servers() == [False] * 3
        for block, is_live in [
            (canary, False),
            (promote, True),
            (take_back, False),
            (delete, False),
            (promote, True),
        ]:
            site.run(block)
            assert site.check_servers() == [is_live, is_live, True]

        site.stop_workers()
        site.deploy(activation="Tanh")
        site.start_workers()
        site.check_servers()

        bad = site.bad_times = range(now_ms() + 500, now_ms() + 8000)
        for name, time_ms in [("FROM", bad.start), ("UNTIL", bad.stop)]:
            site.environment[name] = pd.Timestamp(time_ms, unit="ms").isoformat()
        wait_until(lambda: now_ms() > bad.stop and site.stream()["breach"])
        site.run(roll_back)
        site.check_servers()
        site.stop_workers()
        site.environment["VERSION"] = site.channels()[0]["version"]
        site.run(restore)
        site.start_workers()
        site.check_servers()

        site.topic = "second"
        site.drain()
        assert site.stream()["skipped"] == site.expected.count(0) > 0
        site.stop_workers()
        site.run(leave)
        site.deploy(topic=second)
        site.start_workers()
        site.check_servers()

        site.ended.set()
        for future in site.load:
            future.result()
        site.drain()
        site.stop_workers()
        with site.cluster.connection.open(JOB) as job:
            trained = counts(job, range(len(site.expected)))
        np.testing.assert_allclose(trained, site.expected, atol=0.01)
        print(f"{len(trained)} records, {site.expected.count(0)} skipped, {site.requests} requests")
