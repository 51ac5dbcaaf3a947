"""A temporary DuckDB database within a limit on memory.

The queries of this package sort, group and join, which DuckDB can spill to disk however the events
are spread over the users. It cannot do so for lists that a window or an aggregate collects. Each
such step of a query needs some memory of its own, so long chains of them are cut into tables.
A union is never sorted directly: DuckDB 2.0.1 then runs out of memory instead of spilling.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

from downpour import _native
from downpour._base import _check
from downpour.errors import DataError

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

Database: TypeAlias = "DuckDBPyConnection"

MEMORY_DEFAULT = "4GiB"
_MEMORY_MIN = 512 << 20
#: What DuckDB does not count: its code, the reader, and the batches on their way.
_OWN_BYTES = 160 << 20
#: The share of the rest that DuckDB gets. Its allocator keeps some of what it has freed.
_DATABASE_SHARE = 0.7
#: From this limit on, tables stay in memory until they must spill. In a file, each would be
#: compressed and logged, which takes over a third of the time. But the allocator keeps more.
_IN_MEMORY_MIN = 2 << 30
_IN_MEMORY_SHARE = 0.6
_THREAD_BYTES = 192 << 20
#: DuckDB divides its work by groups of this many rows. With fewer, further threads only spin.
_GROUP_ROWS = 122_880


def memory_bytes(memory: int | str) -> int:
    size = _native.parse_size(_check.optional_size("memory", memory) or "")
    if size is None or size < _MEMORY_MIN:
        raise ValueError(f'memory must be a size from "{_MEMORY_MIN >> 20}MiB", got {memory!r}')
    return size


@contextmanager
def connect(scratch: Path, memory: int) -> Iterator[Database]:
    try:
        import duckdb
    except ModuleNotFoundError:
        raise ModuleNotFoundError("prepare needs DuckDB; run `pip install duckdb`") from None

    path, share = str(scratch / "tables.duckdb"), _DATABASE_SHARE
    if memory >= _IN_MEMORY_MIN:
        path, share = ":memory:", _IN_MEMORY_SHARE
    limit = int((memory - _OWN_BYTES) * share)
    threads = max(1, min(os.cpu_count() or 1, limit // _THREAD_BYTES))
    try:
        config: dict[str, str | bool | int | float | list[str]] = {
            "autoinstall_known_extensions": False,
            "threads": 1,
        }
        with duckdb.connect(path, config=config) as database:
            database.execute("pragma disable_checkpoint_on_shutdown")
            # In an interactive session, DuckDB would print a bar for each query.
            database.execute("set enable_progress_bar = false")
            database.execute("set temp_directory = ?", [str(scratch / "spill")])
            database.execute(f"set memory_limit = '{limit}B'; set variable threads = {threads}")
            database.execute("set global TimeZone = 'UTC'")
            yield database
    except duckdb.OutOfMemoryException as error:
        cause = str(error).splitlines()[0]
        raise MemoryError(f"prepare: {cause}; raise `memory`, or free the disk") from None
    except duckdb.Error as error:
        raise DataError(f"log: {error}") from None


def use_threads_for(database: Database, table: str) -> None:
    """Lets all further queries use several threads, if `table` is large enough for that."""
    if counts(database, f"select count(*) as rows from {table}")["rows"] > _GROUP_ROWS:
        database.execute("set threads = getvariable('threads')")


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def counts(database: Database, query: str) -> dict[str, int]:
    """Returns the one row of a query by the names of its columns."""
    result = database.sql(query)
    [row] = result.fetchall()
    return {name: count or 0 for name, count in zip(result.columns, row, strict=True)}


def first(database: Database, query: str) -> str | None:
    """Returns the first value of a query as text, if there is one."""
    found = database.sql(f"select columns(*)::text from ({query} limit 1)").fetchall()
    return found[0][0] if found else None


def stored(database: Database, table: str, query: str) -> str:
    """Replaces a table with the result of `query`, and returns the query for it."""
    database.execute(f"create or replace table {table} as {query}")
    return f"from {table}"


def types(database: Database, table: str) -> dict[str, str]:
    relation = database.sql(f"from {table}")
    return dict(zip(relation.columns, map(str, relation.types), strict=True))


def has_dates(database: Database, table: str = "log") -> bool:
    return types(database, table)["time"].startswith(("DATE", "TIMESTAMP"))


def require_one_unit(database: Database, subject: str, *tables: str) -> None:
    """Fails if the first and last times of the tables are Unix times in different units."""
    if has_dates(database):
        return
    ends = " union all ".join(f"select unnest([min(time), max(time)]) from {own}" for own in tables)
    times = [time for (time,) in database.sql(ends).fetchall() if time is not None]
    examples = {unit: time for time in times if (unit := _native.time_unit(time))}
    if len(examples) > 1:
        found = " and in ".join(f"{unit} ({time})" for unit, time in examples.items())
        raise DataError(f"{subject} seem to be in {found}; convert them to one unit")


def write(database: Database, query: str, path: Path, group_rows: int = 1 << 16) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    options = f"format parquet, row_group_size {group_rows}"
    database.execute(f"copy ({query}) to {literal(str(path))} ({options})")
