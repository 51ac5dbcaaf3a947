"""Notices changes of a model that leave no trace in the version counters of its tensors."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import chain
from operator import attrgetter, is_

import torch
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour.errors import UsageError


def _layout(tensors: Sequence[Tensor]) -> list[tuple[torch.device, torch.dtype, torch.Size]]:
    return list(map(attrgetter("device", "dtype", "shape"), tensors))


class WriteDetector:
    """Compares tensors with a copy, since a write through `data` leaves no other trace.

    It does not wait for an accelerator. The tensors of a device are joined, so that a comparison
    takes few kernels.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._layout = _layout(tensors)
        self._indices: dict[torch.device, list[int]] = defaultdict(list)
        for index, tensor in enumerate(tensors):
            self._indices[tensor.device].append(index)
        self._expected = self._joined(tensors)
        #: The elements that any comparison has found changed.
        self._is_changed = {
            device: torch.zeros_like(values, dtype=torch.bool)
            for device, values in self._expected.items()
        }

    def _joined(self, tensors: Sequence[Tensor]) -> dict[torch.device, Tensor]:
        return {
            device: _torch_private.joined([tensors[index] for index in indices])
            for device, indices in self._indices.items()
        }

    def fits(self, tensors: Sequence[Tensor]) -> bool:
        """Returns False if the program has moved or converted one of the tensors."""
        return _layout(tensors) == self._layout

    def expect(self, tensors: Sequence[Tensor]) -> None:
        """Takes the current values for the unchanged ones. Earlier findings remain."""
        self._expected = self._joined(tensors)

    def compare(self, tensors: Sequence[Tensor]) -> None:
        for device, values in self._joined(tensors).items():
            self._is_changed[device] = self._is_changed[device] | values.ne(self._expected[device])

    def findings(self) -> dict[torch.device, Tensor]:
        """Returns for each device whether a comparison has found a change, as a scalar on it."""
        return {device: is_changed.any() for device, is_changed in self._is_changed.items()}

    def changed(self) -> list[int]:
        """Waits for the devices, and returns the indices of the tensors with a change."""
        changed = []
        for device, indices in self._indices.items():
            if self._is_changed[device].any():
                sizes = [self._layout[at][2].numel() for at in indices]
                parts = self._is_changed[device].split(sizes)
                changed += [at for at, part in zip(indices, parts, strict=True) if part.any()]
        return changed


class Layers:
    """The modules whose parameters a job stores. It would not store those of a replacement."""

    def __init__(self, root: nn.Module) -> None:
        self._root = root
        self._layers = {path: own for path, own in root.named_modules() if _has_weights(own)}
        self._weights = [
            (path, module, path.rpartition(".")[2])
            for prefix, module in self._layers.items()
            for path, _ in module.named_parameters(prefix, recurse=False)
        ]
        #: The modules of the last check, and the members that it has seen.
        self._checked: list[nn.Module] = []
        self._members: list[object] = [None]

    def check(self) -> None:
        """Fails if a layer or a weight was replaced. This is fast if nothing has changed."""
        members = _members(self._checked)
        if len(members) == len(self._members) and all(map(is_, members, self._members)):
            return
        self._check_all()
        self._checked = list({*self._root.modules(), *self._layers.values()})
        self._members = _members(self._checked)

    def _check_all(self) -> None:
        for path, module in self._root.named_modules():
            if self._layers.get(path, module) is not module and _has_weights(module):
                raise UsageError(
                    f"module {path} has been replaced since job.optimizer(), but the job stores "
                    "the weights of the old one; replace it earlier, or let the workers own the "
                    "dense weights and copy the values with the module's load_state_dict()"
                )
        for path, module, attribute in self._weights:
            # The job's values would no longer reach the parameters from which it is computed.
            if not isinstance(getattr(module, attribute, None), nn.Parameter):
                raise UsageError(
                    f"{path} is no longer a parameter, but the job stores it as one; prune or "
                    "parametrize a layer before job.optimizer(), and warm-start a new job"
                )


def _members(modules: Sequence[nn.Module]) -> list[object]:
    """Returns the names and the values of all their children and parameters."""
    named = list(chain.from_iterable(map(_torch_private.own_members, modules)))
    return [*chain(*named), *chain(*map(dict.values, named))]


def _has_weights(module: nn.Module) -> bool:
    parameters = module.parameters(recurse=False)
    return any(nn.parameter.is_lazy(weight) or weight.numel() for weight in parameters)
