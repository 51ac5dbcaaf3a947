"""Turns the rows of a log into events: distinct, numbered in the order of time, and in parts."""

import numbers
import re
from collections.abc import Sequence
from datetime import date, datetime, timezone
from typing import NamedTuple

from downpour._base import _check
from downpour.data._source import Data
from downpour.errors import DataError
from downpour.interactions._database import (
    Database,
    counts,
    first,
    has_dates,
    literal,
    require_one_unit,
    stored,
    types,
)
from downpour.interactions._load import Input, load
from downpour.interactions._settings import PARTS, Settings

Time = float | str | date


class Split(NamedTuple):
    """At most one is set. Without both, each user's last events are held out."""

    times: tuple[float | datetime, float | datetime] | None = None
    shares: tuple[float, ...] | None = None

    @classmethod
    def of(cls, split_at: Sequence[Time] | None, shares: Sequence[float] | None) -> "Split":
        if split_at is not None and shares is not None:
            raise ValueError("split_at and shares both split the log; pass one")
        if split_at is not None:
            if not isinstance(split_at, tuple | list) or len(split_at) != 2:
                raise TypeError(
                    "split_at must have two times: those where validation and test begin"
                )
            return cls(times=(_bound(split_at[0]), _bound(split_at[1])))
        if shares is None:
            return cls()
        if not isinstance(shares, tuple | list) or len(shares) != len(PARTS):
            raise TypeError("shares must have three numbers: for training, validation and test")
        checked = tuple(_check.number("shares", share, 0, 1) for share in shares)
        if abs(sum(checked) - 1) > 1e-6 or not checked[0]:
            raise ValueError(f"shares must add up to 1, and the first be above 0, got {shares}")
        return cls(shares=tuple(share / sum(checked) for share in checked))

    @property
    def is_by_time(self) -> bool:
        return self != Split()


def _bound(value: Time) -> float | datetime:
    """Returns a number, or a time in UTC. DuckDB would round text to the type of the column."""
    if isinstance(value, numbers.Real):
        return int(value) if isinstance(value, numbers.Integral) else float(value)
    try:
        moment = datetime.fromisoformat(str(value).replace("Z", "+00:00"))
    except ValueError:
        raise ValueError(f"split_at must have numbers or ISO 8601 times, got {value!r}") from None
    return moment.astimezone(timezone.utc).replace(tzinfo=None) if moment.tzinfo else moment


def _inputs(settings: Settings) -> list[Input]:
    inputs = [
        Input(source, "time" if role == "time" else "key", role, role in ("user", "item"))
        for role, source in settings.roles.items()
    ]
    inputs += [Input.of(own, False) for own in settings.lists if own.kind != "time"]
    return inputs + [Input.of(own, own.kind != "label") for own in settings.own]


def load_log(database: Database, log: Data, settings: Settings, has_past: bool) -> dict[str, int]:
    """Creates the view `log`. With `has_past`, it gets the types of the view `past`."""
    wanted = types(database, "past") if has_past else {"action": "VARCHAR"}
    inputs = _inputs(settings)
    forms = load(database, "log", log, inputs, settings.file, settings.missing, wanted)
    require_one_unit(database, "log: its times", "log")
    if has_past:
        require_one_unit(database, "log: its times and those of the earlier days", "log", "past")
    if "time" in settings.parallel.values() and types(database, "log")["time"] == "DOUBLE":
        limit = 2**24 if "float32" in forms["time"] else 2**53
        query = f"select time from log where time != trunc(time) or abs(time) >= {limit}"
        if value := first(database, query):
            raise DataError(
                f"log: column {settings.time!r} has the time {value}, but those of a history must "
                "be exact; convert them to timestamps, or to integers such as milliseconds"
            )
    absent = ", ".join(f'count(*) - count("{role}") as missing_{role}' for role in settings.roles)
    return counts(database, f"select count(*) as rows, {absent} from log")


def _spellings(action: str) -> list[str]:
    """Returns the texts that match an action, as they would match `positive` in a schema."""
    if re.fullmatch(r"-?\d+\.\d+", action):
        return [action, action.replace(".", ",")]
    return [action, *{"0": ["false"], "1": ["true"]}.get(action, [])]


def _labels(database: Database, settings: Settings) -> str:
    """Returns the SQL for the labels of a row, and for whether its user chose the item."""
    conditions = {}
    for name, actions in settings.labels.items():
        # The reader gives 1.0 and "1" one spelling, here as in the log.
        inputs = [Input("action", "key", "action")]
        load(database, "labels", {"action": actions}, inputs, {}, None, {"action": "VARCHAR"})
        found = database.sql("select action from labels where action is not null").fetchall()
        listed = ", ".join(literal(own) for (action,) in found for own in _spellings(action))
        conditions[name] = f"list_contains([{listed}], action)"
    labels = [
        f"({conditions.get(own.name, 'true')})::int as {own.value}"
        for own in settings.label_columns
    ]
    return ", ".join([*labels, f"{conditions.get('click', 'true')} as is_chosen"])


def find_events(database: Database, settings: Settings, start: int | None) -> dict[str, int]:
    """Creates the table `kept` with the log's events, and `earlier` with its users' past ones.

    `start` is the first `seq` after the view `past`, or None to create that view without rows.
    """
    columns = ", ".join(own.value for own in _inputs(settings))
    is_complete = " and ".join(f'"{role}" is not null' for role in settings.roles)
    complete = f"from log where {is_complete}"
    rows = counts(database, f"select count(*) as rows {complete}")["rows"]
    distinct = f"select {columns} {complete} group by {columns} order by time, min(line)"
    if settings.ordered:
        # After another event of its user, an equal line has a later moment, and is no copy.
        lines = stored(database, "lines", f"{complete} order by user, time, line")
        is_new = f"row({columns}) is distinct from lag(row({columns})) over ()"
        distinct = f"select {columns} from ({lines} qualify {is_new}) order by time, line"
    database.execute(f"""
        create table distinct_rows as {distinct};
        drop table if exists lines;
        create or replace table staged_log as from staged_log limit 0;
        create view numbered as
        select {columns}, {_labels(database, settings)}, rowid + {start or 0} as seq
        from distinct_rows
    """)
    if start is None:
        database.execute("create table past as from numbered limit 0")
    _require_later(database)
    database.execute("create table earlier as from past semi join distinct_rows using (user)")
    same = "user, item, action" if settings.labels else "user, item"
    dropped = "false" if settings.keep_repeats else "is_repeat"
    database.execute(f"""
        create table marked as
        select numbered.*, is_chosen and {settings.moment} > since as is_repeat
        from numbered join (
            select {same}, min({settings.moment}) as since
            from (from numbered union all by name from earlier) group by all
        ) using ({same});
        create view kept as
        select * exclude (is_repeat) from marked where not {dropped}
    """)
    query = f"""
        from (select {rows} - count(*) as duplicates from distinct_rows),
            (select count_if(is_repeat) as repeats from marked)
    """
    found = counts(database, query)
    database.execute("drop view numbered; drop table distinct_rows")
    return found


def _require_later(database: Database) -> None:
    """The samples of the earlier days could not take such an event into their histories."""
    query = "select count(*) as late from distinct_rows where time <= (select max(time) from past)"
    if late := counts(database, query)["late"]:
        end = first(database, "select max(time) from past")
        raise DataError(
            f"log: the folder has the events up to {end}, and {late} of these are not later. If "
            "an interrupted call had this day, it is in the folder. Otherwise pass only later "
            "events, or prepare all days again"
        )


def split_events(
    database: Database, settings: Settings, split: Split, is_new: bool
) -> dict[str, int]:
    """Creates the table `events`. Its column `part` is an index into `PARTS`."""
    moment = settings.moment
    query = "select *, case when {} then 2 when {} then 1 else 0 end as part from kept"
    if split.times is not None:
        if any(isinstance(bound, datetime) != has_dates(database) for bound in split.times):
            wanted = "dates" if has_dates(database) else "numbers"
            kind = types(database, "log")["time"]
            raise DataError(f"log: its times have the type {kind}; pass {wanted} as `split_at`")
        query = query.format("time >= $2", "time >= $1")
    elif split.shares is None:
        query = f"""
            with ends as (
                select user, min({moment}) as head, max({moment}) as tail from kept group by user
            ), held_out as (
                select user, max({moment}) as middle, max(tail) as tail
                from kept join ends using (user)
                where {moment} > head and {moment} < tail group by user
            )
            select kept.*, case {moment} when tail then 2 when middle then 1 else 0 end as part
            from kept left join held_out using (user)
        """
    elif split.shares[0] == 1:
        query = "select *, 0 as part from kept"
    else:
        database.execute(f"create table moments as select {moment} from kept order by seq")
        total = counts(database, "select count(*) as total from moments")["total"]
        starts = (round(total * sum(split.shares[:part])) for part in (2, 1))
        query = query.format(*(f"{moment} >= (from moments where rowid = {at})" for at in starts))
    database.execute(f"create table events as {query}", split.times)
    database.execute("drop view kept; drop table marked; drop table if exists moments")
    sizes = ", ".join(f"count_if(part = {index}) as {name}" for index, name in enumerate(PARTS))
    found = counts(database, f"select {sizes} from events")
    if is_new:
        _require_parts(database, split, found)
    query = """
        select count(distinct item) as items, count(distinct user) as users,
            count(distinct user) - count(distinct user) filter (part = 2) as untested_users
        from (select user, item, part from events union all select user, item, 0 from past)
    """
    return found | counts(database, query)


def _require_parts(database: Database, split: Split, sizes: dict[str, int]) -> None:
    if not any(sizes.values()):
        raise DataError("log has no row with a user, an item and a time; check those columns")
    if split.times is not None:
        # A split may lie beyond the end of the log.
        needed = [True, sizes["test"] > 0 and split.times[0] != split.times[1], False]
    else:
        needed = [share > 0 for share in split.shares or (1, 1, 1)]
    for name in (name for name, is_needed in zip(PARTS, needed, strict=True) if is_needed):
        if sizes[name]:
            continue
        times = first(database, "select min(time) || ' to ' || max(time) from events")
        fix = f"pass two rising times from {times} as `split_at`"
        if split.times is None:
            fix += ", or ordered=True if the lines of one time are in their real order"
        cause = "no user has three events at different times"
        raise DataError(f"log: {f'the {name} part is empty' if split.is_by_time else cause}; {fix}")
