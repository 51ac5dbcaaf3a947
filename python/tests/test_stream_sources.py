"""Streams from a real Kafka broker, from deltalake and from Spark's file sink."""

import datetime
import http.client
import http.server
import json
import os
import shutil
import subprocess
import threading
import time
import uuid

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import support

import downpour
from downpour._programs import LAUNCHER

pytestmark = pytest.mark.full

SCHEMA = f"""
dim = {support.DIM}
key = [{{column = "id", name = "t"}}]
number = [{{column = "id"}}]
label = [{{column = "click"}}]
"""


@pytest.fixture
def train(job, tmp_path_factory):
    """Trains what is new in a stream, and returns the sorted IDs of those records."""
    schema = tmp_path_factory.mktemp("schema") / "schema.toml"
    model = support.Net()
    optimizer = job.optimizer(model)

    def run(path, schema_text=SCHEMA, **options):
        schema.write_text(schema_text)
        seen = []
        for batch in job.loader(downpour.Stream(path, follow=False, **options), schema, 4096):
            support.train(model, optimizer, [batch])
            seen += batch.numbers[:, 0].long().tolist()
        return sorted(seen)

    return run


@pytest.fixture(scope="module")
def servers():
    pytest.importorskip("confluent_kafka")
    return pytest.importorskip("kafka_broker")


class Topic:
    def __init__(self, broker, partitions=1, config=None):
        self.broker = broker
        self.name = uuid.uuid4().hex
        self.partitions = partitions
        self.path = broker.create_topic(self.name, partitions, config)

    def send(self, values, producer=None, **options):
        """Sends values to the partitions in turn. An integer stands for a record with that ID."""
        if producer is None:
            producer = self.broker.producer({"compression.type": "lz4"})
        for index, value in enumerate(values):
            payload = json.dumps(record(value)) if isinstance(value, int) else value
            producer.produce(self.name, payload, partition=index % self.partitions, **options)
        assert producer.flush(120) == 0


def record(key):
    return {"id": key, "click": key % 2}


def ids(*bounds):
    return list(range(*bounds))


def rows(keys, day=1):
    return pa.Table.from_pylist([record(key) | {"day": day} for key in keys])


def test_a_topic_and_its_new_partitions_are_trained_once(broker, train):
    topic = Topic(broker, 2)
    with pytest.raises(downpour.DataError, match="no records yet"):
        train(topic.path)
    topic.send(ids(70_000))
    assert train(topic.path) == ids(70_000)
    # 40 partitions exceed the limit of one task.
    topic.partitions = 40
    broker.grow_topic(topic.name, 40)
    topic.send(ids(70_000, 70_200))
    assert train(topic.path) == ids(70_000, 70_200)
    assert train(topic.path) == []


def test_only_committed_records_are_trained(broker, train):
    topic = Topic(broker, 2)
    producer = broker.producer({"transactional.id": topic.name})
    producer.init_transactions()
    for keys, finish in [
        (ids(100), producer.commit_transaction),
        (ids(900, 20_000), producer.abort_transaction),
        (ids(100, 200), lambda: None),
    ]:
        producer.begin_transaction()
        topic.send(keys, producer)
        finish()
    topic.send(ids(200, 300))
    assert train(topic.path) == ids(100)
    producer.commit_transaction()
    # The next transaction can write only after the markers of this one.
    producer.begin_transaction()
    topic.send([998, 999], producer)
    assert train(topic.path) == ids(100, 300)


@pytest.mark.parametrize("by_time", [False, True])
def test_a_topic_starts_at_its_end_or_at_a_time(broker, train, by_time):
    topic = Topic(broker, 3)
    now = int(time.time())
    topic.send(ids(100), timestamp=(now - 60) * 1000)
    topic.send([100, 101], timestamp=now * 1000)
    start = datetime.datetime.fromtimestamp(now, datetime.timezone.utc) if by_time else "latest"
    assert train(topic.path, start=start) == ([100, 101] if by_time else [])
    topic.send(ids(200, 300))
    assert train(topic.path, start=start) == ids(200, 300)


def test_malformed_records_and_tombstones_are_skipped(broker, train, caplog):
    topic = Topic(broker)
    bad = ["{", '{"id": 1, "click": "maybe"}', None, '{"id": 2}', ""]
    topic.send([*ids(500), *bad, *ids(500, 2000)], key="key")
    assert train(topic.path, max_malformed=0.01) == ids(2000)
    assert "partition 0, offset 500" in caplog.text


@pytest.mark.parametrize("policy", ["compact", "compact,delete"])
def test_a_compacted_topic_can_only_be_inspected(broker, train, policy):
    topic = Topic(broker, config={"cleanup.policy": policy})
    topic.send(ids(100), key="key")
    with pytest.raises(downpour.DataError, match=r"is compacted.*cleanup.policy to delete"):
        train(topic.path)
    assert inspect(topic.path)["rows"] == 100


def test_a_misspelled_column_is_an_error(broker, train):
    topic = Topic(broker)
    topic.send([json.dumps({"Id": 1, "click": 1})])
    with pytest.raises(downpour.DataError, match=r'column "id".*did you mean "Id"'):
        train(topic.path)


def test_a_running_job_can_declare_a_column_rare(train, tmp_path):
    (tmp_path / "a.json").write_text(json.dumps(record(1)))
    assert train(tmp_path) == [1]
    (tmp_path / "a.json").unlink()
    (tmp_path / "b.json").write_text('{"click": 1, "Id": 5}\n' * 1000)
    with pytest.raises(downpour.DataError, match="list it in `columns`"):
        train(tmp_path)
    assert len(train(tmp_path, SCHEMA + '[file]\ncolumns = ["id"]')) == 1000


def test_unparsable_lines_count_as_malformed(train, tmp_path, caplog):
    lines = [json.dumps(record(key)) for key in range(900)]
    (tmp_path / "a.json").write_text("\n".join(lines + ["{"] * 100))
    with pytest.raises(downpour.DataError, match="100 of the last 1000 records are malformed"):
        train(tmp_path, max_malformed=0.05)
    assert train(tmp_path, max_malformed=0.2) == ids(900)
    assert "a.json, row 902: not a valid JSON object" in caplog.text


def test_avro_is_read_through_a_registry_that_fails(broker, servers, train):
    from confluent_kafka import schema_registry, serialization
    from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer

    topic = Topic(broker)
    producer = broker.producer()
    fields = [{"name": "id", "type": "long"}, {"name": "click", "type": "int"}]
    added = {"name": "extra", "type": ["null", "string", "long"], "default": None}
    old, new = (
        json.dumps({"type": "record", "name": "Click", "fields": version})
        for version in (fields, [added, *fields])
    )
    with servers.Registry() as registry:
        writer, reader = (
            schema_registry.SchemaRegistryClient({"url": registry.url}) for _ in range(2)
        )
        in_header = {"schema.id.serializer": schema_registry.header_schema_id_serializer}
        serializers = [AvroSerializer(writer, old), AvroSerializer(writer, new, conf=in_header)]
        deserializer = AvroDeserializer(reader)
        for key in range(300):
            context = serialization.SerializationContext(topic.name, "value", [])
            # The deserializer of confluent-kafka 2.16.2 rejects a record of under six bytes.
            value = serializers[key % 2](record(key) | {"extra": "padding"}, context)
            assert deserializer(value, context)["id"] == key
            producer.produce(topic.name, value, headers=context.headers)
        producer.flush()
        report = inspect(topic.path, f"--schema-registry={registry.url}")
        assert report["rows"] == 300
        assert {column["name"] for column in report["columns"]} >= {"id", "click"}
        registry.failures = 2
        assert train(topic.path, schema_registry=registry.url) == ids(300)
        assert registry.failures == 0


def inspect(*args):
    command = [*LAUNCHER, "psctl", "data", "inspect", "--output=json", *args]
    return json.loads(subprocess.check_output(command))


def test_missing_records_are_an_error(broker, servers, train):
    topic = Topic(broker)
    topic.send(ids(100))
    assert train(topic.path) == ids(100)
    topic.send(ids(100, 200))
    [deletion] = broker.admin.delete_records([servers.TopicPartition(topic.name, 0, 130)]).values()
    deletion.result()
    with pytest.raises(downpour.DataError, match=r"30 offsets were deleted.*100 to 129"):
        train(topic.path)
    broker.admin.delete_topics([topic.name])[topic.name].result()
    broker.create_topic(topic.name)
    topic.send(ids(300))
    with pytest.raises(downpour.DataError, match=r"created again.*offset 100"):
        train(topic.path)
    with pytest.raises(downpour.DataError, match="does not exist"):
        train(topic.path + "-misspelled")


def test_properties_reach_the_client_and_stay_secret(broker, train):
    topic = Topic(broker)
    topic.send(ids(100))
    path = f"kafka://{broker.secure_address}/{topic.name}"
    for wrong, message in [
        ({"sasl.password": "hunter2"}, "authentication failed"),
        ({"ssl.ca.location": "probe"}, "certificate"),
        ({"security.protocol": "hunter2"}, "security.protocol"),
        ({"sasl.pasword": "hunter2"}, "sasl.pasword"),
        ({"isolation.level": "read_uncommitted"}, "exactly once"),
        ({"group.id": "trainers"}, "without a group"),
    ]:
        with pytest.raises(downpour.DataError, match=message) as raised:
            train(path, properties=broker.secure_properties | wrong)
        assert "hunter2" not in str(raised.value)
    assert train(path, properties=broker.secure_properties) == ids(100)
    flags = [f"--kafka-property={key}={value}" for key, value in broker.secure_properties.items()]
    assert inspect(path, *flags)["rows"] == 100


def test_a_broker_that_is_down_is_waited_for(broker, train):
    topic = Topic(broker)
    topic.send(ids(100))
    broker.kill()
    broker.start()
    assert train(topic.path) == ids(100)


@pytest.fixture
def deltalake():
    return pytest.importorskip("deltalake")


def test_a_delta_table_trains_only_added_rows(deltalake, train, tmp_path):
    def append(keys, day=1):
        deltalake.write_deltalake(tmp_path, rows(keys, day), mode="append", partition_by="day")
        return deltalake.DeltaTable(tmp_path)

    path = f"{tmp_path} where day < 9"
    append(ids(110)).delete("id >= 100")
    assert train(path) == ids(100)
    append(ids(100, 200)).optimize.compact()
    append(ids(900, 999), day=9).delete("id = 900")
    table = append(ids(200, 300), day=2)
    table.merge(
        rows(ids(290, 400)), "s.id = t.id", "s", "t"
    ).when_not_matched_insert_all().execute()
    version = table.version()
    table.delete("day = 2")
    assert train(path) == ids(100, 400)
    table.restore(version)
    with pytest.raises(downpour.DataError, match=r"\(RESTORE\) rewrites rows.*skip_rewrites"):
        train(path)
    table.update({"click": "1"}, predicate="id = 4")
    append(ids(400, 500))
    assert train(path, skip_rewrites=True) == ids(400, 500)


@pytest.mark.parametrize("partition", [None, "day"])
def test_a_change_feed_gives_the_inserted_rows(deltalake, train, tmp_path, partition):
    def upsert(keys):
        merge = table.merge(rows(keys), "s.id = t.id", "s", "t")
        merge.when_matched_update({"click": "1 - t.click"}).when_not_matched_insert_all().execute()

    options = {"configuration": {"delta.enableChangeDataFeed": "true"}, "partition_by": partition}
    deltalake.write_deltalake(tmp_path, rows(ids(100)), **options)
    assert train(tmp_path) == ids(100)
    table = deltalake.DeltaTable(tmp_path)
    upsert(ids(50, 9000))
    upsert(ids(20))
    table.update({"click": "1 - click"}, predicate="id = 4")
    table.delete("id = 5")
    upsert(ids(8990, 9010))
    assert train(tmp_path) == ids(100, 9010)
    deltalake.write_deltalake(tmp_path, rows(ids(10)), mode="overwrite", predicate="id < 10")
    with pytest.raises(downpour.DataError, match="rewrites rows"):
        train(tmp_path)


def test_a_delta_table_that_lost_rows_is_an_error(deltalake, train, tmp_path):
    configuration = {"delta.logRetentionDuration": "interval 0 seconds"}
    deltalake.write_deltalake(tmp_path, rows(ids(100)), configuration=configuration)
    assert train(tmp_path) == ids(100)
    deltalake.write_deltalake(tmp_path, rows(ids(100, 200)), mode="append")
    table = deltalake.DeltaTable(tmp_path)
    table.optimize.compact()
    table.vacuum(0, dry_run=False, enforce_retention_duration=False)
    with pytest.raises(downpour.DataError, match="VACUUM"):
        train(tmp_path)
    table.create_checkpoint()
    table.cleanup_metadata()
    with pytest.raises(downpour.DataError, match="version 1 was cleaned"):
        train(tmp_path)
    shutil.rmtree(tmp_path)
    deltalake.write_deltalake(tmp_path, rows(ids(100)))
    with pytest.raises(downpour.DataError, match="was replaced"):
        train(tmp_path)


@pytest.mark.parametrize("is_table", [False, True])
def test_streams_in_a_bucket(deltalake, store, train, tmp_path, is_table):
    for name, keys in [("z", ids(100)), ("a", ids(100, 200))]:
        if is_table:
            deltalake.write_deltalake(tmp_path, rows(keys), mode="append")
        else:
            pq.write_table(rows(keys), tmp_path / f"{name}.parquet")
        assert train(store.upload(tmp_path)) == keys


def test_a_bucket_that_fails_during_a_read_is_waited_for(
    store, train, tmp_path, monkeypatch, caplog
):
    address = os.environ["AWS_ENDPOINT"].removeprefix("http://")
    failures = iter(range(15))

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            if "Range" in self.headers and next(failures, None) is not None:
                self.send_error(503)
                return
            connection = http.client.HTTPConnection(address)
            connection.request(self.command, self.path, headers=dict(self.headers))
            response = connection.getresponse()
            self.send_response_only(response.status)
            for name in ["Content-Length", "Content-Range", "ETag", "Last-Modified"]:
                if name in response.headers:
                    self.send_header(name, response.headers[name])
            self.end_headers()
            self.wfile.write(response.read())
            connection.close()

        def do_HEAD(self):
            self.do_GET()

    pq.write_table(rows(ids(100)), tmp_path / "a.parquet")
    path = store.upload(tmp_path)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as proxy:
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        monkeypatch.setenv("AWS_ENDPOINT", f"http://127.0.0.1:{proxy.server_port}")
        try:
            assert train(path) == ids(100)
        finally:
            proxy.shutdown()
    # Only the wait that logs this has no time limit.
    assert f"waiting for {path}" in caplog.text


def test_only_the_committed_files_of_spark_are_trained(train, tmp_path, monkeypatch):
    source = tmp_path / "source"
    source.mkdir()
    output = tmp_path / "output"
    with support.start_spark(monkeypatch) as spark:
        spark.conf.set("spark.sql.streaming.fileSink.log.compactInterval", 2)
        frame = spark.readStream.schema("id long, click long, day long").parquet(str(source))
        sink = frame.writeStream.partitionBy("day").trigger(availableNow=True)
        for batch in range(3):
            keys = ids(100 * batch, 100 * batch + 100)
            pq.write_table(rows(keys), source / f"{batch}.parquet")
            sink.start(str(output), checkpointLocation=str(tmp_path / "state")).awaitTermination()
            pq.write_table(rows(keys), output / f"day=1/part-failed-{batch}.parquet")
            if batch == 0:
                assert train(output) == keys
    assert (output / "_spark_metadata/1.compact").exists()
    assert train(output) == ids(100, 300)
