#!/usr/bin/env bash
# deltalake 1.7.0: the value of a binary partition column changes when it is written and read back.
#
# The writer spells each byte as the six characters \u00XX and then escapes that text again for the
# JSON log. The reader returns those characters as the value, without an error, so 2 bytes become
# 12. The same column keeps its value if it is not a partition column. A binary ID therefore hashes
# to another key once a table is partitioned by it.
#
# Output seen:
#   ordinary column: b'ab'
#   partition column: b'\\u0061\\u0062'
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" deltalake==1.7.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
import pyarrow as pa
from deltalake import DeltaTable, write_deltalake


def round_trip(path, partitions):
    write_deltalake(path, pa.table({"id": [1], "site": [b"ab"]}), partition_by=partitions)
    return pa.table(DeltaTable(path).scan())["site"][0].as_py()


ordinary, partition = round_trip("flat", None), round_trip("partitioned", ["site"])
print("ordinary column:", ordinary)
print("partition column:", partition)
assert ordinary == b"ab"
assert partition == rb"\u0061\u0062", "the partition value has changed"
PYTHON
