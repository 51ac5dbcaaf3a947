#!/usr/bin/env bash
# deltalake 1.7.0: a Delta table cannot be read if a folder above it has an escape such as %2F.
#
# Hive partitioning produces such names, for example site=a%2Fb. The Delta kernel lists the log in
# the right folder, but builds the URL of each listed file without escaping the % again. It then
# looks for the file in site=a/b. A correctly escaped file:// URL does not help. The Rust crate
# delta_kernel_default_engine 0.30.1 does the same, so Downpour hides such folders from it.
#
# Output seen:
#   site=ab/table: 1 row
#   site=a%2Fb/table: looked for the log in site=a/b/table
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" deltalake==1.7.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable, write_deltalake


def rows(path):
    return len(pa.table(DeltaTable(Path(path).resolve().as_uri()).scan()))


write_deltalake("site=ab/table", pa.table({"id": [1]}))
assert rows("site=ab/table") == 1
print("site=ab/table: 1 row")
Path("site=ab").rename("site=a%2Fb")
try:
    rows("site=a%2Fb/table")
except Exception as error:
    assert "site=a/b/table/_delta_log" in str(error), error
    print("site=a%2Fb/table: looked for the log in site=a/b/table")
else:
    raise SystemExit("deltalake now reads the table")
PYTHON
