#!/usr/bin/env bash
# confluent-kafka 2.16.2: AvroDeserializer rejects short records that AvroSerializer has written.
#
# With header_schema_id_serializer, the schema ID is in a header and the value is bare Avro. The
# deserializer still demands the five bytes of a prefix and one more, so small numbers make a valid
# record unreadable.
#
# Output seen:
#   6 bytes: read
#   1 bytes: Expecting data framing of length 6 bytes or more but total data size is 1 bytes
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" 'confluent-kafka[avro]==2.16.2'

cd "$dir"
python3 - <<'PYTHON'
from confluent_kafka.schema_registry import SchemaRegistryClient, header_schema_id_serializer
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from confluent_kafka.serialization import SerializationContext, SerializationError

SCHEMA = '{"type": "record", "name": "Click", "fields": [{"name": "id", "type": "long"}]}'
client = SchemaRegistryClient.new_client({"url": "mock://"})
serializer = AvroSerializer(client, SCHEMA, conf={"schema.id.serializer": header_schema_id_serializer})


def round_trip(record):
    context = SerializationContext("clicks", "value", [])
    value = serializer(record, context)
    print(len(value), "bytes:", end=" ")
    assert AvroDeserializer(client)(value, context) == record
    print("read")


round_trip({"id": 2**40})
try:
    round_trip({"id": 7})
except SerializationError as error:
    assert "data framing" in str(error), error
    print(str(error).split(".")[0])
else:
    raise SystemExit("the deserializer now reads the record")
PYTHON
