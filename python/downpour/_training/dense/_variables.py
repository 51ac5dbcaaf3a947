"""The dense tensors of a model, each with the form in which the job stores it."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Literal

import numpy as np
import torch
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour._base._device import Download, Floats, Upload, floats
from downpour._training.dense import _exact
from downpour.errors import UsageError

#: The name and the options of an update rule.
Definition = tuple[str, dict[str, float], dict[str, str | float]]
MergeRule = Literal["last", "sum", "max"]

#: Stands for an element without a change in the push for a `MergedBuffer`.
_UNCHANGED = np.float32(-0.0)
#: Set in a pushed float of an `OwnedWeight` that is a value, and not an increase.
_ASSIGNMENT_BIT = np.uint32(1)
#: Comparing a larger buffer with its stored values would slow down every step.
COMPARED_ELEMENTS_MAX = 1 << 16


def variable_name(path: str) -> str:
    """Returns the name under which a job stores the dense tensor with this path."""
    return "model/" + re.sub(r"[^A-Za-z0-9._/-]", "_", _torch_private.uncompiled_path(path))


class Variable:
    """A dense parameter or a buffer, and the variable that it mirrors."""

    #: Whether the variable holds the parts of `_exact` in place of the tensor's values.
    has_parts = False

    def __init__(self, path: str, module: nn.Module, attribute: str) -> None:
        self.path = _torch_private.uncompiled_path(path)
        self.name = variable_name(path)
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
        return _torch_private.own_tensor(self.module, self.attribute)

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

    def takes_as_is(self, values: Floats) -> bool:
        """Returns whether `write` would only copy these values into the tensor."""
        return type(self) is Variable and not (self.is_variance and values.min() < 0)

    def expected(self) -> Floats | None:
        """Returns the values that the tensor had after the last write."""
        dtype = self.tensor.dtype
        if self.written is None or dtype == torch.float32:
            return self.written
        return floats(torch.from_numpy(self.written).to(dtype))

    def is_changed(self, current: Floats) -> bool:
        expected = self.expected()
        return expected is not None and not np.array_equal(expected, current)

    def is_written(self) -> bool:
        """Returns whether the tensor was written since `note_version`, other than by `data`."""
        return _torch_private.version(self.tensor) != self.version

    def note_version(self) -> Tensor:
        """Makes the tensor count as neither written nor touched, and returns it."""
        self._versioned = self.tensor
        self.version = _torch_private.version(self._versioned)
        return self._versioned

    def mark_as_shared(self) -> None:
        """Notes that the job has all changes of a statistic so far."""
        self._snapshot = self.note_version().detach().clone()

    def is_touched(self) -> bool:
        """Returns whether a buffer was replaced or written, other than through `data`."""
        return self._versioned is not self.tensor or self.is_written()

    @property
    def snapshot(self) -> Tensor | None:
        """The values of a statistic at `mark_as_shared`, unless it has been converted since."""
        tensor = self.tensor
        kept = self._snapshot
        is_like = kept is not None and (kept.shape, kept.device) == (tensor.shape, tensor.device)
        return kept if is_like else None

    def may_be_assigned(self) -> bool:
        """Returns False only if `is_assigned` would, and that takes no waiting for a device."""
        tensor, kept = self.tensor, self._snapshot
        if tensor is not self._versioned or kept is None or not (tensor.is_cpu and kept.is_cpu):
            return True
        return _torch_private.version(tensor) != self.version or not torch.equal(kept, tensor)

    def is_assigned(self) -> Tensor:
        """Returns whether a buffer has been set since `mark_as_shared`, without waiting for it."""
        if self._versioned is None or self._snapshot is None:
            return torch.tensor(False, device="cpu")
        tensor = self.tensor
        if (
            _torch_private.version(self._versioned) != self.version
            or self._snapshot.shape != tensor.shape
        ):
            return torch.tensor(True, device="cpu")
        # `Module.to` replaces the tensor too, by one with the same values.
        return self._snapshot.to(tensor).ne(tensor).any()

    def difference(self, after: Floats) -> Floats | None:
        """Returns the change of a statistic since the last write, if it has a finite one."""
        before = self.expected()
        if before is None or np.array_equal(before, after) or not np.isfinite(after).all():
            return None
        return after - before

    def observed(self, before: Floats | None, after: Floats) -> Floats | None:
        """Returns the observation with which the servers' average changes as this buffer did."""
        if before is None or self.momentum is None or np.array_equal(before, after):
            return None
        if not np.isfinite(after).all():
            # An earlier step overflowed and was not pushed. The next write repairs the buffer.
            return None
        return (before + (after.astype(np.float64) - before) / self.momentum).astype(np.float32)


@contextmanager
def keeping_assignments(
    buffers: Iterable[Variable], late: Mapping[Variable, Tensor]
) -> Iterator[None]:
    """Keeps what the program has set in statistics across the block's write, without a wait.

    Args:
        buffers: They have a `snapshot`. Their finite elements that differ from it stay. Those then
            differ from the new snapshot too, so that the next comparison finds them.
        late: What the last step has been given before it began, or else NaN. The job does not have
            that yet, so such a buffer stays as the step has left it.
    """
    groups: dict[torch.device, list[Variable]] = defaultdict(list)
    for buffer in buffers:
        groups[buffer.tensor.device].append(buffer)
    before = [
        (group, _torch_private.joined([buffer.tensor for buffer in group]), _snapshots(group))
        for group in groups.values()
    ]
    yield
    for group, values, old_snapshots in before:
        after_step = _torch_private.joined(old_snapshots)
        shared = _torch_private.joined(_snapshots(group))
        if any(buffer in late for buffer in group):
            given = [
                late[buffer] if buffer in late else torch.full_like(buffer.tensor, torch.nan)
                for buffer in group
            ]
            shared = after_step.where(_torch_private.joined(given).isfinite(), shared)
            _scatter(shared, _snapshots(group))
        is_assigned = values.ne(after_step) & values.isfinite()
        _scatter(values.where(is_assigned, shared), [buffer.tensor.data for buffer in group])


def _snapshots(buffers: Iterable[Variable]) -> list[Tensor]:
    return [snapshot for buffer in buffers if (snapshot := buffer.snapshot) is not None]


def _scatter(joined: Tensor, targets: list[Tensor]) -> None:
    parts = joined.split([target.numel() for target in targets])
    shaped = [part.view(target.shape) for part, target in zip(parts, targets, strict=True)]
    _torch_private.copy_all(targets, shaped)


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
        before = self.expected()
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
    unmarked: Floats = (values.view(np.uint32) & ~_ASSIGNMENT_BIT).view(np.float32)
    return unmarked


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

    @property
    def is_set_once(self) -> bool:
        """Whether the module declares that one change of the buffer does not announce more."""
        return self.attribute in getattr(self.module, "buffers_set_once", ())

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

    @property
    def is_settled(self) -> bool:
        """Whether steps need not compare it. A save finds a write through `data` all the same."""
        return self.is_set_once and not self.is_touched()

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
        if self.is_set_once:
            self.note_version()

    def write(self, values: Floats, upload: Upload) -> None:
        if self.written is None or not np.array_equal(self.written, values):
            self.written = values
            upload.add(self.decode(torch.from_numpy(values)), self.tensor.device, self._receive)

    def _receive(self, values: Tensor) -> None:
        is_settled = self.is_settled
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
        if is_settled:
            self.note_version()


def _differs(first: Tensor, second: Tensor) -> Tensor:
    return first.ne(second) & ~(first.isnan() & second.isnan())


def has_changes(change: Floats) -> bool:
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

    def encode_if_new(self) -> Tensor:
        """Returns the parts, or NaN if the values are as they were loaded. It does not wait."""
        values = self.values()
        return self.encode().where(values.ne(self.shared.to(values.device)).any(), torch.nan)

    def advice(self) -> str:
        """Says how several workers can change the buffer."""
        return f"give it a rule, as in job.optimizer(model, buffers={{{self.path!r}: 'last'}})"

    @property
    def is_batch_count(self) -> bool:
        return self.attribute == "num_batches_tracked"

    @property
    def is_stored_every_step(self) -> bool:
        # BatchNorm's counter changes no score, so it is not worth a request per step.
        return self.shared.numel() <= COMPARED_ELEMENTS_MAX and not self.is_batch_count


class PackedBuffer(ExactBuffer):
    """A sparse or complex buffer. An exported network has it as a constant."""

    def values(self) -> Tensor:
        return _exact.pack(self.tensor)

    def assign(self, values: Tensor) -> None:
        self.tensor.copy_(_exact.unpack(values, self.tensor))

    def advice(self) -> str:
        return "make it dense and real, or register it with persistent=False"
