"""Makes an export correct its probabilities for a `negative_sampling_rate`."""

from collections.abc import Mapping

from downpour._evaluation import _outputs
from downpour._training._model import AttachedModel, ExportArguments
from downpour.data._batch import Batch
from downpour.data._schema import Schema, sampling_rate
from downpour.errors import UsageError

_BINARY = ("logits", "probabilities")


def rates_to_correct(
    model: AttachedModel,
    schema: Schema | None,
    example: Batch | None,
    kinds: Mapping[str, str | None],
    arguments: ExportArguments,
) -> dict[str, float]:
    """Returns the rate of the prediction that has one. `kinds` has each prediction's kind."""
    stated = arguments.negative_sampling_rate
    if schema is None:
        return _without_schema(model, kinds, arguments)
    rate = sampling_rate(schema.spec)
    if stated not in (None, rate or 1):
        raise ValueError(
            f"negative_sampling_rate is {stated}, but that of the schema is {rate or 1}; omit it"
        )
    if example is not None and sampling_rate(example.spec) not in (None, rate):
        raise UsageError(
            "example was read with another `negative_sampling_rate` than that of the job's schema; "
            "to change the rate, train a new job with `warm_start`"
        )
    if rate is None:
        return {}
    [label] = schema.labels
    if kinds.get(label) in _BINARY:
        return {label: rate}
    if _outputs.declared(arguments.outputs, label) != "values":
        raise UsageError(
            f"the export cannot correct for `negative_sampling_rate`, because none of the results "
            f"{list(kinds)} is known to predict {label!r}; return one logit or probability per "
            f"sample, alone or under the key {label!r}"
        )
    return {}


def _without_schema(
    model: AttachedModel, kinds: Mapping[str, str | None], arguments: ExportArguments
) -> dict[str, float]:
    stated = arguments.negative_sampling_rate
    if stated is None and arguments.outputs != "values" and (read := model.sampled_reads.rates()):
        raise UsageError(
            f"a Dataset has read data with the `negative_sampling_rate` {read[0]}, but `example` "
            f"does not say whether the model was trained on it; pass negative_sampling_rate="
            f"{read[0]} or a Batch of that Dataset if so, and otherwise negative_sampling_rate=1"
        )
    if stated is None or stated == 1:
        return {}
    binary = [name for name, kind in kinds.items() if kind in _BINARY]
    if len(binary) != 1:
        raise UsageError(
            f"negative_sampling_rate corrects one prediction, but {len(binary)} of the results "
            f"{list(kinds)} are logits or probabilities; declare that one in `outputs`"
        )
    return {binary[0]: float(stated)}
