"""Schemas, which map the columns of data files to the inputs of a model."""

import copy
import json
import logging
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple, TypedDict

from downpour import _native
from downpour._base import _check
from downpour.data._source import Data, Source
from downpour.data._storage import Storage
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

#: The objectives that compare the rows of a list.
RANKING_OBJECTIVES = ("pairwise", "listwise")
#: The objectives for which a model's results are values, and neither logits nor probabilities.
VALUE_OBJECTIVES = ("regression", *RANKING_OBJECTIVES)
#: The parallel label that says which items of a sequence are targets, and what each may see.
TARGET_LAG = "target_lag"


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
    #: The index of the history for each of whose items the feature has one key.
    along: int | None = None


class Parallel(NamedTuple):
    """A column of times, numbers or labels with one value for each item of a history."""

    name: str
    #: "time", "number" or "label".
    kind: str
    #: The name of the history.
    along: str
    #: Its columns among the times of a batch, or for another kind among its parallel floats.
    start: int
    stop: int
    #: Whether it is the one time of each sample that the setting `now` names.
    is_now: bool


class LabelSpec(TypedDict, total=False):
    column: str
    classes: list[str]
    objective: str
    loss_weight: float
    positive_weight: float
    negative_weight: float
    negative_sampling_rate: float


class ColumnSpec(TypedDict, total=False):
    name: str
    aliases: list[str]


class Spec(TypedDict, total=False):
    """The settings of a schema, as far as the package reads them. The dictionary has all."""

    weight: str
    user: str
    group: str
    column: list[ColumnSpec]
    key: list[dict[str, object]]
    bucket: list[dict[str, object]]
    cross: list[dict[str, object]]
    number: list[dict[str, object]]
    label: list[LabelSpec]
    parallel: list[dict[str, str]]


class Schema:
    """The features, numbers and labels of a dataset (docs/reference/schema.md).

    Args:
        source: The path of a TOML file, or a dictionary with the same structure, such as
            `{"dim": 16, "key": [{"column": "user"}], "label": [{"column": "click"}]}`.

    Attributes:
        features: The sparse features, in the order of `Batch.sparse`.
        numbers: The name of each column of `Batch.numbers`.
        passthrough: The type of each passthrough column, "text" or "bytes", by its name.
        parallel: The times, numbers and labels that accompany the items of a history.
        labels: The names of the labels.
        objectives: "binary", "regression", "multiclass", "pairwise" or "listwise", for each label
            whose settings decide that.
        classes: The classes of each multiclass label, as strings. `Batch.labels` has their indices.
        output_widths: The number of columns that a model returns for each label: one, or one for
            each class.
        storage: The `Storage` of each table for which the schema has settings, by name.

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
            source = source.native
        elif isinstance(source, Mapping):
            try:
                text = json.dumps(dict(source), default=lambda value: value.tolist())
            except AttributeError:
                raise TypeError("schema must hold only strings, numbers, lists and dicts") from None
            source = _native.Schema.from_json(text)
        elif not isinstance(source, _native.Schema):
            source = _native.Schema.load(_check.path("schema", source))
        self.native: _native.Schema = source
        self.spec: Spec = json.loads(source.to_json())
        self.storage = {
            table: Storage(**settings)  # type: ignore[arg-type]
            for table, settings in source.storage().items()
        }
        self.features = tuple(
            Feature(*(getattr(feature, field) for field in Feature._fields))
            for feature in source.features()
        )
        self.numbers = tuple(source.numbers())
        self.passthrough = dict(source.passthrough())
        self.parallel = tuple(map(Parallel._make, source.parallel()))
        self.labels = tuple(source.labels())
        self.objectives = source.objectives()
        self.classes = {label: tuple(names) for label, names in source.classes().items()}
        self.output_widths = tuple(len(self.classes.get(label, ())) or 1 for label in self.labels)

    @classmethod
    def infer(
        cls,
        data: Data,
        label: str | Sequence[str] | None = None,
        *,
        dim: int | None = None,
        file: Mapping[str, object] | None = None,
    ) -> "Schema":
        """Reads all of the data, and returns the schema that `psctl data inspect` suggests.

        Each guess and each column that is left out is logged as a warning. The result has the means
        of the numbers, so infer it once, from the training data.

        Args:
            data: A frame or paths, as for `Job.loader`.
            label: The column or columns to predict, or `[]` for none. Default: a guess.
            dim: The dimension of all embeddings. Default: 16.
            file: The schema's `[file]` settings, such as `{"encoding": "windows-1252"}`, or the
                `columns` of text files without a header line.

        Raises:
            DataError: The data cannot be read.
            UsageError: A label is unknown or unusable, or none can be guessed.

        Examples:
            >>> frame = {"item": ["pen", "ink"] * 2, "click": [1, 0, 0, 1]}
            >>> downpour.Schema.infer(frame, label="click")
            <downpour.Schema: 1 features, 0 numbers, labels ['click']>
        """
        given = () if label is None else label if isinstance(label, list | tuple) else [label]
        labels = [_check.instance("label", name, str) for name in given]
        settings = {} if dim is None else {"dim": _check.integer("dim", dim, 1)}
        source = Source("data", data)
        base = cls({} if file is None else {"file": file}).native
        native, notes = _native.Schema.infer(source.paths, None if label is None else labels, base)
        for note in notes:
            _log.warning("Schema.infer: %s", note)
        return cls(cls(native).to_dict() | settings)

    def to_dict(self) -> dict[str, Any]:
        """Returns a copy of the settings, which can be changed and passed to `Schema`.

        Examples:
            >>> settings = downpour.Schema(schema).to_dict()
            >>> downpour.Schema(settings | {"dim": 32}).features[0].dim
            32
        """
        return copy.deepcopy(dict(self.spec))

    def open(self, data: Data, *, trains: bool = False, has_labels: bool = True) -> Source:
        """Opens `data` for this schema. Only a training frame must have the sample weights."""
        optional = [] if trains else [self.spec.get("weight")]
        if not has_labels:
            optional += [label["column"] for label in self.spec.get("label", ())]
            sections = self.spec.get("parallel", ())
            optional += [own["column"] for own in sections if own["kind"] == "label"]
            optional += [self.spec.get("user"), self.spec.get("group")]
        columns = self.native.columns()
        unread = [] if trains else sorted({*self.native.all_columns()} - {*columns})
        return self.open_columns("data", data, columns + unread, optional + unread)

    def open_columns(
        self, argument: str, data: Data, columns: list[str], optional: Collection[str | None]
    ) -> Source:
        """Opens some columns of `data`, and their aliases."""
        for section in self.spec.get("column", ()):
            if aliases := section.get("aliases"):
                columns = list(dict.fromkeys([*columns, *aliases]))
                optional = [*optional, section["name"], *aliases]
        return Source(argument, data, columns, optional)

    def sharing_keys_with(self, feature: str) -> set[str]:
        """Returns the other features in which a value has the same row as in `feature`."""
        index = [own.name for own in self.features].index(feature)
        return set(self.native.sharing_keys_with(index)) - {feature}

    def __reduce__(self) -> tuple[type["Schema"], tuple[Spec]]:
        return Schema, (self.spec,)

    def __repr__(self) -> str:
        counts = f"{len(self.features)} features, {len(self.numbers)} numbers"
        return f"<downpour.Schema: {counts}, labels {list(self.labels)}>"


def require_choices(spec: Spec) -> None:
    """Checks that the first label, if there is one, can say whether a user chose an item."""
    for label in spec.get("label", [])[:1]:
        if "classes" in label:
            raise UsageError(
                "a retrieval model needs to know which items were chosen, but label "
                f"{label['column']!r} has `classes`; list those of a choice in `positive` instead"
            )


def sampling_rate(spec: Spec) -> float | None:
    """Returns the `negative_sampling_rate`, which only a schema with one label can have."""
    return next((label.get("negative_sampling_rate") for label in spec.get("label", ())), None)


SchemaSource = Schema | _native.Schema | Mapping[str, object] | _check.Path
