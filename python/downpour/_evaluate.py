"""Scores a model on the batches of a loader, for `Job.evaluate`."""

import json
import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, nullcontext
from typing import Any

import torch
from torch import Tensor

from downpour import _check, _outputs, _retrieval, metrics
from downpour._model import AttachedModel
from downpour._outputs import Finding, Outputs
from downpour.data._batch import Batch
from downpour.data._loader import ScoredLoader
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

_CUTOFF_DEFAULT = 10


@torch.no_grad()
def evaluate(
    model: AttachedModel,
    loader: ScoredLoader,
    predict: Callable[[Batch], Any] | None,
    outputs: Outputs,
    k: int | Sequence[int] | None,
    options: _retrieval.Options,
) -> dict[str, Any]:
    """Returns the report. The caller has put the model into evaluation mode."""
    labels = loader.schema.labels
    _outputs.check(outputs)
    for name in outputs.keys() - set(labels) if isinstance(outputs, Mapping) else ():
        raise ValueError(f"outputs names {name!r}, but the labels are {list(labels)}")
    given = () if k is None else k if isinstance(k, Sequence) else [k]
    cutoffs = [_check.integer("k", cutoff, 1) for cutoff in given]
    kinds = [model.declared_kind(name, outputs, predict is None) for name in labels]
    function = model.module if predict is None else predict
    scores = _LabelScores(loader, kinds, cutoffs)
    retrieval = None
    with closing(iter(loader)) as batches:
        for index, batch in enumerate(map(model.as_input, batches)):
            with (
                _outputs.tracing() if index == 0 and scores.needs_trace else nullcontext() as trace
            ):
                results = function(batch)
            if index == 0 and _outputs.is_retrieval(results):
                size = loader.options.batch_size
                retrieval = _retrieval.Retrieval(model, loader.schema, function, options, size)
            if retrieval is not None:
                retrieval.add(batch, results)
            elif any(option is not None for option in options):
                raise ValueError(
                    "items, exclude and item_feature need a retrieval model, whose result is a "
                    "dictionary with the vectors `user` and `item`"
                )
            else:
                scores.add(batch, results, trace)
    if retrieval is None:
        report = scores.report()
    else:
        report = retrieval.report(cutoffs or [_CUTOFF_DEFAULT], loader.report.get("warnings", ()))
    # The engine has tracked the other metrics.
    if ranked := {name: value for name, value in report.items() if "@" in name}:
        model.native.log_evaluation(json.dumps(ranked))
    return report


class _LabelScores:
    """Passes the results for the labels to the engine, as logits or as probabilities."""

    def __init__(self, loader: ScoredLoader, kinds: list[str | None], cutoffs: list[int]) -> None:
        self._loader = loader
        self._labels = loader.schema.labels
        self._kinds = [None if kind == "values" else kind for kind in kinds]
        self._findings = [Finding(kind) for kind in self._kinds if kind]
        self._out_of_range: set[str] = set()
        self._cutoffs = cutoffs
        #: With cutoffs, each batch's scores and values of the first label, and its users.
        self._ranked: list[tuple[Tensor, Tensor, Tensor]] = []
        self.needs_trace = not all(self._kinds)

    def add(self, batch: Batch, returned: Any, trace: _outputs.Trace | None) -> None:
        results = _as_matrix(returned, batch, len(self._labels))
        if trace is not None:
            self._findings = [
                Finding(kind) if kind else trace.classify(column)
                for kind, column in zip(self._kinds, results.T, strict=True)
            ]
        probabilities = [finding.kind == "probabilities" for finding in self._findings]
        for index, name in enumerate(self._labels):
            if probabilities[index] and not _outputs.are_probabilities(results[:, index]):
                self._out_of_range.add(name)
        self._loader.add_results(results, probabilities)
        if self._cutoffs:
            self._keep_for_ranking(batch, results)

    def _keep_for_ranking(self, batch: Batch, results: Tensor) -> None:
        if batch.users is None:
            raise UsageError("k ranks the rows of each user; set `user` in the schema")
        if self._loader.options.sampled:
            raise UsageError("k cannot rank the negatives that sampling removed; use complete data")
        labels = batch.labels.cpu().reshape(len(batch), -1)[:, 0]
        if batch.weights is not None:
            labels = labels.where(batch.weights.cpu() > 0, torch.nan)
        self._ranked.append((results[:, 0].to("cpu", copy=True), labels, batch.users.cpu()))

    def report(self) -> dict[str, Any]:
        report = self._loader.report
        for name, finding in zip(self._labels, self._findings, strict=False):
            if report.get("labels", {}).get(name, report)["logloss"] is None:
                # The results for a regression are used as they are.
                continue
            if name in self._out_of_range:
                raise UsageError(
                    f"the model's results for {name!r} were taken as probabilities, but some are "
                    "not between 0 and 1; pass outputs='logits' if they are logits"
                )
            if finding.is_guess:
                kind = "logits" if finding.kind == "values" else finding.kind
                warning = _outputs.describe_guess(name, kind)
                report.setdefault("warnings", []).append(warning)
                _log.warning("%s", warning)
        if self._ranked:
            scores, labels, users = map(torch.cat, zip(*self._ranked, strict=True))
            ranked = metrics.rank_by_user(scores, labels, users, self._cutoffs)
            report["coverage"] |= ranked.pop("coverage")
            report |= ranked
        return report


def _as_matrix(results: Tensor, batch: Batch, labels: int) -> Tensor:
    _check.instance("the result of predict", results, Tensor)
    shape = [len(batch), labels]
    if list(results.shape) not in (shape, list(batch.labels.shape)):
        raise ValueError(
            f"predict must return shape {list(batch.labels.shape)}, got {list(results.shape)}"
        )
    return results.reshape(shape)
