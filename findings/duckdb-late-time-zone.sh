#!/usr/bin/env bash
# DuckDB 2.0.1: read_csv ignores a time's UTC offset if the first 2,048 lines have none.
#
# This happens even with sample_size=-1, which examines the whole file. A log whose producer has
# begun to write offsets then has its events in the wrong order, and a split by time leaks. Reading
# the column as text and casting it to timestamptz gives the right times.
#
# Output seen, for 2026-01-02 10:00:00+05:00:
#   in line 2048: 2026-01-02 05:00:00+00
#   in line 2049: 2026-01-02 10:00:00
#   in line 2049, through text: 2026-01-02 05:00:00+00
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" duckdb==2.0.1

cd "$dir"
python3 - <<'PYTHON'
from pathlib import Path

import duckdb

GUESSED = "select max(time)::text from read_csv('log.csv', sample_size=-1)"
CAST = "select max(time::timestamptz)::text from read_csv('log.csv', all_varchar=true)"
database = duckdb.connect(config={"autoinstall_known_extensions": False})
database.execute("set TimeZone = 'UTC'")
for line, remark, query, expected in [
    (2048, "", GUESSED, "2026-01-02 05:00:00+00"),
    (2049, "", GUESSED, "2026-01-02 10:00:00"),
    (2049, ", through text", CAST, "2026-01-02 05:00:00+00"),
]:
    earlier = "2026-01-01 00:00:00\n" * (line - 2)
    Path("log.csv").write_text(f"time\n{earlier}2026-01-02 10:00:00+05:00\n")
    [(latest,)] = database.sql(query).fetchall()
    print(f"in line {line}{remark}: {latest}")
    assert latest == expected
PYTHON
