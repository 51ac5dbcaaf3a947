"""Joins the tables of users and items to samples, as they were before each sample's time."""

import logging

from downpour.errors import DataError
from downpour.interactions._database import (
    Database,
    counts,
    first,
    has_dates,
    require_one_unit,
    types,
)
from downpour.interactions._load import Input, load
from downpour.interactions._settings import Settings, Table, file_settings

_log = logging.getLogger("downpour")


def load_table(
    database: Database, side: str, table: Table, settings: Settings, stored: dict[str, str]
) -> None:
    """Creates the table `user_rows` or `item_rows`, with `id`, the features, and any `since`.

    `stored` has the types that the features have in the earlier days.
    """
    name = f"{side}s"
    inputs = [Input(table.id or settings.roles[side], "key", "id", is_id=True)]
    inputs += [] if table.time is None else [Input(table.time, "time", "time")]
    features = settings.features(side)
    inputs += [Input.of(own, True) for own in features]
    kind = types(database, "log")[side]
    wanted = {own.value: stored[own.name] for own in features if own.name in stored}
    wanted["id"] = "BLOB" if kind == "BLOB" else "VARCHAR"
    load(database, name, table.data, inputs, file_settings(table.file), settings.missing, wanted)
    values = ", ".join(own.value for own in features)
    # An ID that does not fit the log's type, such as 007 beside integers, is none of the log's.
    fitted = f"try_cast(id as {kind})::{wanted['id']}"
    own = f"select * replace (try_cast(id as {kind}) as id) from {name} where {fitted} = id"
    unfit = f"select id from {name} where {fitted} is distinct from id"
    if side == "item" and (odd := first(database, unfit)):
        raise DataError(
            f"items: the catalog cannot have the item {odd}, because the log's items have the type "
            f"{kind}; pass those as text, or remove such items from the table"
        )
    if table.time is None:
        database.execute(f"create table {side}_rows as select distinct id, {values} from ({own})")
        query = f"select id from {side}_rows group by id having count(*) > 1"
        if twice := first(database, query):
            raise DataError(
                f"{name}: the {side} {twice} has rows that differ; keep one, or pass the column "
                "with the time of each row as `time` of the Table"
            )
    else:
        if has_dates(database, name) != has_dates(database):
            raise DataError(f"{name}: column {table.time!r} must have times like those of the log")
        require_one_unit(database, f"{name}: its times and those of the log", name, "events")
        if undated := first(database, f"select id from ({own}) where time is null"):
            raise DataError(
                f"{name}: a row of the {side} {undated} has no {table.time!r}; remove it, or give "
                "it a time before the log's if it has always held"
            )
        database.execute(f"""
            create table {side}_rows as
            with own as (select *, {_instant(database, "time")} as since from ({own}))
            select id, since, {values} from own
            where line in (select max(line) from own group by id, since)
        """)
    database.execute(f"drop view {name}; drop table staged_{name}")
    query = (
        f"select count(distinct {side}) as lacking from events anti join {side}_rows on id = {side}"
    )
    if lacking := counts(database, query)["lacking"]:
        _log.warning("%s: %d %s of the log have no row, and get no features", name, lacking, name)


def _instant(database: Database, time: str) -> str:
    """Returns a number by which times of different types can be compared."""
    return f"epoch_us({time})" if has_dates(database) else time


def _has_versions(database: Database, side: str) -> bool:
    return "since" in types(database, f"{side}_rows")


def with_features(database: Database, query: str, side: str, settings: Settings) -> str:
    """Returns a query for the rows of `query`, with the features from before their `time`."""
    if not settings.features(side):
        return query
    values = ", ".join(own.value for own in settings.features(side))
    join = f"left join {side}_rows on id = {side}"
    if _has_versions(database, side):
        join = f"asof {join} and {_instant(database, 'time')} > since"
    return f"select own.*, {values} from ({query}) own {join}"


def with_latest_features(
    database: Database, query: str, side: str, settings: Settings, end: str = "null"
) -> str:
    """Like `with_features`, with the last row before the time `end`, or else the first.

    If `end` is null, that is the last row of all.
    """
    if not settings.features(side) or not _has_versions(database, side):
        return with_features(database, query, side, settings)
    values = ", ".join(own.value for own in settings.features(side))
    limit = _instant(database, f"({end})::{types(database, 'log')['time']}")
    return f"""
        select own.*, {values} from ({query}) own left join (
            from {side}_rows join (
                select id, coalesce(max(since) filter (since < bound or bound is null), min(since))
                    as since
                from {side}_rows, (select {limit} as bound) group by id
            ) using (id, since)
        ) on id = {side}
    """
