"""Derives a schema from the arguments of a model that was trained without one.

Each argument is a column of the same name (docs/reference/python.md#columns).
"""

import logging
import math
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple, TypedDict

from downpour.data._keys import Ids as IdsLike
from downpour.data._keys import _array, _is_integer


class Part(TypedDict, total=False):
    """The rows of one table in an input (docs/reference/export-format.md)."""

    table: str
    features: list[str] | None
    key: str
    pool: str
    weighted: bool
    padding: int | None


class Description(TypedDict, total=False):
    """Where the predictor gets an input from. Its `kind` decides which other fields it has."""

    kind: str
    features: list[str]
    range: list[int]
    parts: list[Part]


class Ids(NamedTuple):
    """The arguments of the model that an embedding module received unchanged."""

    name: str
    value: IdsLike
    dim: int
    offsets: str | None
    weights: str | None
    #: The number of IDs per sample, unless they are pooled.
    length: int | None


class Input(NamedTuple):
    """A part of the example, or the result of a lookup with the IDs of each of its parts."""

    value: Any
    description: Description
    ids: Sequence[Ids | None] = ()


def derive_schema(
    inputs: dict[str, Input], complete: set[str]
) -> tuple[dict[str, object], dict[str, int]]:
    """Returns the schema, and makes the descriptions of `inputs` refer to its features.

    The `complete` arguments are neither padded nor cut. The second result has the length of each
    of their features.
    """
    lookups = [
        (part, ids)
        for source in inputs.values()
        for part, ids in zip(source.description.get("parts", ()), source.ids, strict=True)
        if ids is not None
    ]
    # A column has one list per sample, so it cannot be split into bags in two ways.
    splits = Counter(name for name, _ in {(ids.name, ids.offsets) for _, ids in lookups})
    lookups = [(part, ids) for part, ids in lookups if splits[ids.name] == 1]
    arguments = {
        name: source for name, source in inputs.items() if source.description["kind"] == "argument"
    }
    columns = _column_names(
        {*arguments, *(name for _, ids in lookups for name in (ids.name, ids.weights) if name)}
    )
    lengths = {name: math.prod(argument.value.shape[1:]) for name, argument in arguments.items()}
    lengths |= {ids.name: ids.length for _, ids in lookups if ids.length}
    keys: dict[str, dict[str, str | int]] = {}
    first: dict[str, str] = {}
    required: dict[str, int] = {}

    def feature(name: str, **key: str | int) -> str:
        key |= {"column": columns[name]}
        if lengths.get(name, 1) > 1 and name not in complete:
            key |= {"pool": "padded", "max_len": lengths[name]}
        chosen = columns[name]
        uses = 1
        while keys.setdefault(chosen, key) != key:
            uses += 1
            chosen = f"{columns[name]}#{uses}"
        first.setdefault(name, chosen)
        if name in complete:
            required[chosen] = lengths[name]
        return chosen

    for part, ids in lookups:
        weights = {"weights": columns[ids.weights]} if ids.weights else {}
        is_raw = _is_raw(ids, columns[ids.name], part["padding"])
        is_padded = is_raw and ids.length and ids.name not in complete
        if is_padded and _is_padded_on_the_left(ids, part["padding"]):
            logging.getLogger("downpour").warning(
                "the example pads column %r at the start, but the export pads short lists at the "
                "end; score lists of %d IDs that are padded as in training",
                columns[ids.name],
                ids.length,
            )
        part["features"] = [
            feature(ids.name, table=part["table"], dim=ids.dim, raw=is_raw, **weights)
        ]
    numbers = []
    end = 0
    for name, (value, description, _) in arguments.items():
        if value.is_floating_point():
            length = lengths[name]
            numbers.append({"column": columns[name]} | ({"length": length} if length > 1 else {}))
            description |= {"kind": "numbers", "range": [end, end := end + length]}
        else:
            # The feature of a schema must name a table, although no rows are read for this one.
            known = first.get(name) or feature(name, table="(none)", dim=1, raw=True)
            description |= {"kind": "keys", "features": [known]}
    features = [{"name": name, **key} for name, key in keys.items()]
    return {"key": features, "number": numbers}, required


def _column_names(arguments: set[str]) -> dict[str, str]:
    """Names each argument after its parameter or key, or by its whole path if that is unclear."""
    paths = {
        argument: argument.removeprefix("input.").replace("[", ".").rstrip("]")
        for argument in arguments
    }
    short = {
        argument: argument.partition("[")[2][:-1] or argument.rpartition(".")[2]
        for argument in arguments
    }
    counts = Counter(short.values())
    return {
        argument: paths[argument] if counts[name] > 1 or name.isdigit() else name
        for argument, name in short.items()
    }


def _is_padded_on_the_left(ids: Ids, padding: int | None) -> bool:
    rows = _array(ids.value, ids.name).reshape(-1, ids.length or 1).tolist()
    return any(row[0] % 2**64 == padding != row[-1] % 2**64 for row in rows)


def _is_raw(ids: Ids, column: str, padding: int | None) -> bool:
    """Returns True for integers, which are keys as they are, and False for strings."""
    array = _array(ids.value, ids.name)
    items = array.ravel().tolist()
    # Bags of different lengths are an array of lists.
    items = [item for row in items for item in (row if isinstance(row, list | tuple) else [row])]
    if array.dtype.kind in "iu" or (items and all(map(_is_integer, items))):
        keys = [item % 2**64 for item in items if item % 2**64 != padding]
        if keys and min(keys) >= 2**40 and max(keys) < 2**64 - 2**40 and max(keys) >= 2**63:
            logging.getLogger("downpour").warning(
                "the export uses the integers of column %r as keys without hashing them; if they "
                "are from hash_ids or a Dataset, give the example strings or the Batch instead",
                column,
            )
        return True
    return False
