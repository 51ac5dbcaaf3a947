"""Writes the Delta tables in crates/data/tests/cases/tables, and checks them with deltalake's reader.

deltalake writes what it can. Renamed columns, deletion vectors, sidecar files and Spark's vector
type follow the Delta protocol by hand, because only Spark's Delta plug-in writes them.

Requires deltalake 1.7.0, pyarrow and pyspark, but not Java.
"""

import json
import shutil
import struct
import uuid
import zlib
from datetime import date
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable, write_deltalake
from pyspark.ml.linalg import VectorUDT
from pyspark.sql.types import IntegerType, StringType, StructType

CASES = Path(__file__).resolve().parents[1] / "tests" / "cases"
SITES = ["a b", "x/y", "50%25", "k=v+w", "t:1#?", None]
Z85 = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"


def clicks(ids, **more):
    columns = {"id": lambda i: i, "label": lambda i: i % 2, "item": lambda i: f"i{i % 10}"} | more
    return pa.table({name: [value(i) for i in ids] for name, value in columns.items()})


def log(table, version, suffix="json"):
    return table / "_delta_log" / f"{version:020}.{suffix}"


def commit(path, *actions):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(action) + "\n" for action in actions))


def actions(table, version, kind):
    lines = map(json.loads, log(table, version).read_text().splitlines())
    return [line[kind] for line in lines if kind in line]


def add(table, name):
    stats = json.dumps({"numRecords": pq.read_metadata(table / name).num_rows})
    file = {"path": name, "size": (table / name).stat().st_size, "stats": stats}
    return file | {"partitionValues": {}, "modificationTime": 0, "dataChange": True}


def protocol(feature):
    features = {"readerFeatures": [feature], "writerFeatures": [feature]}
    return {"protocol": {"minReaderVersion": 3, "minWriterVersion": 7} | features}


def partitions(table):
    rows = clicks(range(24), site=lambda i: SITES[i % 6], day=lambda i: date(2026, 1, 1 + i % 3))
    write_deltalake(table, rows, partition_by=["day", "site"])
    return rows


def evolution(table):
    """Version 1 adds the column `site` and the field `user.city`."""
    write_deltalake(table, clicks(range(12), user=lambda i: {"name": f"u{i}"}))

    def later(ids):
        def user(i):
            return {"name": f"u{i}", "city": f"c{i}" if i >= 12 else None}

        return clicks(ids, user=user, site=lambda i: f"s{i}" if i >= 12 else None)

    write_deltalake(table, later(range(12, 24)), mode="append", schema_mode="merge")
    return later(range(24))


def mapping(table, mode):
    """Version 1 swaps two names, renames nested fields, and drops and adds a column `old`."""

    def rows(item, other, user, name, key, old):
        values = {
            other: lambda i: f"o{i}",
            user: lambda i: {name: f"u{i}"},
            "seen": lambda i: [{key: f"k{i}"}],
            "old": old,
            "day": lambda i: f"d{i % 2}",
        }
        return clicks(range(24), **{item: lambda i: f"i{i % 10}"} | values)

    first = rows("other", "item", "person", "nick", "k", lambda i: "dropped")
    settings = {"delta.columnMapping.mode": mode}
    write_deltalake(table, first, partition_by=["day"], configuration=settings)
    [metadata] = actions(table, 0, "metaData")
    schema = json.loads(metadata["schemaString"])
    fields = {field["name"]: field for field in schema["fields"]}
    fields["item"]["name"], fields["other"]["name"] = "other", "item"
    fields["person"]["name"] = "user"
    fields["person"]["type"]["fields"][0]["name"] = "name"
    fields["seen"]["type"]["elementType"]["fields"][0]["name"] = "key"
    fields["old"]["metadata"] = {
        "delta.columnMapping.id": 99,
        "delta.columnMapping.physicalName": "col-99",
    }
    metadata["configuration"]["delta.columnMapping.maxColumnId"] = "99"
    commit(log(table, 1), {"metaData": metadata | {"schemaString": json.dumps(schema)}})
    return rows("item", "other", "user", "name", "key", lambda i: None)


def mapping_by_name(table):
    return mapping(table, "name")


def mapping_by_id(table):
    return mapping(table, "id")


def field_ids(table):
    """In `id` mode, the names in a file need not be the physical names in the log."""
    rows = clicks(range(24))
    write_deltalake(table, rows, configuration={"delta.columnMapping.mode": "id"})
    [written] = actions(table, 0, "add")
    data = pq.ParquetFile(table / written["path"]).read()
    renamed = pa.schema(it.with_name(f"c{n}") for n, it in enumerate(data.schema))
    pq.write_table(pa.table(data.columns, schema=renamed), table / "a.parquet", store_schema=False)
    remove = {"path": written["path"], "dataChange": True}
    commit(log(table, 1), {"remove": remove}, {"add": add(table, "a.parquet")})
    shutil.rmtree((table / written["path"]).parent)
    return rows


def z85(data):
    words = struct.iter_unpack(">I", data + bytes(-len(data) % 4))
    return "".join(Z85[word // 85**power % 85] for (word,) in words for power in range(4, -1, -1))


def bitmap(rows):
    """Serializes up to 4,096 row indexes below 65,536 as a 64-bit Roaring bitmap."""
    header = struct.pack("<IQI", 1681511377, 1, 0)
    return header + struct.pack(f"<IIHHI{len(rows)}H", 12346, 1, 0, len(rows) - 1, 16, *rows)


def deletion_vectors(table):
    """Version 1 deletes a whole row group and single rows, with a vector in a file and inline."""
    write_deltalake(table, clicks(range(1)))
    [metadata] = actions(table, 0, "metaData")
    shutil.rmtree(table)
    table.mkdir()
    for name, ids in [("a.parquet", range(60)), ("b.parquet", range(60, 120))]:
        pq.write_table(clicks(ids), table / name, row_group_size=20)
    files = [add(table, "a.parquet"), add(table, "b.parquet")]
    metadata["configuration"] = {"delta.enableDeletionVectors": "true"}
    start = [protocol("deletionVectors"), {"metaData": metadata}]
    commit(log(table, 0), *start, *({"add": file} for file in files))

    deleted = [[0, 19, *range(20, 40), 43, 59], [3, 41]]
    stored, inline = map(bitmap, deleted)
    name = uuid.UUID(int=1)
    framed = struct.pack(">BI", 1, len(stored)) + stored + struct.pack(">I", zlib.crc32(stored))
    (table / f"deletion_vector_{name}.bin").write_bytes(framed)
    vectors = [
        {"storageType": "u", "pathOrInlineDv": z85(name.bytes), "offset": 1},
        {"storageType": "i", "pathOrInlineDv": z85(inline)},
    ]
    changes = []
    for file, vector, rows in zip(files, vectors, deleted, strict=True):
        vector |= {"sizeInBytes": len(bitmap(rows)), "cardinality": len(rows)}
        changes.append({"remove": {"path": file["path"], "dataChange": True}})
        changes.append({"add": file | {"deletionVector": vector}})
    commit(log(table, 1), *changes)
    return clicks([i for i in range(120) if i % 60 not in deleted[i // 60]])


def checkpoint_v2(table):
    """Only a V2 checkpoint's sidecar file lists the first rows, because the log was cleaned up."""
    write_deltalake(table, clicks(range(100, 112)))
    write_deltalake(table, clicks(range(12)), mode="overwrite")
    DeltaTable(table).create_checkpoint()
    write_deltalake(table, clicks(range(12, 24)), mode="append")
    [metadata] = actions(table, 0, "metaData")
    metadata["configuration"] = {"delta.checkpointPolicy": "v2"}
    classic = log(table, 1, "checkpoint.parquet")
    files = pq.read_table(classic, columns=["add", "remove"]).to_pylist()
    files = [row for row in files if row["add"] or row["remove"]]
    schema = pa.schema(pq.read_schema(classic).field(name) for name in ["add", "remove"])
    path = table / "_delta_log" / "_sidecars" / f"{uuid.UUID(int=2)}.parquet"
    path.parent.mkdir()
    pq.write_table(pa.Table.from_pylist(files, schema), path, write_statistics=False)
    sidecar = {"path": path.name, "sizeInBytes": path.stat().st_size, "modificationTime": 0}
    commit(
        log(table, 1, f"checkpoint.{uuid.UUID(int=3)}.json"),
        {"checkpointMetadata": {"version": 1}},
        protocol("v2Checkpoint"),
        {"metaData": metadata},
        {"sidecar": sidecar},
    )
    for old in [classic, log(table, 0), table / "_delta_log" / "_last_checkpoint"]:
        old.unlink()
    return clicks(range(24))


def spark_vector(table):
    """Spark's Parquet file, with the schema that Spark itself serializes for the log."""
    write_deltalake(table, clicks(range(1)))
    [metadata] = actions(table, 0, "metaData")
    shutil.rmtree(table)
    table.mkdir()
    shutil.copy(next((CASES / "vector").glob("*.parquet")), table / "a.parquet")
    schema = StructType().add("label", IntegerType()).add("item", StringType())
    metadata["schemaString"] = schema.add("features", VectorUDT()).json()
    start = {"protocol": {"minReaderVersion": 1, "minWriterVersion": 2}}
    commit(log(table, 0), start, {"metaData": metadata}, {"add": add(table, "a.parquet")})


shutil.rmtree(CASES / "tables", ignore_errors=True)
for write in [
    partitions,
    evolution,
    mapping_by_name,
    mapping_by_id,
    field_ids,
    deletion_vectors,
    checkpoint_v2,
]:
    path = CASES / "tables" / write.__name__
    expected = write(path).to_pylist()
    assert pa.table(DeltaTable(path).scan()).sort_by("id").to_pylist() == expected, path
# deltalake 1.7.0 cannot open this table: it rejects a schema that has a Spark ML vector.
spark_vector(CASES / "tables" / "spark_vector")
