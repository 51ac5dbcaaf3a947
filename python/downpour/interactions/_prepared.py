"""The public calls, and the checks of their arguments."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from pathlib import Path

from downpour._base import _check
from downpour.data._schema import Schema
from downpour.data._source import Data
from downpour.errors import UsageError
from downpour.interactions import _folder, _settings
from downpour.interactions._database import MEMORY_DEFAULT, memory_bytes
from downpour.interactions._events import Split, Time
from downpour.interactions._files import ITEMS, USERS
from downpour.interactions._settings import Kind, Missing, Settings, Table, Task

#: The mean of a longer history blurs what a user wants now.
_HISTORY_DEFAULTS = {"pairs": 10, "sequences": 50, "clicks": 0}
_NEGATIVES = 4


class Prepared:
    """The files that `prepare` has written. Every worker can open them with this class.

    Attributes:
        train: The path of Parquet data with the columns `user`, `item` and `time`. Depending on the
            task and the options, it also has `history`, its parallel columns, features and labels.
            If it has all events, it is a folder with one file for each day.
        validation: The same for the validation data, which may have no rows.
        test: The same for the test data.
        items: The path of a catalog with every `item`, its number of training `events` and its
            features.
        users: The path of a file with every `user`, their `history` after the last event and their
            features. Its `time` is the end of the log. None for a folder of format 3 or earlier.
        item_inputs: The item's ID and features, which `TwoTower` takes as `item`.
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
        self._root = root = Path(_check.path("directory", directory)).expanduser().absolute()
        description = _folder.open_whole(root)
        settings = _stored_settings(description) if "settings" in description else None
        self.train = root / "train.parquet"
        self.validation = root / "validation.parquet"
        self.test = root / "test.parquet"
        self.items = root / ITEMS
        self.users = root / USERS if settings else None
        self.item_inputs = ["item", *(settings.item_columns if settings else ())]
        self.schema = Schema(description["schema"])
        self.counts: dict[str, int] = description["counts"]

    def append(
        self,
        log: Data,
        *,
        users: Table | None = None,
        items: Table | None = None,
        file: Mapping[str, object] | None = None,
        missing: Missing | None = None,
        memory: int | str = MEMORY_DEFAULT,
    ) -> Path:
        """Adds later events, such as those of one day, to a folder whose events all train.

        The events get the samples that they would get in the whole log, by the options that
        `prepare` had. The files of earlier days stay as they are. `items`, `users` and `counts` are
        brought up to date. The day is added whole or not at all.

        Args:
            log: Events that are all later than those of the folder.
            users: The table of users, if `prepare` had one, with the same `columns`.
            items: The same for the items.
            file: As for `prepare`. Default: that of the last call.
            missing: The same.
            memory: As for `prepare`.

        Returns:
            The new file in the folder `train`.

        Raises:
            DataError: The log cannot be read, or has an event that is not later.
            UsageError: The folder has validation or test data.

        Examples:
            >>> monday = {"user": [1, 1], "item": ["pen", "ink"], "time": [10, 20]}
            >>> data = downpour.interactions.prepare(monday, "daily", shares=(1, 0, 0))
            >>> tuesday = data.append({"user": [1], "item": ["pad"], "time": [30]})
            >>> import pyarrow.parquet
            >>> pyarrow.parquet.read_table(tuesday).to_pylist()
            [{'user': 1, 'item': 'pad', 'time': 30, 'history': ['pen', 'ink']}]
        """
        limit = memory_bytes(memory)
        with _folder.opened_to_grow(self._root) as description:
            settings = _stored_settings(description)
            for argument, table, stored in (
                ("users", users, settings.user_columns),
                ("items", items, settings.item_columns),
            ):
                if _settings.table_kinds(argument, table) != stored:
                    fix = f"pass a Table with the columns {stored}" if stored else "pass none"
                    raise ValueError(f"{argument} must be as in the earlier days; {fix}")
            if file is not None:
                settings = replace(settings, file=_settings.file_settings(file))
            if missing is not None:
                settings = replace(settings, missing=_settings.missing_words(missing))
            day = _folder.append(
                self._root, description, log, _tables(users, items), settings, limit
            )
            self.counts = _folder.describe(self._root)["counts"]
        return self.train / day


def _stored_settings(description: _folder.Description) -> Settings:
    return Settings(**description["settings"])  # type: ignore[arg-type]


def _tables(users: Table | None, items: Table | None) -> dict[str, Table]:
    return {side: table for side, table in (("user", users), ("item", items)) if table is not None}


def prepare(
    log: Data,
    to: _check.Path,
    task: Task = "pairs",
    *,
    user: str = "user",
    item: str = "item",
    time: str = "time",
    file: Mapping[str, object] | None = None,
    missing: Missing | None = None,
    ordered: bool = False,
    split_at: tuple[Time, Time] | None = None,
    shares: tuple[float, float, float] | None = None,
    history: int | None = None,
    parallel: Mapping[str, Kind] | None = None,
    columns: Mapping[str, Kind] | None = None,
    users: Table | None = None,
    items: Table | None = None,
    action: str | None = None,
    labels: Mapping[str, Sequence[object]] | None = None,
    negatives: int | None = None,
    offered_for: float | timedelta | None = None,
    keep_repeats: bool | None = None,
    seed: int = 0,
    memory: int | str = MEMORY_DEFAULT,
) -> Prepared:
    """Splits a log, and writes its samples, a catalog, the users' histories and a schema.

    A sample sees only what came before its time. Events of one time are not in each other's
    histories, and stay in one part. Rows that lack a value are counted and left out.

    Args:
        log: A frame or paths, as for `Job.loader`.
        to: A new local directory, which appears only when it is complete.
        task: `pairs` has a sample for each event, for `TwoTower`. `sequences` has histories in
            which each training event is a target once, for `SASRec`. `clicks` adds negatives and
            the label `click` to the pairs, for a ranker.
        user: The column of user IDs.
        item: The column of item IDs.
        time: A column of numbers, dates or timestamps.
        file: The `[file]` settings of a schema, such as `{"delimiter": "::"}`.
        missing: The values that mean "no value" in the log and the tables, or such a list for each
            column. Without it, a user or an item named `NA`, `NULL`, `null` or `\\\\N` is an error.
        ordered: Whether the lines of one time are in the order in which their events happened.
            An earlier line then counts as an earlier time.
        split_at: The times at which the validation data and the test data begin. A time without a
            zone is in UTC. Default: each user's last time is tested, and the one before it
            validates. Users with fewer than three times are then only trained.
        shares: Splits by time instead, where the three parts have these shares of the events.
            `(1, 0, 0)` trains on all, and lets `Prepared.append` add later days.
        history: The most earlier items in a sample. Default: 10 for `pairs`, 50 for `sequences`
            and 0 for `clicks`.
        parallel: The columns of the log that accompany the items of a history, each with its kind:
            "key" for an action, "number", "label", or "time" for the column `time`. The column `X`
            becomes `history_X`, and the times become `history_time`. Timestamps are read as
            microseconds. With times, the sample's own `time` is an input too, for which a request
            sends the present time.
        columns: The columns that a sample takes from its own event, each as a "key", a "number" or
            a "label". A request must know the keys and numbers, as it knows the device. Negatives
            get those of their event, and no such label.
        users: A table with features of the users.
        items: A table with features of the items. The catalog has all of its items.
        action: The column from which `labels` are made.
        labels: The actions that make each label 1, as in `{"buy": ["purchase"]}`. With a label
            `click`, the events for which it is 0 were only shown, and enter no history.
        negatives: For `clicks`, the number of items that are drawn for each chosen one, uniformly
            from those on offer. A draw that hits an item which the user has chosen by then is left
            out. Default: 4, or 0 if `labels` has `click`.
        offered_for: An item is on offer from its first event on. With this span, that ends once it
            has had no event in the present span or the one before. Spans are counted from 0, or
            1970. It is a timedelta, or a number if the times are. Default: no end.
        keep_repeats: Whether a user's later events with the same item, and the same `action`, are
            kept. A sample's item can then be in its history. Default: only with `labels`.
        seed: The seed of the negatives.
        memory: The most memory to take, in bytes or as "2GiB", from 512 MiB. The rest spills to the
            disk of `to`. A frame and its compressed copy do not count.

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
    if task != "clicks" and (negatives is not None or offered_for is not None):
        raise ValueError(
            "negatives and offered_for need task='clicks', because the retrievers draw their own"
        )
    actions = _actions(labels)
    if negatives is None:
        negatives = _NEGATIVES if task == "clicks" and "click" not in actions else 0
    settings = Settings(
        task=task,
        user=user,
        item=item,
        time=time,
        action=action,
        file=_settings.file_settings(file),
        missing=_settings.missing_words(missing),
        ordered=_check.instance("ordered", ordered, bool),
        keep_repeats=bool(actions if keep_repeats is None else keep_repeats),
        history=_check.integer("history", history, 1 if task == "sequences" else 0),
        parallel=_settings.kinds("parallel", parallel, "time", "key", "number", "label"),
        columns=_settings.kinds("columns", columns, "key", "number", "label"),
        user_columns=_settings.table_kinds("users", users),
        item_columns=_settings.table_kinds("items", items),
        labels=actions,
        negatives=_check.integer("negatives", negatives),
        offered_for=_span(offered_for),
        seed=_check.integer("seed", seed),
    )
    split = Split.of(split_at, shares)
    limit = memory_bytes(memory)
    directory = _check.location("to", to).directory()
    if directory is None:
        raise ValueError(f"to must be a local path, got {to}; copy the files afterwards")
    target = Path(directory)
    if target.exists():
        raise UsageError(f"to: {target} exists; open it with `Prepared`, or choose a new directory")
    offers_dates = None if offered_for is None else isinstance(offered_for, timedelta)
    _folder.create(target, log, _tables(users, items), settings, split, limit, offers_dates)
    return Prepared(target)


def _actions(labels: Mapping[str, Sequence[object]] | None) -> dict[str, list[str]]:
    if not isinstance(labels, Mapping | None):
        raise TypeError("labels must map names to actions, as in {'buy': ['purchase']}")
    actions = {}
    for name, own in (labels or {}).items():
        actions[_check.instance("labels", name, str)] = _settings.words(f"labels[{name!r}]", own)
        if not own:
            raise ValueError(f"labels[{name!r}] has no action; list those that make it 1")
    return actions


def _span(offered_for: float | timedelta | None) -> float | None:
    if offered_for is None:
        return None
    span = offered_for.total_seconds() if isinstance(offered_for, timedelta) else offered_for
    if _check.number("offered_for", span) <= 0:
        raise ValueError(f"offered_for must be above 0, got {offered_for}")
    return float(span)
