#!/usr/bin/env bash
# Polars 2.2.0 and pyarrow 27.0.0: pyarrow cannot read a folder that Polars partitioned by a string.
#
# Polars writes a partition column both into the folder names and into the files, where its type is
# large_string. pyarrow infers another type from the folder names, and refuses to merge the two.
# pyarrow's own writer leaves the column out of the files. A reader of Hive partitions must expect
# both layouts, so Downpour takes the column from the file if it is there.
#
# Output seen:
#   pyarrow stores ['id'], and pyarrow reads 2 rows
#   Polars stores ['id', 'site'], and pyarrow fails:
#     Unable to merge: Field site has incompatible types
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" polars==2.2.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
from pathlib import Path

import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq

rows = {"id": [1, 2], "site": ["a", "b"]}
pq.write_to_dataset(pa.table(rows), "by_pyarrow", ["site"])
pl.DataFrame(rows).write_parquet("by_polars", partition_by="site")


def stored(folder):
    return pq.read_schema(next(Path(folder).rglob("*.parquet"))).names


assert stored("by_pyarrow") == ["id"] and len(pq.read_table("by_pyarrow")) == 2
print("pyarrow stores ['id'], and pyarrow reads 2 rows")
assert stored("by_polars") == ["id", "site"]
expected = "Unable to merge: Field site has incompatible types"
try:
    pq.read_table("by_polars")
except pa.ArrowTypeError as error:
    assert expected in str(error), error
    print("Polars stores ['id', 'site'], and pyarrow fails:", expected)
else:
    raise SystemExit("pyarrow now reads the folder")
PYTHON
