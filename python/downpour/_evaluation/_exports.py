"""Passes an evaluation of exported models to the native module. This needs no PyTorch."""

from collections.abc import Iterable, Sequence
from typing import TypedDict

from downpour import _native
from downpour._base import _check
from downpour._evaluation._slices import Names, Slicing
from downpour.data._schema import Schema
from downpour.data._source import Data, Source

#: Replaces the limit on the memory of a recommender's events, unless it is `None`.
EVENT_BYTES_MAX: int | None = None


class Options(TypedDict):
    data: Sequence[str]
    k: list[int] | None
    slices: Sequence[str]
    unseen: Sequence[str]
    sampled: bool
    by: str | None
    batch_size: int | None
    event_bytes_max: int | None


def open_data(
    argument: str,
    data: Data,
    models: Sequence[_native.Model],
    required: Sequence[str],
    others: Iterable[str | None] = (),
) -> Source:
    """Opens the columns `required`, and whichever of `others` and of the models' a frame has."""
    schemas = [Schema(model.schema()) for model in models]
    wanted = [*required, *filter(None, others)]
    for model, schema in zip(models, schemas, strict=True):
        wanted += schema.native.all_columns()
        wanted += (alias for aliases in model.aliases().values() for alias in aliases)
    columns = list(dict.fromkeys(wanted))
    return schemas[0].open_columns(argument, data, columns, set(columns) - set(required))


def prepare(
    data: Data,
    models: Sequence[_native.Model],
    required: Sequence[str],
    k: int | Sequence[int] | None,
    slicing: tuple[Names, Names],
    *,
    sampled: bool = False,
    by: str | None = None,
    batch_size: int | None = None,
) -> tuple[Source, Options]:
    """Checks the arguments of an evaluation. The options are valid while the source lives."""
    cutoffs = None if k is None else _check.cutoffs(k)
    columns, features = Slicing.checked(*slicing) or ((), ())
    by = None if by is None else _check.instance("by", by, str, "the name of a column")
    size = None if batch_size is None else _check.integer("batch_size", batch_size, 1)
    source = open_data("data", data, models, required, [*columns, by])
    return source, Options(
        data=source.paths,
        k=cutoffs,
        slices=columns,
        unseen=features,
        sampled=bool(sampled),
        by=by,
        batch_size=size,
        event_bytes_max=EVENT_BYTES_MAX,
    )
