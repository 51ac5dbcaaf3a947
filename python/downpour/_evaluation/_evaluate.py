"""Scores a model on the batches of a loader, for `Job.evaluate`."""

import hashlib
import json
import logging
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing, nullcontext, suppress
from dataclasses import replace
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor

from downpour import _native
from downpour._base import _check
from downpour._evaluation import _outputs, _retrieval, _targets
from downpour._evaluation._outputs import Reading
from downpour._evaluation._slices import Slicing
from downpour._training._loader import Loader, ScoredLoader, Sharing, Validation
from downpour._training._model import AttachedModel
from downpour._training._worker import Worker
from downpour.data._batch import Batch
from downpour.data._inputs import Indices
from downpour.data._schema import RANKING_OBJECTIVES, Schema
from downpour.data._signature import Outputs
from downpour.data._source import Data
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

Predict = Callable[[Batch], Tensor | Mapping[str, Tensor]]

_BATCH_SIZE_MAX = 4096
_BATCH_SIZE_MIN = 16
#: A list must fit into one batch, as it does into the default batch of training.
_LIST_BATCH_SIZE_MIN = 1024
#: The working memory of a default batch, in floats.
_BATCH_FLOATS = 1 << 26
#: A longer `max_len` of a pooled feature is a bound for outliers, and not the usual length.
_POOLED_KEYS = 256
_CUTOFF_DEFAULT = 10


class _IsRetrieverError(Exception):
    """The model's first result has shown that its evaluation cannot be divided by rows."""


def batch_size(schema: Schema | None) -> int:
    """Returns the default number of rows in a batch, for which a model needs about 256 MiB."""
    if schema is None:
        return _BATCH_SIZE_MAX
    # A layer keeps several tensors of its input's size, and attention one for each pair of items.
    floats = 4 * sum(schema.output_widths)
    for feature in schema.features:
        length = feature.max_len or 1
        if feature.pooling == "padded":
            floats += 8 * length * feature.dim + 2 * length**2
        else:
            floats += (8 + min(length, _POOLED_KEYS)) * feature.dim
    smallest = _LIST_BATCH_SIZE_MIN if "group" in schema.spec else _BATCH_SIZE_MIN
    return max(min(_BATCH_FLOATS // max(floats, 1), _BATCH_SIZE_MAX), smallest)


def validator(
    worker: Worker, given: Validation, trained_on: Data | None, load: Callable[[Data], Loader]
) -> Callable[[Sharing | None], Mapping[str, object]]:
    """Returns the function with which a training loader validates."""
    subject = given.evaluate
    if callable(subject):
        return lambda sharing: subject()
    plain = load(subject)
    # This should fail before the first epoch is trained.
    _targets.require_read(plain)
    options = _retrieval.Options(seen=_retrieval.Seen(trained_on))
    k = _cutoff(given.monitor or "")
    return lambda sharing: evaluate(worker, plain, options, given.predict, k=k, sharing=sharing)


def _cutoff(monitor: str) -> int | None:
    """Returns the cutoff in a monitor such as "ndcg@10" or "buy.recall@5:max"."""
    found = re.fullmatch(r"(?:.*\.)?(ndcg|recall|hr|mrr|map)(?:@([^.:]*))?(?::max|:min)?", monitor)
    if found is None:
        return None
    metric, cutoff = found.groups("")
    if not re.fullmatch("[1-9][0-9]*", cutoff):
        raise ValueError(
            f"monitor needs a cutoff from 1 on, such as '{metric}@10', got {monitor!r}"
        )
    return int(cutoff)


def _as_peer(worker: Worker, version: str, name: bool | str, outputs: Outputs) -> Sharing:
    """Identifies a shared evaluation, so that only the same call of each worker joins it."""
    worker.shared_evaluations[version] += 1
    call = repr((version, worker.shared_evaluations[version], name, outputs))
    return {"peer": int(hashlib.sha256(call.encode()).hexdigest()[:15], 16)}


def evaluate(
    worker: Worker,
    plain: Loader,
    retrieval: _retrieval.Options,
    predict: Predict | None = None,
    outputs: Outputs = None,
    k: int | Sequence[int] | None = None,
    sampled: bool = False,
    sharing: Sharing | None = None,
    shared: bool | str = False,
    slicing: Slicing | None = None,
) -> dict[str, object]:
    """Returns the report for the data of a loader, with the model in evaluation mode.

    Args:
        sharing: This worker's role in a validation.
        shared: The argument of `Job.evaluate`.
        slicing: The slices, for which the loader's schema has been extended.
    """
    model = worker.require_model()
    _targets.require_read(plain)
    options = replace(plain.options, device=model.device, has_metrics=True, sampled=sampled)
    if k is None and any(own in RANKING_OBJECTIVES for own in plain.schema.objectives.values()):
        k = _CUTOFF_DEFAULT
    # Rankings need all rows of a user, and workers exchange only the totals of all their rows.
    # Rank 0 of a process group validates alone.
    is_divisible = k is None and slicing is None and model.shares_dense

    def score(sharing: Sharing | None) -> dict[str, object]:
        loader = ScoredLoader(worker, plain.source, plain.schema, replace(options, sharing=sharing))
        return _report(model, loader, predict, outputs, k, retrieval, slicing)

    def score_share(sharing: Sharing | None) -> dict[str, object] | None:
        if sharing and is_divisible:
            with suppress(_IsRetrieverError):
                return score(sharing)
        return None

    with model.running_alone(), ExitStack() as undo:
        # The autocast of PyTorch 2.10 would give the next step copies of weights without gradients.
        undo.callback(torch.clear_autocast_cache)
        for module in model.module.modules():
            undo.callback(setattr, module, "training", module.training)
        model.module.eval()
        if sharing and "assistant" in sharing:
            # The validator holds the model until it has all parts.
            return score_share(sharing) or {}
        with worker.session.holding_model() as version:
            if shared:
                sharing = _as_peer(worker, version, shared, outputs)
            report = score_share(sharing) or score(None)
    # A model that is being validated may still catch up, so `Job.fit` judges only the last one.
    if worker.validation_data is None:
        recalls = [name for name in report if name.startswith("recall@")]
        _retrieval.warn_below_popularity(model, report, recalls, "evaluated")
        for message in _native.poor_labels(report, next(iter(plain.schema.labels), "")):
            model.native.warn(message)
            report["warnings"] = [*cast("list[str]", report.get("warnings", [])), message]
    return report | {"version": version}


@torch.no_grad()
def _report(
    model: AttachedModel,
    loader: ScoredLoader,
    predict: Predict | None,
    outputs: Outputs,
    k: int | Sequence[int] | None,
    options: _retrieval.Options,
    slicing: Slicing | None,
) -> dict[str, object]:
    reading = Reading(model.native, model.module, loader.schema, outputs, predict is None)
    cutoffs = [] if k is None else _check.cutoffs(k)
    function: Predict = model.module if predict is None else predict
    is_young = model.trains and model.step.pushes < _outputs.YOUNG_STEPS
    slicer = None if slicing is None else slicing.slicer(loader.schema)
    scores = _LabelScores(loader, reading, cutoffs, is_young, slicer)
    retrieval = None
    with closing(iter(loader)) as batches:
        for index, read in enumerate(batches):
            codes = [] if slicer is None else loader.slice(slicer)
            if retrieval is not None:
                retrieval.add(read, codes)
                continue
            batch = model.as_input(read)
            with reading.recording() if index == 0 else nullcontext():
                results = function(batch)
            if index == 0 and _outputs.is_retrieval(results):
                if loader.options.sharing:
                    raise _IsRetrieverError
                size = loader.options.train_options.batch_size
                # The first result has shown that `predict` returns vectors.
                vectors_of = cast("Callable[[Batch], Mapping[str, Tensor]] | None", predict)
                retrieval = _retrieval.Retrieval(model, loader.schema, vectors_of, options, size)
                retrieval.add(read, codes, results)
            elif options.needs_retriever:
                raise ValueError(
                    "items, exclude and item_feature need a retrieval model, whose result is a "
                    "dictionary with the vectors `user` and `item`"
                )
            else:
                scores.add(batch, _check.instance("the result of predict", results, Tensor), codes)
    if retrieval is None:
        report = scores.report()
    else:
        warnings = loader.report.get("warnings", ())
        report = retrieval.report(cutoffs or [_CUTOFF_DEFAULT], warnings, slicer)
    if reason := loader.report.get("withheld"):
        _withhold(report, reason)
        return report | {"withheld": reason}
    # The engine has tracked the other metrics.
    if ranked := {name: value for name, value in report.items() if "@" in name}:
        model.native.log_evaluation(json.dumps(ranked))
    return report


def _withhold(section: dict[str, Any], reason: str) -> None:
    """Removes the metrics that Python has added to a report. The engine has removed its own."""
    for name in section:
        if "@" in name:
            section[name] = None
    for coverage in section.get("coverage", {}).values():
        coverage.setdefault("undefined", reason)
    for of_label in section.get("labels", {}).values():
        _withhold(of_label, reason)
    for part in section.get("slices", ()):
        part |= {"metrics": dict.fromkeys(part["metrics"]), "intervals": {}}


class _LabelScores:
    """Passes the results for the labels to the engine, as logits or as probabilities."""

    def __init__(
        self,
        loader: ScoredLoader,
        reading: Reading,
        cutoffs: list[int],
        is_young: bool,
        slicer: _native.Slicer | None,
    ) -> None:
        self._loader = loader
        self._schema = loader.schema
        self._reading = reading
        self._is_young = is_young
        self._kinds: list[str] = []
        self._doubt: str | None = None
        self._new_breakdown = partial(_native.Breakdown, loader.schema.native, cutoffs, slicer)
        #: It is made for the first batch, because a retriever needs other settings of the schema.
        self._breakdown: _native.Breakdown | None = None

    def add(self, batch: Batch, returned: Tensor, codes: list[Indices]) -> None:
        if not _outputs.fits_labels(self._schema, returned, len(batch)):
            expected = _outputs.describe_shape(self._schema, len(batch))
            raise ValueError(f"predict must return {expected}, got {list(returned.shape)}")
        results = returned.to("cpu", torch.float32)
        if not self._kinds:
            self._decide(batch, returned)
        per_label = _outputs.per_label(self._schema, results)
        for result, kind in zip(per_label, self._kinds, strict=True):
            if kind == "probabilities":
                _outputs.require_probabilities(result.name, result.columns())
        self._breakdown = self._breakdown or self._new_breakdown()
        self._loader.add_results(results, self._kinds, self._breakdown, codes)

    def _decide(self, batch: Batch, returned: Tensor) -> None:
        results = _outputs.per_label(self._loader.schema, returned)
        self._kinds = self._reading.decide(results, batch)
        for result, kind in zip(results, self._kinds, strict=True):
            if result.classes and kind == "values":
                raise ValueError(
                    f"outputs is 'values' for the multiclass label {result.name!r}; pass 'logits' "
                    "or 'probabilities'"
                )
        self._doubt = self._reading.contradiction(results, batch)
        if self._doubt and not self._is_young:
            raise UsageError(self._doubt)

    def report(self) -> dict[str, Any]:
        report = self._loader.report
        if self._doubt:
            warning = f"{self._doubt}. Ignore this if the model has hardly trained"
            report.setdefault("warnings", []).append(warning)
            _log.warning("%s", warning)
        else:
            self._reading.store()
        return report if self._breakdown is None else json.loads(self._breakdown.finish(report))
