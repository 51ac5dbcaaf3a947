#!/usr/bin/env bash
# Polars 2.2.0 and pyarrow 27.0.0: pyarrow cannot open a Parquet file that has an Int128 column.
#
# Polars declares the column as a 128-bit integer in the Arrow schema that it embeds in the file.
# Arrow has no such type, so pyarrow refuses the whole file, even if the column is not requested.
# Downpour parses the embedded schema itself and reads the column exactly.
#
# Output seen:
#   Polars reads the file back
#   pyarrow fails, even for another column: Integers with more than 64 bits not implemented
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" polars==2.2.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
import polars as pl
import pyarrow as pa
import pyarrow.parquet as pq

frame = pl.DataFrame({"id": pl.Series([2**100], dtype=pl.Int128), "site": ["a"]})
frame.write_parquet("wide.parquet")
assert pl.read_parquet("wide.parquet").equals(frame)
print("Polars reads the file back")
expected = "Integers with more than 64 bits not implemented"
try:
    pq.read_table("wide.parquet", columns=["site"])
except (pa.ArrowException, OSError) as error:
    assert expected in str(error), error
    print("pyarrow fails, even for another column:", expected)
else:
    raise SystemExit("pyarrow now reads the file")
PYTHON
