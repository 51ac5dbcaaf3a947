"""JSON, Avro and TFRecord files, and Iceberg tables as pyiceberg writes them."""

import json
import threading
import uuid
from datetime import date, datetime, timezone
from decimal import Decimal
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support import SCHEMA, Net, samples, train

import downpour

pytestmark = pytest.mark.full

CASES = Path(__file__).resolve().parents[2] / "crates/data/tests/cases/formats"
FILES = ["rows.jsonl", "snappy.avro", "gzip.tfrecord"]


def keys(*columns):
    return {"dim": 1, "key": [{"columns": ["row", *columns]}], "label": [{"column": "click"}]}


def clicks(start, end, **columns):
    rows = range(start, end)
    table = {"row": rows, "t": [row % 7 for row in rows], "click": [row % 2 for row in rows]}
    for name, values in columns.items():
        table[name] = pa.array(values).take([row % len(values) for row in rows])
    return pa.table(table)


def assert_reads_like_pyiceberg(table, *columns):
    schema = keys(*columns)
    assert samples(table.metadata_location, schema) == samples(table.scan().to_arrow(), schema)


@pytest.fixture
def catalog(tmp_path):
    from pyiceberg.catalog.sql import SqlCatalog

    with SqlCatalog(
        "test", uri=f"sqlite:///{tmp_path}/db", warehouse=f"file://{tmp_path}"
    ) as catalog:
        catalog.create_namespace("shop.web")
        yield catalog


@pytest.fixture
def table(catalog):
    table = catalog.create_table("shop.web.clicks", clicks(0, 1).schema)
    table.append(clicks(0, 40))
    return table


@pytest.fixture
def rest_path(table, monkeypatch):
    """Serves `table` as a REST catalog does, and checks that with pyiceberg's client."""
    from pyiceberg.catalog.rest import RestCatalog

    class Handler(BaseHTTPRequestHandler):
        def answer(self, status, body):
            self.send_response(status)
            self.end_headers()
            self.wfile.write(json.dumps(body).encode())

        def do_POST(self):
            form = parse_qs(self.rfile.read(int(self.headers["Content-Length"])).decode())
            if self.path == "/v1/oauth/tokens" and form["client_secret"] == ["se&cret"]:
                self.answer(200, {"access_token": "token", "token_type": "bearer"})
            else:
                self.answer(401, {"error": "invalid_client"})

        def do_GET(self):
            if self.headers["Authorization"] != "Bearer token":
                self.answer(401, {})
            elif self.path == "/v1/config?warehouse=lake":
                self.answer(200, {"defaults": {}, "overrides": {"prefix": "ws/main%7Clake"}})
            elif unquote(self.path) == "/v1/ws/main|lake/namespaces/shop\x1fweb/tables/clicks":
                metadata = json.loads(table.metadata.model_dump_json())
                self.answer(
                    200, {"metadata-location": table.metadata_location, "metadata": metadata}
                )
            else:
                self.answer(404, {})

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        settings = {"uri": url, "warehouse": "lake", "credential": "me:se&cret"}
        with pytest.warns(DeprecationWarning, match="OAuth2"):
            assert (
                RestCatalog("prod", **settings).load_table("shop.web.clicks").scan().count() == 40
            )
        for name, value in settings.items():
            monkeypatch.setenv(f"PYICEBERG_CATALOG__PROD__{name.upper()}", value)
        yield "iceberg://prod/shop.web.clicks"
        server.shutdown()


@pytest.mark.parametrize("name", FILES)
def test_inferred_schema_reads_the_file(name):
    schema = downpour.Schema.infer(CASES / name, label="label")
    assert len(samples(CASES / name, schema)["labels"]) == 20


def test_bucket_has_the_samples_of_parquet(store):
    folder = store.upload(CASES)
    schema = CASES / "schema.toml"
    for name in FILES:
        assert samples(f"{folder}/{name}", schema) == samples(CASES / "rows.parquet", schema)


@pytest.mark.parametrize("version", ["1", "2"])
def test_iceberg_reads_live_rows_by_field_id(catalog, tmp_path, version):
    from pyiceberg.types import LongType, StringType

    columns = {"old": ["a", "b"], "small": pa.array([1], pa.int32()), "user": [{"id": 5}, None]}
    columns |= {"events": [[{"item": 1}, {"item": 2}], []]}
    rows = clicks(0, 40, **columns)
    table = catalog.create_table("shop.web.t", rows.schema, properties={"format-version": version})
    table.append(rows)
    first = table.current_snapshot().snapshot_id
    table.delete("row < 10")
    pq.write_table(clicks(40, 50, **columns), tmp_path / "without_ids.parquet")
    table.add_files([f"file://{tmp_path}/without_ids.parquet"])
    with table.update_schema() as update:
        update.rename_column("t", "item").rename_column("user.id", "key")
        update.update_column("small", LongType())
    assert_reads_like_pyiceberg(table, "item", "old", "small", "user.key", "events.item")

    table.update_schema().delete_column("old").commit()
    table.update_schema().add_column("old", StringType()).commit()
    assert samples(f"{table.metadata_location}@v{first}", keys("old"))["old"] == [[]] * 40


def test_iceberg_partitions_come_from_the_manifest(catalog):
    columns = {
        "site": ["null", None, "a/b c%20"],
        "day": [date(2026, 1, 1), date(2026, 1, 2)],
        "time": [datetime(2026, 1, 1, 2, 3, 4, 5, timezone.utc)],
        "code": [Decimal("12.00")],
        "flag": [True],
        "blob": [b"\xff\x00"],
    }
    rows = clicks(0, 30, **columns, session=pa.array([uuid.uuid4().bytes], pa.uuid()))
    table = catalog.create_table("shop.web.t", rows.schema)
    with table.update_spec() as update:
        for name in columns:
            update.add_identity(name)
    table.append(rows)
    selected = f"{table.metadata_location} where day > 2026-01-01 and site is null"
    assert len(samples(selected, keys())["row"]) == 5

    table.update_spec().remove_field("site").commit()
    table.append(rows)
    assert_reads_like_pyiceberg(table, *columns, "session")


def test_iceberg_day_partitions_can_be_selected(catalog, tmp_path):
    rows = clicks(0, 2, time=[datetime(2026, 1, day, 12, tzinfo=timezone.utc) for day in [1, 2]])
    table = catalog.create_table("shop.web.t", rows.schema)
    table.update_spec().add_field("time", "day", "time_day").commit()
    for row in range(2):
        pq.write_table(rows.slice(row, 1), tmp_path / f"{row}.parquet")
        table.add_files([f"file://{tmp_path}/{row}.parquet"])
    selected = f"{table.metadata_location} where time_day = 2026-01-02"
    assert samples(selected, keys("time")) == samples(rows.slice(1), keys("time"))


def test_iceberg_refuses_what_could_have_deleted_rows(table):
    import fastavro

    earlier = table.metadata_location
    table.delete("row < 10")
    for path, message in [
        (table.location(), "name its current metadata file"),
        ([earlier, table.metadata_location], "the same Iceberg table"),
        (f"{earlier}@v7", "snapshot 7"),
    ]:
        with pytest.raises(downpour.DataError, match=message):
            samples(path, keys())

    # pyiceberg cannot write delete files, so a data file is declared to be one.
    manifest = table.current_snapshot().manifests(table.io)[0].manifest_path
    with Path(manifest.removeprefix("file://")).open("r+b") as file:
        reader = fastavro.reader(file)
        [entry] = reader
        entry["data_file"]["content"] = 1
        file.seek(0)
        file.truncate()
        fastavro.writer(file, reader.writer_schema, [entry])
    name = Path(entry["data_file"]["file_path"]).name
    with pytest.raises(downpour.DataError, match=f"{name}: .* delete file"):
        samples(table.metadata_location, keys())


def test_catalog_errors_name_the_setting(rest_path, monkeypatch):
    with pytest.raises(downpour.DataError, match=r"404 .* the table's name"):
        samples(f"{rest_path}2", keys())
    with pytest.raises(downpour.DataError, match="PYICEBERG_CATALOG__OTHER__URI"):
        samples("iceberg://other/a.b", keys())
    monkeypatch.setenv("PYICEBERG_CATALOG__PROD__CREDENTIAL", "me:wrong")
    with pytest.raises(downpour.DataError, match=r"401 .*PROD__CREDENTIAL"):
        samples(rest_path, keys())


def trained_rows(job, model, optimizer, path, last_step):
    """Trains two epochs, or until `last_step`, and returns the numbers of the rows."""
    rows = set()
    for step, batch in enumerate(job.loader(path, SCHEMA, batch_size=4, epochs=2)):
        train(model, optimizer, [batch])
        rows.update(batch.numbers.flatten().tolist())
        if step == last_step:
            break
    return rows


def test_resumed_run_keeps_its_iceberg_snapshot(cluster, table, rest_path):
    def run(steps):
        with cluster.job("iceberg", shards=2, fresh=False) as job:
            model = Net()
            optimizer = job.optimizer(model)
            return trained_rows(job, model, optimizer, rest_path, steps)

    dataset = downpour.Dataset(rest_path, SCHEMA)
    run(3)
    table.append(clicks(40, 60))
    assert sum(map(len, dataset)) == 40
    assert run(None) == set(range(40))
    assert run(None) == set(range(60))
    cluster.delete_job("iceberg")


@pytest.mark.parametrize("states_snapshot", [False, True])
def test_resumed_run_keeps_its_iceberg_schema(job, table, rest_path, states_snapshot):
    from pyiceberg.types import LongType

    path = rest_path + f"@v{table.current_snapshot().snapshot_id}" * states_snapshot
    model = Net()
    optimizer = job.optimizer(model)

    def run(steps):
        return trained_rows(job, model, optimizer, path, steps)

    run(3)
    table.update_schema().rename_column("row", "old_row").commit()
    table.update_schema().add_column("row", LongType()).commit()
    assert run(None) == set(range(40))
    assert run(None) == {0}
