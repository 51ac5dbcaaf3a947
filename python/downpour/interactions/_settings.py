"""The options of `prepare`, their checks, and the columns that follow from them."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import KW_ONLY, dataclass
from typing import Literal, NamedTuple

from downpour._base import _check
from downpour.data._schema import TARGET_LAG
from downpour.data._source import Data

Task = Literal["pairs", "sequences", "clicks"]
Kind = Literal["time", "key", "number", "label"]
Missing = Sequence[str] | Mapping[str, Sequence[str]]

PARTS = ("train", "validation", "test")
_RESERVED = ("user", "item", "time", "history", "click")


@dataclass(frozen=True)
class Table:
    """A table with features of the users or of the items, for `prepare`.

    Attributes:
        data: A frame or paths, as for `Job.loader`.
        columns: The columns to keep, each as a "key" or a "number". They may hold lists.
        id: The column of IDs. Default: the name that it has in the log.
        time: The column with the time at which a row was written, if an ID has several. A sample
            then gets the last row from before its own time. Default: the rows never change.
        file: The `[file]` settings of a schema. Default: those that the files imply.

    Examples:
        >>> log = {"user": [1, 1], "item": ["pen", "ink"], "time": [10, 20]}
        >>> prices = {"item": ["pen", "ink"], "price": [2.5, 7.0]}
        >>> items = downpour.interactions.Table(prices, {"price": "number"})
        >>> downpour.interactions.prepare(log, "priced", shares=(1, 0, 0), items=items).item_inputs
        ['item', 'price']
    """

    data: Data
    columns: Mapping[str, Kind]
    _: KW_ONLY
    id: str | None = None
    time: str | None = None
    file: Mapping[str, object] | None = None


class Column(NamedTuple):
    #: Its name in the user's data.
    source: str
    kind: Kind
    #: Its name in the tables of the database, where a user's names could collide.
    value: str
    #: Its name in the prepared files.
    name: str


def _columns(kinds: Mapping[str, Kind], prefix: str) -> list[Column]:
    return [Column(name, kinds[name], f"{prefix}_{at}", name) for at, name in enumerate(kinds)]


def kinds(argument: str, given: Mapping[str, Kind] | None, *allowed: Kind) -> dict[str, Kind]:
    if not isinstance(given, Mapping | None):
        raise TypeError(f"{argument} must map columns to their kinds, as in {{'action': 'key'}}")
    for source, kind in (given or {}).items():
        _check.choice(f"{argument}[{_check.instance(argument, source, str)!r}]", kind, allowed)
    return dict(given or {})


def table_kinds(argument: str, table: Table | None) -> dict[str, Kind]:
    if table is None:
        return {}
    _check.instance(argument, table, Table, "a downpour.interactions.Table")
    if not table.columns:
        raise ValueError(f"{argument}: the table has no `columns`; name those to keep")
    return kinds(f"{argument}.columns", table.columns, "key", "number")


def words(argument: str, values: object) -> list[str]:
    """Returns values as the text by which a schema matches them."""
    if isinstance(values, str) or not isinstance(values, Sequence | set):
        raise TypeError(f"{argument} must be a list of values, got {values!r}")
    return [str(value) for value in values]


def missing_words(missing: Missing | None) -> list[str] | dict[str, list[str]] | None:
    if isinstance(missing, Mapping):
        return {name: words(f"missing[{name!r}]", own) for name, own in missing.items()}
    return None if missing is None else words("missing", missing)


def file_settings(file: Mapping[str, object] | None) -> dict[str, object]:
    if not isinstance(file, Mapping | None):
        raise TypeError("file must be a dictionary of settings, as in {'delimiter': ';'}")
    return dict(json.loads(json.dumps(dict(file or {}), default=list)))


@dataclass(frozen=True)
class Settings:
    """What a prepared folder stores in order to treat a later day like the first."""

    task: Task
    user: str
    item: str
    time: str
    action: str | None
    file: dict[str, object]
    missing: list[str] | dict[str, list[str]] | None
    ordered: bool
    keep_repeats: bool
    history: int
    parallel: dict[str, Kind]
    columns: dict[str, Kind]
    user_columns: dict[str, Kind]
    item_columns: dict[str, Kind]
    labels: dict[str, list[str]]
    negatives: int
    #: In seconds if the log has dates, and otherwise in the unit of its times.
    offered_for: float | None
    seed: int

    def __post_init__(self) -> None:
        roles = self.roles
        names = {_check.instance(role, name, str) for role, name in roles.items()}
        if len(names) < len(roles):
            raise ValueError(f"{', '.join(roles)} must be different columns, got {roles}")
        self._check_parallel()
        if bool(self.labels) != (self.action is not None):
            raise ValueError("labels and action need each other; pass both")
        if self.task == "sequences" and (self.labels or "label" in self.columns.values()):
            raise ValueError("a sequence has many targets; put their labels into `parallel`")
        if self.action in self.columns:
            raise ValueError(f"columns: {self.action!r} would give away the labels; remove it")
        if self.task == "clicks" and not self.negatives and not self.labels:
            raise ValueError("negatives=0 leaves only positives; pass `labels` with a 'click'")
        # DuckDB ignores the case of names.
        taken = {*_RESERVED, TARGET_LAG}
        features = [*self.columns, *self.user_columns, *self.item_columns]
        labels = [name for name in self.labels if name != "click"]
        for name in [*(own.name for own in self.lists), *features, *labels]:
            if name.lower() in taken or (name.lower() == "events" and name in self.item_columns):
                raise ValueError(f"the prepared files would have two columns {name!r}; rename one")
            if re.fullmatch(r"(.*?)\d+\.\.\1\d+", name):
                raise ValueError(f"a schema would take {name!r} for a range of columns; rename it")
            taken.add(name.lower())

    def check_missing(self, tables: Mapping[str, Table]) -> None:
        """Fails if `missing` names a column that is not read."""
        read = {*self.roles.values(), *self.parallel, *self.columns}
        for table in tables.values():
            read |= {*table.columns, *filter(None, [table.id, table.time])}
        if isinstance(self.missing, dict) and (unknown := self.missing.keys() - read):
            raise ValueError(
                f"missing: no column {min(unknown)!r} is read; use the names {sorted(read)}"
            )

    def _check_parallel(self) -> None:
        if self.parallel and not self.history:
            raise ValueError("parallel needs a history; pass a `history` above 0")
        for source, kind in self.parallel.items():
            if (kind == "time") != (source == self.time):
                raise ValueError(
                    f"parallel: the column {self.time!r}, and no other, must have the kind 'time'"
                )
            if kind != "time" and (source in (self.user, self.item) or source.lower() in _RESERVED):
                raise ValueError(
                    f"parallel: {source!r} is the user, the item or one of {_RESERVED}; rename it"
                )

    @property
    def roles(self) -> dict[str, str]:
        """The columns in which an event must have a value."""
        action = {} if self.action is None else {"action": self.action}
        return {"user": self.user, "item": self.item, "time": self.time, **action}

    @property
    def moment(self) -> str:
        """The column by which one event is before another. `seq` numbers all by time and line."""
        return "seq" if self.ordered else "time"

    @property
    def lists(self) -> list[Column]:
        """The columns that accompany the items of a history."""
        return [
            own._replace(value="time", name="history_time")
            if own.kind == "time"
            else own._replace(name=f"history_{own.source}")
            for own in _columns(self.parallel, "value")
        ]

    @property
    def own(self) -> list[Column]:
        """The columns that a sample takes from its own event."""
        return _columns(self.columns, "own")

    def features(self, side: str) -> list[Column]:
        """Returns the columns of the table of the side "user" or "item"."""
        return _columns(self.user_columns if side == "user" else self.item_columns, side)

    @property
    def label_columns(self) -> list[Column]:
        """The labels that follow from the action. A ranker's first is `click`."""
        names = [*(["click"] if self.task == "clicks" else []), *self.labels]
        return _columns(dict.fromkeys(names, "label"), "label")
