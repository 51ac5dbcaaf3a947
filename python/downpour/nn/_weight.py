"""The `weight` of a converted table: a tensor without storage, whose rows stay on the servers.

An operation that needs values reads the job's current rows. A view, such as `weight.detach()` or
`weight.T`, has no storage either. It therefore follows the training as a view does in PyTorch, and
a write to it can be refused.
"""

import copy
import weakref
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NoReturn, SupportsIndex, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from downpour._base import _torch_private
from downpour._base._torch_private import Operator, pytree
from downpour.errors import UsageError
from downpour.nn._interception import is_intercepting
from downpour.nn._rows import EmbeddingModule, RowIds

_View = TypeVar("_View", bound="WeightView")

_aten = torch.ops.aten

#: `repr` shows the values of a view that spans at most this many. PyTorch abbreviates beyond it.
_PRINTED_VALUES_MAX = 1000

#: For each converted module, the memory of the weight that it has replaced, until that is outdated.
_old_memory: weakref.WeakKeyDictionary[nn.Module, weakref.ref[torch.UntypedStorage]] = (
    weakref.WeakKeyDictionary()
)


class WeightView(Tensor):
    """A view of a table's `weight`."""

    #: The module whose rows the view shows.
    module: EmbeddingModule
    #: The same view of a `weight` on the meta device, which tells where the values are.
    placement: Tensor
    #: The type of that `weight`. A view of complex numbers has another one.
    row_dtype: torch.dtype

    @classmethod
    def create(
        cls: type[_View],
        module: EmbeddingModule,
        placement: Tensor,
        row_dtype: torch.dtype,
        device: torch.device,
    ) -> _View:
        message = (
            f"the weight of table {_name(module)!r} has no memory to share, because its rows are "
            "on the servers; use weight.detach().clone()"
        )
        view = _torch_private.without_storage(cls, placement, device, message)
        view.module = module
        view.placement = placement
        view.row_dtype = row_dtype
        return view

    @classmethod
    @torch.compiler.disable
    def __torch_dispatch__(
        cls,
        func: Operator,
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        for written in pytree.tree_leaves(_torch_private.written_arguments(func, args, kwargs)):
            if isinstance(written, WeightView):
                reject_write(written.module)
        # Inference mode passes on operators such as `reshape`, which may return a view or a copy.
        if (result := func.decompose(*args, **kwargs)) is not NotImplemented:
            return result
        if args and isinstance(first := args[0], WeightView):
            if func.is_view:
                placements = func(first.placement, *args[1:], **kwargs)
                return pytree.tree_map_only(Tensor, first.view_at, placements)
            if _needs_no_values(func):
                blank = torch.empty((), dtype=first.dtype, device=first.device)
                return func(blank.expand(first.shape), *args[1:], **kwargs)
            if (rows := first.select_rows(_row_index(func, args))) is not None:
                return rows
        args, kwargs = pytree.tree_map_only(WeightView, WeightView.read, (args, kwargs))
        return func(*args, **kwargs)

    def view_at(self, placement: Tensor) -> "WeightView":
        return WeightView.create(self.module, placement, self.row_dtype, self.device)

    @property
    def _row_bytes(self) -> int:
        return self.module.definitions["rows"].dim * self.row_dtype.itemsize

    @property
    def _byte_range(self) -> range:
        """The part of the whole `weight` from the view's first value to its last."""
        placement = self.placement
        steps = zip(placement.shape, placement.stride(), strict=True)
        span = 1 + sum((size - 1) * stride for size, stride in steps)
        start = int(placement.storage_offset()) * placement.itemsize
        return range(start, start + span * placement.itemsize)

    def _read_rows(self, ids: RowIds) -> Tensor:
        if is_intercepting():
            raise UsageError(
                f"model cannot be exported, because it reads the weight of table "
                f"{_name(self.module)!r}, and an export has only the rows that a sample looks up; "
                "pass a `predict` function that calls the module with IDs, or add the module to "
                "the `exclude` of downpour.convert"
            )
        return self.module.read_rows(ids).to(self.device, self.row_dtype)

    def read(self) -> Tensor:
        """Returns the current values, which later reads may share."""
        if not self.placement.numel():
            return torch.empty_like(self.placement, device=self.device)
        wanted = self._byte_range
        first, skipped = divmod(wanted.start, self._row_bytes)
        last = (wanted.stop - 1) // self._row_bytes
        data = self._read_rows(range(first, last + 1)).flatten().view(torch.uint8)
        values = data[skipped : skipped + len(wanted)].view(self.placement.dtype)
        values = values.as_strided(self.placement.shape, self.placement.stride())
        return values.conj().resolve_conj() if self.placement.is_conj() else values

    def select_rows(self, index: Tensor | None) -> Tensor | None:
        """Returns `self[index]` without reading other rows, or `None` if that is not possible."""
        placement = self.placement
        first, skipped = divmod(self._byte_range.start, self._row_bytes)
        has_whole_rows = (
            placement.dtype == self.row_dtype
            and placement.shape[1:] == (self.module.definitions["rows"].dim,)
            and placement.is_contiguous()
            and not skipped
        )
        if index is None or index.dtype not in (torch.int32, torch.int64) or not has_whole_rows:
            return None
        ids = index.flatten().to("cpu", torch.int64).numpy()
        if not len(ids) or ids.min() < 0 or ids.max() >= len(placement):
            return None
        return self._read_rows(first + ids).view(*index.shape, -1)

    @property
    def data(self) -> Tensor:
        return self.detach()

    @data.setter
    def data(self, values: Tensor) -> None:
        reject_write(self.module)

    def numpy(self, *, force: bool = False) -> NDArray[np.generic]:
        array = self.clone().numpy(force=force)
        # In PyTorch, a write to this array would change the table.
        array.flags.writeable = False
        return array

    def tolist(self) -> list[object]:
        return self.read().tolist()

    def _copy(self) -> Tensor:
        return self.detach().clone().requires_grad_(self.requires_grad)

    def __deepcopy__(self, memo: object) -> Tensor:
        return self._copy()

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return self._copy().__reduce_ex__(protocol)  # type: ignore[no-any-return]

    def __format__(self, spec: str) -> str:
        return format(self.item() if self.placement.ndim == 0 else repr(self), spec)

    def __repr__(self) -> str:  # type: ignore[override]
        is_small = len(self._byte_range) <= _PRINTED_VALUES_MAX * self.placement.itemsize
        if is_small and not isinstance(self, TableWeight):
            return repr(self.read())
        shape = list(self.placement.shape)
        return f"<weight of table {_name(self.module)!r}, shape {shape}, on the servers>"


class TableWeight(WeightView):
    """A table's whole `weight`. Its `requires_grad` is that of the module."""

    #: Whether a backward pass through this tensor raises an error.
    _is_guarded = False

    @staticmethod
    def of(module: EmbeddingModule, size: int) -> "TableWeight":
        rows = module.first_parameter
        dim = module.definitions["rows"].dim
        placement = torch.empty(size, dim, dtype=rows.dtype, device="meta")
        weight = TableWeight.create(module, placement, rows.dtype, rows.device)
        # An `autograd.Function` takes its arguments without calling `__torch_function__`.
        with _torch_private.ignoring_subclasses():
            weight.follow_module()
        return weight

    @classmethod
    @torch.compiler.disable
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        kwargs = kwargs or {}
        leaves = pytree.tree_leaves((args, kwargs))
        weights = [leaf for leaf in leaves if isinstance(leaf, TableWeight)]
        if func in _NEED_THE_GRADIENT:
            reject_gradient(_name(weights[0].module))
        if func == _SET_DATA:
            reject_write(weights[0].module)
        with _torch_private.ignoring_subclasses():
            for weight in weights:
                weight.follow_module()
            result = func(*args, **kwargs)
            if func in _SET_REQUIRES_GRAD:
                weights[0].module.requires_grad_(weights[0].requires_grad)
            return result

    def follow_module(self) -> None:
        """Takes over `requires_grad`, which may have changed since the program got this tensor."""
        is_trained = self.module.first_parameter.requires_grad
        if is_trained != self.requires_grad:
            self.requires_grad_(is_trained)
        if is_trained and not self._is_guarded:
            self._is_guarded = True
            self.register_hook(partial(reject_gradient, _name(self.module)))

    @property
    def grad(self) -> Tensor | None:
        reject_gradient(_name(self.module))

    @grad.setter
    def grad(self, gradient: Tensor | None) -> None:
        reject_gradient(_name(self.module))


_NEED_THE_GRADIENT = (
    torch.autograd.backward,
    torch.autograd.grad,
    Tensor.register_hook,
    Tensor.register_post_accumulate_grad_hook,
)
_SET_DATA = Tensor.data.__set__  # type: ignore[attr-defined]
_SET_REQUIRES_GRAD = (Tensor.requires_grad_, Tensor.requires_grad.__set__)  # type: ignore[attr-defined]


class _ReplacedWeight(nn.Parameter):
    """The parameter that `convert` has replaced. It stands for the new module's `weight`.

    A library may have kept it, and would otherwise read the initial values for ever.
    """

    replacement: nn.Module

    @classmethod
    @torch.compiler.disable
    def __torch_function__(
        cls,
        func: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: Mapping[str, object] | None = None,
    ) -> object:
        args, kwargs = pytree.tree_map_only(cls, cls.current, (args, kwargs or {}))
        return func(*args, **kwargs)

    def current(self) -> object:
        return self.replacement.weight

    def __repr__(self) -> str:  # type: ignore[override]
        return repr(self.current())

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return _stand_in(copy.deepcopy(self.replacement, memo))

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        return _stand_in, (self.replacement,)


def redirect(weight: Tensor, replacement: nn.Module) -> None:
    """Makes a parameter stand for the `weight` of the module that has replaced its own."""
    if type(weight) is nn.Parameter:
        weight.__class__ = _ReplacedWeight
    if isinstance(weight, _ReplacedWeight):
        weight.replacement = replacement


def note_old_memory(module: EmbeddingModule, memory: torch.UntypedStorage) -> None:
    """Takes the memory of the weight that `module` replaces. It is right while that is frozen."""
    _old_memory[module] = weakref.ref(memory)
    if module.first_parameter.requires_grad:
        retire_old_memory(module)


def retire_old_memory(module: EmbeddingModule) -> None:
    """Makes the views of a replaced weight raise an error, because they cannot follow training."""
    reference = _old_memory.pop(module, None)
    if reference is not None and (memory := reference()) is not None:
        _torch_private.forbid_access(
            memory,
            f"this tensor shares its memory with the weight of table {_name(module)!r} from before "
            "downpour.convert, as a view, a state dict or the argument of from_pretrained does, "
            "and cannot follow the training. Take the module's `weight` after convert, or clone "
            "the tensor before it to keep the initial values",
        )


def _stand_in(replacement: nn.Module) -> Tensor:
    if not isinstance(replacement, EmbeddingModule):
        # `to_torch` makes copies with the modules of PyTorch.
        return replacement.get_parameter("weight")
    weight = nn.Parameter()
    redirect(weight, replacement)
    return weight


def reject_gradient(table: str, *_: object) -> NoReturn:
    raise UsageError(
        f"the weight of table {table!r} has no gradient, because downpour.convert has replaced it "
        "by rows on the servers, which only lookups train. If the loss has a library's L2 penalty "
        "on embeddings, set that to 0 and use the weight_decay of the sparse rule; if the model "
        "needs the whole table to train, add the module to `exclude`"
    )


def reject_write(module: EmbeddingModule) -> NoReturn:
    name = _name(module)
    raise UsageError(
        f"the weight of table {name!r} is read-only, because its rows are on the servers. "
        "Initialize it before downpour.convert, limit its rows with the max_norm or fixed_norm of "
        f"the sparse rule, call job.table({name!r}).write with keep_state=True, or add the "
        "module to `exclude`"
    )


def _name(module: EmbeddingModule) -> str:
    return module.definitions["rows"].name


def _needs_no_values(operator: Operator) -> bool:
    name: str = operator.name().removeprefix("aten::").partition(".")[0]
    return name.startswith("new_") or name.endswith("_like")


def _row_index(operator: Operator, args: Sequence[object]) -> Tensor | None:
    """Returns the index of a call that only selects rows of its first argument."""
    match args[1:]:
        case (Tensor() as index, *_) if operator is _aten.embedding.default:
            return index
        case ([Tensor() as index],) if operator is _aten.index.Tensor:
            return index
        case (0, Tensor() as index) if operator is _aten.index_select.default and index.ndim == 1:
            return index
    return None
