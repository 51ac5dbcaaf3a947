"""Connects embedding modules to the tables of a job.

Each lookup makes an autograd leaf of the distinct rows that it needs. After the backward pass, a
hook moves the leaf's gradient to the table's one parameter, where optimizers, gradient scalers and
clipping expect it. That parameter has no rows between steps.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from downpour import _check, _native
from downpour._storage import Storage
from downpour.data._keys import Keys
from downpour.errors import UsageError
from downpour.init import Initializer, Normal

if TYPE_CHECKING:
    from downpour._model import AttachedModel


class TableDefinition(NamedTuple):
    name: str
    dim: int
    init: tuple[str, float, float]
    storage: tuple[tuple[str, str], ...] | None = None

    @staticmethod
    def checked(
        name: Any, dim: Any, init: Initializer | None, storage: Storage | None
    ) -> "TableDefinition":
        if isinstance(name, int):
            raise TypeError("name must be a string: a table has a name in place of num_embeddings")
        init = Normal() if init is None else init
        _check.instance("init", init, Initializer, "an initializer of downpour.init")
        name = _check.instance("name", name, str)
        dim = _check.integer("embedding_dim", dim, 1, 65536)
        settings = None
        if storage is not None:
            settings = _check.instance("storage", storage, Storage, "a Storage")._definition()
        table = TableDefinition(name, dim, init._definition(), settings)
        _native.check_table(table)
        return table


class TableRows:
    """The rows of one table that have a gradient in the current step."""

    def __init__(self, table: TableDefinition, parameter: nn.Parameter) -> None:
        self.table = table
        self.parameter = parameter
        self.keys: Keys = np.empty(0, np.int64)
        #: True if the table was looked up for training in this step.
        self.expects_gradient = False
        self._empty: Tensor | None = None

    def accumulate(self, keys: Keys, values: Tensor, gradient: Tensor) -> None:
        parameter = self.parameter
        if self._empty is None:
            self._empty = parameter.data
        if parameter.grad is not None:
            if np.array_equal(keys, self.keys):
                gradient = gradient + parameter.grad.to(gradient)
            else:
                both = np.concatenate([self.keys, keys])
                keys, first, inverse = np.unique(both, return_index=True, return_inverse=True)
                values = torch.cat([parameter.data.to(values), values])[torch.from_numpy(first)]
                parts = torch.cat([parameter.grad.to(gradient), gradient])
                index = torch.from_numpy(inverse).to(values.device)
                gradient = torch.zeros_like(values).index_add_(0, index, parts)
            parameter.grad = None
        self.keys = keys
        parameter.data = values
        parameter.grad = gradient

    def release(self) -> None:
        """Discards the gradient."""
        self.parameter.grad = None
        if self._empty is not None:
            self.parameter.data = self._empty
            self._empty = None


class Request(NamedTuple):
    """The keys to look up in one table, and a key that stands for padding."""

    table: str
    keys: Keys
    padding: int | None = None


class Found(NamedTuple):
    """The result of requests to tables of one dimension."""

    #: The distinct rows, with shape `[n, dim]`.
    rows: Tensor
    #: The index in `rows` of each requested key.
    positions: Tensor
    #: The index of a row of zeros for padding, if any key was padding.
    padding: int | None


def _is_checkpointing() -> bool:
    """Returns True in the first pass of reentrant activation checkpointing.

    That pass runs in an `autograd.Function`, which also disables forward-mode gradients.
    `torch.no_grad()` does not.
    """
    return not torch._C._is_fwd_grad_enabled() and not torch.is_inference_mode_enabled()


class EmbeddingModule(nn.Module):
    """The base class of the modules in `downpour.nn`."""

    def __init__(self, tables: Sequence[TableDefinition], device: Any, dtype: Any) -> None:
        super().__init__()
        if dtype is not None and not (isinstance(dtype, torch.dtype) and dtype.is_floating_point):
            raise TypeError(f"dtype must be a floating-point torch.dtype, got {dtype!r}")
        try:
            # TorchRec models are built on the meta device, but no rows are allocated here anyway.
            device = None if device is None or torch.device(device).type == "meta" else device
        except (RuntimeError, TypeError):
            raise ValueError(f"device must be a torch.device or its name, got {device!r}") from None
        names = ["rows"] if len(tables) == 1 else [f"rows_{n}" for n in range(len(tables))]
        #: The tables, by the name of their parameter.
        self._tables = dict(zip(names, tables, strict=True))
        self._model: AttachedModel | None = None
        for name, table in self._tables.items():
            empty = torch.empty(0, table.dim, device=device, dtype=dtype)
            self.register_parameter(name, nn.Parameter(empty))

    def _device_of(self, ids: Any) -> torch.device:
        return ids.device if isinstance(ids, Tensor) else next(self.parameters()).device

    def _lookup(
        self, groups: Sequence[Sequence[Request]], device: torch.device, argument: str
    ) -> list[Found]:
        """Fetches the rows of all groups in one round trip. A table may appear only once."""
        model = self._model
        if model is None:
            raise UsageError(
                f"{self} is not attached to a job; pass the model to job.optimizer() or "
                "job.attach() first. A copy is not attached, and has no rows of its own: to keep "
                "a version of the model, use job.save()"
            )
        native = model.native
        for group in groups:
            for table, keys, padding in group:
                model.job._key_kinds.check(table, keys, argument, padding)
        in_training = self.training and model.trains
        records = in_training and torch.is_grad_enabled()
        trains = records or (in_training and _is_checkpointing())
        results = native.lookup(groups, trains)
        model.in_step |= trains
        if trains or (model.trains and model.module.training and torch.is_grad_enabled()):
            for attribute, definition in self._tables.items():
                # With dense=None, the optimizer's parameter is not the one that users freeze.
                own = model.tables[definition.name]
                is_trained = getattr(self, attribute).requires_grad
                own.parameter.requires_grad = is_trained
                own.expects_gradient |= is_trained
        found = []
        for group, (keys, counts, values, positions) in zip(groups, results, strict=True):
            tables = [model.tables[request.table] for request in group]
            dtype = next(self.parameters()).dtype
            rows = torch.from_numpy(values.reshape(-1, tables[0].table.dim)).to(device, dtype)
            if records and any(table.parameter.requires_grad for table in tables):
                _track(rows, tables, keys, counts)
                if not model.shares_dense:
                    # DistributedDataParallel waits for a gradient of every registered parameter.
                    empty = [
                        parameter
                        for parameter in self.parameters()
                        if parameter.shape[1] == rows.shape[1]
                    ]
                    rows = torch.cat([rows, *(parameter.to(rows) for parameter in empty)])
            padding = len(keys) if len(rows) > len(keys) else None
            found.append(Found(rows, torch.from_numpy(positions).to(device), padding))
        return found

    def _count_samples(self, samples: int) -> None:
        if self._model is not None and self.training and torch.is_grad_enabled():
            self._model.count_samples(self, samples)

    def train(self, mode: bool = True) -> Any:
        if self._model is not None and mode != self.training:
            self._model.catch_up(self)
        return super().train(mode)

    def __getattr__(self, name: str) -> Any:
        if name in ("weight", "num_embeddings"):
            raise AttributeError(
                f"{type(self).__name__} has no {name}, because its rows are on the servers; pass "
                "`init=` to initialize them, and use job.table(name) to read or write them"
            )
        return super().__getattr__(name)

    def __getstate__(self) -> dict[str, Any]:
        # A copy leaves the connection behind, and any rows of the current step.
        state = {**super().__getstate__(), "_model": None}
        state["_parameters"] = {
            name: nn.Parameter(rows.new_empty(0, rows.shape[1]), rows.requires_grad)
            for name, rows in self.named_parameters()
        }
        return state

    def _save_to_state_dict(self, *args: Any, **kwargs: Any) -> None:
        """Saves nothing: the rows are in the job's checkpoints."""
        if self._model is not None and self._model.is_behind:
            self._model.catch_up(self)

    def _load_from_state_dict(self, state_dict: Any, prefix: str, *args: Any) -> None:
        if self._model is not None and self._model.is_live and self._model.shares_dense:
            raise UsageError(
                "load_state_dict cannot restore an attached model, because a state dict has no "
                "rows and the servers own the dense weights. Keep a model with job.save() or "
                "Validation(keep_best=True), and load it with cluster.open(checkpoint=...)"
            )
        # PyTorch treats the last argument as fatal errors, even with `strict=False`.
        errors: list[str] = args[-1]
        errors.extend(
            f"{key} cannot be loaded, because the rows of {self} are on the servers; remove it "
            "from the state dict, and upload it with job.table(name).write(ids, rows)"
            for key in state_dict
            if key.startswith(prefix)
        )


def _track(rows: Tensor, tables: list[TableRows], keys: Keys, counts: list[int]) -> None:
    """Makes `rows` a leaf whose gradient goes to the parameters of its tables."""

    def move_gradient(leaf: Tensor) -> None:
        assert leaf.grad is not None
        values = leaf.detach()
        gradient = leaf.grad.detach()
        leaf.grad = None
        end = 0
        for table, count in zip(tables, counts, strict=True):
            own = slice(end, end + count)
            end = end + count
            if table.parameter.requires_grad:
                table.accumulate(keys[own], values[own], gradient[own])

    rows.requires_grad_().register_post_accumulate_grad_hook(move_gradient)
