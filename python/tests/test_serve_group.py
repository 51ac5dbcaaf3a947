"""Tests a group of model servers with a real job. crates/serve/src/group has the unit tests."""

import json
import os
import signal
import socket
import ssl
import subprocess
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
from clusters import new_address, run_psctl
from support import loss_of, psctl, write_parquet
from test_serve import SCHEMA, Model, certificate, eventually, infer, serve

import downpour
from downpour.optim import Adagrad

SERVERS = 4
#: Rows whose keys are in all slices. Some of the users are unseen.
ROWS = {
    "user": list(range(0, 600, 5)),
    "tags": [[str(row % 7), str(row % 11)] for row in range(120)],
    "price": [row / 120 for row in range(120)],
}
TYPES = {"user": "UINT64", "tags": "BYTES", "price": "FP64"}
INPUTS = [
    {"name": name, "datatype": TYPES[name], "shape": [len(data)], "data": data}
    for name, data in ROWS.items()
]
REQUEST = json.dumps({"inputs": INPUTS}).encode()
#: No server has cached the rows of these users.
UNCACHED = json.dumps(
    {"inputs": [INPUTS[0] | {"data": list(range(10**6, 10**6 + 120))}, *INPUTS[1:]]}
).encode()


class Trainer:
    """Trains a job whose shards do not line up with the slices, and exports it once."""

    def __init__(
        self, cluster: downpour.Cluster, job: downpour.Job, directory: Path, users: int = 500
    ) -> None:
        self.cluster = cluster
        self.job = job
        self.users = users
        self.model = Model()
        self.optimizer = job.optimizer(self.model, Adagrad(0.1), Adagrad(0.1))
        random = np.random.default_rng(0)
        self.data = write_parquet(
            directory / "train.parquet",
            user=np.arange(users),
            tags=random.integers(0, 9, (users, 2)).astype(str).tolist(),
            price=random.random(users),
            click=random.integers(0, 2, users),
        )
        self.export = directory / "export"
        job.export(self.export, self.epoch(), rows="int8")

    def epoch(self) -> downpour.Batch:
        for batch in self.job.loader(self.data, SCHEMA, self.users // 2, allow_unlearnable=True):
            self.optimizer.zero_grad()
            loss_of(self.model, batch).backward()
            self.optimizer.step()
        return batch

    def save(self, location: str, *flags: str) -> str:
        """Trains an epoch, and returns the name of its checkpoint."""
        self.epoch()
        psctl(self.cluster, "checkpoint", "create", self.job.name, f"--to={location}", *flags)
        listed = json.loads(run_psctl("checkpoint", "list", location, "-o", "json").stdout)
        return listed[-1]["checkpoint"]


class Proxy(ExitStack):
    """Forwards connections to `target`. While `is_open` is clear, it lets no byte through."""

    def __init__(self, target: str, is_open: threading.Event) -> None:
        super().__init__()
        self.target = target
        self.is_open = is_open
        self.listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.callback(self.listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self.listener.accept()
                threading.Thread(target=self.connect, args=(client,), daemon=True).start()

    def connect(self, client: socket.socket) -> None:
        host, port = self.target.split(":")
        with client, suppress(OSError), socket.create_connection((host, int(port))) as server:
            responses = threading.Thread(target=self.forward, args=(server, client), daemon=True)
            responses.start()
            self.forward(client, server)
            responses.join()

    def forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                self.is_open.wait()
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


class Group:
    """The processes of a group, none of which is started yet."""

    def __init__(self, directory: Path, *flags: object) -> None:
        self.directory = directory
        self.flags = flags
        with ExitStack() as stack:
            free = [socket.create_server(("127.0.0.1", 0)) for _ in range(SERVERS)]
            ports = [stack.enter_context(listener).getsockname()[1] for listener in free]
        self.addresses = [f"127.0.0.1:{port}" for port in ports]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.tls: ssl.SSLContext | None = None
        self.headers: dict[str, str] = {}
        #: The address at which one server reaches another, where it is not the usual one.
        self.detours: dict[tuple[int, int], str] = {}

    def __enter__(self) -> "Group":
        return self

    def __exit__(self, *error: object) -> None:
        for member in list(self.processes):
            self.stop(member, signal.SIGKILL)
            print(self.log(member).read_text())

    def log(self, member: int) -> Path:
        return self.directory / f"server-{member}.log"

    def start(self, member: int, *flags: object, peers: int = SERVERS) -> None:
        addresses = [
            self.detours.get((member, peer), self.addresses[peer]) for peer in range(peers)
        ]
        command = [
            "downpour-serve",
            f"--listen={self.addresses[member]}",
            f"--peers={','.join(addresses)}",
            f"--member={member}",
            "--name=ctr",
            "--threads=1",
            "--poll-ms=50",
            *map(str, flags or self.flags),
        ]
        with self.log(member).open("a") as log:
            self.processes[member] = subprocess.Popen(command, stderr=log)

    @contextmanager
    def cable(self, member: int) -> Iterator[threading.Event]:
        """Yields an event that cuts a server off from its peers while it is clear.

        Call it before the servers start.
        """
        is_open = threading.Event()
        is_open.set()
        with ExitStack() as stack:
            stack.callback(is_open.set)
            for peer in set(range(SERVERS)) - {member}:
                for caller, callee in ((member, peer), (peer, member)):
                    proxy = stack.enter_context(Proxy(self.addresses[callee], is_open))
                    self.detours[caller, callee] = proxy.address
            yield is_open

    def stop(self, member: int, number: signal.Signals) -> int:
        process = self.processes.pop(member)
        process.send_signal(number)
        return process.wait()

    def call(self, member: int, path: str, body: bytes | None = None) -> tuple[int, str]:
        """Returns the status and the body of a response. Status 0 stands for none."""
        url = f"{'https' if self.tls else 'http'}://{self.addresses[member]}{path}"
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self.tls)
        request = urllib.request.Request(url, body, self.headers)
        try:
            with urllib.request.build_opener(*handlers).open(request, timeout=60) as response:
                return response.status, response.read().decode()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except OSError as error:
            return 0, str(error)

    def infer(self, member: int, request: bytes = REQUEST) -> tuple[str, list[float] | str]:
        """Returns the version and the scores, or else the status and the error."""
        status, text = self.call(member, "/v2/models/ctr/infer", request)
        if status != 200:
            return str(status), text
        response = json.loads(text)
        return response["model_version"], response["outputs"][0]["data"]

    def is_ready(self, member: int) -> bool:
        assert self.processes[member].poll() is None, self.log(member).read_text()
        return self.call(member, "/v2/health/ready")[0] == 200

    def wait_for(self, version: str, members: Iterable[int] = range(SERVERS)) -> None:
        for member in members:
            eventually(lambda own=member: self.is_ready(own) and self.infer(own)[0] == version)

    @contextmanager
    def load(self, member: int) -> Iterator[list[tuple[str, list[float] | str]]]:
        """Sends requests to one server without a break, and collects the answers."""
        answers = []
        done = threading.Event()

        def send() -> None:
            while not done.is_set():
                answers.append(self.infer(member))

        thread = threading.Thread(target=send)
        thread.start()
        try:
            yield answers
        finally:
            done.set()
            thread.join()


class Clients:
    """Sends requests to all servers of a group, and knows which of them may fail."""

    def __init__(self, group: Group) -> None:
        self.group = group
        #: How often each pair of a version and its scores was the answer.
        self.answers: Counter[tuple[str, tuple[float, ...]]] = Counter()
        self.failures: list[tuple[int, str, str]] = []
        #: The version of each server's last successful answer.
        self.versions = [""] * SERVERS
        #: The number of starts and ends of each server's faults. It is odd during one.
        self.changes = [0] * SERVERS
        self.lock = threading.Lock()

    def send(self, member: int) -> None:
        before = self.changes[member]
        version, scores = self.group.infer(member)
        if isinstance(scores, list):
            with self.lock:
                self.answers[version, tuple(scores)] += 1
            self.versions[member] = version
        elif before % 2 == 0 and before == self.changes[member]:
            self.failures.append((member, version, scores))
        else:
            time.sleep(0.02)

    @contextmanager
    def excusing(self, *members: int) -> Iterator[None]:
        for member in members:
            self.changes[member] += 1
        yield
        for member in members:
            self.changes[member] += 1
        assert self.failures == []

    def see_new_versions(self, count: int, without: int | None = None) -> None:
        """Waits until the servers have moved beyond the newest version, `count` times."""
        members = set(range(SERVERS)) - {without}
        for _ in range(count):
            newest = max(self.versions)
            eventually(lambda old=newest: all(self.versions[member] > old for member in members))
        assert self.failures == []


@contextmanager
def repeating(*actions: Callable[[], object]) -> Iterator[None]:
    """Repeats each action on its own thread, and raises their errors at the end."""
    done = threading.Event()

    def repeat(action: Callable[[], object]) -> None:
        while not done.is_set():
            action()

    with ThreadPoolExecutor(len(actions)) as pool:
        futures = [pool.submit(repeat, action) for action in actions]
        try:
            yield
        finally:
            done.set()
            for future in futures:
                future.result()


def archive(location: Path, copy: Path) -> None:
    """Links the new files of a location into a copy from which retention deletes nothing."""
    for directory, _, names in os.walk(location):
        target = copy / Path(directory).relative_to(location)
        target.mkdir(exist_ok=True)
        for name in set(names) - {"deleted"}:
            with suppress(FileExistsError, FileNotFoundError):
                os.link(Path(directory, name), target / name)


def scores_of_one_server(export: Path, directory: Path) -> tuple[str, list[float]]:
    with serve(directory / "single.log", "--model", export, "--name=ctr") as [address]:
        return infer(address, ROWS)


def scores_of_version(
    trainer: Trainer, location: str, version: str, directory: Path
) -> list[float]:
    export = directory / version
    flags = [f"--from={location}", f"--checkpoint={version}", "--rows=int8"]
    run_psctl("export", trainer.job.name, *flags, "--to", export)
    return scores_of_one_server(export, directory)[1]


@pytest.fixture(scope="module")
def trainer(
    cluster: downpour.Cluster, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Trainer]:
    directory = tmp_path_factory.mktemp("group")
    with cluster.job("group", shards=7, checkpoints=directory / "checkpoints") as job:
        yield Trainer(cluster, job, directory)
    cluster.delete_job("group")


def test_group_equals_one_server_or_answers_503(trainer: Trainer, tmp_path: Path) -> None:
    expected = scores_of_one_server(trainer.export, tmp_path)
    cert, key = certificate(tmp_path, "server")
    (tmp_path / "tokens").write_text("secret\npeer private\n")
    security = [f"--tls-{name}={cert}" for name in ("cert", "client-ca", "peer-ca")]
    security += [f"--tls-key={key}", f"--token-file={tmp_path / 'tokens'}"]
    with Group(tmp_path, "--model", trainer.export, *security) as group:
        group.tls = ssl.create_default_context(cafile=cert)
        group.tls.load_cert_chain(cert, key)
        group.start(0)
        eventually(lambda: group.is_ready(0))
        assert group.call(0, "/peer/rows", b"")[0] == 401
        group.headers = {"Authorization": "Bearer private"}
        assert group.call(0, "/peer/rows", b"")[0] == 409
        assert group.infer(0)[0] == "401"
        group.headers = {"Authorization": "Bearer secret"}
        assert [group.call(0, f"/peer/{route}", b"")[0] for route in ("rows", "status")] == [
            401
        ] * 2
        status, error = group.infer(0)
        assert status == "503" and "waiting for slice 2" in error

        for member in range(1, SERVERS):
            group.start(member)
        group.wait_for(expected[0])
        assert [group.infer(member) for member in range(SERVERS)] == [expected] * SERVERS
        group.stop(2, signal.SIGKILL)
        assert [group.infer(member) for member in (0, 1, 3)] == [expected] * 3
        group.stop(1, signal.SIGKILL)
        status, error = group.infer(0, UNCACHED)
        assert status == "503" and "no copy of slice 2" in error and group.addresses[1] in error
        # Cached rows are served only until a poll misses their holders.
        eventually(lambda: group.infer(0) != expected)
        assert group.infer(0)[0] == "503"
        assert group.is_ready(0)

        # The only holders of slice 2 come back with another size of group, and another model.
        group.start(1, peers=3)
        group.start(2, "--follow", tmp_path, "--job=other", *security)
        eventually(lambda: "a group of 3 servers" in group.log(1).read_text())
        eventually(lambda: 'job "other"' in group.log(2).read_text().replace("\\", ""))
        eventually(lambda: "a group of 3 servers" in group.infer(0)[1])
        eventually(lambda: "other" in group.infer(0)[1])
        assert group.infer(0)[0] == "503"
        assert not group.is_ready(1) and not group.is_ready(2)


def test_group_follows_a_job_through_faults(trainer: Trainer, tmp_path: Path) -> None:
    location = f"file://{trainer.export.with_name('checkpoints')}"
    expected = dict([scores_of_one_server(trainer.export, tmp_path)])
    versions = list(expected)

    def advance(members: Iterable[int], *flags: str) -> None:
        versions.append(trainer.save(location, *flags))
        # Retention deletes the checkpoint before the test ends.
        expected[versions[-1]] = scores_of_version(trainer, location, versions[-1], tmp_path)
        group.wait_for(versions[-1], members)

    with Group(tmp_path, "--model", trainer.export, "--follow", location) as group:
        for member in range(SERVERS):
            group.start(member)
        group.wait_for(versions[0])
        with group.load(0) as answers:
            advance(range(SERVERS), "--incremental")
            group.processes[2].send_signal(signal.SIGSTOP)
            advance([0, 1, 3], "--incremental")
            group.processes[2].send_signal(signal.SIGCONT)
            group.wait_for(versions[-1])
            group.stop(3, signal.SIGKILL)
            advance([0, 1, 2])
            group.start(3)
            eventually(lambda: group.is_ready(3))
            for member in (2, 1):
                assert group.stop(member, signal.SIGTERM) == 0
                group.start(member)
                eventually(lambda own=member: group.is_ready(own))
            run_psctl("model", "pin", location, "group", "--checkpoint", versions[2])
            group.wait_for(versions[2])
            run_psctl("model", "promote", location, "group")
            advance(range(SERVERS), "--incremental")
        answers += [group.infer(member) for member in range(SERVERS)]
    assert [answer for answer in answers if answer[1] != expected.get(answer[0])] == []


def test_group_refuses_to_follow_without_rare_rows(trainer: Trainer, tmp_path: Path) -> None:
    location = trainer.export.with_name("checkpoints")
    export = tmp_path / "frequent"
    run_psctl("export", "group", "--from", location, "--to", export, "--min-count=2")
    with Group(tmp_path, "--model", export, "--follow", location) as group:
        group.start(0)
        assert group.processes[0].wait(60) != 0
        assert "export all rows, or do not follow the job" in group.log(0).read_text()
        group.start(0, "--model", export)
        eventually(lambda: group.is_ready(0))


def disturb(group: Group, clients: Clients, cable: threading.Event, location: Path) -> None:
    """Causes one fault at a time. Each outlasts the time for which servers keep a version."""

    def restart(member: int) -> None:
        group.start(member)
        eventually(lambda: group.is_ready(member))

    with clients.excusing(1):
        group.stop(1, signal.SIGKILL)
        clients.see_new_versions(4, without=1)
        restart(1)
    with clients.excusing(2):
        group.processes[2].send_signal(signal.SIGSTOP)
        try:
            clients.see_new_versions(4, without=2)
        finally:
            group.processes[2].send_signal(signal.SIGCONT)
        clients.see_new_versions(1)
    with clients.excusing(3):
        cable.clear()
        clients.see_new_versions(7, without=3)
        assert group.infer(3)[0] == "503"
        cable.set()
        clients.see_new_versions(1)
    for member in range(SERVERS):
        with clients.excusing(member):
            assert group.stop(member, signal.SIGTERM) == 0
            restart(member)
    clients.see_new_versions(2)

    for _ in range(2):
        oldest = min(clients.versions)
        run_psctl("model", "pin", location, "load", "--checkpoint", oldest)
        group.wait_for(oldest)
        run_psctl("model", "rollback", location, "load")
        eventually(lambda new=oldest: max(clients.versions) < new)
        with clients.excusing(0):
            group.stop(0, signal.SIGKILL)
            restart(0)
        run_psctl("model", "promote", location, "load")
        clients.see_new_versions(3)

    with clients.excusing(*range(SERVERS)):
        for member in (1, 2):
            group.stop(member, signal.SIGKILL)
        end = time.monotonic() + 7
        while time.monotonic() < end:
            assert [group.infer(member, UNCACHED)[0] for member in (0, 3)] == ["503"] * 2
        assert [group.infer(member)[0] for member in (0, 3)] == ["503"] * 2
        for member in (1, 2):
            restart(member)
        clients.see_new_versions(1)
    clients.see_new_versions(1)


@pytest.mark.full
def test_no_fault_of_one_server_fails_the_others(tmp_path: Path) -> None:
    """The job saves every 2 s, and its retention deletes the versions soon after."""
    location = tmp_path / "checkpoints"
    copy = tmp_path / "archive"
    options = {"shards": 7, "checkpoints": location, "checkpoint_every": "2s"}
    with downpour.connect() as own, own.job("load", **options) as job:
        trainer = Trainer(own, job, tmp_path)
        group = Group(tmp_path, "--model", trainer.export, "--follow", location)
        # The many connections of the clients could take the port of a server that is down.
        group.addresses = [new_address() for _ in range(SERVERS)]
        clients = Clients(group)
        senders = [partial(clients.send, member) for member in range(SERVERS)]

        def train() -> None:
            trainer.epoch()
            archive(location, copy)
            time.sleep(0.2)

        with group, group.cable(3) as cable, repeating(train):
            for member in range(SERVERS):
                group.start(member)
            eventually(
                lambda: all(group.infer(own)[0] not in ("0", "503") for own in range(SERVERS))
            )
            with repeating(*senders):
                clients.see_new_versions(2)
                disturb(group, clients, cable, location)
        archive(location, copy)
    assert clients.failures == []

    rows = pa.table(ROWS)
    for version, scores in clients.answers:
        export = tmp_path / version
        assert not export.exists(), f"version {version} has given two answers"
        flags = [f"--from={copy}", f"--checkpoint={version}", "--rows=int8"]
        run_psctl("export", "load", *flags, "--to", export)
        expected = downpour.load(export).predict(rows)[0].to_numpy()
        assert np.array_equal(np.float32(scores), expected), version
    assert len({scores for _, scores in clients.answers}) > 20
    print(f"{clients.answers.total()} answers of {len(clients.answers)} versions")


@pytest.mark.full
def test_group_follows_a_bucket(store, tmp_path: Path) -> None:
    """Its files are so large that the dense weights of other slices are read in ranges."""
    location = "s3://data/group"
    with downpour.connect() as own, own.job("bucket", shards=5, checkpoints=location) as job:
        trainer = Trainer(own, job, tmp_path, users=50_000)
        with Group(tmp_path, "--model", trainer.export, "--follow", location) as group:
            for member in range(SERVERS):
                group.start(member)
            for flags in ([], ["--incremental"], []):
                version = trainer.save(location, *flags)
                group.wait_for(version)
                expected = (version, scores_of_version(trainer, location, version, tmp_path))
                assert [group.infer(member) for member in range(SERVERS)] == [expected] * SERVERS
