"""Moves the lookups of a step in front of the model, so that the rest of it has fixed shapes.

The number of IDs and of distinct rows changes with every batch, but the shape of a lookup's result
does not. So one eager step records which parts of its batch the model gives to which embedding
modules. A later step makes those lookups first, and hands out the results when the model asks.
"""

import copy
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple, cast

import torch
from torch import Tensor

from downpour._base import _torch_private
from downpour._base._device import Upload
from downpour.data._batch import Bags, Batch, SparseFeatures
from downpour.errors import UsageError
from downpour.nn import KeyedTensor
from downpour.nn._interception import Handler
from downpour.nn._rows import EmbeddingModule

_Forward = Callable[..., Tensor | KeyedTensor]


class _Read(NamedTuple):
    """A call of one of the methods of `Batch` that return IDs or their numbers."""

    method: str
    argument: str | tuple[str, ...] | None

    def parts(self, batch: Batch) -> list[Tensor | None]:
        result = getattr(Batch, self.method)(batch, self.argument)
        return list(result) if isinstance(result, Bags) else [result]


class _Lookup(NamedTuple):
    """A call of an embedding module. Each argument is an index into the parts of the batch."""

    forward: _Forward
    module: EmbeddingModule
    arguments: list[int]
    #: The names of the last arguments.
    keywords: list[str]
    has_gradient: bool

    def run(self, parts: Sequence[object]) -> Tensor | KeyedTensor:
        values = [parts[index] for index in self.arguments]
        count = len(values) - len(self.keywords)
        named = dict(zip(self.keywords, values[count:], strict=True))
        with nullcontext() if self.has_gradient else torch.no_grad():
            return self.forward(self.module, *values[:count], **named)


class _RedirectedBatch(Batch):
    """A copy of a batch whose IDs come from a `Plan` or from `Results`."""

    supplier: "Plan | Results"

    @staticmethod
    def of(batch: Batch, supplier: "Plan | Results") -> "_RedirectedBatch":
        redirected = object.__new__(_RedirectedBatch)
        vars(redirected).update(vars(batch), supplier=supplier)
        return redirected

    def release(self, original: Batch) -> None:
        """Makes this a plain batch, which the program may have kept, and ends a reference cycle."""
        del self.supplier
        self.sparse = original.sparse
        self.__class__ = Batch  # type: ignore[assignment]

    def __getitem__(self, name: str) -> Tensor:
        if name in self.parallel:
            # These have a fixed shape, like the numbers.
            return Batch.__getitem__(self, name)
        return cast(Tensor, self.supplier.read(self, _Read("__getitem__", name))[0])

    def ids(self, names: Sequence[str] | None = None) -> Tensor:
        read = _Read("ids", None if names is None else tuple(names))
        return cast(Tensor, self.supplier.read(self, read)[0])

    def lengths(self, name: str) -> Tensor:
        return cast(Tensor, self.supplier.read(self, _Read("lengths", name))[0])

    def bags(self, name: str) -> Bags:
        return Bags(*self.supplier.read(self, _Read("bags", name)))  # type: ignore[arg-type]

    def passthrough(self, name: str) -> list[str | bytes | None]:
        self.supplier.note_passthrough(name)
        return super().passthrough(name)


class Plan:
    """Records the lookups of a step on `batch`.

    Attributes:
        batch: What the model must get in that step.
        obstacle: Why the lookups cannot run first, if they cannot.
    """

    def __init__(self, batch: Batch) -> None:
        self.batch = _RedirectedBatch.of(batch, self)
        self.obstacle: str | None = None
        self.reads: list[_Read] = []
        self.lookups: list[_Lookup] = []
        #: What a lookup may get: `None`, `batch.sparse`, and then the results of the reads.
        self._parts: list[object] = [None, batch.sparse]

    def read(self, batch: Batch, read: _Read) -> Sequence[object]:
        plain = copy.copy(batch)
        plain.__class__ = Batch
        parts = read.parts(plain)
        self.reads.append(read)
        self._parts += parts
        return parts

    def note_passthrough(self, name: str) -> None:
        self.obstacle = self.obstacle or f"a graph cannot read the passthrough column {name!r}"

    def look_up(
        self, forward: _Forward, module: EmbeddingModule, /, *args: object, **kwargs: object
    ) -> object:
        indices = {id(part): index for index, part in enumerate(self._parts)} | {id(None): 0}
        given = [*args, *kwargs.values()]
        if all(id(value) in indices for value in given):
            arguments = [indices[id(value)] for value in given]
            lookup = _Lookup(forward, module, arguments, list(kwargs), torch.is_grad_enabled())
            self.lookups.append(lookup)
        elif self.obstacle is None:
            self.obstacle = (
                f"the lookup at {_callers_line()} gets something other than batch.sparse, "
                "batch[name], batch.ids() or *batch.bags(name), unchanged"
            )
        return forward(module, *args, **kwargs)


class _Variable:
    """Stands for a tensor whose size varies, which a model may only pass on to a lookup."""


class _VariableFeatures:
    """The same for `Batch.sparse`."""

    def __init__(self, sparse: SparseFeatures) -> None:
        self._names = sparse.keys()

    def keys(self) -> list[str]:
        return self._names


class Results:
    """Makes the lookups of a plan for `batch`, and checks that the model asks for exactly those.

    `torch.compile` traces `read`, `look_up` and `require_all_used`, so they take no time in a step,
    and fail before any of it has run.

    Args:
        device: Where the model gets the results of `batch[name]` and `batch.ids()`, for masks.

    Attributes:
        batch: What the model must get.
    """

    def __init__(self, plan: Plan, batch: Batch, device: torch.device) -> None:
        self._plan = plan
        self.batch = _RedirectedBatch.of(batch, self)
        self.batch.sparse = cast(SparseFeatures, _VariableFeatures(batch.sparse))
        self._real_parts: list[object] = [None, batch.sparse]
        #: What the model gets in place of those.
        self._parts: list[object] = [None, self.batch.sparse]
        self._starts = [len(self._parts)]
        upload = Upload()
        for read in plan.reads:
            for part in read.parts(batch):
                self._add_part(part, read.method == "bags", device, upload)
            self._starts.append(len(self._parts))
        upload.send()
        self._modes = [lookup.module.training for lookup in plan.lookups]
        self._results = [lookup.run(self._real_parts) for lookup in plan.lookups]
        self._versions = self._current_versions()
        self._next_read = 0
        self._next_lookup = 0

    def _add_part(
        self, part: Tensor | None, varies: bool, device: torch.device, upload: Upload
    ) -> None:
        index = len(self._parts)
        self._real_parts.append(part)
        self._parts.append(None if part is None else _Variable())
        if part is not None and not varies:
            upload.add(part, device, lambda moved: self._parts.__setitem__(index, moved))

    def _current_versions(self) -> list[int]:
        return [_torch_private.version(part) for part in self._parts if isinstance(part, Tensor)]

    def read(self, batch: Batch, read: _Read) -> Sequence[object]:
        index = self._next_read
        self._next_read += 1
        planned = self._plan.reads[index : index + 1]
        if batch.sparse is not self._parts[1] or planned != [read]:
            raise UsageError("the model reads other IDs of its batch than in its second step")
        return self._parts[self._starts[index] : self._starts[index + 1]]

    def look_up(
        self, forward: _Forward, module: EmbeddingModule, /, *args: object, **kwargs: object
    ) -> object:
        index = self._next_lookup
        self._next_lookup += 1
        if index >= len(self._results):
            raise UsageError("the model makes more lookups than in its second step")
        lookup = self._plan.lookups[index]
        given = [*args, *kwargs.values()]
        is_planned = (
            module is lookup.module
            and module.training == self._modes[index]
            and torch.is_grad_enabled() == lookup.has_gradient
            and list(kwargs) == lookup.keywords
            and len(given) == len(lookup.arguments)
        )
        for value, argument in zip(given, lookup.arguments, strict=False):
            is_planned = is_planned and value is self._parts[argument]
        if not is_planned:
            raise UsageError("the model makes other lookups than in its second step")
        return self._results[index]

    def note_passthrough(self, name: str) -> None:
        raise UsageError(f"a graph cannot read the passthrough column {name!r}")

    def require_all_used(self) -> None:
        if self._next_lookup < len(self._results):
            raise UsageError("the model makes fewer lookups than in its second step")

    def require_unchanged_ids(self) -> None:
        """Fails if the model has written to IDs, which the lookups have not seen."""
        if self._current_versions() != self._versions:
            raise UsageError(
                "compile: the model changes the IDs of its batch in place, but a compiled step "
                "looks them up first; pass compile=False"
            )

    def tensors(self) -> list[Tensor]:
        """Returns the tensors that the model gets from this batch."""
        results = (own.values() if isinstance(own, KeyedTensor) else own for own in self._results)
        values = (*vars(self.batch).values(), *self._parts, *results)
        return [value for value in values if isinstance(value, Tensor)]

    def original(self, value: object) -> object:
        """Returns what an eager step would have had in place of `value`."""
        pairs = zip(self._parts, self._real_parts, strict=True)
        return next((real for part, real in pairs if part is value), value)


@contextmanager
def handling(modules: Sequence[EmbeddingModule], handler: Handler) -> Iterator[None]:
    """Gives the lookups of these modules to `handler` during a `with` block."""
    for module in modules:
        vars(module)["lookup_handler"] = handler
    try:
        yield
    finally:
        for module in modules:
            vars(module)["lookup_handler"] = None


def _callers_line() -> str:
    """Returns the line of the model that is calling an embedding module."""
    skipped = (Path(torch.__file__).parent, Path(__file__).parents[1] / "nn", Path(__file__))
    for frame in reversed(traceback.extract_stack()):
        if not any(map(Path(frame.filename).is_relative_to, skipped)):
            break
    return f"{Path(frame.filename).name}:{frame.lineno}"
