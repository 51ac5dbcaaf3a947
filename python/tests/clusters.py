"""Clusters and model servers whose processes a test stops, kills and restarts one by one."""

import itertools
import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from support import PROGRAMS

import downpour

JOB = "ctr"
KEYS = range(1, 17)
#: An interval that never passes, so that a test decides when checkpoints are taken.
NEVER = "1000000steps"

_ports = itertools.count(10_000)


def new_address() -> str:
    """Returns an address that stays free while its process is down.

    The host belongs to this process, and the port is below those that the kernel hands out.
    """
    high, middle, low = os.getpid().to_bytes(3, "big")
    return f"127.{128 + high}.{middle}.{low}:{next(_ports)}"


def wait_until(condition: Callable[[], Any], seconds: float = 120) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.05)


def run_psctl(*arguments: Any, check: bool = True) -> subprocess.CompletedProcess[str]:
    command = [PROGRAMS / "psctl", *map(str, arguments)]
    result = subprocess.run(command, capture_output=True, text=True, stdin=subprocess.DEVNULL)
    assert not (check and result.returncode), result.stderr
    return result


def listed(location: Any) -> list[dict[str, Any]]:
    """Returns the complete checkpoints of a location, oldest first."""
    return json.loads(run_psctl("checkpoint", "list", location, "-o", "json").stdout)


def current(location: Any) -> str | None:
    return next((entry["checkpoint"] for entry in listed(location) if entry["current"]), None)


class Process:
    """A program that can be started again with the same arguments."""

    def __init__(self, log: Path, program: str, *arguments: Any) -> None:
        self.log = log
        self.command = [PROGRAMS / program, *map(str, arguments)]
        self.start()

    def start(self) -> None:
        with self.log.open("a") as log:
            self.child = subprocess.Popen(self.command, stdout=log, stderr=log)

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()

    def count(self, text: str) -> int:
        """Returns how often the log has `text`."""
        return self.log.read_text().count(text)


class Cluster(ExitStack):
    """Coordinators and servers, which are killed when the cluster is closed.

    With `disk`, the servers have tiny caches of different sizes, and keep other rows on disk.
    """

    def __init__(
        self,
        parent: Path,
        servers: int = 1,
        server_flags: Iterable[str] = (),
        coordinator_flags: Iterable[str] = (),
        coordinators: int = 1,
        data_threads: int = 1,
        disk: bool = False,
    ) -> None:
        super().__init__()
        members = {member: new_address() for member in range(1, coordinators + 1)}
        self.address = ",".join(members.values())
        self.directory = parent / f"cluster-{self.address.split(':')[-1]}"
        self.directory.mkdir()
        self._server_flags = [f"--data-threads={data_threads}", *server_flags]
        self._has_disk = disk
        self._metrics: dict[Process, str] = {}
        self._jobs: list[downpour.Job] = []
        # A shard is reloaded one lease after its server has restarted.
        flags = ["--raft-election-ticks=4", "--lease-ms=1200", "--failure-timeout-ms=20000"]
        flags += coordinator_flags
        if coordinators > 1:
            flags += ["--peers", ",".join(f"{member}={at}" for member, at in members.items())]
        self.coordinators: list[Process] = []
        for member, address in members.items():
            suffix = f"-{member}" if member > 1 else ""
            log = self.directory / f"coordinator{suffix}.log"
            own = [f"--id={member}", f"--listen={address}"]
            own.append(f"--data-dir={self.directory}/data{suffix}")
            self.coordinators.append(Process(log, "downpour-coordinator", *own, *flags))
            self.callback(self.coordinators[-1].kill)
        self.coordinator = self.coordinators[0]
        self.servers: list[Process] = []
        for _ in range(servers):
            self.add_server()
        self.connection = self.enter_context(downpour.connect(self.address))
        self.callback(self.leave)

    def add_server(self, command: Iterable[str] = ("downpour-ps",)) -> None:
        name = f"ps-{len(self.servers)}"
        flags = [f"--name={name}", f"--listen={new_address()}", f"--coordinators={self.address}"]
        flags += self._server_flags
        if self._has_disk:
            http = new_address()
            (self.directory / name).mkdir()
            cache_bytes = 1 + len(self.servers) % 3 * 100_000
            flags += [f"--disk={self.directory / name}", f"--disk-limit={1 << 30}"]
            flags += [f"--disk-cache-bytes={cache_bytes}", f"--http={http}"]
        server = Process(self.directory / f"{name}.log", *command, *flags)
        if self._has_disk:
            self._metrics[server] = f"http://{http}/metrics"
        self.callback(server.kill)
        self.servers.append(server)
        wait_until(lambda: server.count(" registered "))

    def metric(self, name: str) -> float:
        """Returns the sum of `downpour_ps_NAME` over the running servers that have a disk."""
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        total = 0.0
        for server, url in self._metrics.items():
            if server.child.poll() is None:
                with opener.open(url, timeout=60) as response:
                    text = response.read().decode()
                [value] = re.findall(rf"^downpour_ps_{name} (\S+)", text, re.M)
                total += float(value)
        return total

    def job(self, location: Any = None, **options: Any) -> downpour.Job:
        options = {"shards": 2, "checkpoint_every": NEVER, "timeout": 90, "fresh": False} | options
        self._jobs.append(self.connection.job(JOB, checkpoints=location, **options))
        return self._jobs[-1]

    def leave(self) -> None:
        """Leaves the job as an interrupted program does, without a final checkpoint."""
        while self._jobs:
            self._jobs.pop().__exit__(None, KeyboardInterrupt(), None)

    def psctl(self, *arguments: Any, check: bool = True) -> subprocess.CompletedProcess[str]:
        return run_psctl(*arguments, "--coordinators", self.address, check=check)

    def leader(self) -> Process:
        """Returns the coordinator that leads."""
        members = json.loads(self.psctl("coordinator", "list", "-o", "json").stdout)
        [leader] = [member["id"] for member in members if member["leader"]]
        return self.coordinators[leader - 1]

    def restore(self, location: Any, name: str) -> None:
        self.leave()
        self.psctl("checkpoint", "restore", location, JOB, "--checkpoint", name, "--replace", "-y")

    def describe(self) -> dict[str, Any]:
        return json.loads(self.psctl("job", "describe", JOB, "-o", "json").stdout)

    def evict_workers(self, *, only_latest: bool = False) -> None:
        """Ends the workers' sessions without a hand-over, as a crash does."""
        workers = json.loads(self.psctl("worker", "list", "-o", "json").stdout)
        sessions = sorted(worker["session"] for worker in workers if worker["job"] == JOB)
        for session in sessions[-1:] if only_latest else sessions:
            self.psctl("worker", "evict", session, "--yes")

    def lose_shards(self, servers: list[Process]) -> None:
        """Restarts servers in the middle of a run, and waits until the job has been restored."""
        before = self.describe()["job"]
        for server in servers:
            server.kill()
        for server in servers:
            server.start()
        wait_until(lambda: self.describe()["job"] != before)

    def stop(self, *servers: Process) -> None:
        """Stops servers at the same time, and checks that they have saved their shards."""
        for server in servers:
            server.child.terminate()
        for server in servers:
            assert server.child.wait(120) == 0, server.log.read_text()[-2000:]

    def restart_servers(self) -> None:
        """Kills the servers that still run, and starts them all again."""
        for server in self.servers:
            server.kill()
        expected = {server: server.count(" registered ") + 1 for server in self.servers}
        for server in self.servers:
            server.start()
        wait_until(lambda: all(ps.count(" registered ") >= expected[ps] for ps in self.servers))

    def start_once_on_an_empty_disk(self) -> None:
        """Runs the coordinator without its data until every server has met it, and then with it."""

        def reactions(server: Process) -> int:
            refused = 'heartbeat failed error="the coordinator belongs to another cluster'
            return server.count(refused) + server.count("dropping all state")

        data = self.directory / "data"
        self.coordinator.kill()
        before = {server: reactions(server) for server in self.servers}
        aside = data.rename(self.directory / "aside")
        self.coordinator.start()
        wait_until(lambda: all(reactions(server) > before[server] for server in self.servers))
        self.coordinator.kill()
        data.rename(self.directory / f"empty-{next(_ports)}")
        aside.rename(data)
        self.coordinator.start()


class Follower(Process):
    """A model server that follows the job in a location."""

    def __init__(
        self, directory: Path, location: Any, *more: str, poll_ms: int = 100, address: str = ""
    ) -> None:
        self.address = address or new_address()
        self.location = location
        self.scratch = directory / "scratch"
        flags = [f"--follow={location}", f"--job={JOB}", f"--scratch-dir={self.scratch}"]
        flags += [f"--listen={self.address}", f"--poll-ms={poll_ms}"]
        super().__init__(directory / "follower.log", "downpour-serve", *flags, *more)

    def counts(self) -> list[float] | None:
        """Returns the scores of `KEYS`, or `None` if the server is not ready."""
        return self.scores("key", "INT64", list(KEYS))

    def scores(self, column: str, datatype: str, values: list[Any]) -> list[float] | None:
        given = {"name": column, "datatype": datatype, "shape": [len(values)], "data": values}
        body = json.dumps({"inputs": [given]}).encode()
        try:
            return _post(f"{self.address}/v2/models/{JOB}/infer", body)["outputs"][0]["data"]
        except OSError:
            return None

    def polls(self) -> int:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{self.address}/metrics", timeout=60) as response:
            [count] = re.findall(rb"^downpour_serve_polls_total (\d+)", response.read(), re.M)
        return int(count)

    def catch_up(self) -> None:
        """Waits for the end of a poll that begins after this call."""
        before = self.polls()
        wait_until(lambda: self.polls() >= before + 2)

    def obey(self, command: str, *flags: str) -> None:
        """Changes the channel with `psctl model`, and waits for the server."""
        run_psctl("model", command, self.location, JOB, *flags)
        self.catch_up()


def _post(url: str, body: bytes | None) -> Any:
    request = urllib.request.Request(f"http://{url}", body, method="POST")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=60) as response:
        return json.load(response)


class Counter(torch.nn.Module):
    """A model whose score for a key is the number of times that the key was trained."""

    def __init__(
        self, job: downpour.Job, dim: int = 2, rule: downpour.optim.Rule | None = None
    ) -> None:
        super().__init__()
        self.table = downpour.nn.Embedding("t", dim, init=downpour.init.Constant(0.0))
        # A step needs a gradient even while the table is frozen.
        self.unused = torch.nn.Parameter(torch.zeros(1))
        self.attach(job, rule or downpour.optim.SGD(lr=1.0))

    def attach(self, job: downpour.Job, rule: downpour.optim.Rule) -> None:
        self.optimizer = job.optimizer(self, sparse=rule)

    def forward(self, key: torch.Tensor) -> torch.Tensor:
        return self.table(key).mean(1)

    def push(self, keys: Any = KEYS, times: int = 1) -> None:
        for _ in range(times):
            self.optimizer.zero_grad()
            (self.unused.sum() - self.table(torch.as_tensor(keys)).sum()).backward()
            self.optimizer.step()


def steps_in_groups(
    counter: Counter, batches: Iterable[downpour.Batch], look_ahead: int, group: int
) -> Iterator[None]:
    """Fetches `look_ahead` batches ahead, and accumulates `group` of them. Yields after a step."""

    def delayed() -> Iterator[downpour.Batch]:
        waiting: deque[downpour.Batch] = deque()
        for batch in batches:
            waiting.append(batch)
            if len(waiting) > look_ahead:
                yield waiting.popleft()
        yield from waiting

    count = 0
    for count, batch in enumerate(delayed(), 1):
        counter.table(batch["key"]).sum().neg().backward()
        if count % group == 0:
            counter.optimizer.step()
            yield
    if count % group:
        counter.optimizer.step()
        yield


def push_late(slow: Counter, fast: Counter, times: int = 4, missed: int = 3) -> None:
    """Takes steps with `slow`, each of which misses some of `fast`."""
    for step in range(times):
        slow.optimizer.zero_grad()
        # A dense gradient that never changes would need no correction.
        (slow.unused.sum() / (1 + step) - slow.table(torch.as_tensor(KEYS)).sum()).backward()
        fast.push(times=missed)
        slow.optimizer.step()


@contextmanager
def doomed(loader: downpour.Loader) -> Iterator[Iterator[downpour.Batch]]:
    """Iterates over a loader whose session the test is going to end."""
    batches = iter(loader)
    yield batches
    with suppress(downpour.errors.DownpourError):
        batches.close()


def save_unevenly(cluster: Cluster, location: Path, step: Callable[[], object]) -> None:
    """Saves shard 0 before a step and the rest after it, as a checkpoint without barrier may."""

    def save() -> Path:
        cluster.psctl("checkpoint", "create", JOB)
        return max((location / JOB).glob("*/manifest.json")).parent

    earlier = save()
    step()
    later = save()
    old, new = (
        json.loads((own / "manifest.json").read_text())["manifest"] for own in (earlier, later)
    )
    new["files"][0] = old["files"][0]
    shutil.copy(min(earlier.glob("shard-*")), later)
    text = json.dumps(new).encode()
    (later / "manifest.json").write_bytes(
        b'{"crc32":"%08x","manifest":%s}' % (zlib.crc32(text), text)
    )


def counts(job: downpour.Job, keys: Any = KEYS) -> list[float]:
    return job.table("t").read(torch.as_tensor(keys))[:, 0].tolist()


def export(job: downpour.Job, path: Path, predict: Any = None) -> str:
    """Exports a `Counter`, which stores its network. Returns the name of the checkpoint."""
    return job.export(path, example=(torch.arange(4),), predict=predict)["checkpoint"]
