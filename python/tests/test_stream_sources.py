"""Streams from a real Kafka broker, from deltalake and from Spark's file sink."""

import datetime
import json
import shutil
import subprocess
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
    schema.write_text(SCHEMA)
    model = support.Net()
    optimizer = job.optimizer(model)

    def run(path, **options):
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
    start = datetime.datetime.fromtimestamp(now, datetime.UTC) if by_time else "latest"
    assert train(topic.path, start=start) == ([100, 101] if by_time else [])
    topic.send(ids(200, 300))
    assert train(topic.path, start=start) == ids(200, 300)


def test_malformed_records_and_tombstones_are_skipped(broker, train, caplog):
    topic = Topic(broker, config={"cleanup.policy": "compact"})
    bad = ["{", '{"id": 1, "click": "maybe"}', None, '{"id": 2}', ""]
    topic.send([*ids(500), *bad, *ids(500, 2000)], key="key")
    assert train(topic.path, max_malformed=0.01) == ids(2000)
    assert "partition 0, offset 500" in caplog.text
    assert "is compacted" in caplog.text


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
            # The deserializer needs six bytes; see findings/confluent-short-avro.sh.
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
