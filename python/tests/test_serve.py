"""Tests downpour-serve with a real job and real clients. crates/serve/tests covers the protocol."""

import json
import os
import re
import shutil
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from clusters import run_psctl
from support import DIM, INIT, loss_of, psctl, write_parquet
from torch import Tensor, nn

import downpour
from downpour.optim import SGD

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/prometheus/serving-alerts.yaml"
DASHBOARD = ROOT / "deploy/grafana/serving.json"
CLIENTS = Path(os.environ.get("DOWNPOUR_TEST_CLIENTS", ROOT / ".cache/venv/clients/bin/python"))
SCHEMA = {
    "dim": DIM,
    "key": [{"column": "user"}, {"column": "tags"}],
    "number": [{"column": "price"}],
    "label": [{"column": "click"}],
}
#: Rows to score, with missing values, unseen keys and IDs that a float would round.
ROWS = {
    "user": [2**53 + 1, 2**53 + 2, 2**64 - 1, 2**53],
    "tags": [["a", "é"], ["b"], [], ["new", "a"]],
    "price": [0.5, None, 0.25, 1.0],
}
#: Prints the port of an OTLP collector, and then each export in hexadecimal.
COLLECTOR = """
import concurrent.futures, grpc
handler = grpc.unary_unary_rpc_method_handler(lambda body, _: print(body.hex(), flush=True) or b"")
service = "opentelemetry.proto.collector.trace.v1.TraceService"
handlers = [grpc.method_handlers_generic_handler(service, {"Export": handler})]
server = grpc.server(concurrent.futures.ThreadPoolExecutor(1), handlers)
print(server.add_insecure_port("127.0.0.1:0"), flush=True)
server.start()
server.wait_for_termination()
"""


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.user = downpour.nn.EmbeddingBag("user", DIM, mode="sum", init=INIT)
        self.tags = downpour.nn.EmbeddingBag("tags", DIM, mode="mean", init=INIT)
        self.mlp = nn.Sequential(nn.Linear(2 * DIM + 1, 8), nn.Tanh(), nn.Linear(8, 1))

    def forward(self, batch: downpour.Batch) -> Tensor:
        rows = self.user(*batch.bags("user")), self.tags(*batch.bags("tags"))
        return self.mlp(torch.cat([*rows, batch.numbers], 1)).squeeze(1)


class Training:
    """A job with an export of its first epoch in `directory / "export"`."""

    def __init__(self, job: downpour.Job, directory: Path) -> None:
        self.job, self.directory, self.model = job, directory, Model()
        self.optimizer = job.optimizer(self.model, SGD(0.5), SGD(0.5))
        random = np.random.default_rng(0)
        self.data = write_parquet(
            directory / "train.parquet",
            user=2**53 + random.integers(1, 9, 400),
            tags=[list(random.choice(["a", "b", "é"], 2)) for _ in range(400)],
            price=random.random(400),
            click=random.integers(0, 2, 400),
        )
        rows = ROWS | {"user": np.array(ROWS["user"], np.uint64), "click": [0] * 4}
        self.rows = write_parquet(directory / "rows.parquet", **rows)
        job.export(directory / "export", self.epoch())

    def epoch(self) -> downpour.Batch:
        for batch in self.job.loader(self.data, SCHEMA, 100, allow_unlearnable=True):
            self.optimizer.zero_grad()
            loss_of(self.model, batch).backward()
            self.optimizer.step()
        return batch

    @torch.no_grad()
    def scores(self) -> list[float]:
        """Returns the training model's probabilities for `ROWS`."""
        batches = self.job.loader(self.rows, SCHEMA, train=False, shuffle=False)
        return torch.cat([self.model(batch).sigmoid() for batch in batches]).tolist()


@pytest.fixture(scope="module")
def training(cluster: downpour.Cluster, tmp_path_factory: pytest.TempPathFactory) -> Any:
    directory = tmp_path_factory.mktemp("serve")
    with cluster.job("ctr", shards=2, checkpoints=directory / "checkpoints") as job:
        yield Training(job, directory)
    cluster.delete_job("ctr")


@pytest.fixture
def clients() -> Path:
    if not CLIENTS.exists():
        pytest.skip("`cargo xtask test --full --only python` installs the inference clients")
    return CLIENTS


def eventually(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 120
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return value


@contextmanager
def serve(log: Path, *flags: Any) -> Iterator[list[str]]:
    """Yields the addresses of a server, and expects a clean shutdown."""
    command = ["downpour-serve", "--listen=127.0.0.1:0", "--threads=2", *flags]
    with log.open("w") as file, subprocess.Popen(command, stderr=file) as process:
        try:
            eventually(lambda: process.poll() is not None or "tls=" in log.read_text())
            assert process.poll() is None, log.read_text()
            addresses = re.findall(r"address=(\S+)", log.read_text())
            if any(str(flag).startswith("--follow") for flag in flags):
                eventually(lambda: is_ready(addresses[-1]))
            yield addresses
        finally:
            process.terminate()
    assert process.returncode == 0, log.read_text()


def is_ready(address: str) -> bool:
    try:
        call(address, "/v2/health/ready")
    except OSError:
        return False
    return True


def call(address: str, path: str, body: bytes | None = None, **headers: str) -> str:
    request = urllib.request.Request(f"http://{address}{path}", body, headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return response.read().decode()


def infer(address: str, columns: dict = ROWS, **headers: str) -> tuple[str, list[float]]:
    types = {"user": "UINT64", "tags": "BYTES", "price": "FP64"}
    inputs = [
        {"name": name, "datatype": types[name], "shape": [len(data)], "data": data}
        for name, data in columns.items()
    ]
    body = json.dumps({"inputs": inputs}).encode()
    response = json.loads(call(address, "/v2/models/ctr/infer", body, **headers))
    return response["model_version"], response["outputs"][0]["data"]


def certificate(directory: Path, name: str) -> tuple[Path, Path]:
    cert, key = directory / f"{name}.crt", directory / f"{name}.key"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext"
    command += " basicConstraints=CA:FALSE -addext"
    names = "subjectAltName=DNS:localhost,IP:127.0.0.1"
    subprocess.run([*command.split(), names, "-out", cert, "-keyout", key], check=True)
    return cert, key


@pytest.mark.full
@pytest.mark.parametrize("tls", [False, True])
def test_real_clients_get_the_scores_of_training(
    training: Training, clients: Path, tmp_path: Path, tls: bool
) -> None:
    training.job.export(tmp_path / "export", training.epoch())
    cert, key = certificate(tmp_path, "server")
    columns = {
        "user": {"dtype": "uint64", "data": ROWS["user"]},
        "tags": {"dtype": "object", "data": [[*tags, "", ""][:2] for tags in ROWS["tags"]]},
        "price": {"dtype": "float32", "data": [[price] for price in ROWS["price"]]},
    }
    flags = ["--tls-cert", cert, "--tls-key", key] if tls else []
    with serve(tmp_path / "log", "--model", tmp_path / "export", *flags) as [address]:
        script, results = Path(__file__).with_name("inference_clients.py"), {}
        for library in ("triton", "kserve"):
            command = [clients, script, library, address, "ctr", *([cert] if tls else [])]
            output = subprocess.check_output(command, input=json.dumps(columns), text=True)
            results |= json.loads(output)
    checkpoint = json.loads((tmp_path / "export/features.json").read_text())["checkpoint"]
    expected = training.scores()
    assert len(results) == 8
    for client, (version, scores) in results.items():
        assert version == checkpoint, client
        assert np.ravel(scores) == pytest.approx(expected, abs=1e-5), client


@pytest.mark.full
def test_key_of_another_certificate_is_explained(tmp_path: Path) -> None:
    (cert, _), (_, key) = certificate(tmp_path, "a"), certificate(tmp_path, "b")
    for key_file, cause in [(key, "is not the key of"), (cert, "has no private key")]:
        command = ["downpour-serve", "--model=.", "--tls-cert", cert, "--tls-key", key_file]
        assert cause in subprocess.run(command, capture_output=True, text=True).stderr


def test_tls_alone_opens_no_public_address(tmp_path: Path) -> None:
    cert, key = certificate(tmp_path, "server")
    (tmp_path / "tokens").write_text("secret\n")
    # The server ends at the missing model, before it accepts a connection.
    command = ["downpour-serve", "--model=absent", "--listen=0.0.0.0:0"]
    command += [f"--tls-cert={cert}", f"--tls-key={key}"]
    for flags, cause in [
        ([], "does not authenticate clients"),
        ([f"--token-file={tmp_path / 'tokens'}"], "cannot load --model"),
        ([f"--tls-client-ca={cert}"], "cannot load --model"),
        (["--insecure"], "cannot load --model"),
    ]:
        assert cause in subprocess.run([*command, *flags], capture_output=True, text=True).stderr


def test_server_follows_a_job_and_refuses_damage(
    cluster: downpour.Cluster, training: Training, tmp_path: Path
) -> None:
    checkpoints = training.directory / "checkpoints"

    def train_and_save(*flags: str) -> tuple[str, Any]:
        training.epoch()
        psctl(cluster, "checkpoint", "create", "ctr", f"--to=file://{checkpoints}", *flags)
        name = max(path.name for path in (checkpoints / "ctr").iterdir() if path.is_dir())
        return name, pytest.approx(training.scores(), abs=1e-5)

    flags = ["--model", training.directory / "export", f"--follow=file://{checkpoints}"]
    with serve(tmp_path / "log", *flags) as [address]:
        versions = []
        for _ in range(2):
            versions.append(train_and_save("--incremental"))
            eventually(lambda: infer(address)[0] == versions[-1][0])
            assert infer(address) == versions[-1]
        assert infer(address)[1] != versions[0][1]

        psctl_export = ["psctl", "export", "ctr", f"--from=file://{checkpoints}"]
        subprocess.run([*psctl_export, "--to", tmp_path / "fresh"], check=True)
        with serve(tmp_path / "fresh.log", "--model", tmp_path / "fresh") as [fresh]:
            assert infer(fresh) == infer(address)

        run_psctl("model", "rollback", checkpoints, "ctr")
        eventually(lambda: infer(address) == versions[0])
        damaged, _ = train_and_save("--incremental")
        file = max((checkpoints / "ctr" / damaged).glob("shard-*"))
        file.write_bytes(file.read_bytes()[:-8] + b"damaged!")
        run_psctl("model", "promote", checkpoints, "ctr")
        eventually(lambda: "downpour_serve_follow_errors_total 1\n" in call(address, "/metrics"))
        assert infer(address)[0] in (versions[0][0], versions[1][0])
        eventually(lambda: infer(address) == versions[1])

        full = train_and_save()
        eventually(lambda: infer(address) == full)
    assert damaged in (tmp_path / "log").read_text()


def test_shifted_feature_is_reported_by_name(training: Training, tmp_path: Path) -> None:
    random = np.random.default_rng(1)
    columns = {
        "user": (2**53 + random.integers(1, 9, 400)).tolist(),
        "tags": random.choice(["a", "b", "é"], (400, 2)).tolist(),
        "price": (random.random(400) + 0.5).tolist(),
    }
    with serve(tmp_path / "log", "--model", training.directory / "export") as [address]:
        infer(address, columns)
        report = json.loads(call(address, "/v2/models/ctr/drift"))
        metrics = call(address, "/metrics")
    assert [feature["name"] for feature in report["features"] if feature["drifted"]] == ["price"]
    assert 'downpour_serve_drifted{kind="feature",name="price"} 1\n' in metrics

    queries = RULES.read_text() + DASHBOARD.read_text()
    assert all(name in metrics for name in re.findall(r"downpour_serve_\w+", queries))


@pytest.mark.full
@pytest.mark.skipif(not shutil.which("promtool"), reason="needs promtool (Debian: prometheus)")
def test_promtool_accepts_metrics_and_alert_rules(training: Training, tmp_path: Path) -> None:
    subprocess.run(["promtool", "test", "rules", RULES.with_suffix(".test.yaml")], check=True)
    with serve(tmp_path / "log", "--model", training.directory / "export") as [address]:
        infer(address)
        metrics = call(address, "/metrics")
    subprocess.run(["promtool", "check", "metrics"], input=metrics, text=True, check=True)


@pytest.mark.full
def test_span_continues_the_trace_of_the_caller(
    training: Training, clients: Path, tmp_path: Path
) -> None:
    trace, parent = "0123456789abcdef" * 2, "fedcba9876543210"
    with subprocess.Popen(
        [clients, "-c", COLLECTOR], stdout=subprocess.PIPE, text=True
    ) as collector:
        try:
            endpoint = f"--otlp-endpoint=http://127.0.0.1:{int(collector.stdout.readline())}"
            with serve(tmp_path / "log", "--model", training.directory / "export", endpoint) as at:
                infer(at[0], traceparent=f"00-{trace}-{parent}-01")
        finally:
            collector.kill()
        spans = collector.stdout.read()
    assert trace in spans and parent in spans and b"/infer".hex() in spans
