"""Attaches today's models to the jobs and state dicts of earlier releases."""

import json
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from downpour import _native
from downpour._base import _torch_private
from downpour._base._device import Floats, floats
from downpour._training._session import Session
from downpour._training.dense import _exact
from downpour._training.dense._mirror import Mirror
from downpour._training.dense._variables import (
    Definition,
    MergedBuffer,
    PackedBuffer,
    Variable,
    variable_name,
)
from downpour.data._item_side import ItemSide
from downpour.data._keys import Keys
from downpour.errors import UsageError
from downpour.nn import _migration
from downpour.nn._inputs import Inputs
from downpour.nn._migration import STATISTICS, Ready
from downpour.nn._stamp import Checkpoint, Stamp
from downpour.nn._unknown import FastWeights, OutOfVocabulary

#: See `DenseLayout` in crates/engine/src/lifecycle/saved/lift.rs.
_Stored = Mapping[str, tuple[list[int], bool, list[float] | None]]
_LAST: Definition = ("last", {"parts": 1}, {})
#: The loop record of a job whose withdrawn network only `job.export` can convert again.
_NEEDS_EXPORT = "network-needs-export"


class Change(NamedTuple):
    """See `DenseChange` in crates/checkpoint/src/migration/relayout.rs."""

    name: str
    shape: list[int]
    rule: Definition | None
    sources: NDArray[np.int64]
    initial: Floats

    @staticmethod
    def of(name: str, sources: Tensor, rule: Definition | None = None) -> "Change":
        initial = np.zeros(sources.numel(), np.float32)
        return Change(name, list(sources.shape), rule, sources.flatten().numpy(), initial)


def _indices(shape: list[int] | torch.Size) -> Tensor:
    return torch.arange(torch.Size(shape).numel(), device="cpu").view(shape)


def _widened(
    prefix: str, module: Ready, stored: _Stored, inputs: Inputs | None
) -> Iterator[Change]:
    widenings = _migration.widenings(module, inputs)
    own = {variable_name(prefix + path): new for path, new in widenings.items()}
    is_old = all(name in stored and new.fits(stored[name][0]) for name, new in own.items())
    if not (own and is_old) or variable_name(prefix + STATISTICS) in stored:
        return
    for name, widening in own.items():
        yield Change.of(name, widening.lift(_indices(stored[name][0]), default=-1))
    statistics = _migration.statistics(module, inputs)
    sources = torch.full(statistics.shape, -1, device="cpu")
    change = Change.of(variable_name(prefix + STATISTICS), sources, _LAST)
    yield change._replace(initial=floats(statistics))


def _buffers_with_parts(mirror: Mirror, stored: _Stored) -> list[Variable]:
    buffers = (*mirror.merged_buffers, *mirror.exact_buffers)
    return [one for one in buffers if one.has_parts and one.name in stored]


def _readings(buffer: Variable, shape: list[int], values: list[float]) -> dict[bool, Tensor]:
    """Returns the parts that the values can stand for, by whether they have the old layout."""
    own = buffer.encode()
    dtype = torch.int16 if isinstance(buffer, PackedBuffer) else buffer.tensor.dtype
    stored = torch.tensor(values, dtype=torch.float32, device="cpu").view(shape)
    valid = {
        is_old: parts
        for is_old, parts in {True: stored.movedim(0, -1), False: stored}.items()
        if parts.shape[-1:] == own.shape[-1:]
        and _exact.encode(_exact.decode(parts, dtype)).equal(parts)
    }
    return {is_old: parts for is_old, parts in valid.items() if parts.shape == own.shape} or valid


def _with_version(mirror: Mirror, source: _Stored) -> _Stored:
    """Finds the layout of the buffers of an export that does not show its version.

    Raises:
        UsageError: Both layouts are possible, and give a buffer different values.
    """
    readings = {}
    for buffer in _buffers_with_parts(mirror, source):
        shape, _, values = source[buffer.name]
        if values is not None and (own := _readings(buffer, shape, values)):
            readings[buffer.name] = own
    # One release has written all of them, so any buffer can decide for the others.
    possible = {True, False}.intersection(*readings.values())
    decided = dict(source)
    for name, own in readings.items():
        layouts = possible or set(own)
        if len(layouts) > 1 and not own[True].equal(own[False]):
            raise UsageError(
                "the export does not show whether its weights are of format version 1 or later, "
                f"which give {name} different values; warm-start from a checkpoint of its job, or "
                f"set the buffer in the model and pass warm_start_variables=['!{name}'], each with "
                "fresh=True"
            )
        decided[name] = (source[name][0], layouts == {True}, None)
    return decided


def _transposed(mirror: Mirror, stored: _Stored) -> Iterator[Change]:
    """The parts of a buffer were its first dimension, and had the rule of an average."""
    for buffer in _buffers_with_parts(mirror, stored):
        shape, is_old, _ = stored[buffer.name]
        if is_old and len(shape) > 1:
            rule = buffer.definition() if isinstance(buffer, MergedBuffer) else _LAST
            yield Change.of(buffer.name, _indices(shape).movedim(0, -1), rule)


def _require_layers(session: Session, root: nn.Module, stored: _Stored) -> None:
    """Fails if a ready model lacks layers that the job has trained, as a `TwoTower` may."""
    own = {variable_name(path) for path, _ in (*root.named_parameters(), *root.named_buffers())}
    for prefix, module in _migration.ready_modules(root):
        assert isinstance(module, nn.Module)
        layers = [path for path, child in module.named_children() if type(child) is nn.Sequential]
        starts = tuple(variable_name(f"{prefix}{path}.") for path in layers)
        names = {name.removesuffix(_exact.SUFFIX) for name in stored if name.startswith(starts)}
        if unknown := names - own:
            source = "/".join(filter(None, [session.checkpoints, session.name]))
            raise UsageError(
                f"job {session.name!r} has trained {min(unknown)}, which this model lacks, so it "
                "would compute something else; pass the layers that the job was trained with, or "
                f"go on from its rows with cluster.job(NEW_NAME, warm_start={source!r})"
            )


def _changes(
    root: nn.Module, mirror: Mirror, stored: _Stored, inputs: Mapping[str, Inputs]
) -> list[Change]:
    changes = list(_transposed(mirror, stored))
    for prefix, module in _migration.ready_modules(root):
        changes += _widened(prefix, module, stored, inputs.get(prefix))
    return changes


def source_changes(
    root: nn.Module, mirror: Mirror, source: _Stored, inputs: Mapping[str, Inputs]
) -> list[Change]:
    """Returns what gives the source of a warm start today's layers, with its own `inputs`."""
    return _changes(root, mirror, _with_version(mirror, source), inputs)


def _fast_weights(root: nn.Module) -> Iterator[tuple[str, FastWeights]]:
    for path, module in root.named_modules():
        if isinstance(module, FastWeights):
            yield _torch_private.uncompiled_path(f"{path}.weight".lstrip(".")), module


def added_weights(root: nn.Module, source: _Stored) -> Iterator[Change]:
    """Yields zeros for the `FastWeights` that the source of a warm start lacks."""
    for path, module in _fast_weights(root):
        if variable_name(path) not in source:
            yield Change.of(variable_name(path), torch.full(module.weight.shape, -1, device="cpu"))


def unused_weights(session: Session, root: nn.Module, trains: bool) -> list[int]:
    """Turns off the `FastWeights` in a job that was trained without them.

    Its stored network then stays valid. Returns the `id` of each weight that the job must not get.
    """
    stored = session.native.variables()
    unused = []
    for path, module in _fast_weights(root):
        is_missing = bool(stored) and variable_name(path) not in stored
        # The program itself may have added them. Without a step, a worker may yet define them.
        is_new = isinstance(module, OutOfVocabulary) or not (
            is_missing and session.native.trained_steps()
        )
        module.is_used = not is_missing or (trains and is_new)
        if not module.is_used:
            unused.append(id(module.weight))
    return unused


def _reset_fast_weights(session: Session, root: nn.Module, stored: _Stored) -> None:
    """An attached model may be restored to a checkpoint that differs in having them."""
    for path, module in _fast_weights(root):
        if variable_name(path) in stored and not module.is_used:
            raise UsageError(
                f"job {session.name!r} now has {path}, which it lacked when the model was "
                "attached; pass the model to job.optimizer() or job.attach() again"
            )
        if stored and variable_name(path) not in stored:
            module.weight.data.zero_()


def lift_job(session: Session, root: nn.Module, mirror: Mirror, trains: bool) -> bool:
    """Gives a job the layers of `root` for their older form.

    Returns:
        Whether that has withdrawn a network which a batch of a loader can convert again.

    Raises:
        UsageError: The model cannot compute what the job's did, or the job cannot change.
    """
    stored = _native.dense_layout(session.native)
    _require_layers(session, root, stored)
    _reset_fast_weights(session, root, stored)
    changes = _changes(root, mirror, stored, {})
    if not changes:
        return False
    if not trains:
        raise UsageError(
            f"job {session.name!r} has {changes[0].name} in the layout of an earlier release; "
            "resume the job or warm-start another from it, where job.optimizer() brings the layout "
            "up to date, or score with its export"
        )
    network = json.loads(session.native.graph() or "{}")
    checkpoint = Checkpoint(*_native.relayout(session.native, changes))
    session.restore(checkpoint, is_temporary=not session.checkpoints)
    if network and not network.get("automatic"):
        _native.set_loop_record(session.native, _NEEDS_EXPORT, "")
        if session.checkpoints:
            # A restart must know that too.
            _native.save_automatically(session.native)
    return bool(network.get("automatic"))


def needs_export(session: Session) -> bool:
    """Returns whether `lift_job` has withdrawn a network that was exported with arguments."""
    return _NEEDS_EXPORT in _native.loop_records(session.native)


def inputs_table(session: Session, name: str, side: ItemSide) -> str:
    """Returns the table of the items' inputs. Version 1 has `name` without the numbers' flags."""
    is_old = name in session.native.variables() and session.native.table_dim(name) != side.dim
    return f"{name}-flags" if is_old else name


def with_old_items(
    session: Session, name: str, side: ItemSide, keys: Keys, rows: Floats
) -> tuple[Keys, Floats]:
    """Adds the items that only the table `name` of version 1 has. The keys are ascending."""
    if inputs_table(session, name, side) == name:
        return keys, rows
    old_keys, old_rows = session.native.scan_rows(name)
    flags = side.flag_columns
    old_rows = old_rows.reshape(-1, side.dim - len(flags))
    old_rows = np.insert(old_rows, [flags.start] * len(flags), 0, axis=1)
    keys, firsts = np.unique(np.concatenate([keys, old_keys]), return_index=True)
    return keys, np.concatenate([rows, old_rows])[firsts]


def as_stamped(
    stamp: Stamp, root: nn.Module, dense: Mapping[str, Tensor], layout: Mapping[str, str]
) -> tuple[Mapping[str, Tensor], Mapping[str, str]]:
    """Returns a model's tensors and layout as the release of `stamp` would have described them."""
    absent = {path for path, _ in _fast_weights(root)} - stamp.layout.keys()
    dense = {path: tensor for path, tensor in dense.items() if path not in absent}
    layout = {path: text for path, text in layout.items() if path not in absent}
    if stamp.format > 1:
        return dense, layout
    old_layout = dict(layout)
    old = {
        path: tensor
        for path, tensor in dense.items()
        if tensor.is_floating_point() and tensor.isfinite().all()
    }
    for prefix, module in _migration.ready_modules(root):
        prefix = _torch_private.uncompiled_path(prefix)
        old.pop(prefix + STATISTICS, None)
        old_layout.pop(prefix + STATISTICS, None)
        for path, widening in _migration.widenings(module).items():
            if (key := prefix + path) in old:
                old[key] = widening.undo(old[key])
                old_layout[key] = f"of shape {list(old[key].shape)}"
    return old, old_layout
