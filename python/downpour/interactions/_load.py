"""Loads a user's data into the database, through the reader that training uses."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

import pyarrow as pa

from downpour import _native
from downpour.data._schema import Schema
from downpour.data._source import Data, Source
from downpour.errors import DataError
from downpour.interactions._database import Database, first, literal, use_threads_for
from downpour.interactions._settings import Column, Missing

#: The types in which the reader hands over each kind of column.
_STAGED = {
    "key": "BLOB",
    "keys": "BLOB[]",
    "number": "DOUBLE",
    "numbers": "DOUBLE[]",
    "time": "STRUCT(whole BIGINT, nanos SMALLINT, float DOUBLE)",
}
_NUMERIC_FORMS = {"integer", "float", "float32"}
#: How R and databases write a missing value. Each may as well be an ID, such as that of Namibia.
_AMBIGUOUS = ("NA", "NULL", "null", "\\N")


class Input(NamedTuple):
    """A column to read."""

    source: str
    #: A key of `_STAGED`.
    kind: str
    #: Its name in the database.
    value: str
    #: Whether it has users or items.
    is_id: bool = False

    @classmethod
    def of(cls, column: Column, takes_lists: bool) -> "Input":
        kind = "key" if column.kind == "key" else "number"
        return cls(column.source, kind + "s" * takes_lists, column.value)


def load(
    database: Database,
    name: str,
    data: Data,
    inputs: Sequence[Input],
    file: Mapping[str, object],
    missing: Missing | None,
    types: Mapping[str, str],
) -> dict[str, set[str]]:
    """Creates the view `name` with the inputs and their `line`. A missing value is null.

    `types` has the types that some inputs must get. The result has the forms in which the values of
    each were stored.
    """
    sources = list(dict.fromkeys(own.source for own in inputs))
    source = Source(name, data, sources)
    schema = _schema(sources, file, missing)
    kinds = [(own.source, own.kind) for own in inputs]
    reader = _native.PlainReader(source.paths, schema.native, kinds)
    staged = f"staged_{name}"
    columns = ", ".join(f"{own.value} {_STAGED[own.kind]}" for own in inputs)
    database.execute(f"create or replace table {staged} ({columns})")
    forms: dict[str, set[str]] = {own.value: set() for own in inputs}
    while (rows := reader.next()) is not None:
        database.from_arrow(pa.table(rows)).insert_into(staged)
        for known, new in zip(forms.values(), rows.forms, strict=True):
            known |= new
    use_threads_for(database, staged)
    selected = []
    for own in inputs:
        subject = f"{name}: column {own.source!r}"
        is_declared = own.source in missing if isinstance(missing, Mapping) else missing is not None
        if own.is_id and not is_declared:
            _refuse_ambiguous(database, staged, own, subject)
        natural = _natural_type(own, forms[own.value], subject)
        wanted = types.get(own.value, natural)
        if wanted != natural and forms[own.value]:
            _require_fit(database, staged, own, natural, wanted, subject)
        selected.append(f"{_expression(own, wanted)} as {own.value}")
    query = f"select {', '.join(selected)}, rowid as line from {staged}"
    database.execute(f"create or replace view {name} as {query}")
    return forms


def _schema(sources: list[str], file: Mapping[str, object], missing: Missing | None) -> Schema:
    """Returns a schema with the rules for reading. It must have a feature, which nothing uses."""
    settings: dict[str, object] = {"dim": 1, "file": file, "key": [{"column": "unused"}]}
    if isinstance(missing, Mapping):
        settings["column"] = [{"name": n, "missing": missing[n]} for n in sources if n in missing]
    else:
        settings["missing"] = missing or []
    return Schema(settings)


def _refuse_ambiguous(database: Database, staged: str, own: Input, subject: str) -> None:
    listed = ", ".join(f"encode({literal(word)})" for word in _AMBIGUOUS)
    query = f"select decode({own.value}) from {staged} where {own.value} in ({listed})"
    if word := first(database, query):
        raise DataError(
            f"{subject} has the value {word}, which may be an ID or stand for none; pass "
            f"missing=[{word!r}] to leave out its rows, or missing=[] if it is an ID"
        )


def _natural_type(own: Input, forms: set[str], subject: str) -> str:
    """Returns the type that holds all values, and is closest to the stored ones."""
    if own.kind == "time":
        if forms <= _NUMERIC_FORMS:
            return "BIGINT" if forms <= {"integer"} else "DOUBLE"
        if forms & _NUMERIC_FORMS:
            raise DataError(f"{subject} has both numbers and dates; write all times in one way")
        if "nanos" in forms:
            return "TIMESTAMP_NS"
        if "zoned" in forms:
            return "TIMESTAMP WITH TIME ZONE"
        return "DATE" if forms == {"date"} else "TIMESTAMP"
    values = forms - {"list"}
    if own.kind.startswith("number"):
        single = "DOUBLE"
    elif values and values <= _NUMERIC_FORMS:
        single = "BIGINT"
    elif values == {"unsigned"}:
        single = "UBIGINT"
    else:
        single = "BLOB" if "bytes" in values else "VARCHAR"
    return single + "[]" * ("list" in forms and own.kind in ("keys", "numbers"))


def _expression(own: Input, wanted: str) -> str:
    """Returns the SQL that gives a staged column the type `wanted`, or null if it does not fit."""
    value = own.value
    if own.kind == "time":
        if wanted in ("BIGINT", "DOUBLE"):
            return f"coalesce({value}.whole::{wanted}, {value}.float::{wanted})"
        if wanted == "TIMESTAMP_NS":
            return f"make_timestamp_ns({value}.whole * 1000 + {value}.nanos)"
        return f"make_timestamp({value}.whole)::{wanted}"

    def single(value: str) -> str:
        kind = wanted.removesuffix("[]")
        return value if kind in ("BLOB", "DOUBLE") else f"try_cast(decode({value}) as {kind})"

    if wanted.endswith("[]"):
        return f"list_transform({value}, lambda each: {single('each')})"
    return single(f"{value}[1]" if own.kind in ("keys", "numbers") else value)


def _require_fit(
    database: Database, staged: str, own: Input, natural: str, wanted: str, subject: str
) -> None:
    """Fails if the type `wanted`, which earlier days have, would change a value."""
    value = _expression(own, natural)
    if own.kind == "time":
        is_unlike = (natural in ("BIGINT", "DOUBLE")) != (wanted in ("BIGINT", "DOUBLE"))
    else:
        is_unlike = natural.endswith("[]") > wanted.endswith("[]")
        is_unlike |= natural.startswith("BLOB") > wanted.startswith("BLOB")
    if is_unlike:
        condition = f"{value} is not null"
    elif wanted.startswith(("BLOB", "VARCHAR")):
        return
    else:
        back = _expression(own, wanted) + "[1]" * (wanted.endswith("[]") > natural.endswith("[]"))
        if own.kind == "time" and natural == "TIMESTAMP_NS":
            back += "::TIMESTAMP"
        elif own.kind == "time" and wanted == "TIMESTAMP_NS":
            return
        condition = f"try_cast({back} as {natural}) is distinct from {value}"
    if odd := first(database, f"select {value} from {staged} where {condition}"):
        raise DataError(
            f"{subject} has the value {odd}, but the earlier days have the type {wanted}; convert "
            "the column, or prepare all days together"
        )
