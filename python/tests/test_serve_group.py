"""Tests a group of model servers with a real job. crates/serve/src/group has the unit tests."""

import json
import signal
import socket
import ssl
import subprocess
import threading
import urllib.error
import urllib.request
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pytest
from clusters import run_psctl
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

    def __enter__(self) -> "Group":
        return self

    def __exit__(self, *error: object) -> None:
        for member in list(self.processes):
            self.stop(member, signal.SIGKILL)
            print(self.log(member).read_text())

    def log(self, member: int) -> Path:
        return self.directory / f"server-{member}.log"

    def start(self, member: int, *flags: object, peers: int = SERVERS) -> None:
        command = [
            "downpour-serve",
            f"--listen={self.addresses[member]}",
            f"--peers={','.join(self.addresses[:peers])}",
            f"--member={member}",
            "--name=ctr",
            "--threads=1",
            "--poll-ms=50",
            *map(str, flags or self.flags),
        ]
        with self.log(member).open("a") as log:
            self.processes[member] = subprocess.Popen(command, stderr=log)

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

    def infer(self, member: int) -> tuple[str, list[float] | str]:
        """Returns the version and the scores, or else the status and the error."""
        status, text = self.call(member, "/v2/models/ctr/infer", REQUEST)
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
        status, error = group.infer(0)
        assert status == "503" and "no copy of slice 2" in error and group.addresses[1] in error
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
