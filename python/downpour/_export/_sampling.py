"""Makes an export correct its probabilities for the schema's `negative_sampling_rate`."""

import logging
from collections.abc import Mapping

from downpour._evaluation import _outputs
from downpour.data._batch import Batch
from downpour.data._dataset import Dataset
from downpour.data._schema import Schema, sampling_rate
from downpour.data._signature import Outputs
from downpour.errors import UsageError

_log = logging.getLogger("downpour")


def rate_to_correct(
    schema: Schema | None,
    example: Batch | None,
    kinds: Mapping[str, str | None],
    outputs: Outputs,
) -> float | None:
    """Returns the rate for the prediction of the schema's label. `kinds` has each one's kind."""
    if schema is None:
        if Dataset.has_sampled:
            _log.warning(
                "the export has no schema, so it does not correct for the `negative_sampling_rate` "
                "of a Dataset; if the model was trained on it, pass one of its batches as `example`"
            )
        return None
    rate = sampling_rate(schema.spec)
    if example is not None and sampling_rate(example.spec) not in (None, rate):
        raise UsageError(
            "example was read with another `negative_sampling_rate` than that of the job's schema; "
            "to change the rate, train a new job with `warm_start`"
        )
    if rate is None:
        return None
    [label] = schema.labels
    if kinds.get(label) in ("logits", "probabilities"):
        return rate
    if _outputs.declared(outputs, label) != "values":
        raise UsageError(
            f"the export cannot correct for `negative_sampling_rate`, because none of the results "
            f"{list(kinds)} is known to predict {label!r}; return one logit or probability per "
            f"sample, alone or under the key {label!r}"
        )
    _log.warning("with outputs='values', the export does not correct for `negative_sampling_rate`")
    return None
