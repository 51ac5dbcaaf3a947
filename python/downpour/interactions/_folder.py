"""Builds a prepared folder, or adds a day to one. A failure leaves the folder as it was."""

import fcntl
import json
import logging
import os
import shutil
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager, nullcontext
from dataclasses import asdict
from pathlib import Path
from typing import TypedDict

import pyarrow.parquet as pq

from downpour import _native
from downpour.data._source import Data
from downpour.errors import DataError, NotFoundError, UsageError
from downpour.interactions import _database, _events, _files, _histories, _negatives
from downpour.interactions._database import Database
from downpour.interactions._events import Split
from downpour.interactions._schema import schema_of
from downpour.interactions._settings import PARTS, Settings, Table
from downpour.interactions._tables import load_table

_log = logging.getLogger("downpour")

_DESCRIPTION = "prepared.json"
#: The complete files of a new day, while they are moved to their places.
_PENDING = ".pending"
#: The counts that describe the whole folder. The others add up over its days.
_TOTALS = ("items", "users", "untested_users")
_WARNINGS = {
    "missing_user": "rows without a user were left out",
    "missing_item": "rows without an item were left out",
    "missing_time": "rows without a time were left out",
    "missing_action": "rows without an action were left out",
    "duplicates": "copies of other rows were left out",
}


class Description(TypedDict, total=False):
    """The contents of prepared.json. Format 3 and earlier have only the first three fields."""

    format: int
    schema: dict[str, object]
    counts: dict[str, int]
    settings: dict[str, object]
    #: The number of files of the training part, if it has all events and can grow.
    days: int


def describe(folder: Path) -> Description:
    try:
        description: Description = json.loads((folder / _DESCRIPTION).read_text())
    except (FileNotFoundError, NotADirectoryError):
        raise NotFoundError(f"{folder} has no prepared log; call `prepare` first") from None
    _native.check_format(str(folder / _DESCRIPTION), description.get("format", 1))
    return description


def create(
    folder: Path,
    log: Data,
    tables: Mapping[str, Table],
    settings: Settings,
    split: Split,
    memory: int,
    offers_dates: bool | None,
) -> None:
    """`offers_dates` says whether `offered_for` is meant for dates, if it is set."""
    settings.check_missing(tables)
    folder.parent.mkdir(parents=True, exist_ok=True)
    with _workplace(folder.parent, memory) as (database, output):
        counts = _events.load_log(database, log, settings, has_past=False)
        if offers_dates not in (None, _database.has_dates(database)):
            wanted = "a number in their unit" if offers_dates else "a timedelta"
            raise DataError(f"log: for times such as these, pass {wanted} as `offered_for`")
        counts |= _events.find_events(database, settings, None)
        counts |= _events.split_events(database, settings, split, is_new=True)
        can_grow = not counts["validation"] and not counts["test"]
        for side, table in tables.items():
            load_table(database, side, table, settings, {})
        has_lags = _write_day(database, output, settings, split, 0, can_grow)
        if not can_grow and not pq.read_metadata(output / "train.parquet").num_rows:
            raise DataError(
                "log: no user has two training events at different times; pass task='pairs'"
            )
        description: Description = {
            "format": _native.FORMAT,
            "schema": schema_of(database, settings, has_lags).to_dict(),
            "counts": counts,
            "settings": asdict(settings),
        }
        if can_grow:
            description["days"] = 1
        _warn(database, counts, settings, split)
        _publish(output, description, folder)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    """Keeps other writers out, and completes the day at which an earlier one was stopped."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        _move_pending(folder)
        yield
    finally:
        os.close(descriptor)


def open_whole(folder: Path) -> Description:
    """Like `describe`, for a reader, which must not see a part of a day."""
    with _locked(folder) if (folder / _PENDING).exists() else nullcontext():
        return describe(folder)


@contextmanager
def opened_to_grow(folder: Path) -> Iterator[Description]:
    with _locked(folder):
        description = describe(folder)
        if "days" not in description:
            raise UsageError(
                f"{folder} was not prepared with all events in training, so it takes no later "
                "ones; prepare the log again with shares=(1, 0, 0)"
            )
        yield description


def append(
    folder: Path,
    old: Description,
    log: Data,
    tables: Mapping[str, Table],
    settings: Settings,
    memory: int,
) -> str:
    """Returns the name of the day's file."""
    settings.check_missing(tables)
    split = Split(shares=(1, 0, 0))
    with _workplace(folder, memory) as (database, output):
        stored = _files.open_past(database, folder, old["days"])
        counts = _events.load_log(database, log, settings, has_past=True)
        start = old["counts"]["train"] + (0 if settings.keep_repeats else old["counts"]["repeats"])
        counts |= _events.find_events(database, settings, start)
        counts |= _events.split_events(database, settings, split, is_new=False)
        for side, table in tables.items():
            load_table(database, side, table, settings, stored)
        _write_day(database, output, settings, split, old["days"], can_grow=True)
        _warn(database, counts, settings, split)
        for name in counts.keys() - _TOTALS:
            counts[name] += old["counts"][name]
        new: Description = {
            "format": _native.FORMAT,
            "counts": counts,
            "settings": asdict(settings),
            "days": old["days"] + 1,
        }
        _publish(output, old | new, folder / _PENDING)
    _move_pending(folder)
    return _files.day_name(old["days"])


@contextmanager
def _workplace(parent: Path, memory: int) -> Iterator[tuple[Database, Path]]:
    with (
        closing(_native.Scratch(str(parent))) as scratch,
        _database.connect(scratch.path, memory) as database,
    ):
        yield database, scratch.path / "output"


def _write_day(
    database: Database, output: Path, settings: Settings, split: Split, day: int, can_grow: bool
) -> bool:
    """Writes all Parquet files, and returns whether the samples have lags."""
    _files.write_events(database, output, day, can_grow)
    _files.write_catalog(database, output, settings, split.is_by_time)
    _histories.build_timeline(database, settings)
    if settings.negatives:
        _negatives.find_choices(database, settings)
    has_lags = False
    if settings.task == "sequences":
        _histories.assign_targets(database, settings.history)
        # Otherwise each item of a history is a target, and follows from the one before it.
        has_lags = can_grow or _histories.has_training_ties(database)
    for part, name in enumerate(PARTS[: 1 if day else None]):
        path = output / f"{name}.parquet"
        if can_grow and part == 0:
            path /= _files.day_name(day)
        _files.write_samples(database, path, settings, part, has_lags)
    _files.write_users(database, output, settings, has_past=day > 0)
    return has_lags


def _warn(database: Database, counts: dict[str, int], settings: Settings, split: Split) -> None:
    fate = "kept" if settings.keep_repeats else "left out; see `keep_repeats`"
    warnings = _WARNINGS | {"repeats": f"events repeat an item of their user, and were {fate}"}
    # Most users have no event in a short test period, which is no fault of the log.
    if not split.is_by_time:
        warnings["untested_users"] = "users have no test event"
    for name, text in warnings.items():
        if counts.get(name):
            _log.warning("log: %d %s", counts[name], text)
    if split.times is not None and not counts["test"]:
        end = _database.first(database, "select max(time) from events")
        _log.warning("log: it ends at %s, so `split_at` leaves the test part empty", end)
    for own in settings.label_columns:
        if counts["train"] and not _database.first(
            database, f"select 1 from events where {own.value}"
        ):
            actions = settings.labels[own.name]
            _log.warning("log: no event has an action of the label %r: %s", own.name, actions)


def _publish(output: Path, description: Description, target: Path) -> None:
    (output / _DESCRIPTION).write_text(json.dumps(description, indent=2))
    for path in [output, *output.rglob("*")]:
        descriptor = os.open(path, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    output.rename(target)


def _move_pending(folder: Path) -> None:
    pending = folder / _PENDING
    if not pending.exists():
        return
    files = [path for path in pending.rglob("*") if path.is_file()]
    for path in sorted(files, key=lambda path: path.name == _DESCRIPTION):
        path.replace(folder / path.relative_to(pending))
    shutil.rmtree(pending)
