"""Checkpoints and exports on a real `rclone serve s3`, and the errors for unusable stores."""

import json
import os
import shutil
import signal
import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
import seaweedfs
import torch
from clusters import wait_until

import downpour
from downpour.optim import SGD

pytestmark = pytest.mark.full

FIXTURE = Path(__file__).resolve().parents[2] / "crates/psctl/tests/fixtures/format-1/checkpoints"
MODEL = Path(__file__).parent / "tiny-model"
KEY, SECRET = "downpour", "not-a-real-secret"


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def is_listening(address):
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", int(address.split(":")[1]))) == 0


@contextmanager
def running(*command, **environment):
    with subprocess.Popen(command, env=os.environ | environment) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    """The directory of the bucket `data`, and the settings that break the access to it."""
    try:
        rclone = seaweedfs.install("rclone", "rclone=1.73.3")
    except seaweedfs.NotInstalled as error:
        pytest.skip(str(error))
    root = tmp_path_factory.mktemp("store")
    shutil.copytree(FIXTURE, root / "data" / "old")
    with ExitStack() as stack:
        endpoints = []
        for flags in ([], ["--read-only"]):
            address = free_address()
            flags += [f"--addr={address}", f"--auth-key={KEY},{SECRET}"]
            stack.enter_context(running(rclone, "serve", "s3", *flags, root))
            wait_until(lambda address=address: is_listening(address))
            endpoints.append(f"http://{address}")
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        patch.setenv("AWS_ENDPOINT", endpoints[0])
        patch.setenv("AWS_ALLOW_HTTP", "true")
        patch.setenv("AWS_ACCESS_KEY_ID", KEY)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        faults = {
            "rejected the credentials": {"AWS_SECRET_ACCESS_KEY": "wrong"},
            "cannot reach": {"AWS_ENDPOINT": "http://127.0.0.1:1"},
            "read-only": {"AWS_ENDPOINT": endpoints[1]},
        }
        yield root / "data", faults
    assert not list(root.rglob(".downpour-probe-*"))


def psctl(line):
    return json.loads(subprocess.check_output(["psctl", "-o", "json", *line.split()]))


def assert_fails(line, problem, **environment):
    ran = subprocess.run(line.split(), env=os.environ | environment, capture_output=True, text=True)
    assert ran.returncode == 1, ran.stderr
    # A server also logs the error that it exits with.
    printed = [line for line in ran.stderr.splitlines() if " ERROR " not in line]
    assert "".join(printed).count(problem) == 1, ran.stderr
    assert "<" not in ran.stderr
    return ran.stderr


@contextmanager
def cluster(directory, **server_environment):
    """Starts a coordinator and a server, and yields the server's process."""
    address = free_address()
    coordinator = ["downpour-coordinator", f"--listen={address}", f"--data-dir={directory}/raft"]
    server = ["downpour-ps", "--name=ps-0", "--listen=127.0.0.1:0", f"--coordinators={address}"]
    with (
        running(*coordinator, "--failure-timeout-ms=600000"),
        running(*server, **server_environment) as process,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setenv("DOWNPOUR_COORDINATORS", address)
        wait_until(lambda: is_listening(address) and psctl("node list"))
        yield process


def train(rows, dim):
    with downpour.connect() as connection, connection.job("ctr", shards=1) as job:
        model = downpour.nn.Embedding("items", dim)
        optimizer = job.optimizer(model, SGD(0.1), SGD(0.1))
        model(torch.arange(rows)).sum().backward()
        optimizer.step()


def test_checkpoints_on_rclone_are_readable(store, tmp_path):
    bucket, _ = store
    with cluster(tmp_path):
        train(40_000, 256)
        # The file takes several requests to write and to read.
        assert psctl("checkpoint create ctr --to s3://data/new")["bytes"] > 32 << 20
        psctl("checkpoint verify s3://data/new ctr")
        assert psctl("checkpoint restore s3://data/new ctr --as again")["rows"] == 40_000
    psctl("export adult --from s3://data/old --to s3://data/export")
    exported = (bucket / "export" / "table-1.safetensors").read_bytes()
    assert exported == (FIXTURE.parent / "export" / "table-1.safetensors").read_bytes()


def test_unusable_store_is_named_by_every_command(store, tmp_path):
    _, faults = store
    (tmp_path / "in.csv").write_text("user,tags,price\nada,a,1\n")
    readers = ["psctl checkpoint list {}", "psctl checkpoint verify {} adult"]
    writers = [
        f"psctl export adult --from file://{FIXTURE} --to {{}}",
        f"psctl predict --model {MODEL} --data {tmp_path}/in.csv --to {{}}/out.csv",
        "downpour-ps --name ps-0 --listen 127.0.0.1:0 --coordinators 127.0.0.1:1 --save-to {}",
    ]
    for line in readers + writers:
        assert_fails(line.format("s3://absent/new"), "the bucket does not exist")
        for problem, environment in faults.items():
            if problem != "read-only" or line in writers:
                assert_fails(line.format("s3://data/unused"), problem, **environment)


@pytest.mark.parametrize("problem", ["rejected the credentials", "cannot reach", "read-only"])
def test_server_without_access_is_named(store, tmp_path, problem):
    with cluster(tmp_path, **store[1][problem]):
        train(10, 1)
        lines = ["create ctr --to s3://data/other", "schedule ctr --every 1h --to s3://data/other"]
        if problem != "read-only":
            lines.append("restore s3://data/old adult --as ctr --replace --yes")
        before = psctl("job describe ctr")["job"]
        for line in lines:
            assert "on server ps-0" in assert_fails(f"psctl checkpoint {line}", problem)
        assert psctl("job describe ctr")["job"] == before
        assert_fails("psctl checkpoint create ctr --to s3://absent", "the bucket does not exist")


def test_interrupted_restore_leaves_no_job(store, tmp_path):
    with cluster(tmp_path) as server:
        server.send_signal(signal.SIGSTOP)
        command = ["psctl", "checkpoint", "restore", "s3://data/old", "adult"]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as restore:
            assert restore.stderr.readline().startswith("loaded 0 of")
            restore.send_signal(signal.SIGINT)
            assert "was interrupted" in restore.stderr.read()
        assert (restore.returncode, psctl("job list")) == (1, [])
