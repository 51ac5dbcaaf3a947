"""Writes the same rows in each format, and as Kafka values, to crates/data/tests/cases/formats.

Requires confluent-kafka[avro,json] 2.16, fastavro, cramjam, backports.zstd, pyarrow and tfrecord.
"""

import gzip
import json
import uuid
import zlib
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from pathlib import Path

import fastavro
import pyarrow as pa
import pyarrow.parquet as pq
from confluent_kafka import schema_registry
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.serialization import MessageField, SerializationContext
from tfrecord.writer import TFRecordWriter

OUT = Path(__file__).resolve().parents[1] / "tests/cases/formats"


def record(name, /, **fields):
    listed = [{"name": field, "type": kind} for field, kind in fields.items()]
    return {"type": "record", "name": name, "namespace": "shop", "fields": listed}


def array(items):
    return {"type": "array", "items": items}


USER = record("User", id={"type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid"})
FIELDS = {
    "label": "boolean",
    "id": "long",
    "item": ["null", "string"],
    "price": ["float", "null"],
    "kind": {"type": "enum", "name": "Kind", "symbols": ["web", "app"]},
    "day": {"type": "int", "logicalType": "date"},
    "time": {"type": "long", "logicalType": "timestamp-micros"},
    "code": {"type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 18},
    "session": {"type": "string", "logicalType": "uuid"},
    "user": ["null", USER],
    "events": array(record("Event", item="long", count="float")),
    "dense": array("float"),
    "tags": {"type": "map", "values": "double"},
}


def make_row(index):
    user = uuid.uuid5(uuid.NAMESPACE_DNS, str(index))
    return {
        "label": index % 2 == 1,
        "id": (2**63 - 1 - index) * (-1) ** index,
        "item": [None, 'é "😀"\n', "007", "42.0", ""][index % 5],
        "price": index / 4 if index % 3 else None,
        "kind": ["web", "app"][index % 2],
        "day": date(1969, 12, 25) + timedelta(index),
        "time": datetime(2026, 1, 1, tzinfo=UTC) + timedelta(microseconds=index * 1_000_001),
        "code": Decimal(index).quantize(Decimal("1e-18")),
        "session": user,
        "user": {"id": user} if index % 4 else None,
        "events": [{"item": index + at, "count": at + 0.5} for at in range(index % 4)],
        "dense": [index / 2, -1.0],
        "tags": {f"t{at}": at + 1.5 for at in range(index % 3)},
    }


def for_avro(row):
    return row | {"user": row["user"] and {"id": row["user"]["id"].bytes}}


def for_json(row):
    present = {name: value for name, value in row.items() if value is not None}
    return json.loads(json.dumps(present, default=str))


def for_tfrecord(row):
    texts = {name: row[name] for name in ["item", "kind", "day", "time", "code", "session"]}
    texts["user.id"] = row["user"] and row["user"]["id"]
    example = {
        name: (str(text).encode(), "byte") for name, text in texts.items() if text is not None
    }
    return example | {
        "label": (int(row["label"]), "int"),
        "id": (row["id"], "int"),
        "price": ([] if row["price"] is None else row["price"], "float"),
        "events.item": ([event["item"] for event in row["events"]], "int"),
        "events.count": ([event["count"] for event in row["events"]], "float"),
        "dense": (row["dense"], "float"),
    }


def write_files(rows):
    columns = {name: [row[name] for row in rows] for name in FIELDS}
    columns["session"] = pa.array([value.bytes for value in columns["session"]], pa.uuid())
    columns["user"] = [for_json(row).get("user") for row in rows]
    columns["tags"] = pa.array(columns["tags"], pa.map_(pa.string(), pa.float64()))
    pq.write_table(pa.table(columns), OUT / "rows.parquet")
    (OUT / "rows.jsonl").write_text("".join(json.dumps(for_json(row)) + "\n" for row in rows))
    schema = record("Click", **FIELDS)
    for codec in ["null", "deflate", "snappy", "zstandard", "bzip2"]:
        with (OUT / f"{codec}.avro").open("wb") as file:
            fastavro.writer(file, schema, map(for_avro, rows), codec, sync_interval=300)
    writer = TFRecordWriter(str(OUT / "rows.tfrecord"))
    for row in rows:
        writer.write(for_tfrecord(row))
    writer.close()
    for codec in [gzip, zlib]:
        compressed = codec.compress((OUT / "rows.tfrecord").read_bytes())
        (OUT / f"{codec.__name__}.tfrecord").write_bytes(compressed)


def write_messages(rows):
    # tidy: not a location: a schema registry
    client = schema_registry.SchemaRegistryClient.new_client({"url": "mock://"})
    client.register_schema("user", schema_registry.Schema(json.dumps(USER), "AVRO"))
    reference = schema_registry.SchemaReference("shop.User", "user", 1)
    referring = json.dumps(record("Click", **FIELDS | {"user": ["null", "User"]}))
    whole = json.dumps(record("Click", **FIELDS))
    # The rows that get this schema have no item.
    older = record("Click", **{name: kind for name, kind in FIELDS.items() if name != "item"})
    plain = {"subject.name.strategy": schema_registry.topic_subject_name_strategy}
    in_header = plain | {"schema.id.serializer": schema_registry.header_schema_id_serializer}
    serializers = [
        AvroSerializer(client, json.dumps(older), conf=plain),
        AvroSerializer(client, schema_registry.Schema(referring, "AVRO", [reference]), conf=plain),
        AvroSerializer(client, whole, conf=in_header),
        JSONSerializer('{"type": "object", "title": "Click"}', client, conf=plain),
        lambda row, context: json.dumps(row).encode(),
    ]
    messages = []
    for index, row in enumerate(rows):
        context = SerializationContext(f"t{index % 5}", MessageField.VALUE, {})
        value = serializers[index % 5](for_avro(row) if index % 5 < 3 else for_json(row), context)
        header = context.headers.get("__value_schema_id")
        messages.append([list(value), header and list(header)])
    registry = {}
    for subject in client.get_subjects():
        entry = client.get_latest_version(subject)
        registry[f"/schemas/ids/{entry.schema_id}"] = entry.schema.to_dict()
        registry[f"/schemas/guids/{entry.guid}"] = entry.schema.to_dict()
        registry[f"/subjects/{subject}/versions/{entry.version}"] = entry.schema.to_dict()
    (OUT / "topic.json").write_text(json.dumps([registry, messages], separators=",:") + "\n")


if __name__ == "__main__":
    OUT.mkdir(exist_ok=True)
    ROWS = [make_row(index) for index in range(20)]
    write_files(ROWS)
    write_messages(ROWS)
