"""Says what a model's results are, for `fit`, evaluations, streams and exports alike.

The answer comes from the call's `outputs`, or else from the job's signature. What both lack is
inferred, checked and stored (docs/reference/networks.md#signatures).
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import NamedTuple, TypeGuard, get_args

import torch
from torch import Tensor

from downpour import _native
from downpour._base import _check
from downpour._evaluation import _probe
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._schema import RANKING_OBJECTIVES, VALUE_OBJECTIVES, Schema
from downpour.data._signature import Kind, Output, Outputs, Signature
from downpour.errors import UsageError

#: A model that has trained for fewer steps may fit its labels better in the wrong reading.
YOUNG_STEPS = 100

#: A model that fits binary labels without a sigmoid overshoots 0 and 1 by less than this.
_OVERSHOOT = 0.5

#: How far rounding, also to bfloat16, may take the sum of a sample's class probabilities from 1.
_SUM_ROUNDING = 0.02

_FIX = "pass outputs='logits' or outputs='probabilities', or give the model a `signature`"


class Result(NamedTuple):
    """Some columns of a tensor that the model returned, and the label that they predict."""

    name: str
    label: str | None
    tensor: Tensor
    start: int
    width: int = 1
    #: For a multiclass label, the class of each column.
    classes: tuple[str, ...] = ()

    def columns(self) -> Tensor:
        """Returns those columns with shape `[batch, width]`, on their device."""
        return self.tensor.reshape(len(self.tensor), -1)[:, self.start : self.start + self.width]

    def values(self, tensor: Tensor | None = None) -> Tensor:
        """Returns those columns on the CPU, from another tensor of the same shape if given."""
        whole = (self.tensor if tensor is None else tensor).detach().to("cpu", torch.float32)
        return whole.reshape(len(whole), -1)[:, self.start : self.start + self.width].flatten()


def per_label(schema: Schema, tensor: Tensor) -> list[Result]:
    results = []
    start = 0
    for label, width in zip(schema.labels, schema.output_widths, strict=True):
        results.append(Result(label, label, tensor, start, width, schema.classes.get(label, ())))
        start += width
    return results


def fits_labels(schema: Schema, tensor: Tensor, size: int) -> bool:
    """Returns whether a tensor has the results for all labels of `size` samples."""
    width = sum(schema.output_widths)
    return tensor.shape == (size, width) or (width == 1 and tensor.shape == (size,))


def describe_shape(schema: Schema, size: int) -> str:
    """Names the shape that `fits_labels` expects."""
    width = sum(schema.output_widths)
    shape = f"shape {[size] if width == 1 else [size, width]}"
    return f"{shape}, with a column for each class" if schema.classes else shape


class Reading:
    """How one call, such as an evaluation, reads a model's results.

    Args:
        is_own: False if a `predict` function computes the results. The signature describes the
            model, so it neither has nor receives the kinds of those.

    Attributes:
        trials: Yields what a result would have been with other weights.
    """

    def __init__(
        self,
        job: _native.Job,
        module: torch.nn.Module,
        schema: Schema | None,
        outputs: Outputs = None,
        is_own: bool = True,
    ) -> None:
        check(outputs)
        _signature.adopt(job, module)
        self._job = job
        self._module = module
        self._schema = schema
        self._given = outputs
        self._is_own = is_own
        self._stored = _signature.read(job)
        self._outputs: dict[str, Output] = {}
        self.trials: Callable[[Tensor], Iterator[Tensor]] = lambda result: iter(())

    @contextmanager
    def recording(self, *, checks_argument: bool = False) -> Iterator[None]:
        """Surrounds the forward pass whose results go to `decide`, and records it if necessary."""
        kinds = {output.kind for output in self._stored.outputs.values()}
        if self._given is None:
            has_labels = self._schema is not None and bool(self._schema.labels)
            is_retriever = self._is_own and kinds == {"vectors"}
            is_needed = not is_retriever and (has_labels or "logits" in kinds)
        else:
            is_needed = checks_argument or self._given not in ("probabilities", "values")
        if not is_needed:
            yield
            return
        with _probe.recording(self._module) as record:
            yield
        self.trials = record.trials

    def decide(
        self, results: Sequence[Result], batch: Batch | None, *, for_loss: bool = False
    ) -> list[str]:
        """Returns the kind of each result for `batch`, or raises `UsageError` in doubt.

        With `for_loss`, the schema's loss will train the model to return these kinds, which is as
        good as a declaration.
        """
        names = [result.name for result in results]
        for name in self._given.keys() - set(names) if isinstance(self._given, Mapping) else ():
            raise ValueError(f"outputs names {name!r}, but the model's results are {names}")
        objectives = [self._objective(result.label, batch, for_loss) for result in results]
        for result, objective in zip(results, objectives, strict=True):
            given = declared(self._given, result.name)
            if objective in RANKING_OBJECTIVES:
                # One word is about the other labels, if there are any.
                is_meant = isinstance(self._given, Mapping) or len(results) == 1
                if is_meant and given not in (None, "values"):
                    raise ValueError(
                        f"outputs is {given!r}, but the results for the {objective} label "
                        f"{result.label!r} only order the rows of a list; leave it out"
                    )
                given = "values"
            if objective == "regression" and (for_loss or isinstance(self._given, str)):
                # One word is about the other labels. If there are none, it is about soft labels.
                has_others = "binary" in objectives or "multiclass" in objectives
                is_soft = not has_others and result.label not in self._in_schema()
                given = given if is_soft else None
            output = Output(given, result.label) if given else self._find(result, objective)
            if given == "logits" and self._is_bounded(result):
                raise UsageError(
                    f"`outputs` says that the results for {result.name!r} are logits, but "
                    f"{_describe_bounded(result)}"
                )
            if objective == "regression" and given in ("logits", "probabilities"):
                self._require_soft(result.label, batch)
            if output.kind == "probabilities":
                width = len(result.classes) or 1
                require_probabilities(result.name, result.values().reshape(-1, width))
            self._outputs[result.name] = Output(output.kind, output.label) if for_loss else output
        # The record holds all tensors of its pass.
        self.trials = lambda result: iter(())
        return [self._outputs[name].kind for name in names]

    def contradiction(
        self, results: Sequence[Result], batch: Batch | None, *, of_signature: bool = False
    ) -> str | None:
        """Returns a message if the labels of `batch` contradict a kind that was inferred.

        With `of_signature`, it checks every kind that this call has not declared.
        """
        for result in results:
            output = self._outputs[result.name]
            is_checked = output.inferred or (of_signature and self._may_be_refuted(result))
            if not is_checked or output.kind == "values":
                continue
            if means := self._misfit(output.kind, result, batch):
                return (
                    f"the model's results for {result.name!r} are taken as {output.kind}, but as "
                    f"such they predict {means[0]:.3g} on average, and the labels' mean is "
                    f"{means[1]:.3g}; {_FIX}. Pass outputs='values' if they are neither"
                )
        return None

    def _may_be_refuted(self, result: Result) -> bool:
        # Class weights move the mean prediction away from that of the labels on purpose.
        labels = self._schema.spec.get("label", ()) if self._schema else ()
        is_weighted = any({"positive_weight", "negative_weight"} & own.keys() for own in labels)
        return not is_weighted and not declared(self._given, result.name)

    def doubt(self, results: Sequence[Result], batch: Batch | None) -> str | None:
        """Returns a message if a result that is taken as a logit may be a probability.

        An inferred logit needs values or labels that rule that out. One from a signature only must
        not contradict the labels, as that of a ready model does after training on a squared error.
        """
        for result in results:
            output = self._outputs[result.name]
            if output.kind != "logits" or result.classes or declared(self._given, result.name):
                continue
            if output.inferred:
                values = result.values()
                is_beyond = ((values < -_OVERSHOOT) | (values > 1 + _OVERSHOOT)).any()
                is_doubtful = not is_beyond and not self._misfit("probabilities", result, batch)
            else:
                is_doubtful = self._misfit("logits", result, batch) is not None
            if is_doubtful:
                return (
                    f"the model's results for {result.name!r} are taken as logits and get a "
                    f"sigmoid, but no labels confirm that; {_FIX}. Pass outputs='values' if they "
                    "are neither"
                )
        return None

    def _misfit(self, kind: str, result: Result, batch: Batch | None) -> tuple[float, float] | None:
        labels = self._labels(result.label, batch)
        if batch is None or labels is None or result.classes:
            return None
        weights = torch.ones_like(labels) if batch.weights is None else batch.weights.cpu()
        return _misfit(kind, result.values(), labels, weights)

    def store(self) -> None:
        """Adds what `decide` has found to the job's signature."""
        objectives = {**self._stored.objectives, **self._in_schema()}
        adopted = _signature.declared_by(self._module).outputs
        new = {}
        for name, output in self._outputs.items():
            stored = self._stored.outputs.get(name)
            if output is adopted.get(name) and stored is not None and stored.kind == output.kind:
                continue
            # For anything but a regression, "values" only asks one call for the raw results.
            is_fact = output.kind != "values" or objectives.get(name) in VALUE_OBJECTIVES
            if self._is_own and is_fact and output != stored:
                new[name] = output
        if new:
            self._stored = _signature.store(self._job, Signature(new))

    def _require_soft(self, label: str | None, batch: Batch | None) -> None:
        labels = self._labels(label, batch)
        if self._is_own and labels is not None and not _probe.are_probabilities(labels):
            raise UsageError(
                f"label {label!r} has values outside of 0 to 1, but `outputs` declares it as "
                "binary; pass outputs='values', or give the label a `threshold` in the schema"
            )

    def _in_schema(self) -> Mapping[str, str]:
        return self._schema.objectives if self._schema else {}

    def _labels(self, label: str | None, batch: Batch | None) -> Tensor | None:
        if label is None or batch is None or label not in batch.host_labels:
            return None
        return torch.from_numpy(batch.host_labels[label])

    def _objective(self, label: str | None, batch: Batch | None, for_loss: bool) -> str | None:
        if label is None:
            return None
        if for_loss or label in self._in_schema():
            return self._in_schema().get(label, "binary")
        labels = self._labels(label, batch)
        stored = self._stored.outputs.get(label)
        is_ranked = self._stored.objectives.get(label) in RANKING_OBJECTIVES
        if labels is None or is_ranked or (stored is not None and not stored.inferred):
            return self._stored.objectives.get(label)
        # The job knows only data that its loaders have read, and only the start of a stream.
        if set(labels.nan_to_num().unique().tolist()) - {0, 1}:
            return "regression"
        return self._stored.objectives.get(label, "binary")

    def _known(self, name: str) -> Output | None:
        """Returns the output if the job or the model has it as logits or as probabilities."""
        signatures = (self._stored, _signature.declared_by(self._module)) if self._is_own else ()
        outputs = [signature.outputs[name] for signature in signatures if name in signature.outputs]
        binary = [output for output in outputs if output.kind in ("logits", "probabilities")]
        return min(binary, key=lambda output: output.inferred, default=None)

    def _kind_by_range(self, result: Result) -> str | None:
        return _probe.kind_by_range(result.values(), map(result.values, self.trials(result.tensor)))

    def _is_bounded(self, result: Result) -> bool:
        if not _probe.are_probabilities(result.values()):
            return False
        kind = self._kind_by_range(result)
        if kind is None and result.classes:
            return _sum_to_one(result.values().reshape(-1, result.width))
        return kind == "probabilities"

    def _find(self, result: Result, objective: str | None) -> Output:
        known = self._known(result.name)
        if objective == "regression" or (known is None and result.label is None):
            return Output("values", result.label, inferred=True)
        if known is not None:
            # A program may add a sigmoid for serving, which the export would then apply twice.
            if known.kind == "logits" and self._is_bounded(result):
                raise UsageError(
                    f"the signature says that the results for {result.name!r} are logits, but "
                    f"{_describe_bounded(result)}"
                )
            return known
        if result.classes:
            # The softmax ignores an offset, so log-probabilities are logits too.
            kind = "probabilities" if self._is_bounded(result) else "logits"
            return Output(kind, result.label, inferred=True)
        if objective is None:
            raise UsageError(
                f"cannot tell whether label {result.label!r} is binary; pass outputs='logits', "
                "outputs='probabilities' or outputs='values'"
            )
        if (found := self._kind_by_range(result)) is None:
            raise UsageError(
                f"cannot tell whether the model's results for {result.name!r} are logits or "
                f"probabilities; {_FIX}. Pass outputs='values' if they are neither"
            )
        return Output(found, result.label, inferred=True)


def _describe_bounded(result: Result) -> str:
    return (
        "this model's always lie between 0 and 1; pass outputs='probabilities', or remove the "
        + ("softmax" if result.classes else "sigmoid")
    )


def _misfit(
    kind: str, values: Tensor, labels: Tensor, weights: Tensor
) -> tuple[float, float] | None:
    """Returns the mean prediction and the mean label, if only the other kind fits the labels.

    A model that fits in neither reading is merely miscalibrated, for example by class weights.
    """
    shares = weights.float() * ~labels.isnan()
    shares = shares / shares.sum()
    labels = labels.nan_to_num()
    taken, other = (values.sigmoid(), values) if kind == "logits" else (values, values.sigmoid())

    def mean(numbers: Tensor) -> float:
        return float((shares * numbers).sum())

    gap = abs(mean(taken - labels))
    # The standard deviation of a binary label is at most 0.5.
    is_significant = gap > 3 * 0.5 * float(shares.norm())
    has_mean = mean(other) > 0 and abs(mean(other - labels)) < gap / 3
    is_closer = mean((other - labels) ** 2) < mean((taken - labels) ** 2)
    return (mean(taken), mean(labels)) if is_significant and has_mean and is_closer else None


def _sum_to_one(values: Tensor) -> bool:
    return bool(((values.sum(1) - 1).abs() <= _SUM_ROUNDING).all())


def require_probabilities(name: str, values: Tensor) -> None:
    """Checks the results for one label, with shape `[batch, 1]` or `[batch, classes]`."""
    if not _probe.are_probabilities(values):
        raise UsageError(
            f"the model's results for {name!r} were taken as probabilities, but some are "
            "not between 0 and 1; pass outputs='logits' if they are logits"
        )
    if values.shape[1] > 1 and not values.isnan().any() and not _sum_to_one(values):
        raise UsageError(
            f"the model's results for {name!r} were taken as probabilities, but those of a sample "
            "do not sum to 1; return the logits of the classes, or their softmax"
        )


def check(outputs: Outputs) -> None:
    for kind in outputs.values() if isinstance(outputs, Mapping) else [outputs or "values"]:
        _check.choice("outputs", kind, get_args(Kind))


def declared(outputs: Outputs, name: str) -> str | None:
    return outputs.get(name) if isinstance(outputs, Mapping) else outputs


def is_retrieval(result: object) -> TypeGuard[Mapping[str, Tensor]]:
    """Returns True for a dictionary with the vectors `user` and `item`."""
    if not isinstance(result, Mapping):
        return False
    user = result.get("user")
    item = result.get("item")
    is_pair = isinstance(user, Tensor) and isinstance(item, Tensor)
    return is_pair and user.ndim == 2 and user.shape == item.shape  # type: ignore[union-attr]
