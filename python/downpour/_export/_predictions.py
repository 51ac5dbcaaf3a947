"""Names the predictions of an export, and says how each follows from the network's outputs."""

import logging
from collections.abc import Mapping

import torch
from torch import Tensor

from downpour._evaluation import _outputs
from downpour._evaluation._outputs import Reading, Result
from downpour._export._onnx import Dense
from downpour._export._sampling import rates_to_correct
from downpour._training._model import AttachedModel, ExportArguments
from downpour.data._schema import Schema, sampling_rate
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

#: On a stream, `Job.fit` converts the model within these steps.
_FIRST_STEPS = 5
#: The results of a retrieval model.
_RETRIEVAL = {"score": "values", "user": "vectors", "item": "vectors"}


def _is_untrained(model: AttachedModel) -> bool:
    """Returns whether the logits may still be near 0, where they pass for small probabilities."""
    pushes = model.step.pushes
    is_resumed = pushes == 0 and model.native.schema() is not None
    return model.trains and pushes < _FIRST_STEPS and not is_resumed


def describe(
    reading: Reading,
    model: AttachedModel,
    dense: Dense,
    tensors: Mapping[str, Tensor],
    arguments: ExportArguments,
) -> tuple[dict[str, object], dict[str, str]]:
    """Returns the graph's `predictions` and `doubt` for its `tensors`, and a sentence on each."""
    outputs = arguments.outputs
    schema = dense.schema
    batch = dense.batch
    named = {output.removeprefix("output."): tensor for output, tensor in tensors.items()}
    fixed = _RETRIEVAL if _outputs.is_retrieval(named) else {}
    if fixed:
        _require_dot_product(named)
    spans = _spans(schema, tensors)
    results = [result for _, result in spans if result.name not in fixed]
    names = [result.name for result in results]
    kinds = fixed | dict(zip(names, reading.decide(results, batch), strict=True))
    if doubt := _check_kinds(reading, model, dense, results):
        _log.warning("%s", doubt)
    of_labels = {own.name: kinds[own.name] if own.label or not schema else None for own in results}
    rates = {} if fixed else rates_to_correct(model, schema, batch, of_labels, arguments)
    reading.store()
    predictions = []
    notes = {}
    for output, (name, label, _, start, width, classes) in spans:
        kind = kinds[name]
        prediction = {"name": name, "output": output, "start": start, "width": width}
        prediction |= {"sigmoid": kind == "logits" and not classes, "optional": kind == "vectors"}
        if classes and kind != "values":
            prediction |= {"softmax": kind == "logits", "classes": list(classes)}
        note = "the model's result"
        if kind == "logits":
            note = f"the {'softmax' if classes else 'sigmoid'} of {note}"
        if kind == "values" and not (label or fixed or _outputs.declared(outputs, name)):
            fix = "pass outputs='logits' to apply the sigmoid"
            if schema and width > 1 and width in schema.output_widths:
                fix = "return the logits of classes under their label's name to apply the softmax"
            note += f", which predicts no label; {fix}"
        if rate := rates.get(name):
            prediction["negative_sampling_rate"] = rate
            note += f", corrected for a negative sampling rate of {rate}"
        elif label and schema and sampling_rate(schema.spec):
            note += ", without a correction for the negative sampling rate"
        _log.info("%r is %s", name, note)
        predictions.append(prediction)
        notes[name] = note
    return {"predictions": predictions, "doubt": doubt, "scores_vectors": bool(fixed)}, notes


def _check_kinds(
    reading: Reading, model: AttachedModel, dense: Dense, results: list[Result]
) -> str | None:
    """Returns a warning unless the labels of the example, or of a training batch, fit the kinds."""
    batch = dense.batch
    if batch is None and model.batch is not None:
        trained = model.as_input(model.batch)
        if tensors := dense.run_on_features(trained.sparse):
            batch = trained
            names = {result.name for result in results}
            spans = _spans(dense.schema, tensors)
            results = [result for _, result in spans if result.name in names]
    is_untrained = _is_untrained(model)
    if message := reading.contradiction(results, batch):
        if not is_untrained:
            raise UsageError(message)
        return f"{message}. Ignore this if the model has hardly trained"
    is_mature = model.native.trained_steps() >= _outputs.YOUNG_STEPS
    if is_mature and (message := reading.contradiction(results, batch, of_signature=True)):
        raise UsageError(message)
    return reading.doubt(results, None if is_untrained else batch)


def _spans(schema: Schema | None, tensors: Mapping[str, Tensor]) -> list[tuple[str, Result]]:
    """Returns each result with the output of the graph that has it."""
    widths = dict(zip(schema.labels, schema.output_widths, strict=True)) if schema else {}
    spans = []
    for output, tensor in tensors.items():
        width = tensor[0].numel()
        if schema and len(tensors) == 1 and width == sum(widths.values()):
            return [(output, result) for result in _outputs.per_label(schema, tensor)]
        key = output.removeprefix("output.")
        name = output if key.isdigit() else key
        label = name if widths.get(name) == width else None
        classes = schema.classes.get(name, ()) if schema and label else ()
        spans.append((output, Result(name, label, tensor, 0, width, classes)))
    return spans


def _require_dot_product(named: Mapping[str, Tensor]) -> None:
    product = (named["user"] * named["item"]).sum(1).float()
    score = named["score"].float().flatten()
    if score.shape != product.shape or not torch.allclose(score, product, 1e-3, 1e-5, True):
        raise UsageError(
            "model returns a `score` that is not the dot product of `user` and `item`, by "
            "which items are ranked; scale the vectors instead, or give the score another name"
        )
