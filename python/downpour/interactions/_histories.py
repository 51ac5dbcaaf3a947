"""Finds the events that came before each event, and collects them into lists."""

from collections.abc import Iterator
from itertools import chain

import numpy as np
import pyarrow as pa

from downpour.data._schema import TARGET_LAG
from downpour.interactions._database import Database, first, stored
from downpour.interactions._settings import Settings

#: The most values of all lists that are collected at once.
_BATCH_VALUES = 1 << 19
#: The most events that are fetched for them at once.
_POOL_EVENTS = 1 << 17


def build_timeline(database: Database, settings: Settings) -> None:
    """Creates the table `timeline`, which has `earlier` and `events` in the order of the users.

    `rank` counts the chosen events in the rows above. A row may see those whose rank is at least
    its `start` and below its `sight`. Windows without partitions need no memory for a user.
    Without histories, it is a view that has neither that order nor those columns.
    """
    union = "from events union all by name select *, -1 as part from earlier"
    if not settings.history:
        database.execute(f"create view timeline as {union}")
        return
    rank = "rowid"
    if "click" in settings.labels:
        rank = "count(if(is_chosen, 1, null)) over so_far - is_chosen::int"
    everything = "from events"
    if first(database, "select 1 from earlier"):
        everything = stored(database, "everything", union)
    database.execute(f"""
        create table by_user as {everything} order by user, seq;
        drop table if exists everything;
        create table timeline as
        select * exclude (is_new_user, is_new_moment),
            max(if(is_new_user, rank, 0)) over so_far as start,
            max(if(is_new_user or is_new_moment, rank, 0)) over so_far as sight
        from (
            select *, {rank} as rank,
                user is distinct from lag(user) over () as is_new_user,
                {settings.moment} is distinct from lag({settings.moment}) over () as is_new_moment
            from by_user window so_far as (rows unbounded preceding)
        ) window so_far as (rows unbounded preceding);
        drop table by_user
    """)


def has_training_ties(database: Database) -> bool:
    return first(database, "select 1 from timeline where part = 0 and sight < rank") is not None


def assign_targets(database: Database, length: int) -> None:
    """Creates the table `targets`, with each training event of a sequence that has a history.

    Every `length`-th event from a user's last is a sample. Another event is trained in the history
    of the next such sample of a later time, its `owner`, if that history also has an event before
    it. `lag` is its distance from the last one. Without an owner, the event is a sample itself.
    """
    database.execute(f"""
        create table backward as
        select rank, start, sight from timeline where part = 0 and sight > start order by rank desc;
        create table placed as
        select rank, sight, if(tail < stop and (stop - rank) % {length} > 0,
            stop - (stop - tail - 1) // {length} * {length}, null) as next
        from (
            select rank, sight, min(if(ends_user, rank, null)) over so_far as stop,
                min(if(ends_moment, rank, null)) over so_far as tail
            from (
                select *, start is distinct from lag(start) over () as ends_user,
                    sight is distinct from lag(sight) over () as ends_moment
                from backward
            ) window so_far as (rows unbounded preceding)
        );
        create table owned as
        select placed.rank, placed.rank - placed.sight + 1 as lag,
            if(placed.sight > later.sight - {length}, placed.next, null) as owner
        from placed left join (from placed where next is null) later on later.rank = placed.next;
        create table targets as from owned order by rank;
        drop table backward; drop table placed; drop table owned
    """)


def batch_rows(settings: Settings) -> int:
    """Returns the number of samples that fit a batch, or a row group of a file."""
    values = max(1, settings.history * (1 + len(settings.lists)))
    return min(max(_BATCH_VALUES // values, 1), 1 << 16)


def add_histories(database: Database, query: str, settings: Settings, with_lags: bool) -> str:
    """Returns a query for the rows of `query` with the events from `start` up to their `sight`.

    The lists are `item_list`, one named after the `value` of each parallel column, and the lags.
    """
    if not settings.history:
        return query
    database.execute(f"""
        create or replace table requests as
        select *, greatest(start, sight - {settings.history}) as oldest from ({query})
        order by oldest
    """)
    values = ["item", *(own.value for own in settings.lists)]
    lists = "".join(f", [{value}] as {value}_list" for value in values)
    lists += f", [0] as {TARGET_LAG}" * with_lags
    database.execute(f"create or replace table with_lists as select *{lists} from requests limit 0")
    with database.cursor() as reading:
        batches = reading.sql("from requests").to_arrow_reader(batch_rows(settings))
        for batch in chain.from_iterable(map(_neighbors, batches)):
            table = _with_lists(database, batch, values, with_lags)
            database.from_arrow(table).insert_into("with_lists")
    database.execute("drop table requests")
    return "from with_lists"


def _neighbors(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Cuts a batch into parts whose histories lie close together."""
    oldest = batch["oldest"].to_numpy()
    start = 0
    while start < len(batch):
        stop = int(np.searchsorted(oldest, oldest[start] + _POOL_EVENTS))
        yield batch.slice(start, stop - start)
        start = stop


def _with_lists(
    database: Database, batch: pa.RecordBatch, values: list[str], with_lags: bool
) -> pa.Table:
    oldest, sight = batch["oldest"].to_numpy(), batch["sight"].to_numpy()
    is_near = f"rank >= {oldest[0]} and rank < {sight.max()}"
    query = f"select {', '.join(values)} from timeline where is_chosen and {is_near}"
    pool = database.sql(query).to_arrow_table()
    lengths = sight - oldest
    offsets = np.concatenate([[0], lengths.cumsum()])
    places = np.arange(offsets[-1]) + (oldest - oldest[0] - offsets[:-1]).repeat(lengths)
    flat = {f"{value}_list": pool[value].combine_chunks().take(places) for value in values}
    if with_lags:
        query = f"select rank, owner, lag from targets where owner is not null and {is_near}"
        targets = database.sql(query).fetchnumpy()
        owners, lags = np.full(len(pool), -1), np.zeros(len(pool), np.int32)
        owners[targets["rank"] - oldest[0]] = targets["owner"]
        lags[targets["rank"] - oldest[0]] = targets["lag"]
        is_own = owners[places] == batch["rank"].to_numpy().repeat(lengths)
        flat[TARGET_LAG] = pa.array(lags[places] * is_own)
    table = pa.Table.from_batches([batch])
    for name, array in flat.items():
        table = table.append_column(name, pa.LargeListArray.from_arrays(offsets, array))
    return table
