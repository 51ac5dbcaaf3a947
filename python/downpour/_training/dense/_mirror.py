"""Keeps a module's dense weights and buffers equal to named arrays. This module knows no job."""

from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Protocol, cast

import numpy as np
import torch
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour._base._device import Download, Floats, Upload, download, floats
from downpour._training.dense import _exact
from downpour._training.dense._variables import (
    COMPARED_ELEMENTS_MAX,
    Definition,
    ExactBuffer,
    MergedBuffer,
    MergeRule,
    OwnedWeight,
    PackedBuffer,
    Variable,
    has_changes,
    keeping_assignments,
    take_weight_changes,
)
from downpour._training.dense._writes import WriteDetector
from downpour.errors import UsageError

#: The names and shapes of variables, their initial values, and their rule.
DenseGroup = tuple[list[tuple[str, torch.Size]], list[Floats], Definition | None]

_module = attrgetter("module")
_attribute = attrgetter("attribute")


class Store(Protocol):
    """Receives the changes of buffers that no step pushes."""

    def has_fixed_rounds(self) -> bool: ...

    def shares_rounds(self) -> bool: ...

    def write_dense(self, name: str, values: Floats) -> None: ...

    def merge_dense(self, name: str, change: Floats) -> None: ...


@dataclass(frozen=True)
class Reading:
    """What the end of a step needs of the dense tensors, on the host."""

    #: The values of the averaged buffers.
    values: dict[Variable, Floats]
    #: What the program gave the statistics on a device before the step, or else NaN.
    assignments: dict[Variable, Floats]
    #: The results of `MergedBuffer.change`, and those of `is_reset` for the maxima.
    changes: dict[MergedBuffer, Floats]
    is_lowered: dict[MergedBuffer, Floats]
    #: The results of `ExactBuffer.encode_if_new` for the `Mirror.counts_on_devices`.
    counts: dict[ExactBuffer, Floats] = field(default_factory=dict)
    gradients: dict[Variable, Floats] = field(default_factory=dict)
    #: For each accelerator, whether the program has changed one of the servers' weights.
    has_writes: dict[torch.device, Floats] = field(default_factory=dict)


#: The first four fields of a `Reading`.
_BufferReading = tuple[
    dict[Variable, Floats],
    dict[Variable, Floats],
    dict[MergedBuffer, Floats],
    dict[MergedBuffer, Floats],
]


class Mirror:
    """Writes values into the dense tensors of a model, and finds out how the program changed them.

    Args:
        store: Receives the buffers that the program has set. Without it, such values are lost at
            the next write.

    Attributes:
        served_weights: The parameters that the servers update.
        owned_weights: The parameters that the workers update.
        buffers: The statistics of normalizations, which are averaged.
        merged_buffers: The other buffers that travel with the steps.
        has_buffers: Whether there are any of those two kinds.
        variables: Those two and the parameters, in the order of the arrays for `write`.
    """

    def __init__(self, store: Store | None) -> None:
        self._store = store
        self.served_weights: list[Variable] = []
        self.owned_weights: list[OwnedWeight] = []
        self.buffers: list[Variable] = []
        self.merged_buffers: list[MergedBuffer] = []
        self.exact_buffers: list[ExactBuffer] = []
        self.has_buffers = False
        self.variables: list[Variable] = []
        #: The version counters of the `served_weights` after the last write.
        self._served_versions: list[int] = []
        #: The `Reading.assignments`, while they are still on the device.
        self._deferred: dict[Variable, Tensor] = {}
        #: Those of a step that was pushed late, until its reading has arrived.
        self._late_deferred: dict[Variable, Tensor] = {}
        #: The statistics in which the last write has kept that step's values, if it had any.
        self._kept_for_late_step: Container[Variable] = ()
        #: Whether the statistics have seen a step that has ended without a push.
        self._has_unpushed_statistics = False
        #: The resets and assigned statistics that wait for the members of a round.
        self._assignments: dict[Variable, Floats] = {}
        #: Whether the latest forward pass has run without gradients, and so outside of a step.
        self._has_run_outside_step = False
        #: The statistics that such passes have changed. They keep their values until a round.
        self._held_statistics: set[Variable] = set()
        #: Watches the `served_weights` while any of them is on an accelerator.
        self._detector: WriteDetector | None = None
        #: Whether a step that was pushed late has found that the program changed one of them.
        self._has_late_write = False
        #: Whether a step has changed a merged buffer that may change again.
        self._has_changing_buffers = False
        #: Whether a step that was pushed late has left the change of one for the next step.
        self._has_late_change = False

    @property
    def must_push_at_once(self) -> bool:
        """Whether the next step has to see this step's changes of merged buffers."""
        return self._has_changing_buffers or self._has_late_change

    @property
    def parameters(self) -> list[Variable]:
        return [*self.served_weights, *self.owned_weights]

    def add_tensors(
        self,
        root: nn.Module,
        excluded: Iterable[int],
        stored: set[str],
        rules: Mapping[str, MergeRule],
        owns_weights: bool = False,
    ) -> None:
        """Mirrors the tensors of a module, except those whose `id` is `excluded`.

        `stored` has the names of the variables that exist already. `rules` has the merge rules that
        the program has declared, by the path of their buffer.
        """
        seen = set(excluded)
        for prefix, module in root.named_modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                raise ValueError(
                    "DistributedDataParallel synchronizes dense weights itself; wrap the whole "
                    "model in it, and pass an optimizer such as torch.optim.Adam(...) as `dense`"
                )
            tensors = [
                *module.named_parameters(prefix, False),
                *module.named_buffers(prefix, False),
            ]
            for path, tensor in tensors:
                variable = Variable(path, module, path.rpartition(".")[2])
                if nn.parameter.is_lazy(tensor) or tensor.is_meta:
                    raise ValueError(f"model: {path} has no values yet; initialize it first")
                if id(tensor) in seen or tensor.numel() == 0:
                    continue
                seen.add(id(tensor))
                if isinstance(tensor, nn.Parameter):
                    if not tensor.is_floating_point():
                        raise TypeError(f"model: {path} must be a float, got {tensor.dtype}")
                    if owns_weights:
                        self.owned_weights.append(OwnedWeight(variable))
                    else:
                        self.served_weights.append(variable)
                elif not _torch_private.is_persistent(module, variable.attribute):
                    continue
                elif tensor.layout != torch.strided or tensor.is_complex():
                    self.exact_buffers.append(PackedBuffer(variable))
                else:
                    self._add_buffer(
                        variable, _is_exact(variable, stored), rules.get(variable.path)
                    )
        self.has_buffers = bool(self.buffers or self.merged_buffers)
        if unknown := rules.keys() - {buffer.path for buffer in self.merged_buffers}:
            raise UsageError(
                f"buffers: the model has no persistent buffer {min(unknown)!r} that is dense and "
                "real; use a name from model.named_buffers()"
            )
        variables = [*self.parameters, *self.buffers, *self.merged_buffers, *self.exact_buffers]
        names = Counter(variable.name for variable in variables)
        for name in (name for name, count in names.items() if count > 1):
            raise ValueError(f"model has two tensors that would be stored as {name!r}; rename one")
        if names.keys() - stored:
            self._check_layers(stored - names.keys())

    def _add_buffer(self, buffer: Variable, has_parts: bool, rule: MergeRule | None) -> None:
        is_large = buffer.tensor.numel() > COMPARED_ELEMENTS_MAX
        if rule is not None:
            self.merged_buffers.append(MergedBuffer(buffer, rule, has_parts))
        elif has_parts and (is_large or buffer.attribute == "num_batches_tracked"):
            self.exact_buffers.append(ExactBuffer(buffer))
        elif not has_parts and (momentum := _norm_momentum(buffer)) is not None:
            buffer.momentum = momentum
            self.buffers.append(buffer)
        else:
            self.merged_buffers.append(MergedBuffer(buffer, "last", has_parts))

    def _check_layers(self, unused: set[str]) -> None:
        """Fails if a model with new layers would get half of a trained one."""
        for variable in self.parameters:
            if variable.name.removesuffix("weight") + "bias" in unused:
                raise UsageError(
                    f"the job has trained {variable.path} together with a bias, which this model "
                    "lacks; build the model as before, for example with batch_norm=False, or start "
                    "over with fresh=True"
                )

    def define(
        self, rule_of: Callable[[Variable], Definition] | None
    ) -> tuple[list[DenseGroup], DenseGroup | None]:
        """Orders `variables` by rule. Returns their groups, and that of the exact buffers."""
        groups: dict[str, tuple[list[Variable], Definition | None]] = {}
        for variable in (*self.parameters, *self.buffers, *self.merged_buffers):
            rule = None
            if rule_of is not None and isinstance(variable, MergedBuffer):
                rule = variable.definition()
            elif rule_of is not None and isinstance(variable, OwnedWeight):
                rule = variable.DEFINITION
            elif rule_of is not None:
                momentum = variable.momentum
                rule = ("Average", {"momentum": momentum}, {}) if momentum else rule_of(variable)
            groups.setdefault(repr(rule), ([], rule))[0].append(variable)
        dense = [_dense_group(group, rule) for group, rule in groups.values()]
        # No step pushes to these variables, so their rule only marks them as untrained.
        untrained: Definition | None = ("last", {"parts": 1}, {}) if rule_of else None
        exact = _dense_group(self.exact_buffers, untrained) if self.exact_buffers else None
        self.variables = [variable for group, _ in groups.values() for variable in group]
        return dense, exact

    def tensors(self) -> dict[str, Tensor]:
        """Returns the parameters and the buffers that travel with the steps, by their path."""
        variables = (*self.parameters, *self.buffers, *self.merged_buffers)
        return {variable.path: variable.tensor for variable in variables}

    def served_tensors(self) -> dict[Variable, Tensor]:
        """Returns the tensor of each of the `served_weights`."""
        weights = self.served_weights
        found = _torch_private.own_parameters(map(_module, weights), map(_attribute, weights))
        if type(None) in map(type, found):
            return {variable: variable.tensor for variable in weights}
        return dict(zip(weights, cast("list[Tensor]", found), strict=True))

    @property
    def device(self) -> torch.device:
        """The device to which a step's values should come in one piece."""
        return self.served_weights[0].tensor.device if self.served_weights else torch.device("cpu")

    @torch.no_grad()
    def write(
        self, values: Sequence[Floats], keep_buffers: bool = False, joined: Tensor | None = None
    ) -> None:
        """Gives the tensors these values. `joined` has all of them, if they are on a device."""
        if self._store is None:
            self.forget_changes()
        self._kept_for_late_step = ()
        unpushed = {} if keep_buffers or not self.buffers else self._unpushed_statistics()
        served = self.served_tensors()
        upload = Upload()
        targets = []
        sources = []
        parts = () if joined is None else joined.split_with_sizes([*map(len, values)])
        device = None if joined is None or self._assignments else joined.device
        for index, (variable, array) in enumerate(zip(self.variables, values, strict=True)):
            array = self._assignments.get(variable, array)
            is_served = variable in served
            tensor = served[variable] if is_served else variable.tensor
            if variable in self._held_statistics:
                variable.written = array
            elif keep_buffers and variable.momentum:
                continue
            elif tensor.device == device and (is_served or variable.takes_as_is(array)):
                targets.append(tensor)
                sources.append(parts[index] if tensor.ndim == 1 else parts[index].view_as(tensor))
                variable.written = array
            else:
                variable.write(array, upload)
        _torch_private.copy_all(targets, sources)
        upload.send()
        for buffer, change in unpushed.items():
            tensor = buffer.tensor
            tensor += torch.from_numpy(change).view(tensor.shape).to(tensor)
            if buffer.is_variance:
                tensor.clamp_(min=0)
        # Views of one tensor share a counter, so it is read after all writes.
        for weight in self.owned_weights:
            weight.note_version()
        for buffer in self.buffers:
            buffer.mark_as_shared()
        tensors = list(served.values())
        self._served_versions = list(map(_torch_private.version, tensors))
        self._watch(tensors)
        # Autocast keeps its copy of each weight until the outermost block ends.
        torch.clear_autocast_cache()

    def overwrite(self, values: Sequence[Floats]) -> None:
        """Like `write`, but also forgets what the program has assigned."""
        self._deferred.clear()
        self._detector = None
        self.forget_changes()
        self.write(values)

    def forget_changes(self) -> None:
        """Makes the next write undo the changes that the job has yet to get."""
        self._assignments.clear()
        self.forget_forward_passes()
        for weight in self.owned_weights:
            weight.forget_changes()

    def forget_forward_passes(self) -> None:
        """Like `forget_changes`, for only the buffers."""
        self._forget_statistics()
        for buffer in self.merged_buffers:
            buffer.forget_changes()

    def _forget_statistics(self) -> None:
        self._has_unpushed_statistics = False
        self._has_run_outside_step = False
        self._held_statistics.clear()
        self._late_deferred = {}

    def keep_statistics(self) -> None:
        """Keeps the statistics of a step without a push until the next push, as PyTorch would."""
        self._has_unpushed_statistics = True

    def _unpushed_statistics(self) -> dict[Variable, Floats]:
        """Returns by how much the kept statistics differ from the job's, if that is finite."""
        if not self._has_unpushed_statistics:
            return {}
        kept = (buffer for buffer in self.buffers if buffer not in self._held_statistics)
        current = download({buffer: buffer.tensor for buffer in kept})
        changes = {buffer: buffer.difference(values) for buffer, values in current.items()}
        return {buffer: change for buffer, change in changes.items() if change is not None}

    @torch.no_grad()
    def load_exact_buffers(self, read: Callable[[list[str]], Sequence[Floats]]) -> None:
        if not self.exact_buffers:
            return
        values = read([buffer.name for buffer in self.exact_buffers])
        for buffer, array in zip(self.exact_buffers, values, strict=True):
            buffer.load(torch.from_numpy(array))

    def reload_parameters(self, read: Callable[[list[str]], Sequence[Floats]]) -> None:
        """Loads the `served_weights` through `data`, so that a pending backward pass still runs."""
        if not self.served_weights:
            return
        self.check_unchanged()
        values = read([variable.name for variable in self.served_weights])
        for variable, array in zip(self.served_weights, values, strict=True):
            variable.tensor.data.copy_(torch.from_numpy(array).view(variable.tensor.shape))
            variable.written = array
        self._watch(list(self.served_tensors().values()))
        torch.clear_autocast_cache()

    def _watch(self, tensors: list[Tensor]) -> None:
        if self._detector is not None and self._detector.fits(tensors):
            self._detector.expect(tensors)
        elif all(map(attrgetter("is_cpu"), tensors)):
            self._detector = None
        else:
            self._detector = WriteDetector(tensors)

    def check_before_write(self) -> None:
        """Like `check_unchanged`, but leaves a change on an accelerator to a later check."""
        served = self.served_tensors()
        if self._detector is None:
            for variable, tensor in served.items():
                is_plain = tensor.is_cpu and tensor.dtype is torch.float32
                written = variable.written if is_plain else None
                if written is None or not np.array_equal(written, tensor.data.numpy().ravel()):
                    self.check_unchanged()
                    return
        elif self._detector.fits(tensors := list(served.values())):
            self._detector.compare(tensors)
        else:
            self.check_unchanged()

    def check_before_push(self, served: Mapping[Variable, Tensor], reading: Reading | None) -> None:
        """Like `check_unchanged`, but compares the values only if there is a sign of a change."""
        is_written = list(map(_torch_private.version, served.values())) != self._served_versions
        is_found = reading is not None and any(reading.has_writes.values())
        if is_written or is_found or self._has_late_write:
            self._has_late_write = False
            self.check_unchanged()

    def check_unchanged(self) -> None:
        """Fails if the program has changed one of the `served_weights`. A write would undo that."""
        weights = self.served_weights
        values = download({variable: variable.tensor for variable in weights})
        changed = [variable for variable in weights if variable.is_changed(values[variable])]
        if self._detector is not None:
            changed += [weights[index] for index in self._detector.changed()]
        if not changed:
            return
        self._detector = None
        for variable in changed:
            variable.written = None
        raise UsageError(
            f"parameter {changed[0].path} was changed in place, but the servers own its value, so "
            "the change would be lost. To keep such changes, let the workers own the dense "
            "weights, as in job.optimizer(model, dense=torch.optim.Adam(model.parameters())). To "
            "load or initialize weights, do that before job.optimizer() on a new job"
        )

    def read(
        self, served: Mapping[Variable, Tensor], transfer: Download, with_counts: bool
    ) -> Reading:
        """Returns a reading that is complete once `transfer` has been received."""
        gradients = {key: own.grad for key, own in served.items() if own.grad is not None}
        counts = self.counts_on_devices() if with_counts else []
        return Reading(
            *(self._read_buffers(transfer) if self.has_buffers else ({}, {}, {}, {})),
            transfer.add({buffer: buffer.encode_if_new() for buffer in counts}) if counts else {},
            transfer.add(gradients),
            {} if self._detector is None else transfer.add(self._detector.findings()),
        )

    def counts_on_devices(self) -> list[ExactBuffer]:
        """Returns the batch counts that travel with a step, since reading them would wait."""
        return [
            buffer
            for buffer in self.exact_buffers
            if buffer.is_batch_count and not buffer.tensor.is_cpu
        ]

    def _store_counts(self, reading: Reading) -> None:
        for buffer, parts in reading.counts.items():
            if self._store is not None and np.isfinite(parts).all():
                self._store.write_dense(buffer.name, parts)

    def _read_buffers(self, transfer: Download) -> _BufferReading:
        values = {variable: variable.tensor for variable in self.buffers}
        unsettled = (buffer for buffer in self.merged_buffers if not buffer.is_settled)
        changed = [buffer for buffer in unsettled if buffer.may_have_changes()]
        return (
            transfer.add(values),
            transfer.add(self._deferred),
            transfer.add({buffer: buffer.change() for buffer in changed}),
            transfer.add({buffer: buffer.is_reset() for buffer in changed if buffer.rule == "max"}),
        )

    def updates(self, reading: Reading) -> list[tuple[int, Floats]]:
        """Stores assignments. Returns the gradients and changes, each with its index."""
        for buffer, is_lowered in reading.is_lowered.items():
            if is_lowered:
                buffer.forget_changes()
                raise UsageError(
                    f"this step has lowered buffer {buffer.path}, but the job keeps its maximum; "
                    "reset it between two steps, or give it the rule 'last'"
                )
        if self.has_buffers or reading.counts:
            self._store_finite(reading.assignments)
            self._store_counts(reading)
            self._forget_statistics()
        self._has_late_change = False
        updates = []
        for index, variable in enumerate(self.variables):
            if isinstance(variable, MergedBuffer):
                values = reading.changes.get(variable)
                if values is None or not has_changes(values):
                    continue
                variable.forget_changes()
                self._has_changing_buffers |= not variable.is_set_once
            elif variable.momentum:
                values = variable.observed(variable.expected(), reading.values[variable])
            else:
                values = reading.gradients.get(variable)
            if values is not None:
                updates.append((index, values))
        return updates

    def late_updates(self, reading: Reading) -> Callable[[], list[tuple[int, Floats]]]:
        """Like `updates` before the reading has arrived. Any thread may call the result afterward.

        The changes of merged buffers wait for the next step, and assignments for `note_late_push`.
        """
        before = {buffer: buffer.expected() for buffer in self.buffers}
        variables = self.variables
        self._forget_statistics()
        self._late_deferred = self._deferred
        self._deferred = {}
        self._kept_for_late_step = ()

        def updates() -> list[tuple[int, Floats]]:
            found = []
            for index, variable in enumerate(variables):
                values = reading.gradients.get(variable)
                if variable in before:
                    values = variable.observed(before[variable], reading.values[variable])
                if values is not None and not _is_assignment(reading.assignments.get(variable)):
                    found.append((index, values))
            return found

        return updates

    def note_late_push(self, reading: Reading) -> None:
        """Takes what the reading of `late_updates` has found. The next step may have begun."""
        self._store_counts(reading)
        self._has_late_write |= any(reading.has_writes.values())
        self._has_late_change |= any(map(has_changes, reading.changes.values()))
        self._late_deferred = {}
        for buffer, given in reading.assignments.items():
            if self._store is not None and _is_assignment(given):
                # The step has pushed no observation, which the assignment would have replaced.
                after = reading.values[buffer]
                self._assign(self._store, buffer, after if _is_assignment(after) else given)
                if buffer in self._kept_for_late_step:
                    buffer.written = after.copy()

    def buffer_updates(self) -> list[tuple[int, Floats]]:
        """Like `updates`, for a step whose gradients are dropped."""
        transfer = Download()
        reading = Reading(*self._read_buffers(transfer))
        transfer.receive()
        updates = self.updates(reading)
        # The program may compute its batch again, without loading the result of the round.
        for buffer in self.buffers:
            if np.isfinite(reading.values[buffer]).all():
                buffer.written = reading.values[buffer].copy()
        return updates

    def mark_buffers_as_shared(self) -> None:
        for buffer in self.buffers:
            buffer.mark_as_shared()

    def before_forward(self, is_step: bool) -> None:
        """Separates what the program has set from what a forward pass is about to change."""
        compared = []
        for buffer in self.buffers:
            if buffer.tensor.is_cpu or buffer.is_touched() or self._has_run_outside_step:
                compared.append(buffer)
            else:
                # Reading the comparison now would wait for the batch's upload.
                values = buffer.tensor.detach()
                self._deferred[buffer] = values.where(buffer.is_assigned(), torch.nan)
        self._store_assigned(compared)
        self._store_resets()
        self._has_run_outside_step = not is_step

    def statistics_on_devices(self) -> list[Variable]:
        """Returns the statistics of which only a device can tell whether they have been set."""
        if self._has_run_outside_step or self._has_unpushed_statistics or self._held_statistics:
            return []
        return [
            buffer
            for buffer in self.buffers
            if not (buffer.tensor.is_cpu or buffer.is_touched() or buffer.snapshot is None)
        ]

    @contextmanager
    def keeping_assignments(self, statistics: Sequence[Variable]) -> Iterator[None]:
        """Surrounds a `write` that must not undo assignments to `statistics_on_devices`."""
        with keeping_assignments(statistics, self._late_deferred):
            yield
        self._kept_for_late_step = statistics

    def store_assigned_buffers(self, skipped: Container[Variable] = ()) -> dict[Variable, Floats]:
        """Stores the statistics that have changed and the buffers that were reset. Returns both."""
        compared = [buffer for buffer in self.buffers if buffer not in skipped]
        return self._store_assigned(compared) | self._store_resets()

    def _store_resets(self) -> dict[Variable, Floats]:
        """A reset that every worker makes must count once, so it replaces the job's values."""
        resettable = [buffer for buffer in self.merged_buffers if buffer.rule != "last"]
        if self._store is None or not resettable:
            return {}
        changed = [buffer for buffer in resettable if buffer.may_have_changes()]
        is_reset = download({buffer: buffer.is_reset() for buffer in changed})
        reset = download({buffer: buffer.encode() for buffer in changed if is_reset[buffer]})
        for buffer, values in reset.items():
            _take_changes(buffer, values)
            self._assign(self._store, buffer, values)
        return {buffer: values.copy() for buffer, values in reset.items()}

    def _assign(self, store: Store, buffer: Variable, values: Floats) -> None:
        if store.has_fixed_rounds():
            # A slower member may not have pulled the values that these replace.
            self._assignments[buffer] = values.copy()
        else:
            self._assignments.pop(buffer, None)
            store.write_dense(buffer.name, values)

    @property
    def has_assignments(self) -> bool:
        """Whether `store_assignments` has anything to store."""
        return bool(self._assignments)

    def store_assignments(self) -> None:
        """Stores the resets and assigned statistics that have waited for the members of a round."""
        while self._store is not None and self._assignments:
            buffer, values = self._assignments.popitem()
            self._store.write_dense(buffer.name, values)

    def _changes(self) -> dict[MergedBuffer, Floats]:
        changed = [buffer for buffer in self.merged_buffers if buffer.may_have_changes()]
        changes = download({buffer: buffer.change() for buffer in changed})
        return {buffer: change for buffer, change in changes.items() if has_changes(change)}

    def changed_buffers(self) -> list[Variable]:
        """Returns the buffers for which `store_changes` has something to store."""
        if self._store is None:
            return []
        statistics = (*self._held_statistics, *self._unpushed_statistics())
        return [*self._assignments, *statistics, *self._changes()]

    def store_changes(self) -> None:
        """Gives the job the changes of the buffers, without waiting for a step or a round."""
        if self._store is None:
            return
        if statistics := (*self._held_statistics, *self._unpushed_statistics()):
            self._store_finite(download({buffer: buffer.tensor for buffer in statistics}))
            self._held_statistics.clear()
        self._store_resets()
        self.store_assignments()
        for buffer, change in self._changes().items():
            _take_changes(buffer, change)
            self._store.merge_dense(buffer.name, change)

    def store_weights(self) -> None:
        """Gives the job what the program has assigned to the `owned_weights`, without a step."""
        if self._store is None or not self.owned_weights:
            return
        is_assigned = download({weight: weight.is_assigned() for weight in self.owned_weights})
        assigned = {
            weight: weight.assigned_elements()
            for weight in self.owned_weights
            if is_assigned[weight]
        }
        for weight in (weight for weight in assigned if not weight.tensor.isfinite().all()):
            raise UsageError(
                f"parameter {weight.path} has been given a value that is not finite, which the job "
                "cannot store; use finite values, or keep a mask in a buffer"
            )
        for weight, change in take_weight_changes(assigned, assigned).items():
            self._store.merge_dense(weight.name, change)
        # This brings the digits that earlier changes have rounded, which matter only to one worker.
        exact = [weight for weight in self.owned_weights if weight.is_alone]
        for weight, change in take_weight_changes(exact, {}).items():
            self._store.merge_dense(weight.name, change)

    def store_deferred_assignments(self) -> dict[Variable, Floats]:
        """Stores what `before_forward` has left on a device, and returns it."""
        return self._store_finite(download(self._deferred)) if self._deferred else {}

    def _store_assigned(self, buffers: Sequence[Variable]) -> dict[Variable, Floats]:
        if self._store is None or not buffers:
            return {}
        are_observed = self._has_run_outside_step
        self._has_run_outside_step = False
        if not (doubtful := list(filter(Variable.may_be_assigned, buffers))):
            return {}
        is_assigned = download({buffer: buffer.is_assigned() for buffer in doubtful})
        assigned = {buffer: buffer.tensor for buffer in doubtful if is_assigned[buffer]}
        if not assigned:
            return {}
        if not (are_observed and self._store.has_fixed_rounds()):
            return self._store_finite(download(assigned))
        # Each member has observed other data, so the next round takes the mean of their values.
        self._held_statistics.update(assigned)
        self.mark_buffers_as_shared()
        return {}

    def _store_finite(self, assigned: Mapping[Variable, Floats]) -> dict[Variable, Floats]:
        stored = {}
        for buffer, values in assigned.items():
            self._deferred.pop(buffer, None)
            if self._store is not None and np.isfinite(values).all():
                self._assign(self._store, buffer, values)
                self._held_statistics.discard(buffer)
                stored[buffer] = buffer.written = values.copy()
                buffer.mark_as_shared()
        return stored

    def store_exact_buffers(
        self, only_cheap: bool = False, skipped: Container[Variable] = ()
    ) -> None:
        """Stores the exact buffers that have changed, or only those that every step compares."""
        if self._store is None:
            return
        for buffer in (buffer for buffer in self.exact_buffers if buffer not in skipped):
            if (buffer.is_stored_every_step or not only_cheap) and buffer.has_new_values():
                if not buffer.is_batch_count and self._store.shares_rounds():
                    raise UsageError(
                        f"buffer {buffer.path} has changed, but a synchronous round cannot merge "
                        f"it, so the last worker's would replace all others; {buffer.advice()}"
                    )
                self._store.write_dense(buffer.name, floats(buffer.encode()))
                buffer.shared = buffer.values().clone()


def _is_assignment(values: Floats | None) -> bool:
    return values is not None and bool(np.isfinite(values).all())


def _take_changes(buffer: MergedBuffer, values: Floats) -> None:
    """Notes that the job is about to get these values, or fails if it cannot store them."""
    buffer.forget_changes()
    if not np.isfinite(values).all():
        raise UsageError(
            f"buffer {buffer.path} is no longer finite, but the job stores infinities only for a "
            "buffer that has had one from the start; initialize it with one, or keep it finite"
        )


def _norm_momentum(buffer: Variable) -> float | None:
    """Returns the momentum of a statistic of a normalization, which has PyTorch's names."""
    is_statistic = buffer.attribute in ("running_mean", "running_var", "running_weight")
    if not (is_statistic and hasattr(buffer.module, "momentum")):
        return None
    return getattr(buffer.module, "momentum", None) or 0.1


def _is_exact(buffer: Variable, stored: set[str]) -> bool:
    """A buffer keeps the form that the job has `stored`, even if it has lost its infinities."""
    if not buffer.tensor.is_floating_point() or buffer.name + _exact.SUFFIX in stored:
        return True
    return not buffer.tensor.isfinite().all()


def _dense_group(variables: Sequence[Variable], rule: Definition | None) -> DenseGroup:
    tensors = {variable.name: variable.encode() for variable in variables}
    shapes = [(name, tensor.shape) for name, tensor in tensors.items()]
    return shapes, [floats(tensor) for tensor in tensors.values()], rule
