"""MLflow tracking and the registry. MLflow may answer 200 and store nothing, so tests read back."""

import json
import math
import os
import select
import signal
import socket
import ssl
import subprocess
import sys
import threading
import uuid
from contextlib import contextmanager, suppress
from pathlib import Path

import numpy as np
import pytest
import seaweedfs
import torch
from mlflow_server import eventually, free_port
from support import (
    SCHEMA,
    Net,
    batches,
    in_two_workers,
    loss_of,
    psctl,
    train_builtin,
    write_clicks,
)

import downpour
from downpour.optim import SGD

full = pytest.mark.full


@pytest.fixture
def name(cluster):
    """A job name, which is not a valid name for a logged model."""
    name = f"ads.{uuid.uuid4().hex}"
    yield name
    if name in cluster.jobs():
        cluster.delete_job(name)


def fit(job, data=None, lr=0.5, **options):
    """Trains with a loader if `data` is a path, and otherwise with a plain loop of 3 steps."""
    model = Net()
    optimizer = job.optimizer(model, SGD(lr), SGD(0.5))
    for batch in batches(3) if data is None else job.loader(data, SCHEMA, 50, **options):
        loss = loss_of(model, batch)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step(loss=loss)
    return model


def warnings(caplog):
    return [
        record.message
        for record in caplog.records
        if record.levelname == "WARNING" and "MLflow" in record.message
    ]


@pytest.mark.parametrize("server", ["down", "hanging"])
def test_training_goes_on_without_the_server(cluster, name, server, monkeypatch, caplog):
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        if server == "hanging":
            listener.listen()
        monkeypatch.setenv("MLFLOW_TRACKING_URI", f"http://127.0.0.1:{listener.getsockname()[1]}")
        with cluster.job(name, shards=1) as job:
            fit(job)
            job.log_metrics({"recall": 1.0})
            assert len(job.table("t").to_numpy()[0]) > 0
    assert len(warnings(caplog)) == 1


def test_logging_needs_no_server(job):
    job.log_params({"layers": 3})
    job.log_metrics({"a": torch.ones(1, requires_grad=True), "b": np.float32(1), "c": 1})
    assert job.run_id is None
    with pytest.raises(TypeError, match="'a' must be a number"):
        job.log_metrics({"a": "1"})


@pytest.mark.parametrize(
    ("uri", "flags", "message"),
    [
        ("", ["--register=m"], "set MLFLOW_TRACKING_URI"),
        ("sqlite:///mlflow.db", ["--register=m"], "must start with http"),
        ("http://127.0.0.1:1", ["--register=m"], "cannot reach http://127.0.0.1:1"),
        ("http://127.0.0.1:1", ["--register=m", "--alias=v1"], "reserves"),
    ],
)
def test_register_is_checked_before_the_export(tmp_path, uri, flags, message):
    command = ["psctl", "export", "job", "--from=file:///absent", f"--to={tmp_path}/a/b", *flags]
    environment = os.environ | {"MLFLOW_TRACKING_URI": uri}
    result = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert result.returncode != 0 and message in result.stderr
    assert not list(tmp_path.iterdir())


@full
def test_a_database_uri_gets_one_warning(cluster, name, monkeypatch, caplog):
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "sqlite:///mlflow.db")
    for _ in range(2):
        with cluster.job(name, shards=1, fresh=False) as job:
            fit(job)
            assert job.run_id is None
    [warning] = warnings(caplog)
    assert "mlflow server" in warning


@full
def test_two_workers_share_one_run(cluster, name, experiment, tmp_path, caplog):
    data = write_clicks(tmp_path / "clicks.parquet")

    def work(job, barrier):
        barrier.wait()
        validation = downpour.Validation(lambda: job.evaluate(data), keep_best=True)
        fit(job, data, epochs=3, validation=validation)
        return job.run_id

    with cluster.job(name, shards=2, checkpoints=tmp_path / "checkpoints") as job:
        ids = in_two_workers(cluster, job, work)
        report = job.evaluate(write_clicks(tmp_path / "test.parquet", seed=1))
    run = experiment.run()
    assert ids == [run.info.run_id] * 2 and not warnings(caplog)
    assert (run.info.run_name, run.info.status) == (name, "FINISHED")
    assert 0 < run.info.start_time <= run.info.end_time
    expected = {"batch_size": "50", "epochs": "3", "lr_table": "0.5", "shards": "2"}
    assert run.data.params.items() >= expected.items()
    assert json.loads(run.data.params["schema"])["dim"] == SCHEMA["dim"]
    steps = experiment.steps("loss")
    assert steps and steps == sorted(set(steps))
    history = experiment.client.get_metric_history(ids[0], "validation/auc")
    assert len(history) == 3 and run.data.metrics["best/auc"] == max(
        metric.value for metric in history
    )
    assert (
        run.data.metrics["final/auc"] == report["auc"] and len(experiment.steps("final/auc")) == 1
    )


@full
def test_every_value_is_stored(cluster, name, experiment, tmp_path):
    special = {"nan": math.nan, "inf": math.inf, "ndcg@10": 0.25, "/f(x)//": 1}
    with cluster.job(name, shards=1) as job:
        fit(job)
        job.log_metrics(special)
        for step in range(1100):
            job.log_metrics({"many": step}, step)
        job.log_params({f"p{n}": n for n in range(120)} | {"long": "é" * 6001})
    run = experiment.run()
    metrics, params = run.data.metrics, run.data.params
    assert math.isnan(metrics["nan"]) and metrics["inf"] > 1e308
    assert (metrics["ndcg_at_10"], metrics["f_x_"]) == (0.25, 1)
    assert experiment.steps("loss") == experiment.steps("ndcg_at_10") == [3]
    assert metrics["samples_per_s"] > 0
    assert sorted(experiment.steps("many")) == list(range(1100))
    assert all(params[f"p{n}"] == str(n) for n in range(120))
    artifact = params["long"].removeprefix("artifact ")
    path = experiment.client.download_artifacts(run.info.run_id, artifact, tmp_path)
    assert Path(path).read_text() == "é" * 6001


@full
def test_a_restored_job_continues_its_run(cluster, name, experiment, tmp_path):
    with cluster.job(name, shards=1, fresh=False) as job:
        fit(job)
        job.run_id  # noqa: B018
        job.save(tmp_path)
        job.refresh()
        fit(job)
    cluster.delete_job(name)
    with cluster.job(name, checkpoints=tmp_path, fresh=False) as job:
        fit(job, lr=0.25)
        fit(job, lr=0.25)
    run = experiment.run()
    assert experiment.steps("loss") == [3, 6, 9]
    assert (run.data.params["lr_table"], run.data.tags["changed.lr_table"]) == ("0.5", "0.25")


@full
def test_other_models_get_other_runs(cluster, name, experiment, tmp_path):
    def run_of(name, **options):
        with cluster.job(name, shards=1, **options) as job:
            fit(job)
            return job.run_id

    ids = [run_of(name, checkpoints=tmp_path), run_of(name, fresh=True)]
    experiment.client.delete_run(ids[-1])
    ids += [run_of(name, fresh=False), run_of(f"{name}-warm", warm_start=name)]
    psctl(cluster, "checkpoint", "restore", tmp_path.as_uri(), name, f"--as={name}-copy")
    ids.append(run_of(f"{name}-copy"))
    assert [run.info.run_id for run in experiment.runs()] == ids
    for other in ("warm", "copy"):
        cluster.delete_job(f"{name}-{other}")


@full
@pytest.mark.parametrize(
    ("error", "status"),
    [(ValueError(), "FAILED"), (KeyboardInterrupt(), "KILLED"), (SystemExit(143), "KILLED")],
)
def test_the_status_says_how_the_job_ended(cluster, name, experiment, monkeypatch, error, status):
    given = experiment.client.create_run(experiment.client.create_experiment(experiment.name))
    monkeypatch.setenv("MLFLOW_RUN_ID", given.info.run_id)
    with pytest.raises(type(error)), cluster.job(name, shards=1) as job:
        fit(job)
        assert job.run_id == given.info.run_id
        raise error
    assert experiment.run().info.status == status


@full
def test_a_killed_worker_continues_its_run(cluster, name, experiment):
    code = f"""
import os, downpour
job = downpour.connect({cluster.address!r}).job({name!r}, shards=1)
assert job.run_id
os.kill(os.getpid(), 9)
"""
    assert subprocess.run([sys.executable, "-c", code]).returncode == -signal.SIGKILL
    assert experiment.run().info.status == "RUNNING"
    with cluster.job(name) as job:
        fit(job)
    assert experiment.run().info.status == "FINISHED" and experiment.steps("loss") == [3]


@full
def test_a_deleted_experiment_is_named(cluster, name, experiment, caplog):
    experiment.client.delete_experiment(experiment.client.create_experiment(experiment.name))
    with cluster.job(name, shards=1) as job:
        fit(job)
    [warning] = warnings(caplog)
    assert experiment.name in warning and "is deleted" in warning


@contextmanager
def tls_proxy(port, url, certificate):
    """Forwards TLS connections on `port` to `url`, and yields the bytes that clients have sent."""
    context, sent = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), bytearray()
    context.load_cert_chain(certificate)

    def forward(client):
        address = ("127.0.0.1", int(url.rpartition(":")[2]))
        with suppress(OSError), client, socket.create_connection(address) as server:
            while True:
                [ready, *_] = select.select([client, server], [], [])[0]
                if not (data := ready.recv(1 << 16)):
                    return
                sent.extend(data if ready is client else b"")
                (server if ready is client else client).sendall(data)

    def accept():
        with suppress(OSError):
            while True:
                threading.Thread(target=forward, args=[listener.accept()[0]], daemon=True).start()

    with context.wrap_socket(socket.create_server(("127.0.0.1", port)), True) as listener:
        threading.Thread(target=accept, daemon=True).start()
        yield sent


@full
def test_a_late_server_gets_everything(cluster, name, experiment, tmp_path, monkeypatch, caplog):
    port, pem = free_port(), tmp_path / "server.pem"
    command = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mlflow"
    command += " -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    subprocess.run([*command.split(), "-keyout", pem, "-out", pem], check=True)
    with monkeypatch.context() as patch:
        patch.setenv("MLFLOW_TRACKING_URI", f"https://127.0.0.1:{port}")
        patch.setenv("MLFLOW_TRACKING_SERVER_CERT_PATH", str(pem))
        patch.setenv("MLFLOW_TRACKING_TOKEN", "secret")
        job = cluster.job(name, shards=1)
    fit(job, write_clicks(tmp_path / "clicks.parquet"))
    assert job.run_id is None
    job.export(tmp_path / "export")
    job.save(tmp_path / "checkpoints")
    with tls_proxy(port, experiment.url, pem) as sent:
        eventually(lambda: job.run_id)
        job.close()
    assert b"Bearer secret" in sent and len(warnings(caplog)) == 1
    assert experiment.run().info.status == "FINISHED" and experiment.steps("loss") == [16]
    # The checkpoint is older than the run.
    flags = [f"--from=file://{tmp_path}/checkpoints", f"--register={name}", "-o", "json"]
    registered = json.loads(psctl(cluster, "export", name, *flags))["registered"]
    assert registered["run_id"] == experiment.run().info.run_id


@full
def test_builtin_workers_share_one_run(experiment, tmp_path):
    data = write_clicks(tmp_path / "clicks.parquet", 2000)
    schema = "dim = 4\n[[key]]\ncolumn = 't'\n[[label]]\ncolumn = 'click'"
    flags = [f"--test={data}", "--set", "train.log_every=3steps", f"data.validation={data}"]
    train_builtin(tmp_path, schema, data, *flags, "--epochs=1", "--set=model.dropout=0.1")
    report = train_builtin(tmp_path, schema, data, *flags, "--epochs=2")
    run = experiment.run()
    expected = {"model": "deepfm", "epochs": "1", "dropout": "0.1"}
    assert run.info.status == "FINISHED" and run.data.params.items() >= expected.items()
    assert run.data.tags["changed.epochs"] == "2"
    steps = experiment.steps("loss")
    assert len(steps) > 2 and steps == sorted(set(steps))
    assert len(experiment.steps("validation/auc")) == 2
    assert run.data.metrics["final/auc"] == pytest.approx(report["test_auc"])


@full
@pytest.mark.parametrize("location", ["server", "directory"])
def test_a_registered_model_loads_by_every_uri(cluster, name, experiment, tmp_path, location):
    import mlflow
    import pandas as pd

    if location == "directory":
        experiment.client.create_experiment(experiment.name, str(tmp_path / "my artifacts"))
    data = write_clicks(tmp_path / "clicks.parquet")
    with cluster.job(name, shards=1) as job:
        fit(job, data)
        for number in (1, 2):
            result = job.export(tmp_path / str(number), register=name, alias="champion")
    version = experiment.client.get_model_version_by_alias(name, "champion")
    assert (str(version.version), version.run_id) == ("2", experiment.run().info.run_id)
    assert version.tags["downpour.checkpoint"] == result["checkpoint"]
    model_id, frame = result["registered"]["model_id"], pd.read_parquet(data)
    assert experiment.client.get_logged_model(model_id).status == "READY"
    # A version whose creation has timed out is found in this way.
    assert len(experiment.client.search_model_versions(f"source_path = 'models:/{model_id}'")) == 1
    expected = downpour.load(tmp_path / "2").predict(frame)["click"].tolist()
    uris = [f"models:/{name}@champion", f"models:/{name}/1", f"models:/{model_id}"]
    for uri in [*uris, f"runs:/{version.run_id}/model"]:
        assert mlflow.pyfunc.load_model(uri).predict(frame)["click"].tolist() == expected, uri
    code = (
        f"import mlflow, sys; mlflow.pyfunc.load_model({uris[0]!r}); print('torch' in sys.modules)"
    )
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "False\n"


@full
def test_artifacts_go_to_a_bucket_or_are_refused(job, experiment, tmp_path, monkeypatch):
    fit(job, write_clicks(tmp_path / "clicks.parquet"))
    experiment.client.create_experiment(experiment.name, "gs://data/artifacts")
    with pytest.raises(downpour.CheckpointError, match="--artifacts-destination"):
        job.export(tmp_path / "export", register=job.name)
    assert not experiment.client.search_model_versions(f"name = '{job.name}'")
    try:
        store = seaweedfs.SeaweedFS(tmp_path / "store")
    except seaweedfs.NotInstalled as error:
        pytest.skip(str(error))
    monkeypatch.setenv(
        "MLFLOW_EXPERIMENT_ID",
        experiment.client.create_experiment(str(uuid.uuid4()), "s3://data/artifacts"),
    )
    for variable, value in store.environment.items():
        monkeypatch.setenv(variable, value)
    with store:
        registered = job.export(tmp_path / "export", register=job.name)["registered"]
        root = experiment.client.get_logged_model(registered["model_id"]).artifact_location
        assert downpour.load(f"{root}/export") and registered["run_id"] is None
