"""Writes the Parquet files of a prepared folder. crates/data/src/prepared.rs knows their names."""

import glob
from collections.abc import Iterable
from pathlib import Path

from downpour.data._schema import TARGET_LAG
from downpour.interactions._database import (
    Database,
    first,
    literal,
    quoted,
    stored,
    types,
    use_threads_for,
    write,
)
from downpour.interactions._histories import add_histories, batch_rows
from downpour.interactions._negatives import with_negatives
from downpour.interactions._settings import PARTS, Column, Settings
from downpour.interactions._tables import with_features, with_latest_features

ITEMS = "items.parquet"
USERS = "users.parquet"


def _scan(paths: Iterable[Path]) -> str:
    names = ", ".join(literal(glob.escape(str(path))) for path in paths)
    return f"read_parquet([{names}], hive_partitioning = false)"


def day_name(day: int) -> str:
    return f"{day:05}.parquet"


def open_past(database: Database, folder: Path, days: int) -> dict[str, str]:
    """Creates the view `past` of a folder's events, and returns the types of its samples."""
    names = [day_name(day) for day in range(days)]
    files = [folder / "events" / own / name for own in ("train", "shown") for name in names]
    database.execute(f"create view past as from {_scan(files)}")
    use_threads_for(database, "past")
    database.execute(f"create view past_users as from {_scan([folder / USERS])}")
    return types(database, _scan([folder / ITEMS])) | types(database, "past_users")


def write_events(database: Database, output: Path, day: int, can_grow: bool) -> None:
    """Writes what users have chosen in each part, and for later days also what they have not."""
    conditions = {name: f"part = {part} and is_chosen" for part, name in enumerate(PARTS)}
    if can_grow:
        conditions = {"train": "is_chosen", "shown": "not is_chosen"}
    columns = "* exclude (part)" if can_grow else "user, item, time"
    for name, condition in conditions.items():
        query = f"select {columns} from events where {condition} order by seq"
        write(database, query, output / "events" / name / day_name(day))


def _named(columns: Iterable[Column], suffix: str = "") -> list[str]:
    return [f"{own.value}{suffix} as {quoted(own.name)}" for own in columns]


def _lists(settings: Settings) -> list[str]:
    return ["item_list as history", *_named(settings.lists, "_list")] if settings.history else []


def write_samples(
    database: Database, path: Path, settings: Settings, part: int, has_lags: bool
) -> None:
    query = f"from timeline where part = {part}"
    if settings.task == "sequences" and part == 0:
        query = "from timeline semi join (from targets where owner is null) using (rank)"
        query = stored(database, "samples", query)
    order = "own.seq"
    if settings.negatives:
        query = with_negatives(database, query, settings, part)
        order = "own.seq, own.draw"
    for side in (side for side in ("user", "item") if settings.features(side)):
        query = stored(database, "samples", with_features(database, query, side, settings))
    query = add_histories(database, query, settings, has_lags)
    features = [*settings.own, *settings.features("user"), *settings.features("item")]
    columns = ["user, item, time", *_lists(settings), *[TARGET_LAG] * has_lags]
    columns += _named([*features, *settings.label_columns])
    query = f"select {', '.join(columns)} from ({query}) own order by {order}"
    write(database, query, path, batch_rows(settings))
    for table in ("samples", "with_negatives", "with_lists"):
        database.execute(f"drop table if exists {table}")


def write_users(database: Database, output: Path, settings: Settings, has_past: bool) -> None:
    """Writes each user's history after the whole log, and after each part that others follow."""
    last = int(first(database, "select max(part) from events") or 0)
    own = [own for own in settings.own if own.kind != "label"]
    features = _named(settings.features("user"))
    with_event = "replace (rank + is_chosen::int as sight)" if settings.history else ""
    for part in range(last + 1):
        query = f"""
            select * {with_event} from timeline
            where seq in (select max(seq) from timeline where part <= {part} group by user)
        """
        query = add_histories(database, stored(database, "lasts", query), settings, False)
        query = f"select {', '.join(['user', *_lists(settings), *_named(own)])} from ({query})"
        names = ", ".join(map(quoted, database.sql(query).columns))
        if has_past:
            query += f" union all select {names} from past_users anti join timeline using (user)"
        now = f"select time from events where part <= {part} union all select time from past"
        # The struct keeps the user's names apart from those of the features in the database.
        query = f"""
            select user, (select max(time) from ({now})) as time, "whole row" as state
            from ({query}) "whole row"
        """
        join = with_latest_features if part == last else with_features
        query = stored(database, "present", join(database, query, "user", settings))
        query = f"select {', '.join(['state.*', 'time', *features])} from ({query}) order by user"
        name = USERS if part == last else f"users-after-{PARTS[part]}.parquet"
        write(database, query, output / name, batch_rows(settings))


def write_catalog(database: Database, output: Path, settings: Settings, is_by_time: bool) -> None:
    sources = ["select item, part, is_chosen from events", "select item, 0, is_chosen from past"]
    if settings.item_columns:
        sources.append(f"select id, {len(PARTS)}, false from item_rows")
    query = f"""
        select item, count_if(part = 0 and is_chosen)::bigint as events, min(part) as part
        from ({" union all ".join(sources)}) group by item
    """
    # An evaluation ranks the catalog, which therefore must not know what happened in the test.
    end = "select min(time) from events where part = 2" if is_by_time else "null"
    query = with_latest_features(database, query, "item", settings, end)
    columns = ", ".join(["item, events", *_named(settings.features("item"))])
    order = "own.events desc, own.part, own.item"
    write(database, f"select {columns} from ({query}) own order by {order}", output / ITEMS)
