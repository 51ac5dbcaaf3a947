"""Draws the negatives of a ranker's samples from the items that were on offer at their time."""

from downpour.interactions._database import Database, has_dates
from downpour.interactions._settings import Settings


def find_choices(database: Database, settings: Settings) -> None:
    """Creates the table `chosen`, with the moment at which each user first chose each item.

    It serves all parts, because a choice counts only for the samples from that moment on.
    """
    database.execute(f"""
        create table chosen as
        select user, item, min({settings.moment}) as since from timeline
        where is_chosen group by all
    """)


def with_negatives(database: Database, samples: str, settings: Settings, part: int) -> str:
    """Returns a query for `samples` and their negatives, whose `draw` is above 0.

    Later parts must not decide the negatives, or a model could tell their positives apart.
    """
    moment = settings.moment
    period, reach = "0", "[0]"
    if settings.offered_for is not None:
        time = "epoch(time)" if has_dates(database) else "time"
        period, reach = f"floor({time} / {settings.offered_for})::bigint", "[0, 1]"
    # Unlike `hash`, this is the same in every version of DuckDB. `md5_number_lower` has the same
    # result, but takes four times as long in DuckDB 2.0.1.
    random = f"(md5_number(concat_ws(' ', {settings.seed}, seq, draw)) >> 64)::ubigint"
    known = f"from events where part <= {part} union all by name from past"
    # The items that are on offer at a moment have the lowest numbers of its period.
    database.execute(f"""
        create or replace table offers as
        select *, row_number() over (partition by period order by since, item) - 1 as number from (
            select period, item, min({moment}) as since from (
                select {period} + unnest({reach}) as period, item, {moment} from ({known})
            ) group by all
        );
        create or replace table sizes as
        select period, since, max(number) + 1 as size from offers group by all;
        create or replace table sized as
        select own.*, size from (select *, {period} as period from ({samples}) where is_chosen) own
        asof join sizes on own.period = sizes.period and own.{moment} >= sizes.since;
        create or replace table draws as
        select * exclude (item, size), ({random} % size::ubigint)::bigint as number
        from (select *, unnest(range(1, {settings.negatives + 1})) as draw from sized);
        create or replace table drawn as
        select draws.* exclude (period, number), item from draws join offers using (period, number);
        drop table sized; drop table draws
    """)
    labels = [f"0 as {own.value}" for own in settings.label_columns]
    labels += [f"null::double as {own.value}" for own in settings.own if own.kind == "label"]
    database.execute(f"""
        create or replace table with_negatives as
        select drawn.* replace ({", ".join(labels)}) from drawn left join chosen using (user, item)
        where since is null or since > {moment};
        drop table drawn;
        insert into with_negatives by name select *, 0 as draw from ({samples})
    """)
    return "from with_negatives"
