"""Keeps a module's dense weights and buffers equal to named arrays. This module knows no job."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Literal, Protocol

import numpy as np
import torch
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour._base._device import Download, Floats, Upload, download, floats
from downpour._training import _exact
from downpour._training._writes import WriteDetector
from downpour.errors import UsageError

#: The name and the options of an update rule.
Definition = tuple[str, dict[str, float], dict[str, str | float]]
#: The names and shapes of variables, their initial values, and their rule.
DenseGroup = tuple[list[tuple[str, torch.Size]], list[Floats], Definition | None]
MergeRule = Literal["last", "sum", "max"]

#: Stands for an element without a change in the push for a `MergedBuffer`.
_UNCHANGED = np.float32(-0.0)
#: Set in a pushed float of an `OwnedWeight` that is a value, and not an increase.
_ASSIGNMENT_BIT = np.uint32(1)
#: Comparing a larger buffer with its stored values would slow down every step.
_COMPARED_ELEMENTS_MAX = 1 << 16


class Store(Protocol):
    """Receives the changes of buffers that no step pushes."""

    def has_fixed_rounds(self) -> bool: ...

    def shares_rounds(self) -> bool: ...

    def write_dense(self, name: str, values: Floats) -> None: ...

    def merge_dense(self, name: str, change: Floats) -> None: ...


class Variable:
    """A dense parameter or a buffer, and the variable that it mirrors."""

    #: Whether the variable holds the parts of `_exact` in place of the tensor's values.
    has_parts = False

    def __init__(self, path: str, module: nn.Module, attribute: str) -> None:
        self.path = _torch_private.uncompiled_path(path)
        self.name = "model/" + re.sub(r"[^A-Za-z0-9._/-]", "_", self.path)
        self.module, self.attribute = module, attribute
        #: The tensor's version counter after the last write, which reveals other changes.
        self.version = 0
        #: For a statistic of a normalization, the weight of a new observation.
        self.momentum: float | None = None
        #: The values of the last write, before they were rounded to the tensor's type.
        self.written: Floats | None = None
        #: For a buffer, the tensor that `version` belongs to.
        self._versioned: Tensor | None = None
        #: A copy of that tensor, since a write through `data` leaves its version as it is.
        self._snapshot: Tensor | None = None

    @property
    def tensor(self) -> Tensor:
        # `Module.to` replaces buffers, so the tensor cannot be kept.
        tensor: Tensor = getattr(self.module, self.attribute)
        return tensor

    @property
    def is_variance(self) -> bool:
        return self.momentum is not None and self.attribute == "running_var"

    def encode(self) -> Tensor:
        """Returns the tensor in the form of the job's variable."""
        return self.tensor.detach()

    def decode(self, stored: Tensor) -> Tensor:
        return stored

    def write(self, values: Floats, upload: Upload) -> None:
        if self.is_variance:
            # Steps of several forward passes can overshoot when workers overlap.
            values = values.clip(min=0)
        tensor = self.tensor
        upload.add(torch.from_numpy(values).view(tensor.shape), tensor.device, tensor.copy_)
        self.written = values

    def _expected(self) -> Floats | None:
        """Returns the values that the tensor had after the last write."""
        dtype = self.tensor.dtype
        if self.written is None or dtype == torch.float32:
            return self.written
        return floats(torch.from_numpy(self.written).to(dtype))

    def is_changed(self, current: Floats) -> bool:
        expected = self._expected()
        return expected is not None and not np.array_equal(expected, current)

    def is_written(self) -> bool:
        """Returns whether the tensor was written since `mark_as_shared`, other than by `data`."""
        return _torch_private.version(self.tensor) != self.version

    def mark_as_shared(self) -> None:
        """Notes that the job has all changes of the tensor so far."""
        self._versioned = self.tensor
        self.version = _torch_private.version(self._versioned)
        if self.momentum:
            self._snapshot = self._versioned.detach().clone()

    def is_touched(self) -> bool:
        """Returns whether a buffer was replaced or written, other than through `data`."""
        return self._versioned is not self.tensor or self.is_written()

    def is_assigned(self) -> Tensor:
        """Returns whether a buffer has been set since `mark_as_shared`, without waiting for it."""
        if self._versioned is None or self._snapshot is None:
            return torch.tensor(False)
        tensor = self.tensor
        if (
            _torch_private.version(self._versioned) != self.version
            or self._snapshot.shape != tensor.shape
        ):
            return torch.tensor(True)
        # `Module.to` replaces the tensor too, by one with the same values.
        return self._snapshot.to(tensor).ne(tensor).any()

    def difference(self, after: Floats) -> Floats | None:
        """Returns the change of a statistic since the last write, if it has a finite one."""
        before = self._expected()
        if before is None or np.array_equal(before, after) or not np.isfinite(after).all():
            return None
        return after - before

    def observed(self, after: Floats) -> Floats | None:
        """Returns the observation with which the servers' average changes as this buffer did."""
        before = self._expected()
        if before is None or self.momentum is None or np.array_equal(before, after):
            return None
        if not np.isfinite(after).all():
            # An earlier step overflowed and was not pushed. The next write repairs the buffer.
            return None
        return (before + (after.astype(np.float64) - before) / self.momentum).astype(np.float32)


class OwnedWeight(Variable):
    """A dense parameter that the workers update (docs/internals/protocol.md 2.21).

    A step's change travels as an increase. An element that the program has assigned travels as a
    value, and stays on top of the values that arrive until then. `written` includes the changes
    that have been taken, in the arithmetic of the servers.
    """

    DEFINITION: Definition = ("weight", {}, {})

    def __init__(self, variable: Variable) -> None:
        super().__init__(variable.path, variable.module, variable.attribute)
        #: Whether the last values that arrived had no change of another worker.
        self.is_alone = True
        #: The tensor without the assignments that the job has yet to get.
        self._unassigned = self.tensor.detach().clone()

    def _compared(self) -> tuple[Tensor, Tensor]:
        tensor = self.tensor.detach()
        if tensor.shape != self._unassigned.shape:
            raise UsageError(
                f"parameter {self.path} has changed its shape, but the job's copy cannot; keep the "
                "shape, or warm-start a new job"
            )
        return tensor, self._unassigned.to(tensor)

    def assigned_elements(self) -> Tensor:
        return _differs(*self._compared())

    def is_assigned(self) -> Tensor:
        tensor, unassigned = self._compared()
        if tensor.is_cpu and torch.equal(tensor, unassigned):
            return torch.tensor(False, device="cpu")
        return _differs(tensor, unassigned).any()

    def write(self, values: Floats, upload: Upload) -> None:
        is_known = self.written is not None and np.array_equal(self.written, values)
        self.is_alone = is_known or self.written is None
        # A lone worker keeps the digits that its pushes have rounded, and so equals PyTorch.
        if not is_known:
            self.written = values
            tensor = self.tensor
            upload.add(torch.from_numpy(values).view(tensor.shape), tensor.device, self._receive)

    def _receive(self, values: Tensor) -> None:
        tensor, unassigned = self._compared()
        self._unassigned = values.to(tensor.dtype)
        if tensor.is_cpu and torch.equal(tensor, unassigned):
            tensor.copy_(self._unassigned)
        else:
            tensor.copy_(tensor.where(_differs(tensor, unassigned), self._unassigned))

    def forget_changes(self) -> None:
        """Makes the next write replace all elements."""
        self._unassigned = self.tensor.detach().clone()
        self.written = None

    def take_change(self, values: Floats, is_assigned: Floats | None) -> Floats | None:
        """Returns what to push for the tensor's `values`, and assumes that the job gets it."""
        before = self._expected()
        if before is None or self.written is None:
            return None
        self._unassigned = self.tensor.detach().clone()
        if is_assigned is None and np.array_equal(before, values):
            return None
        # The engine rejects a change that is not finite.
        with np.errstate(invalid="ignore", over="ignore"):
            change = _unmarked(values - before)
            self.written = self.written + change
        if is_assigned is not None:
            elements = np.flatnonzero(is_assigned)
            self.written[elements] = change[elements] = _unmarked(values[elements])
            change.view(np.uint32)[elements] |= _ASSIGNMENT_BIT
        return change


def take_weight_changes(
    weights: Iterable[OwnedWeight], assigned: Mapping[OwnedWeight, Tensor]
) -> dict[OwnedWeight, Floats]:
    """Returns what to push for the weights that differ from the job's.

    `assigned` has the results of `assigned_elements` from before the optimizer's step.
    """
    transfer = Download()
    values = transfer.add({weight: weight.tensor for weight in weights})
    masks = transfer.add(assigned)
    transfer.receive()
    changes = {weight: weight.take_change(own, masks.get(weight)) for weight, own in values.items()}
    return {weight: change for weight, change in changes.items() if change is not None}


def _unmarked(values: Floats) -> Floats:
    return (values.view(np.uint32) & ~_ASSIGNMENT_BIT).view(np.float32)


class MergedBuffer(Variable):
    """A buffer whose changed elements travel with the next step, and are merged by a rule.

    Until then, those elements stay on top of the values that arrive from the job.
    """

    def __init__(self, variable: Variable, rule: MergeRule, has_parts: bool) -> None:
        super().__init__(variable.path, variable.module, variable.attribute)
        self.rule = rule
        self.has_parts = has_parts
        if has_parts:
            self.name += _exact.SUFFIX
        #: The tensor without the changes that the job has yet to get.
        self._shared = self.tensor.detach().clone()
        dtype = self._shared.dtype
        is_inexact = dtype == torch.float64 or (has_parts and dtype.is_floating_point)
        if rule == "sum" and (dtype == torch.bool or is_inexact):
            raise UsageError(
                f"buffers: the servers cannot sum {self.path}; use integers or finite floats of at "
                "most 32 bits, or the rule 'max'"
            )

    def definition(self) -> Definition:
        parts = self.encode().numel() // self.tensor.numel()
        return self.rule, {"parts": parts, "is_integer": not self.tensor.is_floating_point()}, {}

    def encode(self) -> Tensor:
        return self._encode(self.tensor.detach())

    def _encode(self, values: Tensor) -> Tensor:
        return _exact.encode(values) if self.has_parts else values

    def decode(self, stored: Tensor) -> Tensor:
        tensor = self.tensor
        if not self.has_parts:
            return stored.view(tensor.shape)
        return _exact.decode(stored.view(*tensor.shape, -1), tensor.dtype)

    def _compared(self) -> tuple[Tensor, Tensor]:
        """Returns the tensor, and its shared values in the same form."""
        tensor = self.tensor.detach()
        shared = self._shared
        are_floats = tensor.is_floating_point() and shared.is_floating_point()
        if tensor.numel() != shared.numel() or not (are_floats or tensor.dtype == shared.dtype):
            raise UsageError(
                f"buffer {self.path} has changed its size or type, but the job's copy cannot; keep "
                "both, or register it with persistent=False"
            )
        return tensor, shared.to(tensor).reshape(tensor.shape)

    def may_have_changes(self) -> bool:
        """Returns False only if that takes no waiting for a device."""
        return not (self.tensor.is_cpu and torch.equal(*self._compared()))

    def change(self) -> Tensor:
        """Returns what to push, in the form of the job's variable."""
        tensor, shared = self._compared()
        is_changed = _differs(tensor, shared)
        if self.rule != "sum":
            given = tensor
        elif tensor.is_floating_point():
            given = tensor.float() - shared.float()
        else:
            given = tensor - shared
        # The addition turns a new value of -0.0 into 0.0.
        given = self._encode(given).float() + 0.0
        return given.where(is_changed[..., None] if self.has_parts else is_changed, -0.0)

    def is_reset(self) -> Tensor:
        """Returns whether a sum has been zeroed or a maximum lowered, without waiting for it."""
        tensor, shared = self._compared()
        return (tensor < shared).any() if self.rule == "max" else shared.any() & ~tensor.any()

    def forget_changes(self) -> None:
        """Notes that the job has the changes so far, or that the next write is to undo them."""
        self._shared = self.tensor.detach().clone()
        self.written = None

    def write(self, values: Floats, upload: Upload) -> None:
        if self.written is None or not np.array_equal(self.written, values):
            self.written = values
            upload.add(self.decode(torch.from_numpy(values)), self.tensor.device, self._receive)

    def _receive(self, values: Tensor) -> None:
        tensor, shared = self._compared()
        self._shared = values = values.to(tensor.dtype, copy=True)
        if self.rule == "sum":
            own = values + (tensor - shared)
        elif self.rule == "max":
            own = tensor.where(tensor < shared, torch.maximum(values, tensor))
        else:
            own = tensor
        merged = own.where(_differs(tensor, shared), values)
        # A constant may be an expanded view, which cannot be written.
        if 0 not in tensor.stride():
            self.tensor.copy_(merged)
        elif not torch.equal(tensor, merged):
            setattr(self.module, self.attribute, merged)

    def mark_as_shared(self) -> None:
        """Does nothing, because changes last until `forget_changes`."""


def _differs(first: Tensor, second: Tensor) -> Tensor:
    return first.ne(second) & ~(first.isnan() & second.isnan())


def _has_changes(change: Floats) -> bool:
    return bool((change.view(np.uint32) != _UNCHANGED.view(np.uint32)).any())


class ExactBuffer(Variable):
    """A buffer that is not worth sending with the steps. Its last writer replaces all of it."""

    has_parts = True

    def __init__(self, variable: Variable) -> None:
        super().__init__(variable.path, variable.module, variable.attribute)
        self.name += _exact.SUFFIX
        #: The `values` as they were last loaded or stored.
        self.shared = self.values().clone()

    def values(self) -> Tensor:
        return self.tensor.detach()

    def assign(self, values: Tensor) -> None:
        self.tensor.copy_(values)

    def encode(self) -> Tensor:
        return _exact.encode(self.values())

    def decode(self, stored: Tensor) -> Tensor:
        return _exact.decode(stored.view(*self.shared.shape, -1), self.values().dtype)

    def load(self, stored: Tensor) -> None:
        current = self.values()
        self.shared = self.decode(stored).to(current)
        # A constant may be an expanded view, which cannot be written.
        if not torch.equal(current, self.shared):
            self.assign(self.shared)

    def has_new_values(self) -> bool:
        values = self.values()
        if values.shape != self.shared.shape:
            raise UsageError(
                f"buffer {self.path} has changed its size, but the job's copy cannot; keep its "
                "number of entries, or register it with persistent=False"
            )
        return not torch.equal(values, self.shared.to(values.device))

    def advice(self) -> str:
        """Says how several workers can change the buffer."""
        return f"give it a rule, as in job.optimizer(model, buffers={{{self.path!r}: 'last'}})"

    @property
    def is_batch_count(self) -> bool:
        return self.attribute == "num_batches_tracked"

    @property
    def is_stored_every_step(self) -> bool:
        # BatchNorm's counter changes no score, so it is not worth a request per step.
        return self.shared.numel() <= _COMPARED_ELEMENTS_MAX and not self.is_batch_count


class PackedBuffer(ExactBuffer):
    """A sparse or complex buffer. An exported network has it as a constant."""

    def values(self) -> Tensor:
        return _exact.pack(self.tensor)

    def assign(self, values: Tensor) -> None:
        self.tensor.copy_(_exact.unpack(values, self.tensor))

    def advice(self) -> str:
        return "make it dense and real, or register it with persistent=False"


@dataclass(frozen=True)
class Reading:
    """What the end of a step needs of the dense tensors, on the host."""

    gradients: dict[Variable, Floats]
    #: The values of the averaged buffers.
    values: dict[Variable, Floats]
    #: What the program gave the statistics on a device before the step, or else NaN.
    assignments: dict[Variable, Floats]
    #: The results of `MergedBuffer.change`, and those of `is_reset` for the maxima.
    changes: dict[MergedBuffer, Floats]
    is_lowered: dict[MergedBuffer, Floats]
    #: For each accelerator, whether the program has changed one of the servers' weights.
    has_writes: dict[torch.device, Floats] = field(default_factory=dict)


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
        variables: Those two and the parameters, in the order of the arrays for `write`.
    """

    def __init__(self, store: Store | None) -> None:
        self._store = store
        self.served_weights: list[Variable] = []
        self.owned_weights: list[OwnedWeight] = []
        self.buffers: list[Variable] = []
        self.merged_buffers: list[MergedBuffer] = []
        self.exact_buffers: list[ExactBuffer] = []
        self.variables: list[Variable] = []
        #: The `Reading.assignments`, while they are still on the device.
        self._deferred: dict[Variable, Tensor] = {}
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
                    "a DistributedDataParallel model synchronizes its dense weights itself; pass "
                    "an optimizer for them, as in dense=torch.optim.Adam(model.parameters())"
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
        is_large = buffer.tensor.numel() > _COMPARED_ELEMENTS_MAX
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

    @torch.no_grad()
    def write(self, values: Sequence[Floats], upload: Upload, keep_buffers: bool = False) -> None:
        if self._store is None:
            self.forget_changes()
        unpushed = {} if keep_buffers else self._unpushed_statistics()
        for variable, array in zip(self.variables, values, strict=True):
            array = self._assignments.get(variable, array)
            if variable in self._held_statistics:
                variable.written = array
            elif not (keep_buffers and variable.momentum):
                variable.write(array, upload)
        upload.send()
        for buffer, change in unpushed.items():
            tensor = buffer.tensor
            tensor += torch.from_numpy(change).view(tensor.shape).to(tensor)
            if buffer.is_variance:
                tensor.clamp_(min=0)
        # Views of one tensor share a counter, so it is read after all writes.
        for variable in self.variables:
            variable.mark_as_shared()
        self._watch_served_weights()

    def overwrite(self, values: Sequence[Floats]) -> None:
        """Like `write`, but also forgets what the program has assigned."""
        self._deferred.clear()
        self._detector = None
        self.forget_changes()
        self.write(values, Upload())

    def forget_changes(self) -> None:
        """Makes the next write undo the changes that the job has yet to get."""
        self._assignments.clear()
        self._forget_statistics()
        for buffer in self.merged_buffers:
            buffer.forget_changes()
        for weight in self.owned_weights:
            weight.forget_changes()

    def _forget_statistics(self) -> None:
        self._has_unpushed_statistics = False
        self._has_run_outside_step = False
        self._held_statistics.clear()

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
        self._watch_served_weights()

    def _watch_served_weights(self) -> None:
        tensors = [variable.tensor for variable in self.served_weights]
        if all(tensor.is_cpu for tensor in tensors):
            self._detector = None
        elif self._detector is not None and self._detector.fits(tensors):
            self._detector.expect(tensors)
        else:
            self._detector = WriteDetector(tensors)

    def check_before_write(self) -> None:
        """Like `check_unchanged`, but leaves a change on an accelerator to a later check."""
        tensors = [variable.tensor for variable in self.served_weights]
        if self._detector is not None and self._detector.fits(tensors):
            self._detector.compare(tensors)
        else:
            self.check_unchanged()

    def check_before_push(self, reading: Reading) -> None:
        """Like `check_unchanged`, but compares the values only if there is a sign of a change."""
        is_written = any(variable.is_written() for variable in self.served_weights)
        if is_written or any(reading.has_writes.values()):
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

    def read(self, transfer: Download) -> Reading:
        """Returns a reading that is complete once `transfer` has been received."""
        gradients = {
            variable: gradient
            for variable in self.served_weights
            if (gradient := variable.tensor.grad) is not None
        }
        findings = {} if self._detector is None else self._detector.findings()
        return replace(
            self._read_buffers(transfer),
            gradients=transfer.add(gradients),
            has_writes=transfer.add(findings),
        )

    def _read_buffers(self, transfer: Download) -> Reading:
        values = {variable: variable.tensor for variable in self.buffers}
        changed = [buffer for buffer in self.merged_buffers if buffer.may_have_changes()]
        return Reading(
            {},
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
        self._store_finite(reading.assignments)
        self._forget_statistics()
        updates = []
        for index, variable in enumerate(self.variables):
            if isinstance(variable, MergedBuffer):
                values = reading.changes.get(variable)
                if values is None or not _has_changes(values):
                    continue
                variable.forget_changes()
            elif variable.momentum:
                values = variable.observed(reading.values[variable])
            else:
                values = reading.gradients.get(variable)
            if values is not None:
                updates.append((index, values))
        return updates

    def buffer_updates(self) -> list[tuple[int, Floats]]:
        """Like `updates`, for a step whose gradients are dropped."""
        transfer = Download()
        reading = self._read_buffers(transfer)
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

    def store_assigned_buffers(self) -> dict[Variable, Floats]:
        """Stores the statistics that have changed and the buffers that were reset. Returns both."""
        return self._store_assigned(self.buffers) | self._store_resets()

    def _store_resets(self) -> dict[Variable, Floats]:
        """A reset that every worker makes must count once, so it replaces the job's values."""
        if self._store is None:
            return {}
        resettable = (buffer for buffer in self.merged_buffers if buffer.rule != "last")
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
        return {buffer: change for buffer, change in changes.items() if _has_changes(change)}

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
        is_assigned = download({buffer: buffer.is_assigned() for buffer in buffers})
        assigned = {buffer: buffer.tensor for buffer in buffers if is_assigned[buffer]}
        are_observed = self._has_run_outside_step
        self._has_run_outside_step = False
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

    def store_exact_buffers(self, only_cheap: bool = False) -> None:
        """Stores the exact buffers that have changed, or only those that every step compares."""
        if self._store is None:
            return
        for buffer in self.exact_buffers:
            if (buffer.is_stored_every_step or not only_cheap) and buffer.has_new_values():
                if not buffer.is_batch_count and self._store.shares_rounds():
                    raise UsageError(
                        f"buffer {buffer.path} has changed, but a synchronous round cannot merge "
                        f"it, so the last worker's would replace all others; {buffer.advice()}"
                    )
                self._store.write_dense(buffer.name, floats(buffer.encode()))
                buffer.shared = buffer.values().clone()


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
