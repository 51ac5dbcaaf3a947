"""Turns a log of (user, item, time) into training and test data (docs/guides/interaction-logs.md).

DuckDB does the work, and spills to disk. Install it with `pip install duckdb`.
"""

import glob
import json
import logging
import numbers
from collections.abc import Mapping, Sequence
from contextlib import closing
from datetime import date, datetime, timezone
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple, get_args

import pyarrow as pa
import pyarrow.parquet as pq

from downpour import _native
from downpour._base import _check
from downpour.data import _frames
from downpour.data._schema import Schema
from downpour.data._source import Data, is_frame
from downpour.errors import DataError, NotFoundError, UsageError

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection, DuckDBPyRelation

__all__ = ["Prepared", "prepare"]

_log = logging.getLogger("downpour")

Task = Literal["pairs", "sequences", "clicks"]
Kind = Literal["time", "key", "number", "label"]
Time = float | str | date

_PARTS = ("train", "validation", "test")
_DESCRIPTION = "prepared.json"
#: The mean of a longer history blurs what a user wants now: on the test data of MovieLens,
#: TwoTower's recall@10 is 0.185 with 10 items and 0.163 with 20.
_HISTORY_DEFAULTS = {"pairs": 10, "sequences": 50, "clicks": 0}
_NEGATIVES = 4
#: The columns of the prepared files.
_RESERVED = ("user", "item", "time", "history", "click")
#: DuckDB cannot move the lists of a window function to disk, so users are taken in groups.
_GROUP_EVENTS = 100_000
_GROUPS_MAX = 256
_TEXT_SUFFIXES = {".csv", ".tsv"}
#: The types of times in text, each with the pattern that all values must match.
_TIME_PATTERNS = {
    "BIGINT": r"-?\d+",
    "DOUBLE": r"-?[\d.]+([eE][-+]?\d+)?",
    "TIMESTAMP_NS": r"\d{4}-\d\d-\d\d[ T][\d:]+\.\d{7,9}Z?",
    "TIMESTAMP WITH TIME ZONE": r"\d{4}-\d\d-\d\d.*",
}
#: Floats can tell the integers below these apart.
_EXACT_INTEGERS = {"FLOAT": 2**24, "DOUBLE": 2**53}
_MISSING = {"VARCHAR": "''", "BLOB": "''", "FLOAT": "'nan'", "DOUBLE": "'nan'"}
_WARNINGS = {
    "missing_user": "rows without a user were left out",
    "missing_item": "rows without an item were left out",
    "missing_time": "rows without a time were left out",
    "duplicates": "copies of other rows were left out",
    "untested_users": "users have no test event",
}


class _List(NamedTuple):
    """A column of the log that accompanies the items of a history."""

    source: str
    kind: Kind
    #: Its name in the tables of the database.
    value: str
    #: The name of its lists in the prepared files.
    name: str


class Prepared:
    """The files that `prepare` has written. Every worker can open them with this class.

    Attributes:
        train: The path of a Parquet file with the columns `user`, `item` and `time`. Depending on
            the task and the options, it also has `history`, its parallel columns and `click`.
        validation: The same for the validation data.
        test: The same for the test data.
        items: The path of a catalog with every `item` and its number of training `events`.
        schema: A `Schema` for the three parts.
        counts: The numbers of events in each part, and of those that were left out, by reason.

    Raises:
        NotFoundError: `prepare` has not written `directory`.
        UsageError: A newer release of Downpour has written it.

    Examples:
        >>> log = {"user": [1, 1, 1], "item": ["pen", "ink", "pad"], "time": [10, 20, 30]}
        >>> written = downpour.interactions.prepare(log, "office")
        >>> downpour.interactions.Prepared("office").test.name
        'test.parquet'
    """

    def __init__(self, directory: _check.Path) -> None:
        root = Path(_check.path("directory", directory)).expanduser().absolute()
        try:
            description = json.loads((root / _DESCRIPTION).read_text())
        except (FileNotFoundError, NotADirectoryError):
            raise NotFoundError(f"{root} has no prepared log; call `prepare` first") from None
        _native.check_format(str(root / _DESCRIPTION), description.get("format", 1))
        self.train = root / "train.parquet"
        self.validation = root / "validation.parquet"
        self.test = root / "test.parquet"
        self.items = root / "items.parquet"
        self.schema = Schema(description["schema"])
        self.counts: dict[str, int] = description["counts"]


def prepare(
    log: Data,
    to: _check.Path,
    task: Task = "pairs",
    *,
    user: str = "user",
    item: str = "item",
    time: str = "time",
    split_at: tuple[Time, Time] | None = None,
    history: int | None = None,
    parallel: Mapping[str, Kind] | None = None,
    negatives: int | None = None,
    keep_repeats: bool = False,
    seed: int = 0,
) -> Prepared:
    """Splits a log, and writes its samples, a catalog and a schema.

    A user's events are ordered by time, and then as in the log. Rows that lack a value are counted
    and left out.

    Args:
        log: A frame, or local Parquet, CSV or TSV files, or directories of them. Text files need a
            header, and TSV has no quoting. Partition columns are not read.
        to: A new local directory, which appears only when it is complete.
        task: `pairs` has a sample for each event, for `TwoTower`. `sequences` has histories that
            contain each training event once, for `SASRec`. `clicks` adds negatives and the label
            `click` to the pairs, for a ranker.
        user: The column of user IDs.
        item: The column of item IDs.
        time: A column of numbers, dates or timestamps. Text must be in ISO 8601, or numbers.
        split_at: The times at which the validation data and the test data begin. A time without a
            zone is in UTC. Default: each user's last event is tested, and the one before it
            validates. Users with fewer than three events are then only trained.
        history: The most earlier items in a sample. Default: 10 for `pairs`, 50 for `sequences`
            and 0 for `clicks`.
        parallel: The columns of the log that accompany the items of a history, each with its kind:
            "key" for an action, "number", "label", or "time" for the column `time`. The column `X`
            becomes `history_X`, and the times become `history_time`. Timestamps are read as
            microseconds. With times, the sample's own `time` is an input too, for which a request
            sends the present time. No other value of the sample's own event is an input.
        negatives: For `clicks`, the number of items that are drawn uniformly for each event. A draw
            that hits one of the user's items is left out. Default: 4.
        keep_repeats: Whether a user's later events with the same item are kept. A sample's item can
            then be in its history.
        seed: The seed of the negatives.

    Raises:
        DataError: The log cannot be read, or a part would be empty.
        UsageError: `to` exists.

    Examples:
        >>> log = {"user": [1, 1, 1, 1], "item": [7, 8, 9, 5], "time": [10, 20, 30, 40]}
        >>> data = downpour.interactions.prepare(log, "sessions", "sequences", history=2)
        >>> import pyarrow.parquet
        >>> pyarrow.parquet.read_table(data.test).to_pylist()
        [{'user': 1, 'item': 5, 'time': 40, 'history': [8, 9]}]
        >>> times = {"time": "time"}
        >>> timed = downpour.interactions.prepare(log, "timed", history=2, parallel=times)
        >>> [batch] = downpour.Dataset(timed.test, timed.schema)
        >>> batch["history_time"], batch["time"]
        (tensor([[20, 30]]), tensor([40]))
    """
    _check.choice("task", task, ("pairs", "sequences", "clicks"))
    if history is None:
        history = _HISTORY_DEFAULTS[task]
    history = _check.integer("history", history, 1 if task == "sequences" else 0)
    if negatives is not None and task != "clicks":
        raise ValueError("negatives needs task='clicks', because the retrievers draw their own")
    negatives = _check.integer("negatives", _NEGATIVES if negatives is None else negatives, 1)
    seed = _check.integer("seed", seed)
    if split_at is not None and (not isinstance(split_at, tuple | list) or len(split_at) != 2):
        raise TypeError("split_at must have two times: those where validation and test begin")
    bounds = None if split_at is None else (_bound(split_at[0]), _bound(split_at[1]))
    columns = {"user": user, "item": item, "time": time}
    if len({_check.instance(role, name, str) for role, name in columns.items()}) < len(columns):
        raise ValueError(f"user, item and time must be different columns, got {columns}")
    lists = _parallel_lists(parallel, columns, history)
    target = _local_path("to", to)
    if target.exists():
        raise UsageError(f"to: {target} exists; open it with `Prepared`, or choose a new directory")
    try:
        import duckdb
    except ModuleNotFoundError:
        raise ModuleNotFoundError("prepare needs DuckDB; run `pip install duckdb`") from None

    target.parent.mkdir(parents=True, exist_ok=True)
    with closing(_native.Scratch(str(target.parent))) as scratch:
        output = scratch.path / "output"
        output.mkdir()
        try:
            with duckdb.connect(config={"autoinstall_known_extensions": False}) as database:
                database.execute("set temp_directory = ?", [str(scratch.path)])
                database.execute("set TimeZone = 'UTC'")
                counts = _load(database, log, columns, lists)
                schema = _schema(task, history, lists, _has_dates(database))
                counts |= _split(database, bounds, keep_repeats, lists)
                _write(database, output, task, history, lists, negatives, seed)
        except duckdb.Error as error:
            raise DataError(f"log: {error}") from None
        description = {
            "format": _native.FORMAT,
            "schema": Schema(schema).to_dict(),
            "counts": counts,
        }
        (output / _DESCRIPTION).write_text(json.dumps(description, indent=2))
        output.rename(target)
    fate = "kept" if keep_repeats else "left out; see `keep_repeats`"
    warnings = _WARNINGS | {"repeats": f"events repeat an item of their user, and were {fate}"}
    if split_at is not None:
        # Most users have no event in a short test period, which is no fault of the log.
        del warnings["untested_users"]
    for name, text in warnings.items():
        if counts[name]:
            _log.warning("log: %d %s", counts[name], text)
    return Prepared(target)


def _parallel_lists(
    parallel: Mapping[str, Kind] | None, columns: Mapping[str, str], history: int
) -> list[_List]:
    if parallel is None:
        return []
    if not isinstance(parallel, Mapping):
        raise TypeError("parallel must map columns to their kinds, as in {'action': 'key'}")
    if parallel and not history:
        raise ValueError("parallel needs a history; pass a `history` above 0")
    lists = []
    for index, (source, kind) in enumerate(parallel.items()):
        _check.instance("parallel", source, str)
        _check.choice(f"parallel[{source!r}]", kind, get_args(Kind))
        if (kind == "time") != (source == columns["time"]):
            raise ValueError(
                f"parallel: the column {columns['time']!r}, and no other, must have the kind 'time'"
            )
        if kind == "time":
            lists.append(_List(source, kind, "time", "history_time"))
        elif source in columns.values() or source.lower() in _RESERVED:
            raise ValueError(
                f"parallel: {source!r} is the user, the item or one of {_RESERVED}; rename it"
            )
        else:
            lists.append(_List(source, kind, f"value_{index}", f"history_{source}"))
    # DuckDB ignores the case of names.
    if len({own.name.lower() for own in lists}) < len(lists):
        raise ValueError(f"parallel: the names {list(parallel)} differ only in case; rename one")
    return lists


def _schema(task: Task, history: int, lists: Sequence[_List], has_dates: bool) -> dict[str, object]:
    ids = ["item"] if task == "sequences" else ["user", "item"]
    keys: list[dict[str, object]] = [{"columns": ids}]
    if history:
        pool = "padded" if task == "sequences" or lists else "mean"
        window = {"pool": pool, "max_len": history, "keep": "last"}
        keys.append({"column": "history", "table": "item", **window})
    parallel = []
    for own in lists:
        section = {"column": own.name, "along": "history"}
        if own.kind == "key":
            keys.append({**section})
        elif own.kind == "time":
            unit = {"unit": "us"} if has_dates else {}
            parallel.append({**section, "kind": "time", "now": "time", **unit})
        else:
            parallel.append({**section, "kind": own.kind})
    # Histories start empty and grow with time, which training would report as drift.
    growing = [key["column"] for key in keys[1:]]
    unchecked = [{"name": name, "check": False} for name in growing]
    inputs = {"user": "user", "key": keys, "parallel": parallel, "column": unchecked}
    if task == "clicks":
        return {"dim": 16, **inputs, "label": [{"column": "click"}]}
    return {"dim": 128 if task == "pairs" else 64, **inputs}


def _local_path(argument: str, path: _check.Path) -> Path:
    directory = _check.location(argument, path).directory()
    if directory is None:
        raise ValueError(f"{argument} must be a local path, got {path}; copy the files")
    return Path(directory)


def _files(log: Data) -> list[Path]:
    files = []
    for path in (_local_path("log", text) for text in _check.paths("log", log)):
        found = [
            file
            for file in [path, *sorted(path.rglob("*"))]
            if file.is_file() and not any(name[0] in "._" for name in file.relative_to(path).parts)
        ]
        if not found:
            raise DataError(f"log: no file at {path}; pass files or their directory")
        files += found
    _native.require_plain_files([str(file) for file in files], "pass its rows as a frame")
    return files


def _open(database: "DuckDBPyConnection", log: Data, columns: list[str]) -> "DuckDBPyRelation":
    if is_frame(log):
        return database.from_arrow(pa.table(_frames.select(log, columns, "log")))
    files = _files(log)
    if len({frozenset(_TEXT_SUFFIXES.intersection(file.suffixes)) for file in files}) > 1:
        raise DataError("log has files of several formats; pass only Parquet, only CSV or only TSV")
    names = [glob.escape(str(file)) for file in files]
    # Without a union, all files would be cast to the types of the first.
    if _TEXT_SUFFIXES.isdisjoint(files[0].suffixes):
        return database.read_parquet(names, union_by_name=True, hive_partitioning=False)
    # DuckDB's guesses can merge rows and misread dates. Version 2.0.1 ignores a time's UTC offset
    # if the first 2,048 lines have none.
    delimiter, quote = ("\t", "") if ".tsv" in files[0].suffixes else (",", '"')
    return database.read_csv(
        names,
        header=True,
        all_varchar=True,
        delimiter=delimiter,
        quotechar=quote,
        comment="",
        skiprows=0,
        union_by_name=True,
        hive_partitioning=False,
    )


def _load(
    database: "DuckDBPyConnection", log: Data, columns: Mapping[str, str], lists: Sequence[_List]
) -> dict[str, int]:
    """Creates the table `log`, in which every missing value is null."""
    others = [own for own in lists if own.kind != "time"]
    source = _open(database, log, [*columns.values(), *(own.source for own in others)])
    selected = [f'{_column(source, role, name)} as "{role}"' for role, name in columns.items()]
    selected += [f"{_parallel_column(source, own)} as {own.value}" for own in others]
    source.project(", ".join(selected)).create("log")
    if len(others) < len(lists):
        _require_exact_times(database, columns["time"])
    absent = ", ".join(f'count(*) - count("{role}") as missing_{role}' for role in columns)
    return _counts(database, f"select count(*) as rows, {absent} from log")


def _has_dates(database: "DuckDBPyConnection") -> bool:
    return _time_type(database).startswith(("DATE", "TIMESTAMP"))


def _time_type(database: "DuckDBPyConnection") -> str:
    return str(database.sql("select time from log").types[0])


def _require_exact_times(database: "DuckDBPyConnection", name: str) -> None:
    if _has_dates(database):
        return
    limit = _EXACT_INTEGERS.get(_time_type(database), 2**63)
    query = f"select time from log where time != trunc(time) or abs(time) >= {limit} limit 1"
    for (value,) in database.sql(query).fetchall():
        raise DataError(
            f"log: column {name!r} has the time {value}, but those of a history must be exact; "
            "convert them to timestamps, or to integers such as milliseconds"
        )


def _quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _typed_value(source: "DuckDBPyRelation", role: str, name: str) -> tuple[str, str]:
    """Returns the type of a column, and its expression with null for each missing value."""
    if name not in source.columns:
        raise DataError(f"log has no column {name!r}; pass one of {source.columns} as `{role}`")
    kind = str(source.types[source.columns.index(name)])
    if kind.endswith("]") or kind.startswith(("STRUCT", "MAP")):
        raise DataError(f"log: column {name!r} has the type {kind}; write one row per event")
    return kind, f"nullif({_quoted(name)}, {_MISSING.get(kind, 'null')})"


def _parallel_column(source: "DuckDBPyRelation", column: _List) -> str:
    if column.kind == "key":
        return _column(source, "parallel", column.source)
    _, value = _typed_value(source, "parallel", column.source)
    return value


def _column(source: "DuckDBPyRelation", role: str, name: str) -> str:
    """Checks a column, and returns the expression that reads it."""
    kind, value = _typed_value(source, role, name)

    def occurs(condition: str) -> bool:
        return bool(source.filter(condition).project("1").limit(1).fetchall())

    if role != "time":
        if kind in _EXACT_INTEGERS and occurs(f"abs({value}) >= {_EXACT_INTEGERS[kind]}"):
            raise DataError(f"log: column {name!r} has rounded its IDs to floats; use integers")
        if kind == "VARCHAR":
            # pandas writes 7.0 if any ID is missing, and the model gives that the key of 7.
            return rf"regexp_replace({value}, '^(0|-?[1-9]\d*)\.0+$', '\1')"
        # DuckDB would write 128-bit integers as floats.
        return f"{value}::text" if kind.endswith("HUGEINT") else value
    if not kind.startswith(("VARCHAR", "BLOB", "ENUM")):
        return value
    for parsed, pattern in _TIME_PATTERNS.items():
        if not occurs(f"not regexp_full_match({value}::text, '{pattern}')"):
            return f"{value}::text::{parsed}"
    is_odd = f"not regexp_full_match({value}::text, '{'|'.join(_TIME_PATTERNS.values())}')"
    odd = source.filter(is_odd).project(f"{value}::text").limit(1).fetchall()
    example = f", such as {odd[0][0]!r}" if odd else ""
    raise DataError(
        f"log: column {name!r} has text that is no time{example}; write 2026-01-31, or numbers"
    )


def _bound(value: Time) -> float | datetime:
    """Returns a number, or a time in UTC. DuckDB would round text to the type of the column."""
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    try:
        moment = datetime.fromisoformat(str(value).replace("Z", "+00:00"))
    except ValueError:
        raise ValueError(f"split_at must have numbers or ISO 8601 times, got {value!r}") from None
    return moment.astimezone(timezone.utc).replace(tzinfo=None) if moment.tzinfo else moment


def _split(
    database: "DuckDBPyConnection",
    split_at: tuple[Time, Time] | None,
    keep_repeats: bool,
    lists: Sequence[_List],
) -> dict[str, int]:
    """Creates the table `events`. Its column `part` is an index into `_PARTS`."""
    others = [own.value for own in lists if own.kind != "time"]
    firsts = "".join(f"arg_min_null({value}, rowid) as {value}, " for value in others)
    database.execute(f"""
        create table distinct_events as
        select user, item, time, {firsts} min(rowid) as line, count(*) as copies,
            row_number() over (partition by user, item order by time) > 1 as is_repeat
        from log where user is not null and item is not null and time is not null
        group by user, item, time
    """)
    if split_at is None:
        part = "if(total < 3, 0, greatest(0, place - total + 2))"
    else:
        kind = _time_type(database)
        has_dates = _has_dates(database)
        if any(isinstance(bound, datetime) != has_dates for bound in split_at):
            wanted = "dates" if has_dates else "numbers"
            raise DataError(f"log: its times have the type {kind}; pass {wanted} as `split_at`")
        part = "case when time >= $2 then 2 when time >= $1 then 1 else 0 end"
    database.execute(
        f"""
        create table events as select *, {part} as part from (
            select * exclude (copies, is_repeat),
                row_number() over (partition by user order by time, line) as place,
                count(*) over (partition by user) as total
            from distinct_events {"" if keep_repeats else "where not is_repeat"}
        )
        """,
        split_at,
    )
    sizes = ", ".join(f"count_if(part = {index}) as {name}" for index, name in enumerate(_PARTS))
    query = f"""
        from (
            select sum(copies - 1) as duplicates, count_if(is_repeat) as repeats
            from distinct_events
        ), (
            select {sizes}, count(distinct item) as items, count_if(place = total) as users,
                count_if(place = total and part < 2) as untested_users
            from events
        )
    """
    counts = _counts(database, query)
    for name in (name for name in _PARTS if not counts[name]):
        times = database.sql("select min(time)::text, max(time)::text from events")
        [(first, last)] = times.fetchall()
        if first is None:
            raise DataError("log has no row with a user, an item and a time; check those columns")
        cause = "no user has three events" if split_at is None else f"the {name} part is empty"
        raise DataError(f"log: {cause}; pass two rising times from {first} to {last} as `split_at`")
    database.execute("drop table log; drop table distinct_events")
    return counts


def _counts(database: "DuckDBPyConnection", query: str) -> dict[str, int]:
    result = database.sql(query)
    [counts] = result.fetchall()
    return {name: count or 0 for name, count in zip(result.columns, counts, strict=True)}


def _write(
    database: "DuckDBPyConnection",
    output: Path,
    task: Task,
    history: int,
    lists: Sequence[_List],
    negatives: int,
    seed: int,
) -> None:
    # The items that are known by the end of a part have the lowest numbers.
    database.execute("""
        create table items as
        select item, count_if(part = 0)::bigint as events, min(part) as part,
            row_number() over (order by min(part), item) - 1 as number
        from events group by item
    """)
    catalog = "select item, events from items order by events desc, number"
    database.sql(catalog).write_parquet(str(output / "items.parquet"))
    columns = "user, item, time, history" if history else "user, item, time"
    columns += "".join(f", {own.value}_list as {_quoted(own.name)}" for own in lists)
    for part, name in enumerate(_PARTS):
        samples = _samples(database, task, part, history, lists)
        if task == "clicks":
            samples = _with_negatives(samples, part, negatives, seed)
            query = f"select {columns}, click from ({samples}) order by time, line, draw"
        else:
            query = f"select {columns} from ({samples}) order by time, line"
        path = str(output / f"{name}.parquet")
        database.sql(query).write_parquet(path)
        if not pq.read_metadata(path).num_rows:
            raise DataError("log: no user has two training events; pass task='pairs'")


def _samples(
    database: "DuckDBPyConnection", task: Task, part: int, history: int, lists: Sequence[_List]
) -> str:
    """Returns the query for the events of a part that become samples."""
    query = f"from events where part = {part}"
    if task == "sequences" and part == 0:
        # Every position of a history is trained, so the histories need not overlap.
        query += f"""
            and place > 1 qualify (max(place) over (partition by user) - place) % {history} = 0
        """
    if not history:
        return query
    events = _counts(database, "select count(*) as events from events")["events"]
    groups = min(events // _GROUP_EVENTS + 1, _GROUPS_MAX)
    parallel = "".join(
        f"coalesce(list({own.value}) over earlier, []) as {own.value}_list, " for own in lists
    )
    for group in range(groups):
        database.execute(f"""
            {"insert into histories" if group else "create or replace table histories as"}
            with events as (from main.events where hash(user) % {groups} = {group})
            from ({query}) join (
                select line, {parallel} coalesce(list(item) over earlier, []) as history from events
                window earlier as (
                    partition by user order by place
                    rows between {history} preceding and 1 preceding
                )
            ) using (line)
        """)
    return "from histories"


def _with_negatives(samples: str, part: int, negatives: int, seed: int) -> str:
    """Later parts must not decide the negatives, or a model could tell their positives apart."""
    known = f"(select count(*) from items where part <= {part})"
    return f"""
        with samples as ({samples}),
        draws as (
            select *, md5_number_lower(concat_ws(' ', {seed}, line, draw)) % {known} as number
            from samples, generate_series(1, {negatives}) as series(draw)
        ),
        drawn as (select draws.* exclude (item), items.item from draws join items using (number))
        select *, 0 as draw, 1 as click from samples
        union all by name
        select *, 0 as click from drawn
        anti join (from events where part <= {part}) using (user, item)
    """
