"""Writes the samples from which a ranker learns to order a retriever's candidates."""

import os
import shutil
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pyarrow as pa
from numpy.typing import NDArray

from downpour._recommend._requests import RETRIEVAL_COLUMNS, Events
from downpour.data._schema import Schema
from downpour.errors import DataError, UsageError

_LIST = "list"
_LABEL = "chosen"
#: One in this many queries validates.
_VALIDATION_INTERVAL = 5
#: The lists of one row group, which training reads and shuffles together.
_GROUP_LISTS = 256
#: The width of the ranker's embeddings, unless a table is narrower.
_DIM = 16


class RankerSamples(NamedTuple):
    """The result of `Recommender.write_samples`."""

    #: The Parquet files, with four fifths and one fifth of the lists.
    train: Path
    validation: Path
    #: A schema for a ranker. It has the retriever's inputs, `retrieval_rank` and `retrieval_score`.
    schema: Schema
    #: The number of events that have a list.
    lists: int
    #: The number of those that have none, because their item was not retrieved.
    missed: int


class _List(NamedTuple):
    event: int
    is_validation: bool
    #: The candidates' rows in the catalog, their places among the retrieved ones, and their scores.
    items: NDArray[np.int64]
    places: NDArray[np.int64]
    scores: NDArray[np.float32]
    is_chosen: NDArray[np.bool_]


def _lists(events: Events, retrieve: int, negatives: int, seed: int) -> Iterator[_List]:
    random = np.random.default_rng(seed)
    listed = 0
    for query, found in zip(events.queries, events.answers(k=retrieve), strict=True):
        # What the user chose in another event of the same request is no negative.
        others = np.flatnonzero(~np.isin(found.items, query.items))
        listed += len(others) < len(found.items)
        for event, item in zip(query.events, query.items, strict=True):
            if len(own := np.flatnonzero(found.items == item)) and len(others):
                drawn = random.choice(others, min(negatives, len(others)), replace=False)
                places = random.permutation(np.concatenate([own, drawn]))
                is_validation = listed % _VALIDATION_INTERVAL == 0
                items, scores = found.items[places], found.scores[places]
                yield _List(event, is_validation, items, places, scores, places == own[0])


def _rows(events: Events, columns: Sequence[str], lists: Sequence[_List]) -> pa.Table:
    owners = np.repeat([own.event for own in lists], [len(own.items) for own in lists])
    items, places, scores, is_chosen = map(np.concatenate, list(zip(*lists, strict=True))[2:])
    table = events.catalog.take(items)
    for name in columns:
        table = table.append_column(name, events.table[name].take(owners))
    rank, score = RETRIEVAL_COLUMNS
    added = {
        _LIST: pa.array(owners),
        rank: pa.array((places + 1).astype(np.int32)),
        score: pa.array(scores, mask=np.isnan(scores)),
        _LABEL: pa.array(is_chosen.astype(np.int8)),
    }
    for name, values in added.items():
        table = table.append_column(name, values)
    return table


def _ranker_schema(retriever: Schema) -> Schema:
    settings = retriever.to_dict()
    for name in ("file", "where", "weight", "label", "passthrough", "table", "parallel"):
        settings.pop(name, None)
    for section in settings.get("key", ()):
        # The ranker's item is the candidate, and not the last of the history.
        section.pop("last_of", None)
    # A section's own width is that of a table which may have been imported.
    settings["dim"] = min(settings.get("dim") or _DIM, _DIM)
    settings["number"] = [*settings.get("number", ()), {"columns": list(RETRIEVAL_COLUMNS)}]
    return Schema(
        settings | {"group": _LIST, "label": [{"column": _LABEL, "objective": "listwise"}]}
    )


def write(events: Events, to: Path, retrieve: int, negatives: int, seed: int) -> RankerSamples:
    catalog = events.catalog.column_names
    columns = events.table.column_names
    if taken := {_LIST, _LABEL, *RETRIEVAL_COLUMNS} & {*catalog, *columns}:
        raise UsageError(f"the samples get a column {min(taken)!r} of their own; rename yours")
    to.parent.mkdir(parents=True, exist_ok=True)
    staged = Path(tempfile.mkdtemp(prefix=f".{to.name}-", dir=to.parent))
    try:
        (folder := staged / "samples").mkdir()
        count = _write_files(events, folder, columns, _lists(events, retrieve, negatives, seed))
        os.rename(folder, to)
    finally:
        shutil.rmtree(staged, ignore_errors=True)
    missed = sum(len(query.events) for query in events.queries) - count
    paths = to / "train.parquet", to / "validation.parquet"
    return RankerSamples(*paths, _ranker_schema(events.schema), count, missed)


def _write_files(events: Events, folder: Path, columns: list[str], lists: Iterator[_List]) -> int:
    # A program that only loads a model need not wait for this import.
    from pyarrow import parquet

    first = list(islice(lists, _GROUP_LISTS))
    counts = [0, 0]
    if first:
        types = _rows(events, columns, first[:1]).schema
        with (
            closing(parquet.ParquetWriter(folder / "train.parquet", types)) as train,
            closing(parquet.ParquetWriter(folder / "validation.parquet", types)) as validation,
        ):
            group = first
            while group:
                for part, writer in enumerate((train, validation)):
                    if own := [one for one in group if one.is_validation == part]:
                        writer.write_table(_rows(events, columns, own))
                        counts[part] += len(own)
                group = list(islice(lists, _GROUP_LISTS))
    if not all(counts):
        raise DataError(
            f"data has only {sum(counts)} events whose item is among the retrieved ones, which is "
            "too few to train and validate; pass more events, or raise `retrieve`"
        )
    return sum(counts)
