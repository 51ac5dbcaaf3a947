"""Takes `nn.init.normal_` and the like on a table's empty parameter as the table's initializer."""

import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NoReturn, SupportsIndex, TypeVar, cast

import torch
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour.errors import UsageError
from downpour.init import Constant, Initializer, Normal, Uniform

_Class = TypeVar("_Class", bound=type[Tensor])

#: Replaces a parameter's values, which `WatchedParameter` would take for an initialization.
set_data = cast(Any, Tensor.data).__set__

#: The initializer that each method of a tensor stands for, from the method's arguments.
_FILLS: dict[str, Callable[..., Initializer]] = {
    "zero_": Constant,
    "fill_": lambda value: Constant(float(value)),
    "normal_": lambda mean=0.0, std=1.0, **_: Normal(float(mean), float(std)),
    "uniform_": lambda low=0.0, to=1.0, **named: Uniform(float(named.get("from", low)), float(to)),
}


def version(parameter: Tensor) -> int:
    """A copy that was made under `torch.inference_mode()` does not count its writes."""
    return 0 if parameter.is_inference() else _torch_private.version(parameter)


@dataclass
class Fill:
    """The last write to a table's parameter that an initializer can express."""

    init: Initializer | None = None
    #: The parameter's version after that write. Any other version shows another kind of write.
    version: int = 0

    def follow(self, parameter: Tensor) -> None:
        """Starts to record the fills of a parameter."""
        _fills[id(parameter)] = self

    def is_last_write(self, parameter: Tensor) -> bool:
        return version(parameter) == self.version


#: By the `id` of their parameter, whose own attributes a saved file would take along.
_fills: weakref.WeakValueDictionary[int, Fill] = weakref.WeakValueDictionary()


def reject_other_write(table: str, is_attached: bool) -> NoReturn:
    fix = (
        "initialize it before job.optimizer(), limit its rows with the max_norm or weight_decay of "
        f"the sparse rule, or call job.table({table!r}).write"
        if is_attached
        else "fill it with a constant, nn.init.normal_ or nn.init.uniform_, pass `init=` to its "
        "module, or initialize a table that has values before downpour.convert or from_pretrained"
    )
    raise UsageError(
        f"the program has written to the parameter of table {table!r}, which cannot change its "
        f"rows, because they are on the servers. Leave out parameters without elements, or {fix}"
    )


def _recording(name: str) -> Callable[..., Tensor]:
    def method(self: Tensor, *args: object, **kwargs: object) -> Tensor:
        result: Tensor = getattr(Tensor, name)(self, *args, **kwargs)
        if (fill := self.fill if isinstance(self, _Data) else _fills.get(id(self))) is not None:
            fill.init = _FILLS[name](*args, **kwargs)
            fill.version = version(self)
        return result

    return method


def _reading_size(read: Callable[[Tensor], object]) -> Callable[[Tensor], object]:
    def method(self: Tensor) -> object:
        # Such an initializer returns at once if the tensor is empty, and must count as a write.
        if _torch_private.is_called_by_initializer():
            torch.autograd.graph.increment_version(self)
        return read(self)

    return method


def _recording_fills(kind: _Class) -> _Class:
    members: dict[str, object] = {name: _recording(name) for name in _FILLS}
    members["shape"] = property(_reading_size(cast(Any, Tensor.shape).__get__))
    members["numel"] = _reading_size(Tensor.numel)
    for name, member in members.items():
        setattr(kind, name, member)
    return kind


@_recording_fills
class _Data(Tensor):
    """The `data` of a table's parameter. What is computed from it is a plain tensor."""

    __torch_function__ = nn.Parameter.__torch_function__
    fill: Fill | None = None

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        # A pickled parameter is rebuilt from its `data`, which must then be a plain tensor.
        return self.detach().__reduce_ex__(protocol)  # type: ignore[no-any-return]


@_recording_fills
class WatchedParameter(nn.Parameter):
    """A table's parameter. Writes through `data` also change its version."""

    @property
    def data(self) -> Tensor:
        data = self.detach()
        if type(self) is WatchedParameter and (fill := _fills.get(id(self))) is not None:
            data.__class__ = _Data
            cast(_Data, data).fill = fill
        return data

    @data.setter
    def data(self, values: Tensor) -> None:
        is_cast = (values.dtype, values.device) != (self.dtype, self.device)
        is_same = values.untyped_storage() is self.untyped_storage()
        if values.shape != self.shape or not (is_cast or is_same):
            torch.autograd.graph.increment_version(self)
        set_data(self, values)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        copied = memo[id(self)] = type(self)(self.detach().clone(), self.requires_grad)
        return copied
