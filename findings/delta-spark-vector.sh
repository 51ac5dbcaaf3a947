#!/usr/bin/env bash
# deltalake 1.7.0: a Delta table cannot be opened if one column is a Spark ML vector.
#
# Spark serializes a vector column in a schema as {"type": "udt", "sqlType": ...}, where sqlType is
# the struct that the Parquet files hold. deltalake rejects the whole schema, so the other columns
# cannot be read either. The same table opens with sqlType in place of the vector type. The Rust
# crate delta_kernel 0.30.1 accepts the type only with its `udt-in-dev` feature, which Downpour
# enables. The schema below comes from pyspark; the log is written by deltalake and then edited.
#
# Output seen:
#   as a struct: 1 row
#   as a vector: Unsupported Delta table type: 'udt'
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" deltalake==1.7.0 pyarrow==27.0.0 pyspark-client==4.3.0 numpy==2.4.6

cd "$dir"
python3 - <<'PYTHON'
import json
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake
from pyspark.ml.linalg import VectorUDT
from pyspark.sql.pandas.types import to_arrow_type
from pyspark.sql.types import LongType, StructType

stored = VectorUDT.sqlType()
vector = {"type": 0, "size": 3, "indices": [1], "values": [0.5]}
write_deltalake("t", pa.table({"id": [1], "features": pa.array([vector], to_arrow_type(stored))}))
log = Path("t/_delta_log/00000000000000000000.json")


def read_as(kind):
    actions = [json.loads(line) for line in log.read_text().splitlines()]
    [metadata] = [action["metaData"] for action in actions if "metaData" in action]
    metadata["schemaString"] = StructType().add("id", LongType()).add("features", kind).json()
    log.write_text("\n".join(map(json.dumps, actions)))
    return pa.table(DeltaTable("t").scan())


assert read_as(stored)["features"].to_pylist() == [vector]
print("as a struct: 1 row")
expected = "Unsupported Delta table type: 'udt'"
try:
    read_as(VectorUDT())
except Exception as error:
    assert expected in str(error), error
    print("as a vector:", expected)
else:
    raise SystemExit("deltalake now opens the table")
PYTHON
