"""Connects embedding modules to the source of their rows, and the rows to autograd.

Each lookup makes an autograd leaf of the distinct rows that it needs. After the backward pass, a
hook moves the leaf's gradient to the table's one parameter, where optimizers, gradient scalers and
clipping expect it. That parameter has no rows between steps.

Most programs never look at that parameter. So the gradient of a lookup stays one tensor for all of
its tables, and is divided among their parameters only when the program touches one of them.
"""

import copy
import weakref
from collections.abc import (
    Callable,
    Collection,
    Iterable,
    Iterator,
    Mapping,
    MutableMapping,
    Sequence,
)
from contextlib import contextmanager
from functools import partial
from itertools import compress
from operator import attrgetter
from typing import Any, NamedTuple, Protocol, SupportsIndex, TypeVar, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.types import Device

from downpour import _native
from downpour._base import _check, _device, _torch_private
from downpour._base._environment import group_size
from downpour.data._keys import Keys
from downpour.data._storage import Storage
from downpour.errors import UsageError
from downpour.init import Initializer, Normal
from downpour.nn import _gradient, _stamp
from downpour.nn._batch_rows import Request
from downpour.nn._fill import Fill, WatchedParameter, reject_other_write, set_data, version
from downpour.nn._interception import Handler
from downpour.nn._stamp import Stamp
from downpour.nn._unsaved import UnsavedEntry, reject_saving

_Module = TypeVar("_Module", bound="EmbeddingModule")
_Settings = tuple[tuple[str, str], ...]


class NormLimit(NamedTuple):
    """The limit that a module sets on the norm of its rows."""

    max_norm: float
    norm_type: int

    @staticmethod
    def checked(max_norm: float, norm_type: float) -> "NormLimit":
        if not _check.number("max_norm", max_norm, 0):
            raise ValueError("max_norm must be above 0")
        return NormLimit(float(max_norm), _check.norm_type(norm_type))


#: Rows of a converted table, by their index in its `weight`.
RowIds = range | Keys


#: The kind of an initializer, and its two parameters.
Init = tuple[str, float, float]


class _DefaultInit(tuple[str, float, float]):
    """The initializer of a table that the program has given none."""

    __slots__ = ()


class TableDefinition(NamedTuple):
    name: str
    dim: int
    init: Init
    storage: _Settings | None = None
    limit: NormLimit | None = None

    @property
    def layout(self) -> tuple[str, int, Init, _Settings | None]:
        """All but the limit, which the job knows as a part of the table's rule."""
        return self.name, self.dim, self.init, self.storage

    @property
    def has_default_init(self) -> bool:
        return isinstance(self.init, _DefaultInit)

    def has_init(self, stored: Init | None) -> bool:
        """Compares with the initializer of a job, which has `float32` parameters."""
        if stored is None or stored[0] != self.init[0]:
            return False
        return np.array_equal(*np.array([stored[1:], self.init[1:]], np.float32))

    def describe(self) -> str:
        """Returns the words by which a state dict's `layout` tells what its table was like."""
        kind, first, second = self.init
        return f"{self.dim} wide with the init {kind}({first:g}, {second:g})"

    @staticmethod
    def checked(
        name: str, dim: int, init: Initializer | None, storage: Storage | None
    ) -> "TableDefinition":
        if isinstance(name, int):
            raise TypeError("name must be a string: a table has a name in place of num_embeddings")
        definition: Init = _DefaultInit(Normal().definition())
        if init is not None:
            _check.instance("init", init, Initializer, "an initializer of downpour.init")
            definition = init.definition()
        name = _check.instance("name", name, str)
        dim = _check.integer("embedding_dim", dim, 1, 65536)
        settings = None
        if storage is not None:
            settings = _check.instance("storage", storage, Storage, "a Storage").definition()
        table = TableDefinition(name, dim, definition, settings)
        _native.check_table(table.layout)
        return table


class InitialRows(NamedTuple):
    """The rows that a new job's table starts with: `[n]` keys, and `[n, dim]` values on the CPU."""

    keys: Keys
    values: Tensor
    #: Whether they come from `load_state_dict`, whose caller expects them to take effect.
    is_loaded: bool = False

    def equals(self, other: "InitialRows") -> bool:
        return np.array_equal(self.keys, other.keys) and self.values.equal(other.values)

    def __deepcopy__(self, memo: object) -> "InitialRows":
        return self


_NO_KEYS: Keys = np.empty(0, np.int64)
#: Access a parameter's gradient without the checks of `_OpenParameter`.
_grad = cast(Any, Tensor.grad)
requires_grad = attrgetter("requires_grad")
_parameter = attrgetter("parameter")
#: The tables by the `id` of their `_OpenParameter`, whose own attributes a copy would take along.
_open_tables: weakref.WeakValueDictionary[int, "TableRows"] = weakref.WeakValueDictionary()


class RowKeys(NamedTuple):
    """The keys of tables of one dimension, one table after the other."""

    names: Sequence[str]
    tables: Sequence["TableRows"]
    #: The number of keys of each table.
    counts: list[int]
    keys: Keys


class RowGradients(NamedTuple):
    """Rows and their gradient, both with shape `[keys, dim]`."""

    rows: RowKeys
    values: Tensor
    gradient: Tensor

    def parts(self) -> Iterator[tuple["TableRows", Keys, Tensor, Tensor]]:
        """Yields each table with its keys, values and gradient."""
        _, tables, counts, keys = self.rows
        values = self.values.split_with_sizes(counts)
        gradients = self.gradient.split_with_sizes(counts)
        start = 0
        for index, (table, count) in enumerate(zip(tables, counts, strict=True)):
            yield table, keys[start : start + count], values[index], gradients[index]
            start += count


class TableRows:
    """The rows of one table that have a gradient in the current step."""

    def __init__(self, table: TableDefinition, parameter: nn.Parameter, others: "Tables") -> None:
        self.table = table
        self.parameter = parameter
        #: The keys of the rows that the parameter holds.
        self.keys: Keys = _NO_KEYS
        self.exports = _gradient.Exports()
        self.model = others
        self._closed_class: type[nn.Parameter] = type(parameter)

    @property
    def has_gradient(self) -> bool:
        return self in self.model.joint or (self in self.model.held and self.gradient is not None)

    @property
    def gradient(self) -> Tensor | None:
        """The `[len(keys), dim]` gradient, as a plain tensor."""
        self.divide()
        with _torch_private.ignoring_subclasses():
            gradient = _grad.__get__(self.parameter)
        return None if gradient is None else _gradient.unmarked(gradient)

    def open(self) -> None:
        """Starts to check what the program does with the parameter's gradient."""
        parameter = self.parameter
        if type(parameter) in (nn.Parameter, WatchedParameter):
            self._closed_class = type(parameter)
            parameter.__class__ = _OpenParameter
        if _open_tables.get(id(parameter)) is not self:
            _open_tables[id(parameter)] = self

    def close(self) -> None:
        """Ends those checks. The table must have no joint gradient."""
        is_open = type(self.parameter) is _OpenParameter
        if is_open:
            self.parameter.__class__ = self._closed_class

    def divide(self) -> None:
        """Gives the parameter its rows and their gradient, and likewise the others of a lookup."""
        if (joint := self.model.joint.get(self)) is None:
            return
        # The program may be in any mode when it first touches a parameter.
        with _torch_private.ignoring_subclasses(), torch.inference_mode(False):
            for table, keys, values, gradient in joint.parts():
                del self.model.joint[table]
                table.hold(keys, values, gradient)

    def gradients(self) -> RowGradients | None:
        """Returns the gradient that the parameter holds, unless it has no rows."""
        if not len(self.keys) or (gradient := self.gradient) is None:
            return None
        with _torch_private.ignoring_subclasses():
            values = self.parameter.detach()
        rows = RowKeys([self.table.name], [self], [len(self.keys)], self.keys)
        return RowGradients(rows, values, gradient)

    def accumulate(self, keys: Keys, values: Tensor, gradient: Tensor) -> None:
        if (earlier := self.gradient) is not None:
            if np.array_equal(keys, self.keys):
                gradient = gradient + earlier.to(gradient)
            else:
                both = np.concatenate([self.keys, keys])
                keys, first, inverse = np.unique(both, return_index=True, return_inverse=True)
                indices = torch.from_numpy(np.concatenate([first, inverse]))
                kept, index = _device.upload(indices, values.device).tensor_split([len(first)])
                values = torch.cat([self.parameter.detach().to(values), values])[kept]
                parts = torch.cat([earlier.to(gradient), gradient])
                gradient = torch.zeros_like(values).index_add_(0, index, parts)
        self.hold(keys, values, gradient)
        self.open()

    def assign(self, gradient: Tensor) -> None:
        """Takes a gradient from the program, together with the rows that it was computed for."""
        name = self.table.name
        rows = gradient.origins.get(name) if isinstance(gradient, _gradient.RowGradient) else None
        if rows is not None and rows.values.shape == gradient.shape:
            self.hold(rows.keys, rows.values, gradient)
        elif rows is None and gradient.shape == self.parameter.shape and not gradient.any():
            self.hold(self.keys, self.parameter.detach(), gradient)
        else:
            raise UsageError(
                f"the tensor assigned to the grad of table {name!r} was not computed from that "
                f"grad with the same shape, so its rows are unknown. {_gradient.ADVICE}"
            )

    def hold(self, keys: Keys, values: Tensor, gradient: Tensor) -> None:
        parameter = self.parameter
        if self not in self.model.held:
            self.model.held[self] = parameter.detach()
        _grad.__set__(parameter, None)
        self.keys = keys
        set_data(parameter, values)
        _grad.__set__(parameter, gradient)


class Tables(dict[str, TableRows]):
    """The tables of a model by name, with their gradients. No step visits them one by one.

    Args:
        are_in_model: Whether `model.parameters()` includes their parameters.

    Attributes:
        joint: The tables whose parameters are yet to get their part of a lookup's gradient. Those
            stay open until then.
        held: The tables whose parameters hold rows, each with its data between steps.
        expected: The tables that have been looked up for training in this step.
        tracked: Those whose lookups can get a gradient, in any mode.
        was_clipped_locally: True once PyTorch's functions for clipping have read a gradient.
    """

    def __init__(self, are_in_model: bool) -> None:
        super().__init__()
        self.joint: dict[TableRows, RowGradients] = {}
        self.held: dict[TableRows, Tensor] = {}
        self.expected: set[TableRows] = set()
        self.tracked: set[TableRows] = set()
        self.was_clipped_locally = False
        self._are_in_model = are_in_model
        #: The version counters of the parameters, which only the program changes.
        self._versions: list[int] = []

    def mark_as_unchanged(self) -> None:
        self._versions = []
        self.check_unchanged()

    def check_unchanged(self) -> None:
        known = self._versions
        with _torch_private.ignoring_subclasses():
            self._versions = list(map(_torch_private.version, map(_parameter, self.values())))
        if self._are_in_model and known and self._versions != known:
            changes = zip(self, known, self._versions, strict=True)
            reject_other_write(next(name for name, old, new in changes if old != new), True)

    def with_gradients(self) -> Collection[TableRows]:
        if not self.held:
            return self.joint.keys()
        return {*self.joint, *(table for table in self.held if table.gradient is not None)}

    def gradients(self, copies_held: bool = False) -> list[RowGradients]:
        """Returns the gradients that have rows, each once.

        Args:
            copies_held: Whether to copy those that the program can change, if they are on the CPU.
        """
        joint = dict(zip(map(id, self.joint.values()), self.joint.values(), strict=True))
        found = [own for own in joint.values() if len(own.rows.keys)]
        for own in filter(None, map(TableRows.gradients, self.held)):
            is_copied = copies_held and own.gradient.is_cpu
            found.append(own._replace(gradient=own.gradient.clone()) if is_copied else own)
        return found

    def track(
        self, values: Tensor, rows: RowKeys, on_gradient: Callable[[TableRows], None]
    ) -> None:
        """Makes `values` a leaf whose gradient goes to the parameters of its tables.

        Each backward pass first calls `on_gradient` with one of the tables that get a gradient.
        """
        tables = rows.tables
        self.tracked.update(tables)
        parameters = list(map(_parameter, tables))

        def move_gradient(leaf: Tensor) -> None:
            assert leaf.grad is not None
            found = RowGradients(rows, leaf.detach(), leaf.grad.detach())
            leaf.grad = None
            if len(leaf) > (count := len(rows.keys)):
                # The last row stands for padding.
                found = RowGradients(rows, found.values[:count], found.gradient[:count])
            with _torch_private.ignoring_subclasses():
                trained = list(compress(tables, map(requires_grad, parameters)))
                if trained:
                    on_gradient(trained[0])
                is_first = self.joint.keys().isdisjoint(tables)
                is_first &= self.held.keys().isdisjoint(tables)
                are_open = set(map(type, parameters)) == {_OpenParameter}
                if is_first and are_open and len(trained) == len(tables):
                    self.joint.update(dict.fromkeys(tables, found))
                    return
                for table, own_keys, own_values, own_gradient in found.parts():
                    if table.parameter.requires_grad:
                        table.accumulate(own_keys, own_values, own_gradient)

        values.requires_grad_().register_post_accumulate_grad_hook(move_gradient)
        if set(map(type, parameters)) != {_OpenParameter}:
            for table in tables:
                table.open()

    def close(self) -> None:
        """Gives the parameters their gradients, and ends the checks of their use."""
        for table in self.values():
            table.divide()
            table.close()

    def release(self) -> None:
        """Discards the gradients."""
        self.joint.clear()
        self.expected.clear()
        self.tracked.clear()
        while self.held:
            table, empty = self.held.popitem()
            table.keys = _NO_KEYS
            with _torch_private.ignoring_subclasses():
                _grad.__set__(table.parameter, None)
                set_data(table.parameter, empty)


def discard_gradients(parameters: Iterable[Tensor]) -> None:
    """Sets `grad` to `None`, without the checks of `_OpenParameter`."""
    with _torch_private.ignoring_subclasses():
        for parameter in parameters:
            _grad.__set__(parameter, None)


def _is_tracked(parameter: Tensor) -> bool:
    table = _open_tables.get(id(parameter))
    return table is not None and table in table.model.tracked


def _divide_gradient(parameter: Tensor) -> None:
    if type(parameter) is _OpenParameter and (table := _open_tables.get(id(parameter))):
        table.divide()


class Found(NamedTuple):
    """The result of requests to tables of one dimension."""

    #: The distinct rows, with shape `[n, dim]`.
    rows: Tensor
    #: The index in `rows` of each requested key, as `int32`.
    positions: Tensor
    #: The index of a row of zeros for padding, if any key was padding.
    padding: int | None


class _OpenParameter(WatchedParameter):
    """A table's parameter from a training lookup on, when a program may use its `grad`.

    Every access to such a tensor runs Python code, so it loses this class when training pauses.
    """

    @classmethod
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: Sequence[type],
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        operands = list(_gradient.tensors_in([*args, *(kwargs or {}).values()]))
        differentiates = func is torch.autograd.grad or func is torch.autograd.backward
        if differentiates and any(map(_is_tracked, operands)):
            raise UsageError(
                f"torch.autograd.{func.__name__} cannot take a table's parameter as an input, "
                "because it holds no rows during the forward pass; call backward() without "
                f"inputs, and read the parameter's grad. {_gradient.ADVICE}"
            )
        for operand in operands:
            _divide_gradient(operand)
        if _gradient.RowGradient in types:
            return NotImplemented
        with _torch_private.ignoring_subclasses():
            return func(*args, **(kwargs or {}))

    @property
    def grad(self) -> Tensor | None:
        _divide_gradient(self)
        with _torch_private.ignoring_subclasses():
            gradient: Tensor | None = _grad.__get__(self)
            if gradient is not None and (table := _open_tables.get(id(self))) is not None:
                rows = _gradient.Rows(table.keys, self.detach(), table.exports)
                _gradient.mark(gradient, {table.table.name: rows})
                table.model.was_clipped_locally |= _torch_private.is_called_by_clipping()
            return gradient

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        _divide_gradient(self)
        with _torch_private.ignoring_subclasses():
            if gradient is None or (table := _open_tables.get(id(self))) is None:
                _grad.__set__(self, gradient)
            else:
                table.assign(gradient)


class _Clipped(Protocol):
    was_clipped_locally: bool


@contextmanager
def noticing_clipping(parameter: Tensor, watcher: _Clipped) -> Iterator[None]:
    """Tells `watcher` if PyTorch clips a parameter that never holds rows."""

    def read(self: Tensor) -> Tensor | None:
        watcher.was_clipped_locally |= _torch_private.is_called_by_clipping()
        gradient: Tensor | None = _grad.__get__(self)
        return gradient

    kind = type(parameter)
    members = {"__slots__": (), "grad": property(read, _grad.__set__)}
    parameter.__class__ = watching = type(kind.__name__, (kind,), members)
    try:
        yield
    finally:
        if type(parameter) is watching:
            parameter.__class__ = kind


class RowSource(Protocol):
    """What an embedding module needs from whatever holds its rows."""

    @property
    def name(self) -> str:
        """Tells a copy of the module where its rows have stayed."""

    @property
    def has_trained(self) -> bool:
        """Whether the rows, and the dense weights that belong to them, may have been trained."""

    @property
    def is_saved(self) -> bool:
        """Whether the rows have a checkpoint, or get one when the job is closed."""

    def lookup(
        self, module: "EmbeddingModule", requests: Sequence[Request], argument: str, ids: object
    ) -> list[Found]:
        """Fetches the rows of all requests in one round trip. A table may appear only once.

        `ids` is the input of a module that has one table.
        """

    def read_rows(self, module: "EmbeddingModule", ids: RowIds) -> Tensor:
        """Returns `[len(ids), dim]` rows of the job's model, which the caller must not change."""

    def find_lengths(self, lengths: NDArray[np.int64]) -> Tensor | None:
        """Returns the lengths of bags on the device, if they have come with the rows."""

    def count_samples(self, module: "EmbeddingModule", samples: int) -> None:
        """Notes the size of the last lookup, which may get a gradient."""

    def note_mode(self, module: "EmbeddingModule", is_training: bool) -> None:
        """Notes that the program is about to set the module's mode."""

    def add_stamp(self, destination: MutableMapping[str, Tensor], key: str) -> None:
        """Adds the entry that stands for the rows to a state dict."""

    def load_stamp(self, stamp: Stamp | None) -> bool:
        """Gives the rows the state of a state dict. Returns False if the source is closed."""


class EmbeddingModule(nn.Module):
    """The base class of the modules in `downpour.nn`."""

    #: Whether the module has been unfrozen in a job, so that its `initial_rows` may be outdated.
    has_been_trainable = False
    #: For a copy, whether the original had been trained, and whether its job had been saved.
    _is_copy_of_trained = False
    _is_copy_of_saved = False

    def __init__(
        self, tables: Sequence[TableDefinition], device: Device, dtype: torch.dtype | None
    ) -> None:
        super().__init__()
        if dtype is not None and not (isinstance(dtype, torch.dtype) and dtype.is_floating_point):
            raise TypeError(f"dtype must be a floating-point torch.dtype, got {dtype!r}")
        # TorchRec models are built on the meta device, but no rows are allocated here anyway.
        device = None if device is None or _device.parse(device).type == "meta" else device
        names = ["rows"] if len(tables) == 1 else [f"rows_{n}" for n in range(len(tables))]
        #: The tables, by the name of their parameter.
        self.definitions = dict(zip(names, tables, strict=True))
        self.row_source: RowSource | None = None
        self.lookup_handler: Handler | None = None
        #: Whether a write to the parameters must be noticed, because it would have no effect.
        self._is_watched = True
        self.initial_rows: InitialRows | None = None
        #: The state that `load_state_dict` has asked of the job that the module joins next.
        self.loaded_stamp: Stamp | None = None
        #: For a copy of an attached module, the name of the job that has the rows.
        self.copied_from: str | None = None
        self._fills = {name: Fill() for name in names}
        for name, table in self.definitions.items():
            empty = torch.empty(0, table.dim, device=device, dtype=dtype)
            self.register_parameter(name, WatchedParameter(empty))
        self._follow_fills(set())

    @property
    def trained_in(self) -> str | None:
        """The job whose training has changed the module's rows, if there is one."""
        if self.initial_rows is not None and not self.has_been_trainable:
            return None
        if self.row_source is not None:
            return self.row_source.name if self.row_source.has_trained else None
        return self.copied_from if self._is_copy_of_trained else None

    def _other_writes(self) -> set[str]:
        """Returns the parameters that have been written in a way that no initializer expresses."""
        # DistributedDataParallel also writes to every parameter, when it broadcasts them.
        if self.row_source is not None or group_size():
            return set()
        fills = self._fills.items()
        return {name for name, fill in fills if not fill.is_last_write(self.get_parameter(name))}

    def _follow_fills(self, other_writes: set[str]) -> None:
        """Records the fills of the current parameters, which may have replaced earlier ones."""
        for name, fill in self._fills.items():
            parameter = self.get_parameter(name)
            fill.version = -1 if name in other_writes else version(parameter)
            fill.follow(parameter)

    def adopt_fills(self, trains: bool, stored_init: Callable[[str], Init | None]) -> None:
        """Makes the fill of each parameter the `init` of its table, before the first attachment.

        Args:
            stored_init: Returns the initializer of a table that the job has, and thus keeps.

        Raises:
            UsageError: The model trains, and a write cannot take effect.
        """
        if self.row_source is not None:
            return
        other_writes = self._other_writes()
        layout = self.loaded_stamp.layout if self.loaded_stamp else {}
        for name, table in self.definitions.items():
            init = self._fills[name].init
            if name in other_writes or (init is not None and self.initial_rows is not None):
                if trains:
                    reject_other_write(table.name, is_attached=False)
            elif init is not None:
                is_loaded = layout.get(f"table {table.name!r}", "").startswith(table.describe())
                filled = table._replace(init=init.definition())
                stored = stored_init(table.name)
                follows_job = table.has_default_init and stored and not filled.has_init(stored)
                if not (is_loaded or table.has_init(stored) or follows_job):
                    self.definitions[name] = filled

    def attach_to(self, source: RowSource, parameters: Mapping[str, nn.Parameter] | None) -> None:
        """Takes the rows from `source`, and adopts its `parameters` by table if it has any."""
        self.row_source = source
        self._is_watched = parameters is not None
        self._watch_parameters(self._is_watched)
        self.loaded_stamp = None
        self.copied_from = None
        if parameters is not None:
            for attribute, table in self.definitions.items():
                setattr(self, attribute, parameters[table.name])

    def _watch_parameters(self, watches: bool) -> None:
        for parameter in self.parameters():
            _divide_gradient(parameter)
            if type(parameter) in (nn.Parameter, WatchedParameter, _OpenParameter):
                parameter.__class__ = WatchedParameter if watches else nn.Parameter

    def _apply(self: _Module, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> _Module:
        # Some conversions of `Module.to` reject a subclass of Parameter, and others drop it.
        other_writes = self._other_writes()
        self._watch_parameters(False)
        super()._apply(fn, recurse)
        self._watch_parameters(self._is_watched)
        self._follow_fills(other_writes)
        return self

    @property
    def first_parameter(self) -> Tensor:
        # Every lookup needs this, and `parameters()` takes much longer.
        return _torch_private.own_tensor(self, next(iter(self.definitions)))

    @property
    def rows_device(self) -> torch.device:
        with _torch_private.ignoring_subclasses():
            return self.first_parameter.device

    def trainable(self) -> list[bool]:
        """Returns `requires_grad` for each of `definitions`."""
        _, known = _torch_private.own_members(self)
        # A wrapper may have replaced a parameter by another kind of attribute.
        are_known = known.keys() >= self.definitions.keys()
        read = known.__getitem__ if are_known else partial(getattr, self)
        with _torch_private.ignoring_subclasses():
            return list(map(requires_grad, map(read, self.definitions)))

    def _lengths(self, lengths: NDArray[np.int64]) -> Tensor:
        """Returns the `[features, batch]` lengths of bags on the module's device, flattened."""
        device = self.rows_device
        source = None if device.type == "cpu" else self.row_source
        if source is not None and (found := source.find_lengths(lengths)) is not None:
            return found.to(device)
        return _device.upload(torch.from_numpy(lengths.ravel()), device)

    def require_source(self) -> RowSource:
        if self.row_source is None:
            raise UsageError(
                f"{self} is not attached to a job; pass the model to job.optimizer() or "
                "job.attach() first. A copy is not attached, and has no rows of its own: to keep "
                "a version of the model, copy its state_dict()"
            )
        return self.row_source

    def _lookup(
        self, requests: Sequence[Request], argument: str, ids: object = None
    ) -> list[Found]:
        return self.require_source().lookup(self, requests, argument, ids)

    def read_rows(self, ids: RowIds) -> Tensor:
        """Returns rows of a converted table on the CPU, which the caller must not change."""
        has_job = any((self.row_source, self.copied_from, self.loaded_stamp))
        if has_job or self.initial_rows is None:
            return self.require_source().read_rows(self, ids)
        rows = slice(ids.start, ids.stop) if isinstance(ids, range) else torch.from_numpy(ids)
        return self.initial_rows.values[rows]

    def _count_samples(self, samples: int) -> None:
        if self.row_source is not None and torch.is_grad_enabled():
            self.row_source.count_samples(self, samples)

    def train(self: _Module, mode: bool = True) -> _Module:
        if self.row_source is not None:
            self.row_source.note_mode(self, mode)
        return super().train(mode)

    def __getattr__(self, name: str) -> Tensor | nn.Module:
        if name in ("weight", "num_embeddings"):
            raise AttributeError(
                f"{type(self).__name__} has no {name}, because its rows are on the servers; pass "
                "`init=` to initialize them, and use job.table(name) to read or write them. Only a "
                "table from downpour.convert has a size"
            )
        return super().__getattr__(name)

    def __getstate__(self) -> dict[str, object]:
        # A copy leaves the connection behind, and any rows of the current step.
        state = {**super().__getstate__(), "row_source": None, "_is_watched": True}
        if self.row_source is not None:
            state["copied_from"] = self.row_source.name
            state["_is_copy_of_trained"] = self.row_source.has_trained
            state["_is_copy_of_saved"] = self.row_source.is_saved
        other_writes = self._other_writes()
        state["_fills"] = {
            name: Fill(fill.init, -(name in other_writes)) for name, fill in self._fills.items()
        }
        parameters = {
            name: WatchedParameter(rows.new_empty(0, rows.shape[1]), rows.requires_grad)
            for name, rows in self.named_parameters()
        }
        return _torch_private.with_parameters(state, parameters)

    def __setstate__(self, state: dict[str, object]) -> None:
        super().__setstate__(state)
        # The file of an earlier release has none.
        vars(self).setdefault("_fills", {name: Fill() for name in self.definitions})
        self._watch_parameters(True)
        self._follow_fills({name for name, fill in self._fills.items() if fill.version < 0})

    def __copy__(self: _Module) -> _Module:
        copied = type(self).__new__(type(self))
        copied.__setstate__(self.__getstate__())
        return copied

    def __deepcopy__(self: _Module, memo: dict[int, object]) -> _Module:
        copied = memo[id(self)] = type(self).__new__(type(self))
        copied.__setstate__(copy.deepcopy(self.__getstate__(), memo))
        return copied

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        source = self.row_source
        if self.trained_in and not (self._is_copy_of_saved if source is None else source.is_saved):
            reject_saving("the model")
        return super().__reduce_ex__(protocol)

    def _set_initial(self, rows: InitialRows) -> None:
        self.initial_rows = rows

    def _save_to_state_dict(
        self, destination: dict[str, Tensor], prefix: str, keep_vars: bool
    ) -> None:
        key = prefix + _stamp.KEY
        if self.row_source is not None and self.loaded_stamp is None:
            self.row_source.add_stamp(destination, key)
            return
        stamp = self.loaded_stamp or Stamp(self.copied_from)
        destination[key] = stamp.to_tensor()
        if stamp.checkpoint is None and (self.trained_in or stamp.version is not None):
            destination[key] = destination[key].as_subclass(UnsavedEntry)
        if self.initial_rows is not None and stamp.job is None:
            destination[prefix + "weight"] = self.initial_rows.values

    def _load_from_state_dict(
        self,
        state_dict: Mapping[str, Tensor],
        prefix: str,
        local_metadata: object,
        strict: bool,
        missing_keys: list[str],
        unexpected_keys: list[str],
        error_msgs: list[str],
    ) -> None:
        problems = (missing_keys, unexpected_keys, error_msgs)
        _torch_private.run_load_hooks(self, state_dict, prefix, local_metadata, strict, *problems)
        entries = {key: value for key, value in state_dict.items() if key.startswith(prefix)}
        key = prefix + _stamp.KEY
        if not entries:
            missing_keys.append(key)
        stamp = Stamp.from_tensor(key, entries.pop(key)) if key in entries else None
        if self.row_source is None or not self.row_source.load_stamp(stamp):
            self.loaded_stamp = stamp or self.loaded_stamp
            weight = entries.get(prefix + "weight")
            if (
                self.initial_rows
                and weight is not None
                and weight.shape == self.initial_rows.values.shape
            ):
                values = weight.detach().cpu().clone()
                self._set_initial(self.initial_rows._replace(values=values, is_loaded=True))
                self.loaded_stamp = None
                del entries[prefix + "weight"]
        # PyTorch treats the errors as fatal, even with `strict=False`.
        error_msgs.extend(
            f"{key} cannot be loaded, because the rows of {self} are on the servers; load it "
            "before downpour.convert(), or pass it to from_pretrained()"
            for key in entries
        )
