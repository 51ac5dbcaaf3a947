"""Converts the input columns of a frame to Arrow without changing a value, and results back.

pyarrow's own inference is not enough for Python objects: it rejects integers above 64 bits and
mixed types, and takes an integer beside a date for a date. Such columns become text, which has the
same keys and numbers (docs/reference/schema.md#values).
"""

import sys
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from datetime import date, time
from decimal import Decimal
from typing import TYPE_CHECKING, Any, TypeAlias, TypeGuard
from uuid import UUID

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour.errors import DataError

if TYPE_CHECKING:
    import pandas
    import polars

_Arrow: TypeAlias = "pa.Table | pa.RecordBatch | polars.DataFrame"

_LISTS = (list, tuple, np.ndarray)
_VECTOR_FIELDS = ("type", "size", "indices", "values")
_NOT_CONVERTIBLE = (pa.ArrowException, OverflowError, TypeError, ValueError)


def _is(value: object, module: str, *classes: str) -> bool:
    """Like `isinstance`, but does not import the module."""
    loaded = sys.modules.get(module)
    # A module that another thread is still importing lacks its classes.
    return any(isinstance(value, getattr(loaded, kind, ())) for kind in classes)


def _is_pandas(frame: object) -> "TypeGuard[pandas.DataFrame]":
    return _is(frame, "pandas", "DataFrame")


def _is_polars(frame: object) -> "TypeGuard[polars.DataFrame]":
    return _is(frame, "polars", "DataFrame")


def of_row(row: Any) -> object:
    """Returns a frame for a dictionary or a pandas `Series` of single values, or else `row`."""
    if isinstance(row, Mapping) or _is(row, "pandas", "Series"):
        return {name: [value] for name, value in row.items()}
    return row


def column_names(frame: object, argument: str) -> list[Hashable]:
    if isinstance(frame, pa.Table | pa.RecordBatch):
        return list(frame.schema.names)
    if _is_pandas(frame) or _is_polars(frame):
        return list(frame.columns)
    if isinstance(frame, Mapping):
        return list(frame)
    raise TypeError(
        f"{argument} must be a pandas or Polars DataFrame, an Arrow Table or RecordBatch, or a "
        f"dictionary of columns, got {type(frame).__name__}"
    )


def select(frame: object, names: Sequence[str], subject: str = "input") -> _Arrow:
    """Returns a source of an Arrow stream with the columns `names`, or with their structs."""
    try:
        return _select(frame, names)
    except DataError as error:
        raise DataError(f"{subject}: {error}") from None


def to_table(frame: object, names: Sequence[str], subject: str) -> pa.Table:
    """Like `select`, but always returns an Arrow table."""
    selected = select(frame, names, subject)
    # Unlike its stream, the `to_arrow` of Polars avoids types that older Parquet writers lack.
    return selected.to_arrow() if hasattr(selected, "to_arrow") else pa.table(selected)


def spellings(
    columns: Sequence[str], aliases: Mapping[str, Sequence[str]], present: Sequence[Hashable]
) -> list[str]:
    """Returns the names under which a frame has some columns. An absent column keeps its own."""
    names = []
    for column in columns:
        known = [column, *aliases.get(column, ())]
        names += [name for name in known if parent(name, present) is not None] or [column]
    return names


def records(frame: object, name: str) -> "pa.Array | None":
    """Converts a column of Python dictionaries to structs, as pandas does for a Parquet file."""
    if isinstance(frame, Mapping) or _is_pandas(frame):
        with suppress(*_NOT_CONVERTIBLE):
            array = pa.array(frame[name], from_pandas=True)
            if pa.types.is_struct(getattr(array.type, "value_type", array.type)):
                return array
    return None


def _select(frame: Any, names: Sequence[str]) -> _Arrow:
    present = column_names(frame, "frame")
    sources = {name: _source(name, present) for name in names}
    needed = list(dict.fromkeys(sources.values()))
    if isinstance(frame, pa.Table | pa.RecordBatch):
        return frame.select(needed)
    if _is_polars(frame):
        frame = type(frame)([frame.get_column(name) for name in needed])
        types = {name: _polars_type(dtype) for name, dtype in frame.schema.items()}
        return frame if types == dict(frame.schema) else frame.cast(types)

    columns = {}
    for name, source in sources.items():
        try:
            array = _typed(frame[source])
            if array is not None:
                columns[source] = array
            else:
                values = _fields(list(frame[source]), name[len(source) + 1 :])
                columns[name] = _from_objects(values)
        except _NOT_CONVERTIBLE as error:
            raise DataError(f"column {name!r}: {error}") from None
    lengths = {name: len(array) for name, array in columns.items()}
    if len(set(lengths.values())) > 1:
        raise DataError(f"the columns must have the same length, got {lengths}")
    return pa.table(columns)


def like(frame: Any, columns: Mapping[str, NDArray[np.float32]]) -> Any:
    """Returns a frame of the same kind as `frame`, with these arrays of one or two dimensions."""
    if _is_pandas(frame):
        data = {
            name: column if column.ndim == 1 else list(column) for name, column in columns.items()
        }
        return sys.modules["pandas"].DataFrame(data, index=frame.index)
    if _is_polars(frame):
        polars = sys.modules["polars"]
        return polars.DataFrame([polars.Series(name, column) for name, column in columns.items()])
    if isinstance(frame, Mapping):
        return dict(columns)
    return type(frame).from_pydict({name: _from_numpy(column) for name, column in columns.items()})


def parent(name: str, present: Sequence[Hashable]) -> str | None:
    """Returns the column that is `name`, or that has it as a field."""
    while name not in present and "." in name:
        name = name.rpartition(".")[0]
    return name if name in present else None


def _source(name: str, present: Sequence[Hashable]) -> str:
    source = parent(name, present)
    if source is None:
        known = ", ".join(map(str, present[:60])) + (", ..." if len(present) > 60 else "")
        raise DataError(f"no column {name!r}. The frame has: {known}")
    if present.count(source) > 1:
        raise DataError(f"column {source!r} appears more than once")
    return source


def _polars_type(dtype: "polars.DataType") -> "polars.DataType":
    """Replaces the types that Polars 2.2.0 exports in a form that is not valid Arrow.

    Arrow has no 128-bit integers, and its Rust crate 60.1 refuses the buffer of a Null column.
    """
    polars = sys.modules["polars"]
    if str(dtype) in ("Int128", "UInt128", "Null"):
        return polars.String
    if dtype == polars.Object:
        raise DataError("a column has the Polars type Object; convert it to another type")
    if isinstance(dtype, polars.List):
        return polars.List(_polars_type(dtype.inner))
    if isinstance(dtype, polars.Array):
        return polars.Array(_polars_type(dtype.inner), dtype.size)
    if isinstance(dtype, polars.Struct):
        return polars.Struct({field.name: _polars_type(field.dtype) for field in dtype.fields})
    return dtype


def _typed(column: Any) -> "pa.Array | pa.ChunkedArray | None":
    """Converts a column that has one type. Returns None for a column of Python objects."""
    if isinstance(column, pa.Array | pa.ChunkedArray):
        return column
    if isinstance(column, str | bytes | Mapping | set) or not hasattr(column, "__len__"):
        raise TypeError(f"expected a list or array with a value per row, got {column!r:.40}")
    if _is(column, "polars", "Series"):
        return column.cast(_polars_type(column.dtype)).to_arrow()
    if _is(getattr(column, "dtype", None), "pandas", "CategoricalDtype"):
        column = sys.modules["pandas"].Categorical(column)
        values = _typed(column.categories)
        if values is None:
            values = _from_objects(list(column.categories))
        return values.take(pa.array(column.codes, mask=column.codes < 0))
    if not hasattr(column, "dtype") or column.dtype == object:
        return None
    with suppress(*_NOT_CONVERTIBLE):
        if _is(column, "pandas", "Series", "Index") or hasattr(column, "__arrow_array__"):
            return pa.array(column, from_pandas=True)
        return _from_numpy(np.asanyarray(column))
    return None


def _from_numpy(array: NDArray[np.generic]) -> pa.Array:
    if array.ndim == 2:
        return pa.FixedSizeListArray.from_arrays(pa.array(array.reshape(-1)), array.shape[1])
    return pa.array(array)


def _fields(values: list[object], path: str) -> list[object]:
    """Returns the field at a dotted path of each dictionary, also inside lists."""
    found = False
    records = False

    def field(value: object, path: str) -> object:
        nonlocal found, records
        if isinstance(value, _LISTS):
            return [field(item, path) for item in value]
        if is_missing(value):
            return None
        if not isinstance(value, Mapping):
            raise TypeError(f"expected a dictionary with the field {path!r}, got {value!r:.40}")
        head, _, rest = path.partition(".")
        if path not in value and head in value:
            return field(value[head], rest)
        found = found or path in value
        records = True
        return value.get(path)

    values = [field(value, path) for value in values] if path else values
    if records and not found:
        raise ValueError(f"no row has the field {path!r}")
    return values


def is_missing(value: object) -> bool:
    if isinstance(value, float | np.floating | Decimal | np.datetime64):
        return bool(value != value)
    return value is None or type(value).__name__ in ("NAType", "NaTType")


def _from_objects(values: list[object]) -> pa.Array:
    types = set(map(type, values))
    if not types <= {str, int, type(None)}:
        values = [None if is_missing(value) else value for value in values]
        types = set(map(type, values))
    types.discard(type(None))
    if any(issubclass(kind, (Mapping, *_LISTS)) for kind in types):
        return _from_collections(values)
    if len(types) <= 1 and UUID not in types:
        with suppress(*_NOT_CONVERTIBLE):
            return pa.array(values)
    return pa.array([to_text(value) for value in values], pa.large_binary())


def _from_collections(values: list[Any]) -> pa.Array:
    """Converts lists, maps or Spark vectors. A single value among lists is a list of one."""
    present = [value for value in values if value is not None]
    if all(isinstance(value, Mapping) and tuple(value) == _VECTOR_FIELDS for value in present):
        return pa.array(values)

    def items(value: object) -> Collection[object]:
        if isinstance(value, Mapping):
            return value.items()
        return () if value is None else value if isinstance(value, _LISTS) else (value,)

    rows = list(map(items, values))
    offsets = np.cumsum([0, *map(len, rows)])
    mask = pa.array([value is None for value in values])
    dtypes = {
        value.dtype if isinstance(value, np.ndarray) and value.ndim == 1 else None
        for value in present
    }
    if len(dtypes) == 1 and (dtype := dtypes.pop()) is not None and dtype.kind in "biuf":
        return pa.LargeListArray.from_arrays(offsets, np.concatenate(present), mask=mask)
    flat = [item for row in rows for item in row]
    # pyarrow gives pandas a map as a list of pairs.
    if flat and all(isinstance(item, tuple) and len(item) == 2 for item in flat):
        keys, weights = (_from_objects(list(part)) for part in zip(*flat, strict=True))
        if keys.null_count:
            raise ValueError("the key of a map is missing")
        return pa.MapArray.from_arrays(pa.array(offsets, pa.int32()), keys, weights, mask=mask)
    return pa.LargeListArray.from_arrays(offsets, _from_objects(flat), mask=mask)


def to_text(value: object) -> str | bytes | None:
    """Returns the text that has the same key and number as a value."""
    if value is None or isinstance(value, str | bytes):
        return value
    if isinstance(value, bool | np.bool_):
        return str(bool(value)).lower()
    if isinstance(value, int | np.integer):
        return str(int(value))
    if isinstance(value, float | np.floating) and float(value).is_integer():
        # The exponent marks a float that may have lost digits, which cannot be a key.
        return str(int(value)) if abs(float(value)) < 2**53 else f"{value:.16e}"
    if isinstance(value, UUID):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, float | np.floating | Decimal | np.datetime64):
        return str(value)
    raise TypeError(f"a value of type {type(value).__name__} is not supported; convert it to text")
