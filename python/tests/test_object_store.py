"""Reading and training from `s3://`, against a real SeaweedFS server."""

import os
import shutil
import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
from support import SCHEMA, Net, loss_of, samples, train, write_parquet

import downpour
from downpour.optim import SGD

pytestmark = pytest.mark.full

CASES = Path(__file__).resolve().parents[2] / "crates/data/tests/cases"


@pytest.fixture(scope="module")
def cases(store):
    return store.upload(CASES)


def keys(columns):
    return {"dim": 1, "key": [{"columns": columns.split()}], "label": [{"column": "label"}]}


@pytest.mark.parametrize(
    ("path", "columns", "count"),
    [
        ("c_pl_lz4.parquet", "item", 120),
        ("codec_None/", "id item", 120),
        ("codec_None/*", "id item", 120),
        ("pqgzip", "id item", 150),
        ("pd_quote.tsv", "id item", 120),
        ("order_csv", "id item", 120),
        ("csv_gz", "item", 120),
        ("hive", "id item day", 120),
        ("hive where day >= 2026-01-02", "id item day", 80),
        ("hive/day=*-0[13]/*.parquet", "id item day", 80),
        ("hivemixed/**/*.parquet", "id item", 150),
        ("delta", "id item", 108),
        ("delta@v0", "id item", 120),
        ("delta_cdf/**/*.parquet", "id item", 108),
        ("tables/partitions", "id day site", 24),
        ("tables/partitions where site = 'x/y'", "id day site", 4),
        ("tables/mapping_by_id", "id item user.name", 24),
        ("tables/deletion_vectors", "id item", 94),
        ("tables/checkpoint_v2", "id item", 24),
    ],
)
def test_bucket_has_the_same_samples_as_the_disk(cases, path, columns, count):
    remote = samples(f"{cases}/{path}", keys(columns))
    assert len(remote["labels"]) == count
    assert remote == samples(f"{CASES}/{path}", keys(columns))


def test_escaped_names_survive_the_bucket(store, tmp_path):
    """Without its log, the Delta table is a folder of Hive partitions."""
    hive = tmp_path / "a b+c%20"
    shutil.copytree(CASES / "tables/partitions", hive, ignore=shutil.ignore_patterns("_delta_log"))
    table = shutil.copytree(CASES / "tables/partitions", tmp_path / "d e+f%20")
    expected = samples(CASES / "tables/partitions", keys("id day site"))
    for path in [hive, table]:
        assert samples(path, keys("id day site")) == expected
        assert samples(store.upload(path), keys("id day site")) == expected


def test_large_files_are_read_in_ranges(store, tmp_path):
    """Each file is larger than one request and is split into many tasks."""
    random, ids = np.random.default_rng(0), np.arange(40_000)
    items = [random.bytes(100).hex() for _ in ids]
    write_parquet(tmp_path / "a.parquet", 30_000, id=ids, label=ids % 2, item=items)
    lines = (f"{at},{at % 2},{item}\n" for at, item in enumerate(items))
    (tmp_path / "a.csv").write_text("id,label,item\n" + "".join(lines))
    expected = samples(tmp_path / "a.csv", keys("id item"))
    assert len(expected["labels"]) == len(ids)
    for name in ["a.csv", "a.parquet"]:
        assert samples(store.upload(tmp_path / name), keys("id item"), shuffle=True) == expected


@pytest.mark.parametrize(
    ("path", "variables", "words"),
    [
        ("s3://absent/clicks", {}, ["bucket"]),
        ("s3://data/absent/", {}, ["no such"]),
        ("s3://data/cases/hive/*.csv", {}, ["match"]),
        ("s3://data/cases/iceberg/data", {}, ["Iceberg"]),
        ("s3://data/cases/hive", {"AWS_SECRET_ACCESS_KEY": "wrong"}, ["AWS_SECRET_ACCESS_KEY"]),
        ("s3://data/cases/pa.tsv", {"AWS_ACCESS_KEY_ID": "wrong"}, ["AWS_ACCESS_KEY_ID"]),
    ],
)
def test_errors_name_the_path_and_the_cause(cases, monkeypatch, path, variables, words):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(downpour.errors.DataError) as error:
        samples(path, keys("item"))
    done = subprocess.run(["psctl", "data", "inspect", path], capture_output=True, text=True)
    assert done.returncode != 0
    # The error for an Iceberg table names the table rather than its data folder.
    for word in [path.rstrip("/").removesuffix("/data"), *words]:
        assert word in str(error.value)
        assert word in done.stderr


def test_training_survives_a_restart_of_the_store(store, job, tmp_path):
    # An unused column separates the row groups, so that no download has a later shuffle buffer.
    random, rows = np.random.default_rng(0), np.arange(256_000)
    padding = [random.bytes(75) for _ in rows]
    columns = {"t": rows % 40, "click": rows % 2, "row": rows, "padding": padding}
    url = store.upload(write_parquet(tmp_path / "clicks.parquet", 2_000, **columns))

    def restart_after_a_failed_read():
        try:
            with socket.create_server(("127.0.0.1", store.port)) as listener:
                listener.settimeout(120)
                with listener.accept()[0] as connection:
                    return connection.recv(4096)
        finally:
            store.start()

    model, trained = Net(), []
    optimizer = job.optimizer(model, SGD(0.1), SGD(0.1))
    with ThreadPoolExecutor(1) as pool:
        for step, batch in enumerate(job.loader(url, SCHEMA, 2_000, shuffle=False)):
            if step == 10:
                store.kill()
                request = pool.submit(restart_after_a_failed_read)
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
            trained += batch.numbers[:, 0].tolist()
    assert request.result().startswith(b"GET /data/clicks.parquet")
    assert trained == rows.tolist()


def test_predict_reads_and_writes_a_bucket(store, tmp_path):
    model = store.upload(Path(__file__).parent / "tiny-model")
    (tmp_path / "new.csv").write_text("id,user,tags,price\n007,,,\n")
    arguments = ["--model", model, "--data", store.upload(tmp_path / "new.csv"), "--keep", "id"]
    command = ["psctl", "predict", *arguments, "--to", "s3://data/day=1/scores.csv"]
    statuses = [subprocess.run([*command, *flags]).returncode for flags in ([], [], ["--force"])]
    assert statuses == [0, 2, 0]
    assert store.read("data/day=1/scores.csv") == b"id,click\n007,0.5\n"
    assert downpour.load(model).job == "tiny"


def test_export_to_a_bucket_scores_like_a_local_one(store, job, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = np.arange(200)
    columns = {"t": rows % 40, "click": rows % 2, "row": rows}
    data = store.upload(write_parquet(tmp_path / "rows.parquet", 50, **columns))
    model = Net()
    train(model, job.optimizer(model, SGD(0.1), SGD(0.1)), job.loader(data, SCHEMA, 50))
    job.export("local")
    assert job.export("s3://data/models/v1")["profile_rows"] == len(rows)
    assert sorted(os.listdir()) == ["local", "rows.parquet"]
    local, remote = (
        downpour.load(location).predict(columns) for location in ["local", "s3://data/models/v1"]
    )
    np.testing.assert_array_equal(local["click"], remote["click"])
    with pytest.raises(downpour.errors.CheckpointError, match="not empty"):
        job.export("s3://data/models/v1")
    with pytest.raises(downpour.errors.DownpourError, match=r"models/features\.json: not found"):
        downpour.load("s3://data/models")
