#!/usr/bin/env bash
# DuckDB 2.0.1: with parquet_version v2, pyarrow cannot read 32-bit integers that span their range.
#
# DuckDB then stores the column as DELTA_BINARY_PACKED, and does not wrap the differences between
# neighbors to 32 bits. Signed 32-bit hashes are enough to cause this. DuckDB reads the file back,
# but pyarrow 27.0.0 does not, and neither does the Rust crate parquet 60, which Downpour uses
# ("'min_delta' too large"). The default parquet_version and 64-bit integers are not affected.
#
# Output seen:
#   integer, v1: pyarrow reads the values
#   bigint, v2: pyarrow reads the values
#   integer, v2: DuckDB reads the values, pyarrow fails: Unexpected end of stream: InitBlock EOF
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" duckdb==2.0.1 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
import duckdb
import pyarrow.parquet as pq

HASHES = "select (hash(i) % 4294967296)::bigint - 2147483648 as id from range(600) r(i)"
values = [value for (value,) in duckdb.sql(HASHES).fetchall()]


def write(kind, version):
    path = f"{kind}-{version}.parquet"
    duckdb.sql(f"copy (select id::{kind} id from ({HASHES})) to '{path}' (parquet_version {version})")
    return path


for kind, version in [("integer", "v1"), ("bigint", "v2")]:
    assert pq.ParquetFile(write(kind, version)).read()["id"].to_pylist() == values
    print(f"{kind}, {version}: pyarrow reads the values")
path = write("integer", "v2")
assert [value for (value,) in duckdb.sql(f"from '{path}'").fetchall()] == values
try:
    pq.ParquetFile(path).read()
except OSError as error:
    assert "InitBlock EOF" in str(error), error
    print("integer, v2: DuckDB reads the values, pyarrow fails:", error)
else:
    raise SystemExit("pyarrow now reads the file")
PYTHON
