"""Derives a schema from the arguments of a model that was trained without one.

Each argument is a column of the same name (docs/reference/networks.md#columns).
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypedDict

import numpy as np
from numpy.typing import NDArray

from downpour import _native
from downpour._export import _hashing
from downpour.data._keys import Ids as IdsLike
from downpour.data._keys import integer_keys, to_keys
from downpour.errors import UsageError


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


class Derived(NamedTuple):
    schema: dict[str, object]
    #: The length of each feature that is neither padded nor cut.
    complete: dict[str, int]
    #: The features whose short lists are padded at the start.
    padded_at_start: list[str]


def derive_schema(
    inputs: dict[str, Input], complete: set[str], fills: Mapping[str, int], hashed: _hashing.Hashed
) -> Derived:
    """Returns the schema, and makes the descriptions of `inputs` refer to its features.

    Args:
        complete: The arguments that are neither padded nor cut.
        fills: The value with which the model pads each integer argument, if it is known.
        hashed: The argument of `Job.export`.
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
    lists = {
        name: source.value.long()
        for name, source in arguments.items()
        if not source.value.is_floating_point()
    }
    values = {name: integer_keys(value, name) for name, value in lists.items()}
    values |= {ids.name: integer_keys(ids.value, ids.name) for _, ids in lookups}
    for column in hashed.keys() - {columns[name] for name in values}:
        of_ids = sorted(columns[name] for name in values)
        raise ValueError(f"hashed names {column!r}, but the columns of IDs are {of_ids}")
    matrices = {}
    for part, ids in lookups:
        if ids.length and values[ids.name] is None:
            matrices[ids.name] = to_keys(ids.value, part["table"], ids.name)
    matrices |= {name: keys for name, keys in values.items() if keys is not None}
    at_start = _padded_at_start(
        {
            name: keys.reshape(-1, lengths[name])
            for name, keys in matrices.items()
            if lengths.get(name, 1) > 1 and name not in complete
        },
        fills,
    )

    def salt_of(name: str) -> str | None:
        integers = values[name]
        assert integers is not None
        tables = {part["table"] for part, ids in lookups if ids.name == name}
        given = integers[~_is_padding(integers, fills.get(name))]
        return _hashing.salt_of(columns[name], given, sorted(tables), hashed)

    def feature(name: str, **key: str | int) -> str:
        key |= {"column": columns[name]}
        if lengths.get(name, 1) > 1 and name not in complete:
            key |= {"pool": "padded", "max_len": lengths[name]}
            key |= {"keep": "last"} if name in at_start else {}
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
        settings: dict[str, str | int] = {"table": part["table"], "dim": ids.dim, "raw": False}
        if values[ids.name] is not None:
            salt = salt_of(ids.name)
            settings |= {"raw": True} if salt is None else {"salt": salt}
        part["features"] = [feature(ids.name, **settings, **weights)]
    numbers = []
    end = 0
    for name, (value, description, _) in arguments.items():
        if value.is_floating_point():
            length = lengths[name]
            numbers.append({"column": columns[name]} | ({"length": length} if length > 1 else {}))
            description |= {"kind": "numbers", "range": [end, end := end + length]}
        else:
            if name not in first and salt_of(name) is not None:
                raise UsageError(
                    f"the export cannot hash column {columns[name]!r}, because the model computes "
                    "with it before a lookup; pass the keys of each table as an argument of their "
                    "own, unchanged to its module"
                )
            # The feature of a schema must name a table, although no rows are read for this one.
            known = first.get(name) or feature(name, table="(none)", dim=1, raw=True)
            description |= {"kind": "keys", "features": [known]}
    features = [{"name": name, **key} for name, key in keys.items()]
    padded = [name for name, key in keys.items() if key.get("keep") == "last"]
    return Derived({"key": features, "number": numbers}, required, padded)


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


def _is_padding(keys: NDArray[np.int64], fill: int | None) -> NDArray[np.bool_]:
    return np.isin(keys, [_native.PADDING] if fill is None else [_native.PADDING, fill])


def _padded_at_start(lists: Mapping[str, NDArray[np.int64]], fills: Mapping[str, int]) -> set[str]:
    """Returns the arguments that the example pads at the start. Each has shape `[batch, n]`."""
    found = set()
    for name, keys in lists.items():
        is_padding = _is_padding(keys, fills.get(name))
        first, last = is_padding[:, 0], is_padding[:, -1]
        if (first & ~last).any() and not (last & ~first).any():
            found.add(name)
            # A list that runs along this one, such as a mask, may have any value as its padding.
            for other, own in lists.items():
                if own.shape == keys.shape and len(np.unique(own[is_padding])) == 1:
                    found.add(other)
    return found
