"""Makes the weights of a warm start follow their features (docs/guides/warm-start.md)."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from downpour import _native
from downpour._base._device import floats
from downpour._training import _migration
from downpour._training._migration import Change
from downpour._training._session import Session
from downpour._training.dense._mirror import Mirror
from downpour._training.dense._variables import variable_name
from downpour.data._schema import Schema
from downpour.errors import UsageError
from downpour.nn import NumberEncoder, OutOfVocabulary
from downpour.nn._inputs import (
    Columns,
    HasNamedInputs,
    Input,
    Inputs,
    SourceInputs,
    axes,
    own_inputs,
    source_columns,
    table_widths,
    total_width,
)

#: A number keeps its statistics if its `mean` and `std` have moved less than this times `std`.
_UNIT_TOLERANCE = 0.1


class _Source(NamedTuple):
    """The source of a warm start."""

    #: The shapes of the dense variables, after `lifts`.
    shapes: Mapping[str, list[int]]
    widths: Mapping[str, int]
    #: What makes the variables of an earlier release those of today's, by their name.
    lifts: Mapping[str, Change]


class _Alignment:
    """Collects the arguments of `_native.align_warm_start`."""

    def __init__(self, source: _Source) -> None:
        self._source = source
        self.dense = {name: (name, change) for name, change in source.lifts.items()}
        self.tables: dict[str, NDArray[np.int64]] = {}
        self.dropped: list[str] = []

    def add(self, prefix: str, module: nn.Module, old: Inputs, new: Inputs) -> bool:
        """Aligns a module that has `named_inputs`, unless the source's layers do not fit them.

        They do not if the source has another architecture, or if the module has only a part of the
        job's schema. Its weights are then matched by name and shape. Returns whether they fit.
        """
        was, now = _described(module, old), _described(module, new)
        tensors = _tensors(module)
        origins = {path: _origin(module, path, old, new) for path in tensors}
        statistics = _statistics(module)
        fits: dict[str, bool] = {}
        for path in now.keys() & tensors.keys():
            length = _rest_lengths(tensors[path].shape, now[path])
            # The program may have replaced a layer of a ready model.
            if length is None and was.get(path) != now[path]:
                raise ValueError(
                    f"named_inputs describes more columns than {prefix}{path} has, whose shape is "
                    f"{list(tensors[path].shape)}; list only the inputs that this weight takes"
                )
            shape = self._source.shapes.get(variable_name(f"{prefix}{origins[path]}"))
            if length is not None and shape is not None and (origin := origins[path]) in was:
                fits[path] = _fits(_rest_lengths(shape, was[origin]), length)
        if not all(fits.values()):
            return False
        has_layers = bool(fits.keys() - statistics.keys())
        if has_layers:
            self._require_same_norms(prefix, module, old.schema, new.schema)
        for path, tensor in tensors.items():
            name, origin = variable_name(prefix + path), origins[path]
            before = was.get(origin or "")
            after = now.get(path)
            if path in statistics and after is not None:
                after = _without_changed_units(after, old.schema, new.schema)
            stored = variable_name(f"{prefix}{origin}")
            if origin == path and before == after:
                continue
            if stored in self._source.shapes and (after is None or path in fits):
                self.dense[name] = stored, self._change(name, tensor, stored, before, after)
            else:
                self.dense.pop(name, None)
                self.dropped.append(name)
        self._add_tables(module, old, new, is_same_model=has_layers)
        return True

    def _require_same_norms(self, prefix: str, module: nn.Module, old: Schema, new: Schema) -> None:
        """The labels decide whether a ready model has batch norms by default."""
        stored = (name for name in self._source.shapes if name.startswith(variable_name(prefix)))
        had, has = (
            any(name.endswith(".running_weight") for name in names)
            for names in (stored, _tensors(module))
        )
        regressions = {"regression" in own.objectives.values() for own in (old, new)}
        if had != has and len(regressions) > 1:
            raise UsageError(
                f"the source of the warm start has {'' if had else 'no '}batch norms, but with "
                "these labels the model does not agree, so its weights would compute something "
                f"else; build it with batch_norm={had}"
            )

    def _change(
        self, name: str, tensor: Tensor, stored: str, before: Columns | None, after: Columns | None
    ) -> Change:
        shape = self._source.shapes[stored]
        sources = torch.arange(math.prod(shape), device="cpu").view(shape)
        is_new_input = None
        pairs = zip(axes(before or (), len(shape)), axes(after or (), len(shape)), strict=False)
        for axis, (old, new) in enumerate(pairs):
            if old is None or new is None:
                continue
            rest = torch.arange(total_width(old), shape[axis], device="cpu")
            columns = torch.cat([source_columns(old, new), rest])
            is_new = (columns < 0).view(-1, *[1] * (len(shape) - 1 - axis))
            sources = sources.index_select(axis, columns.clamp(min=0)).masked_fill(is_new, -1)
            if axis == len(shape) - 1 and (axis or not isinstance(after, tuple)):
                is_new_input = is_new
        # New outputs keep the model's initial values, without which they could not learn.
        initial = torch.zeros(sources.shape, device="cpu")
        common = tuple(slice(min(sizes)) for sizes in zip(tensor.shape, sources.shape, strict=True))
        initial[common] = torch.from_numpy(floats(tensor.detach())).view(tensor.shape)[common]
        if is_new_input is not None:
            initial.masked_fill_(is_new_input & (sources >= 0).any(-1, keepdim=True), 0)
        indices, values = sources.flatten().numpy(), initial.flatten().numpy()
        if (lift := self._source.lifts.get(stored)) is not None:
            values = np.where(indices < 0, values, lift.initial[indices])
            indices = np.where(indices < 0, -1, lift.sources[indices])
        return Change(name, list(sources.shape), None, indices, values)

    def _add_tables(self, module: nn.Module, old: Inputs, new: Inputs, is_same_model: bool) -> None:
        row_start: Callable[[Inputs], list[Input]]
        row_start = getattr(module, "_named_row_start", lambda inputs: [])
        starts = row_start(old), row_start(new)
        for table, width in table_widths(module).items():
            if (old_width := self._source.widths.get(table)) is None:
                continue
            are_embeddings = all(
                any((own.table, own.dim) == (table, size) for own in inputs.schema.features)
                for inputs, size in ((old, old_width), (new, width))
            )
            was, now = (
                [*start, Input("embedding", "", size - total_width(start))]
                for start, size in zip(starts, (old_width, width), strict=True)
            )
            if was != now and (is_same_model or (are_embeddings and not starts[1])):
                self.tables[table] = source_columns(was, now).numpy()


def _tensors(module: nn.Module) -> dict[str, Tensor]:
    named = (*module.named_parameters(), *module.named_buffers())
    return {path: tensor for path, tensor in named if tensor.numel()}


def _statistics(module: nn.Module) -> dict[str, NumberEncoder]:
    encoders = (pair for pair in module.named_modules() if isinstance(pair[1], NumberEncoder))
    return {f"{path}.statistics": encoder for path, encoder in encoders}


def _described(module: nn.Module, inputs: Inputs) -> dict[str, Columns]:
    """Returns the module's `named_inputs`, with the weights of its `downpour.nn` modules."""
    assert isinstance(module, HasNamedInputs)
    described: dict[str, Columns] = {}
    for path, encoder in _statistics(module).items():
        names = None if encoder.names == encoder.schema.numbers else encoder.names
        described[path] = (inputs.raw_numbers(names), None)
    for path, child in module.named_modules():
        if isinstance(child, OutOfVocabulary):
            described[f"{path}.weight"] = _wrapped_features(child, own_inputs(module), inputs)
    return described | dict(module.named_inputs(inputs))


def _wrapped_features(module: OutOfVocabulary, own: Inputs, inputs: Inputs) -> list[Input]:
    if (names := getattr(module.embeddings, "output_names", None)) is None:
        [table] = table_widths(module)
        sharing = {feature.name for feature in inputs.schema.features if feature.table == table}
        return [one._replace(name=table) for one in inputs.features(sharing)[:1]]
    if names == [one.name for one in own.features()]:
        return inputs.features()
    return [one for name in names for one in inputs.features([name])]


def _origin(module: nn.Module, path: str, old: Inputs, new: Inputs) -> str | None:
    """Returns a tensor's path in the source. It differs in a part that belongs to one label."""
    parts: Callable[[Inputs], dict[str, str]] = getattr(module, "_named_parts", lambda inputs: {})
    for prefix, meaning in parts(new).items():
        if path.startswith(prefix):
            found = (start for start, own in parts(old).items() if own == meaning)
            return next((start + path.removeprefix(prefix) for start in found), None)
    return path


def _rest_lengths(shape: Sequence[int], columns: Columns) -> list[int] | None:
    """Counts the unnamed indices of each dimension. Returns `None` if `columns` do not fit."""
    named = axes(columns, len(shape))
    if len(named) != len(shape):
        return None
    lengths = [size - total_width(own or ()) for size, own in zip(shape, named, strict=True)]
    return lengths if min(lengths, default=0) >= 0 else None


def _fits(stored: list[int] | None, own: list[int]) -> bool:
    """Returns whether a stored weight has unnamed indices in the same dimensions as the model's."""
    return stored is not None and list(map(bool, stored)) == list(map(bool, own))


def _without_changed_units(columns: Columns, old: Schema, new: Schema) -> Columns:
    """Makes the numbers that the schemas scale differently new, so that they get new statistics."""
    if old.spec.get("number") == new.spec.get("number"):
        return columns
    numbers = axes(columns, 2)[0] or ()
    names = {own.name for own in numbers} & set(old.numbers)
    changed = {name for name in names if not _is_same_unit(_units(old, name), _units(new, name))}
    return [own._replace(kind="new") if own.name in changed else own for own in numbers], None


def _units(schema: Schema, name: str) -> list[tuple[object, float, float]]:
    sections = Schema(schema.native.select([name])).to_dict()["number"]
    return [(own.get("transform"), own.get("mean") or 0, own.get("std") or 1) for own in sections]


def _is_same_unit(
    old: Sequence[tuple[object, float, float]], new: Sequence[tuple[object, float, float]]
) -> bool:
    return all(
        was[0] == now[0]
        and max(abs(was[1] - now[1]), abs(was[2] - now[2])) < _UNIT_TOLERANCE * was[2]
        for was, now in zip(old, new, strict=False)
    )


def _declaring(module: nn.Module) -> Iterator[tuple[str, nn.Module]]:
    """Yields the modules that have `named_inputs`, each with the prefix of its paths."""
    for path, child in module.named_modules():
        # The wrapper of `torch.compile` forwards attributes, but its class has no such method.
        if getattr(type(child), "named_inputs", None) is not None:
            yield f"{path}." if path else "", child


def _describes_all(modules: Mapping[str, nn.Module], mirror: Mirror) -> bool:
    """Returns whether each weight is in one of the modules, and no subclass has added to those."""

    def is_declared(module: nn.Module) -> bool:
        classes = (vars(own) for own in type(module).__mro__)
        return "named_inputs" in next(
            own for own in classes if {"named_inputs", "forward"} & {*own}
        )

    starts = tuple(variable_name(prefix) for prefix, own in modules.items() if is_declared(own))
    return bool(starts) and all(weight.name.startswith(starts) for weight in mirror.parameters)


def note_inputs(session: Session, root: nn.Module, mirror: Mirror) -> None:
    """Lets later warm starts align a job that has no schema, as when no loader trains it."""
    modules = dict(_declaring(root))
    if _describes_all(modules, mirror):
        _native.note_inputs(session.native, own_inputs(next(iter(modules.values()))).schema.native)


def align(session: Session, root: nn.Module, mirror: Mirror) -> None:
    """Tells the job how the source of its warm start, if it has one, becomes the model `root`."""
    dense, widths, stored_schema, signature = _native.warm_start_layout(session.native)
    if not (dense or widths):
        return
    modules = dict(_declaring(root))
    own = {prefix: own_inputs(module) for prefix, module in modules.items()}
    old: dict[str, Inputs] = {}
    if stored_schema is not None:
        schema = Schema(stored_schema)
        old = {key: SourceInputs(schema, widths, signature.sides, own[key].schema) for key in own}
    lifts = {one.name: one for one in _migration.source_changes(root, mirror, dense, old)}
    shapes = {name: shape for name, (shape, _, _) in dense.items()}
    shapes |= {name: change.shape for name, change in lifts.items()}
    alignment = _Alignment(_Source(shapes, widths, lifts))
    # The declaration of an inner module is the more exact one, so it comes last.
    aligned = {
        key: modules[key] for key in old if alignment.add(key, modules[key], old[key], own[key])
    }
    # Nothing converts a unit of time, so the first loop has to compare those.
    is_complete = _describes_all(aligned, mirror) and all(
        old[key].schema.spec.get("parallel") == own[key].schema.spec.get("parallel") for key in old
    )
    if any(weight.name in dense for weight in mirror.parameters):
        # A pattern that selects all variables must not fail for those that a release has added.
        for change in _migration.added_weights(root, dense):
            alignment.dense[change.name] = change.name, change
    changes = list(alignment.dense.values())
    result = next(iter(own.values())).schema.native if is_complete else None
    _native.align_warm_start(session.native, changes, alignment.tables, alignment.dropped, result)
