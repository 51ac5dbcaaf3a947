"""Scores a model on the batches of a loader, for `Job.evaluate`."""

import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

import torch
from torch import Tensor

from downpour import _check, _outputs
from downpour._model import AttachedModel
from downpour._outputs import Finding, Outputs
from downpour.data._batch import Batch
from downpour.data._loader import Loader
from downpour.errors import UsageError

_log = logging.getLogger("downpour")


def evaluate(
    model: AttachedModel,
    loader: Loader,
    predict: Callable[[Batch], Tensor] | None,
    outputs: Outputs,
) -> dict[str, Any]:
    """Returns the report. The caller has put the model into evaluation mode."""
    labels = loader.schema.labels
    _outputs.check(outputs)
    for name in outputs.keys() - set(labels) if isinstance(outputs, Mapping) else ():
        raise ValueError(f"outputs names {name!r}, but the labels are {list(labels)}")
    kinds = [model.declared_kind(name, outputs, predict is None) for name in labels]
    findings = [Finding(kind) for kind in kinds if kind and kind != "values"]
    function = model.module if predict is None else predict
    out_of_range: set[str] = set()
    loader._options["device"] = model.device
    with torch.no_grad(), closing(iter(loader)) as batches:
        for batch in map(model.as_input, batches):
            if len(findings) == len(labels):
                results = _as_matrix(function(batch), batch, len(labels))
            else:
                results, findings = _run_and_classify(function, batch, kinds)
            probabilities = [finding.kind == "probabilities" for finding in findings]
            for index, name in enumerate(labels):
                if probabilities[index] and not _outputs.are_probabilities(results[:, index]):
                    out_of_range.add(name)
            loader._score(results, probabilities)
    report = loader._report
    for name, finding in zip(labels, findings, strict=False):
        if report.get("labels", {}).get(name, report)["logloss"] is None:
            # The results for a regression are used as they are.
            continue
        if name in out_of_range:
            raise UsageError(
                f"the model's results for {name!r} were taken as probabilities, but some are not "
                "between 0 and 1; pass outputs='logits' if they are logits"
            )
        if finding.is_guess:
            kind = "logits" if finding.kind == "values" else finding.kind
            warning = _outputs.describe_guess(name, kind)
            report.setdefault("warnings", []).append(warning)
            _log.warning("%s", warning)
    return report


def _run_and_classify(
    function: Callable[[Batch], Tensor], batch: Batch, kinds: list[str | None]
) -> tuple[Tensor, list[Finding]]:
    """Returns the results for a batch, and what they are for each label unless `kinds` says it."""
    with _outputs.tracing() as trace:
        returned = function(batch)
    results = _as_matrix(returned, batch, len(kinds))
    findings = [
        Finding(kind) if kind and kind != "values" else trace.classify(column)
        for kind, column in zip(kinds, results.T, strict=True)
    ]
    return results, findings


def _as_matrix(results: Tensor, batch: Batch, labels: int) -> Tensor:
    _check.instance("the result of predict", results, Tensor)
    shape = [len(batch), labels]
    if list(results.shape) not in (shape, list(batch.labels.shape)):
        raise ValueError(
            f"predict must return shape {list(batch.labels.shape)}, got {list(results.shape)}"
        )
    return results.reshape(shape)
