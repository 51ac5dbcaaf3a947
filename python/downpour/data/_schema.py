"""Schemas, which map the columns of data files to the inputs of a model."""

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from downpour import _check, _native
from downpour._storage import Storage


class Feature(NamedTuple):
    """A sparse feature of a schema."""

    name: str
    table: str
    dim: int
    #: "sum", "mean", "sqrtn" or "padded".
    pooling: str
    max_len: int | None
    #: False if the column's integers are used as keys (`raw = true`).
    hashed: bool
    #: Whether the schema names a weight column. A map or vector column has weights without one.
    weighted: bool
    #: The end of a list that `max_len` keeps: "first" or "last".
    keep: str = "first"


class Schema:
    """The features, numbers and labels of a dataset (docs/reference/schema.md).

    Args:
        source: The path of a TOML file, or a dictionary with the same structure, such as
            `{"dim": 16, "key": [{"column": "user"}], "label": [{"column": "click"}]}`.

    Attributes:
        features: The sparse features, in the order of `Batch.sparse`.
        numbers: The name of each column of `Batch.numbers`.
        labels: The names of the labels.

    Raises:
        UsageError: The schema is invalid.

    Examples:
        >>> keys = [{"column": "item"}, {"column": "history", "table": "item", "pool": "mean"}]
        >>> schema = downpour.Schema({"dim": 8, "key": keys, "label": [{"column": "click"}]})
        >>> [(feature.name, feature.table) for feature in schema.features]
        [('item', 'item'), ('history', 'item')]
        >>> schema.labels
        ('click',)
    """

    def __init__(self, source: "SchemaSource") -> None:
        if isinstance(source, Schema):
            source = source._native
        elif isinstance(source, Mapping):
            try:
                text = json.dumps(dict(source), default=lambda value: value.tolist())
            except AttributeError:
                raise TypeError("schema must hold only strings, numbers, lists and dicts") from None
            source = _native.Schema.from_json(text)
        elif not isinstance(source, _native.Schema):
            source = _native.Schema.load(_check.path("schema", source))
        self._native: _native.Schema = source
        described = json.loads(source.describe())
        self._spec: dict[str, Any] = described["spec"]
        self._storage = {
            table: Storage(**settings) for table, settings in described["storage"].items()
        }
        self.features = tuple(Feature(**feature) for feature in described["features"])
        self.numbers: tuple[str, ...] = tuple(described["numbers"])
        self.labels: tuple[str, ...] = tuple(described["labels"])

    def __reduce__(self) -> tuple[Any, ...]:
        return Schema, (self._spec,)

    def __repr__(self) -> str:
        counts = f"{len(self.features)} features, {len(self.numbers)} numbers"
        return f"<downpour.Schema: {counts}, labels {list(self.labels)}>"


SchemaSource = Schema | _native.Schema | Mapping[str, Any] | _check.Path
