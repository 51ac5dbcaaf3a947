"""Copies a frame into a Parquet file in memory, so that it is read exactly as a file is."""

import hashlib
import io
import logging
from collections.abc import Collection, Hashable, Iterator, Sequence
from typing import TypeAlias

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from downpour.data import _frames
from downpour.errors import DataError

_log = logging.getLogger("downpour")

#: The rows of a row group. They decide the splits, and so are part of a job's position.
_GROUP_ROWS = 1 << 16
_Buffer: TypeAlias = "bytes | memoryview | pa.Buffer"
_TEXT_TYPES = {pa.string(), pa.large_string(), pa.string_view()}
_TEXT_TYPES |= {pa.binary(), pa.large_binary(), pa.binary_view()}


def take(
    argument: str, frame: object, names: Sequence[str] | None, optional: Collection[str | None]
) -> tuple[int, bytes]:
    """Returns a hash of the values of the columns `names`, or of all, and their Parquet file."""
    present = _frames.column_names(frame, argument)
    try:
        if names is None:
            table = _all_columns(argument, frame, present)
        else:
            absent = {name for name in names if _frames.parent(name, present) is None}
            wanted = [name for name in names if name not in absent or name not in optional]
            table = _frames.to_table(frame, wanted, argument)
        if not table.num_rows:
            raise DataError(f"{argument}: the frame has no rows")
        return _write(table.replace_schema_metadata())
    except pa.ArrowException as error:
        fix = "convert that column to numbers, text or lists"
        raise DataError(f"{argument}: the frame cannot be read ({error}); {fix}") from None


def _all_columns(argument: str, frame: object, present: Sequence[Hashable]) -> pa.Table:
    columns = {}
    for name in present:
        if not isinstance(name, str):
            raise DataError(f"{argument}: the frame's column {name!r} must have a string as name")
        try:
            column = _frames.records(frame, name)
            if column is None:
                column = _frames.to_table(frame, [name], argument)[0]
            columns[name] = column
        except DataError as error:
            _log.warning("left out %r: %s", name, error)
    return pa.table(columns)


def _write(table: pa.Table) -> tuple[int, bytes]:
    digest = hashlib.sha256(repr(table.column_names).encode())
    file = io.BytesIO()
    schema = _decoded(table.slice(0, 1)).schema
    # Only text shrinks enough to be worth the time.
    texts = [field.name for field in schema if field.type in _TEXT_TYPES]
    with pq.ParquetWriter(
        file, schema, use_dictionary=texts, compression="none", write_statistics=False
    ) as writer:
        for start in range(0, table.num_rows, _GROUP_ROWS):
            group = _decoded(table.slice(start, _GROUP_ROWS))
            writer.write_table(group)
            for column in group.columns:
                for part in _contents(column.combine_chunks()):
                    digest.update(memoryview(part).nbytes.to_bytes(8, "big"))
                    digest.update(part)
    return int.from_bytes(digest.digest()[:8], "big"), file.getvalue()


def _decoded(table: pa.Table) -> pa.Table:
    """Expands categorical columns, whose whole dictionary Parquet would repeat in every group."""
    for index, (field, column) in enumerate(zip(table.schema, table.columns, strict=True)):
        if pa.types.is_dictionary(field.type):
            kind = field.type.value_type
            # pyarrow cannot select from string views.
            kind = pa.large_string() if kind == pa.string_view() else kind
            chunks = [chunk.dictionary.cast(kind).take(chunk.indices) for chunk in column.chunks]
            table = table.set_column(index, field.name, pa.chunked_array(chunks))
    return table


def _contents(array: pa.Array) -> Iterator[_Buffer]:
    """Yields buffers that depend on the values of an array, but not on how they are stored."""
    if isinstance(array, pa.ExtensionArray):
        yield array.type.extension_name.encode()
        array = array.storage
    if isinstance(array, pa.DictionaryArray):
        array = _plain(array.dictionary).take(array.indices)
    array = _plain(array)
    kind = array.type
    is_missing = array.is_null(nan_is_null=True)
    flags = is_missing.to_numpy(zero_copy_only=False)
    yield flags.data
    if pa.types.is_struct(kind):
        for field, values in zip(kind, array.flatten(), strict=True):
            yield field.name.encode()
            yield from _contents(values)
    elif pa.types.is_nested(kind):
        yield pc.list_value_length(array).drop_null().to_numpy().astype(np.int64).data
        yield from _contents(array.flatten())
    elif len(values := array.filter(pc.invert(is_missing)) if flags.any() else array):
        yield from _values(values)


def _plain(array: pa.Array) -> pa.Array:
    kind = array.type
    if pa.types.is_map(kind):
        return array.cast(pa.list_(pa.struct([("key", kind.key_type), ("value", kind.item_type)])))
    return array.cast(pa.large_binary()) if kind in _TEXT_TYPES else array


def _values(array: pa.Array) -> Iterator[_Buffer]:
    """Like `_contents`, for a flat array without missing values."""
    if pa.types.is_boolean(array.type):
        yield array.to_numpy(zero_copy_only=False).data
    elif pa.types.is_integer(array.type):
        integers = array.to_numpy()
        yield b"signed" if integers.min() < 0 else b"unsigned"
        yield integers.astype(np.int64, copy=False).data
    elif pa.types.is_large_binary(array.type):
        _, offsets, text = array.buffers()
        offsets = np.frombuffer(offsets, np.int64, len(array) + 1, 8 * array.offset)
        yield np.diff(offsets).data
        yield text[offsets[0] : offsets[-1]]
    else:
        width = array.type.byte_width
        yield str(array.type).encode()
        yield array.buffers()[1].slice(width * array.offset, width * len(array))
