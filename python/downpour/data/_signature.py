"""A model's signature, as a program declares it and as its job stores it."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Literal

from downpour import _native
from downpour._base import _check
from downpour.data._schema import VALUE_OBJECTIVES, Schema, SchemaSource, require_choices

Kind = Literal["logits", "probabilities", "values"]
#: The argument that says what all of a model's results are, or what each is.
Outputs = Kind | Mapping[str, str] | None


@dataclass(frozen=True)
class Output:
    """One result of a model."""

    kind: str
    label: str | None = None
    inferred: bool = False


@dataclass(frozen=True)
class Signature:
    """What a model's results mean, and which side each column describes.

    The job stores it, and training, evaluation, exports and serving read it. A model may declare it
    in an attribute `signature`, as those of `downpour.models` do. The rest is inferred when it is
    first needed (docs/reference/networks.md#signatures).

    Attributes:
        outputs: The model's results, by name. Each has a `kind` ("logits", "probabilities",
            "values" or "vectors"), the `label` that it predicts, and whether it was `inferred`.
        objectives: Whether each label is "binary", a "regression" or "multiclass", or is ranked
            "pairwise" or "listwise".
        sides: Which vector of a retrieval model depends on each column: "user", "item" or "both".
        ids: The column that identifies a "user", and the one that identifies an "item".

    Examples:
        >>> job, model = cluster.job("declared"), Net()
        >>> model.signature = downpour.Signature.ranker(schema)
        >>> history = job.fit(model, "clicks.csv", schema)
        >>> job.signature.outputs["click"].kind
        'logits'
        >>> downpour.Signature.retriever(schema, item=["item", "price"]).sides
        {'item': 'item', 'price': 'item', 'user': 'user'}
    """

    outputs: Mapping[str, Output] = field(default_factory=dict)
    objectives: Mapping[str, str] = field(default_factory=dict)
    sides: Mapping[str, str] = field(default_factory=dict)
    ids: Mapping[str, str] = field(default_factory=dict)

    @staticmethod
    def ranker(
        schema: SchemaSource, outputs: Literal["logits", "probabilities"] = "logits"
    ) -> "Signature":
        """Describes a model with one result per label, or per class of a multiclass label.

        Args:
            schema: A `Schema`, or its path or dictionary.
            outputs: What the results are. Those of a regression or a ranking are always values.
        """
        _check.choice("outputs", outputs, ("logits", "probabilities"))
        schema = Schema(schema)
        results = {}
        for label in schema.labels:
            has_values = schema.objectives.get(label) in VALUE_OBJECTIVES
            results[label] = Output("values" if has_values else outputs, label)
        return Signature(results)

    @staticmethod
    def retriever(schema: SchemaSource, item: str | Sequence[str]) -> "Signature":
        """Describes a model whose result is a dictionary with the vectors `user` and `item`.

        Args:
            schema: A `Schema`, or its path or dictionary. Its `user` is the column of user IDs.
            item: The names of the item's features and numbers. The first is the feature with its
                ID. All other inputs belong to the user.

        Raises:
            ValueError: `item` has an unknown name, or does not start with a feature.
            UsageError: The first label is multiclass.
        """
        schema = Schema(schema)
        require_choices(schema.spec)
        item = [item] if isinstance(item, str) else list(item)
        features = [feature.name for feature in schema.features]
        inputs = {*features, *schema.numbers}
        if not item or item[0] not in features or not inputs.issuperset(item):
            raise ValueError(
                f"item must name the feature with the item's ID and then its other inputs, got "
                f"{item}; the schema has {sorted(inputs)}"
            )
        return _from_native(schema.native.retriever(sorted(inputs - set(item)), item))


def _from_native(native: _native.Signature) -> Signature:
    outputs = {name: Output(*fields) for name, fields in native.outputs.items()}
    return Signature(outputs, native.objectives, native.sides, native.ids)


def read(job: _native.Job) -> Signature:
    return _from_native(job.signature())


def store(job: _native.Job, given: Signature) -> Signature:
    """Adds to the job's signature, and returns the result. Inferred outputs only fill gaps."""
    return _from_native(job.store_signature(json.dumps(dataclasses.asdict(given))))


def declared_by(module: object) -> Signature:
    """Returns the signature of a model, also through DistributedDataParallel, or an empty one."""
    for owner in (module, getattr(module, "module", None)):
        if isinstance(signature := getattr(owner, "signature", None), Signature):
            return signature
    return Signature()


def adopt(job: _native.Job, module: object) -> None:
    """Stores what a model declares. An earlier declaration of an output stays."""
    declared = declared_by(module)
    if declared == Signature():
        return
    stored = read(job)
    schema = job.schema()
    certain = {} if schema is None else Schema(schema).objectives
    outputs = {}
    for name, output in declared.outputs.items():
        if name not in stored.outputs or stored.outputs[name].inferred:
            # A label without an objective may still turn out to be a regression.
            is_presumed = output.label is not None and output.label not in certain
            outputs[name] = dataclasses.replace(output, inferred=is_presumed)
    store(job, dataclasses.replace(declared, outputs=outputs))


def adopt_sides(job: _native.Job, sides: Mapping[str, str], ids: Mapping[str, str]) -> None:
    """Stores the sides and IDs in the signature of an export, which has examined the network."""
    # Without a schema, the columns are the arguments of one export.
    if sides and job.schema() is not None:
        store(job, Signature(sides=sides, ids=ids))
