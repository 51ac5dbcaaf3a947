#!/usr/bin/env bash
# Polars 2.2.0: a column of type Null is exported with one buffer, but Arrow defines it with none.
#
# pyarrow accepts the extra buffer. The Rust implementation of Arrow (60.1) fails with 'The datatype
# "Null" doesn't expect buffer at index 0'. Polars infers this type for a column of only None, and
# for the items of a column of empty lists, so `Model.predict` first casts such columns to strings.
#
# Output seen:
#   pyarrow exports 0 buffers, and Polars exports 1
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" polars==2.2.0 pyarrow==27.0.0

cd "$dir"
python3 - <<'PYTHON'
import ctypes as c

import polars as pl
import pyarrow as pa


def buffers(column):
    """Returns `n_buffers` of the first array in the column's Arrow C stream."""
    capsule, pointer = column.__arrow_c_stream__(), c.pythonapi.PyCapsule_GetPointer
    pointer.restype, pointer.argtypes = c.c_void_p, [c.py_object, c.c_char_p]
    stream, array = pointer(capsule, b"arrow_array_stream"), (c.c_int64 * 10)()
    get_next = c.CFUNCTYPE(c.c_int, c.c_void_p, c.c_void_p)((c.c_void_p * 2).from_address(stream)[1])
    assert get_next(stream, array) == 0
    return array[3]


counts = buffers(pa.chunked_array([pa.nulls(2)])), buffers(pl.Series([None, None]))
assert counts == (0, 1), f"the counts are now {counts}"
print("pyarrow exports 0 buffers, and Polars exports 1")
PYTHON
