"""Mirrors a model's dense weights and buffers in the variables of a job."""

import re
import warnings
import weakref
from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.profiler import record_function

from downpour import _check, _exact, _native, _outputs, _stamp
from downpour._device import Floats, Upload, download, floats
from downpour._environment import group_size
from downpour._stamp import Stamp
from downpour.data._batch import Batch
from downpour.data._schema import Schema
from downpour.errors import UsageError
from downpour.nn import Embedding
from downpour.nn._batch_rows import BatchRows
from downpour.nn._rows import EmbeddingModule, InitialRows, TableRows

if TYPE_CHECKING:
    from downpour._job import Job

Definition = tuple[str, dict[str, float]]

#: Comparing a larger buffer with its stored values would slow down every step.
_COMPARED_ELEMENTS_MAX = 1 << 16
#: The interval at which the buffers that a step does not compare are stored.
_STORE_ALL_STEPS = 100

#: The attached models by the `id` of their module. A hook must not hold one, as copies share hooks.
_models: weakref.WeakValueDictionary[int, "AttachedModel"] = weakref.WeakValueDictionary()


class Variable:
    """A dense parameter or a buffer, and the variable that it mirrors."""

    def __init__(self, path: str, module: nn.Module, attribute: str) -> None:
        # torch.compile adds this component to the names of a model.
        self.path = path.replace("_orig_mod.", "")
        self.name = "model/" + re.sub(r"[^A-Za-z0-9._/-]", "_", self.path)
        self.module, self.attribute = module, attribute
        #: The tensor's version counter after the last write, which reveals other changes.
        self.version = 0
        #: For a buffer, the weight of a new observation.
        self.momentum: float | None = None
        #: The values of the last write, before they were rounded to the tensor's type.
        self.written: Floats | None = None
        #: For a buffer, the tensor that `version` belongs to.
        self._versioned: Tensor | None = None
        #: A copy of that tensor, since a write through `data` leaves its version as it is.
        self._snapshot: Tensor | None = None
        self.is_norm_statistic = attribute in ("running_mean", "running_var")

    @property
    def tensor(self) -> Tensor:
        # `Module.to` replaces buffers, so the tensor cannot be kept.
        tensor: Tensor = getattr(self.module, self.attribute)
        return tensor

    def encode(self) -> Tensor:
        """Returns the tensor in the form of the job's variable."""
        return self.tensor.detach()

    def decode(self, stored: Tensor) -> Tensor:
        return stored

    def write(self, values: Floats, upload: Upload) -> None:
        if self.attribute == "running_var":
            # Steps of several forward passes can overshoot when workers overlap.
            values = values.clip(min=0)
        tensor = self.tensor
        upload.add(torch.from_numpy(values).view(tensor.shape), tensor.device, tensor.copy_)
        self.written = values

    def _expected(self) -> Floats | None:
        """Returns the values that the tensor had after the last write."""
        written = self.written
        return None if written is None else floats(torch.from_numpy(written).to(self.tensor.dtype))

    def is_changed(self, current: Floats | None) -> bool:
        if self.tensor._version != self.version:
            return True
        if current is None or (expected := self._expected()) is None:
            return False
        return not np.array_equal(expected, current)

    def mark_as_shared(self) -> None:
        """Notes that the job has all changes of the tensor so far."""
        self._versioned = self.tensor
        self.version = self._versioned._version
        if self.momentum:
            self._snapshot = self._versioned.detach().clone()

    def is_touched(self) -> bool:
        """Returns whether a buffer was replaced or written, other than through `data`."""
        return self._versioned is not self.tensor or self.tensor._version != self.version

    def is_assigned(self) -> Tensor:
        """Returns whether a buffer has been set since `mark_as_shared`, without waiting for it."""
        if self._versioned is None or self._snapshot is None:
            return torch.tensor(False)
        if self._versioned._version != self.version or self._snapshot.shape != self.tensor.shape:
            return torch.tensor(True)
        # `Module.to` replaces the tensor too, by one with the same values.
        return self._snapshot.to(self.tensor).ne(self.tensor).any()

    def observed(self, after: Floats) -> Floats | None:
        """Returns the observation with which the servers' average changes as this buffer did."""
        before = self._expected()
        if before is None or self.momentum is None or np.array_equal(before, after):
            return None
        if not np.isfinite(after).all():
            # An earlier step overflowed and was not pushed. The next write repairs the buffer.
            return None
        return (before + (after.astype(np.float64) - before) / self.momentum).astype(np.float32)


class ExactBuffer(Variable):
    """A buffer that cannot be averaged, such as a counter or a mask. Its last writer wins."""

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
        return _exact.decode(stored.view(-1, *self.shared.shape), self.values().dtype)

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

    @property
    def is_stored_every_step(self) -> bool:
        # BatchNorm's counter changes no score, so it is not worth a request per step.
        is_small = self.shared.numel() <= _COMPARED_ELEMENTS_MAX
        return is_small and self.attribute != "num_batches_tracked"


class PackedBuffer(ExactBuffer):
    """A sparse or complex buffer. An exported network has it as a constant."""

    def values(self) -> Tensor:
        return _exact.pack(self.tensor)

    def assign(self, values: Tensor) -> None:
        self.tensor.copy_(_exact.unpack(values, self.tensor))


class AttachedModel:
    """A model whose embedding modules read from a job.

    Attributes:
        trains: Whether an optimizer pushes the model's gradients.
        shares_dense: Whether the dense weights and buffers live on the servers.
        in_step: Whether a forward pass has begun a step that has not ended. The dense weights must
            not change until then.
        is_behind: Whether the dense weights lack this worker's last update.
        steps: The number of pushes so far.
    """

    def __init__(self, job: "Job", module: nn.Module, trains: bool, shares_dense: bool) -> None:
        _check.instance("model", module, nn.Module, "a torch.nn.Module")
        self.job, self.module, self.trains, self.shares_dense = job, module, trains, shares_dense
        self.in_step = self.is_behind = False
        self.steps = 0
        #: A batch of the last training loader.
        self.batch: Batch | None = None
        #: The rows that came with the current batch, until they may have changed.
        self.batch_rows: BatchRows | None = None
        #: Whether the current training loop has yet to push. It learns from the lookups until then.
        self.is_first_step = False
        #: The `device` of the last training loader.
        self.loader_device: torch.device | None = None
        #: For each label that a loader has read, whether all its values were 0 or 1.
        self.is_binary: dict[str, bool] = {}
        #: The `example`, `predict` and `outputs` of the last export that had any.
        self.exported: tuple[Any, ...] | None = None
        #: What `outputs` has declared the module's own results to be, by name.
        self._kinds: dict[str, str] = {}
        self.samples: Counter[int] = Counter()
        self.embeddings = [
            child for child in module.modules() if isinstance(child, EmbeddingModule)
        ]
        self.tables: dict[str, TableRows] = {}
        #: The table of each embedding module's parameter, by the parameter's `id`.
        self.table_of: dict[int, TableRows] = {}
        #: Those parameters. `attach` replaces some, and other tensors must not reuse their IDs.
        self._table_parameters: list[nn.Parameter] = []
        self.parameters: list[Variable] = []
        self.buffers: list[Variable] = []
        self.exact_buffers: list[ExactBuffer] = []
        #: What the program gave the statistics on a device before this step, or else NaN.
        self.assignments: dict[Variable, Tensor] = {}
        #: The parameters and buffers, in the order of the native module's arrays.
        self.variables: list[Variable] = []
        #: Attaches the model as before, after its job has been restored.
        self.reattach: Callable[[], None] = partial(self.attach, None, False)
        #: Whether the running `load_state_dict` has already given the job its state.
        self.is_loading = False
        #: Each module's parameters before that call, which replaces them if it has `assign=True`.
        self._before_loading: list[tuple[nn.Module, dict[str, Any]]] = []
        self._hooks: list[Any] = []
        #: The version counter of each table's parameter, which only the program changes.
        self._table_versions: dict[str, int] = {}
        #: Whether changes of the buffers may come from a forward pass of the current step.
        self._has_forward_begun = False
        #: The variables that a step has reported as frozen since the last loader started.
        self._frozen_by_steps: set[str] = set()
        self._find_tables()
        if shares_dense:
            self._find_dense()
        if not self.tables and not self.parameters:
            raise ValueError("model has no downpour.nn module and no dense weights to share")

    @property
    def native(self) -> _native.Job:
        if self.job._model is not self and not self.job.closed:
            raise UsageError(
                "this model or optimizer was replaced by a later call of job.optimizer() or "
                "job.attach(); use that one. To train several models in one job, combine them "
                "with torch.nn.ModuleList"
            )
        return self.job._native

    @property
    def device(self) -> torch.device:
        """The device of the model's inputs. A model on several devices starts at its tables."""
        devices = [parameter.device for parameter in self.module.parameters()]
        if self.loader_device is not None and len(set(devices)) > 1:
            return self.loader_device
        return self.embeddings[0]._device if self.embeddings else devices[0]

    def _find_tables(self) -> None:
        for module in self.embeddings:
            for attribute, table in module._tables.items():
                own = module.get_parameter(attribute)
                if self.trains and module._model is None and _was_initialized(own):
                    _warn_of_initialization(table.name)
                # The user's own optimizer must not see the rows, so they get another parameter.
                shown = own if self.shares_dense else nn.Parameter(own.data, own.requires_grad)
                rows = self.tables.setdefault(table.name, TableRows(table, shown))
                if (rows.table, rows.parameter.requires_grad) != (table, own.requires_grad):
                    raise ValueError(
                        f"model has two modules for table {table.name!r} that differ in "
                        "embedding_dim, init or requires_grad; make them equal or rename one"
                    )
                self.table_of[id(own)] = rows
                self._table_parameters.append(own)

    def _find_dense(self) -> None:
        seen = set(self.table_of)
        stored = set(self.job._native.variables())
        for prefix, module in self.module.named_modules():
            if isinstance(module, nn.parallel.DistributedDataParallel):
                raise ValueError(
                    "dense must be None for a DistributedDataParallel model, which synchronizes "
                    "its dense weights itself"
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
                    self.parameters.append(variable)
                elif variable.attribute in module._non_persistent_buffers_set:
                    continue
                elif tensor.layout != torch.strided or tensor.is_complex():
                    self.exact_buffers.append(PackedBuffer(variable))
                elif _is_exact(variable, stored):
                    self.exact_buffers.append(ExactBuffer(variable))
                else:
                    is_norm = variable.is_norm_statistic
                    variable.momentum = (is_norm and getattr(module, "momentum", None)) or 0.1
                    self.buffers.append(variable)
        variables = [*self.parameters, *self.buffers, *self.exact_buffers]
        names = Counter(variable.name for variable in variables)
        for name in (name for name, count in names.items() if count > 1):
            raise ValueError(f"model has two tensors that would be stored as {name!r}; rename one")

    def attach(
        self, rule_of: Callable[[TableRows | Variable], Definition] | None, skip: bool
    ) -> None:
        """Defines the variables, or finds them without `rule_of`, and loads the dense values."""
        groups: dict[str, tuple[list[Variable], Definition | None]] = {}
        for variable in self.parameters + self.buffers:
            rule = None
            if rule_of is not None:
                momentum = variable.momentum
                rule = ("Average", {"momentum": momentum}) if momentum else rule_of(variable)
            groups.setdefault(repr(rule), ([], rule))[0].append(variable)
        dense = [_dense_group(group, rule) for group, rule in groups.values()]
        # No step pushes to these variables, so their rule only marks them as untrained.
        untrained = ("Average", {"momentum": 1.0}) if rule_of else None
        exact = _dense_group(self.exact_buffers, untrained) if self.exact_buffers else None
        uploads = {name: (rows.keys, floats(rows.values)) for name, rows in self._uploads().items()}
        tables = [
            (rows.table, rule_of(rows) if rule_of else None, uploads.get(name))
            for name, rows in self.tables.items()
        ]
        frozen = self._frozen() if self.trains else {}
        values = self.job._native.define(tables, dense, exact, frozen, skip)
        for previous in {self.job._model, *(module._model for module in self.embeddings)}:
            if previous is not None:
                previous.detach()
        self.job._model = self
        self.variables = [variable for group, _ in groups.values() for variable in group]
        for module in self.embeddings:
            module._model = self
            module._watch_parameters(self.shares_dense)
            module._loaded = module._copied_from = None
            for attribute, table in module._tables.items():
                if self.shares_dense:
                    setattr(module, attribute, self.tables[table.name].parameter)
        for rows in self.tables.values():
            if rows.parameter.requires_grad:
                self._hooks.append(rows.parameter.register_hook(_reject_direct_use))
        root = getattr(self.module, "_orig_mod", self.module)
        # A step may call only parts of the model, as a Lightning module's often does.
        owners = {root, *(buffer.module for buffer in self.buffers if not buffer.is_norm_statistic)}
        for owner in owners:
            _models[id(owner)] = self
            remove_hooks(owner)
            if self.trains and self.buffers:
                owner.register_forward_pre_hook(_before_forward, prepend=True)
        root.register_load_state_dict_pre_hook(_before_load)
        root.register_load_state_dict_post_hook(_after_load)
        self._frozen_by_steps.clear()
        self._overwrite(values)
        self._check_initial_rows(uploads)

    def _check_initial_rows(self, uploaded: Container[str]) -> None:
        """Reports where the job's rows are not those that the model was built for."""
        ignored = set()
        for module in self.embeddings:
            if (rows := module._initial) is None:
                continue
            module._initial = rows._replace(is_loaded=False)
            if module.name in uploaded:
                continue
            if rows.is_loaded:
                ignored.add(module.name)
            if self._hides_padding_row(module, rows):
                raise UsageError(
                    f"table {module.name!r} of job {self.job.name!r} has a row for padding_idx, "
                    "but this model's is zero; initialize the model like the one that trained"
                )
        if ignored:
            message = (
                f"job {self.job.name!r} already has table {min(ignored)!r}, so its weights replace "
                "those of load_state_dict; to start from those, use another job or fresh=True"
            )
            warnings.warn(message, RuntimeWarning, stacklevel=5)

    def _hides_padding_row(self, module: EmbeddingModule, rows: InitialRows) -> bool:
        """Reads the job's row, since only a state dict has a `layout` to compare with."""
        if not isinstance(module, Embedding) or module._padding is None:
            return False
        if module._padding not in rows.keys:
            return False
        sharers = (other for other in self.embeddings if other._tables == module._tables)
        is_untrained = all(getattr(other, "_padding", None) == module._padding for other in sharers)
        return is_untrained and bool(self.job.table(module.name).read([module.padding_idx]).any())

    def _overwrite(self, values: Sequence[Floats]) -> None:
        """Gives the model the job's dense values, whatever has happened to its own."""
        self.assignments.clear()
        self._write(values, False, Upload())
        self._load_exact_buffers()
        self._table_versions = {name: rows.parameter._version for name, rows in self.tables.items()}
        self.is_behind = False

    def _uploads(self) -> dict[str, InitialRows]:
        """Returns the initial rows of the tables that the job has yet to fill."""
        given: dict[str, InitialRows] = {}
        for module in self.embeddings:
            if (rows := module._initial) is not None:
                name = module._tables["rows"].name
                self.job._key_kinds.check(name, rows.keys, "model")
                if not given.setdefault(name, rows).equals(rows):
                    raise ValueError(
                        f"model has two modules for table {name!r} with different initial rows; "
                        "rename one, or call downpour.convert once, on the whole model"
                    )
        due = self.job._native.announce_initial_rows(list(given)) if given and self.trains else []
        self.job._is_changed |= bool(due)
        return {name: given[name] for name in due}

    def dense_tensors(self) -> dict[str, Tensor]:
        """Returns the parameters and averaged buffers that the job has, by their path."""
        return {variable.path: variable.tensor for variable in self.parameters + self.buffers}

    def layout(self) -> dict[str, str]:
        """Describes the tables and dense tensors that the job has, in the words of an error."""
        with_padding_row = {
            module.name
            for module in self.embeddings
            if isinstance(module, Embedding) and module._has_padding_row
        }
        layout = {}
        for name, rows in self.tables.items():
            padding = " and an initialized padding row" if name in with_padding_row else ""
            kind, first, second = rows.table.init
            init = f"{kind}({first:g}, {second:g})"
            layout[f"table {name!r}"] = f"{rows.table.dim} wide with the init {init}{padding}"
        for variable in (*self.parameters, *self.buffers, *self.exact_buffers):
            layout[variable.path] = f"of shape {list(variable.tensor.shape)}"
        return layout

    def apply_loaded_state(self) -> bool:
        """Gives the job the state that the model has loaded without one. Returns whether it had."""
        stamps = [module._loaded or Stamp() for module in self.embeddings]
        if any(stamp.job for stamp in stamps):
            self.job._state_dicts.load(self, stamps, self.dense_tensors())
            return True
        origins = {module._copied_from for module in self.embeddings if module._copied_from}
        earlier = filter(None, (module._model for module in self.embeddings))
        origins |= {model.job.name for model in earlier if model.steps or not model.trains}
        if origins and self.trains and not self.job._native.variables():
            message = (
                f"the model comes from job {min(origins)!r} and has none of its rows, so "
                f"job {self.job.name!r} pairs its dense weights with new ones; to move a whole "
                "model, use state_dict() and load_state_dict()"
            )
            warnings.warn(message, RuntimeWarning, stacklevel=3)
        return False

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Gives the job the state of a state dict, or fails before anything has changed."""
        modules = self.module.modules() if self.shares_dense else ()
        self._before_loading = [(module, dict(module._parameters.items())) for module in modules]
        own = self.dense_tensors()
        dense = {path: state[path] for path in own if path in state}
        keys = [key for key in state if key.rpartition(".")[2] == _stamp.KEY]
        if keys and self.tables:
            self.job._store_buffers()
            stamps = [Stamp.from_tensor(key, state[key]) for key in keys]
            self.job._state_dicts.load(self, stamps, dense)
            self.is_loading = True
        elif dense:
            self.refresh()
            if not all(own[path].equal(tensor.to(own[path])) for path, tensor in dense.items()):
                raise UsageError(
                    "load_state_dict cannot change the dense weights of an attached model alone; "
                    "load them before job.optimizer() on a new job, or use job.save() and "
                    "job.restore()"
                )
            self.is_loading = True

    def finish_load(self) -> None:
        # While other workers train, a checkpoint's dense weights are newer than its state dict's.
        if self.is_loading:
            self.is_loading = False
            for module, parameters in self._before_loading:
                for name, parameter in parameters.items():
                    if module._parameters[name] is not parameter:
                        setattr(module, name, parameter)
            self._overwrite(self.native.read_dense([variable.name for variable in self.variables]))

    def begin_forward(self, module: nn.Module) -> None:
        """Stores assignments, which a step would push as a change once for each worker."""
        is_root = module is getattr(self.module, "_orig_mod", self.module)
        if is_root or (torch.is_grad_enabled() and not self._has_forward_begun):
            compared = []
            for buffer in () if self.in_step else self.buffers:
                if buffer.tensor.is_cpu or buffer.is_touched() or not buffer.is_norm_statistic:
                    compared.append(buffer)
                else:
                    # Reading the comparison now would wait for the batch's upload.
                    values = buffer.tensor.detach()
                    self.assignments[buffer] = values.where(buffer.is_assigned(), torch.nan)
            self.store_assigned_buffers(compared)
            self._has_forward_begun = torch.is_grad_enabled()

    def store_assigned_buffers(
        self, buffers: Sequence[Variable], even_in_step: bool = False
    ) -> dict[Variable, Floats]:
        """Stores those of `buffers` that the program has set between steps, and returns them."""
        if (self.in_step and not even_in_step) or not self.trains:
            return {}
        is_assigned = download({buffer: buffer.is_assigned() for buffer in buffers})
        assigned = download({buffer: buffer.tensor for buffer in buffers if is_assigned[buffer]})
        return self.store_buffers(assigned)

    def store_buffers(self, assigned: Mapping[Variable, Floats]) -> dict[Variable, Floats]:
        """Overwrites the job's buffers with those values that are finite, and returns them."""
        stored = {}
        for buffer, values in assigned.items():
            self.assignments.pop(buffer, None)
            if np.isfinite(values).all():
                self.native.write_dense(buffer.name, values)
                self.job._is_changed = True
                stored[buffer] = buffer.written = values.copy()
                buffer.mark_as_shared()
        return stored

    def store_exact_buffers(self, in_step: bool = False) -> None:
        """Overwrites the job's values of the exact buffers that this worker has changed."""
        stores_all = not in_step or self.steps % _STORE_ALL_STEPS == _STORE_ALL_STEPS - 1
        for buffer in self.exact_buffers if self.trains else ():
            if (stores_all or buffer.is_stored_every_step) and buffer.has_new_values():
                self.native.write_dense(buffer.name, floats(buffer.encode()))
                buffer.shared = buffer.values().clone()
                self.job._is_changed = True

    @torch.no_grad()
    def _load_exact_buffers(self) -> None:
        if not self.exact_buffers:
            return
        values = self.native.read_dense([buffer.name for buffer in self.exact_buffers])
        for buffer, array in zip(self.exact_buffers, values, strict=True):
            buffer.load(torch.from_numpy(array))

    def _frozen(self) -> dict[str, bool]:
        """Returns for each table and dense parameter whether it has `requires_grad=False`."""
        frozen = {variable.name: not variable.tensor.requires_grad for variable in self.parameters}
        for module in self.embeddings:
            for attribute, table in module._tables.items():
                is_frozen = not getattr(module, attribute).requires_grad
                frozen[table.name] = frozen.get(table.name, True) and is_frozen
        return frozen

    def start_loop(self) -> None:
        """Tells the job what is frozen, so that the servers keep the rows of those tables."""
        self.is_first_step = True
        self._frozen_by_steps.clear()
        self.native.declare_frozen(self._frozen())

    def declare_newly_frozen(self) -> None:
        """Like `start_loop`, for a step. Its push unfreezes the variables with a gradient.

        Each variable is reported once, because a program may freeze parts in turn at every step.
        """
        frozen = {name for name, is_frozen in self._frozen().items() if is_frozen}
        if new := frozen - self._frozen_by_steps:
            self.native.declare_frozen(dict.fromkeys(new, True))
            self._frozen_by_steps |= new

    def detach(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self.end_step()
        if self.job._model is self:
            self.job._model = None

    def observe(self, schema: Schema, labels: Floats) -> None:
        """Updates `is_binary` with the flattened labels of a batch."""
        is_other = (labels != 0) & (labels != 1) & ~np.isnan(labels)
        for index, name in enumerate(schema.labels):
            if self.is_binary.get(name, True):
                self.is_binary[name] = not is_other[index :: len(schema.labels)].any()

    def declared_kind(self, name: str, outputs: _outputs.Outputs, is_own: bool) -> str | None:
        """Returns what the user has declared a result to be.

        A declaration lasts if `is_own`, which means that no `predict` function was involved.
        """
        kind = _outputs.declared(outputs, name)
        if is_own and kind in ("logits", "probabilities"):
            self._kinds[name] = kind
        return kind or (self._kinds.get(name) if is_own else None)

    def count_samples(self, module: nn.Module, samples: int) -> None:
        self.samples[id(module)] += samples

    def wait_for_batch(self, loop: _native.Loop) -> dict[str, Any] | None:
        """Drops the rows of the last batch, and returns the loop's next result."""
        self.batch_rows = None
        try:
            with record_function("downpour::wait"):
                return loop.next()
        finally:
            # A traceback must not keep an interrupted loop alive.
            del loop

    def start_batch(
        self, arrays: Mapping[str, Any], trains: bool, move: Callable[[Upload], None] | None = None
    ) -> None:
        """Loads the rows and dense weights of a loop's step. `move` adds to the same transfer."""
        with record_function("downpour::upload"):
            upload = Upload()
            rows = BatchRows(arrays, {name: own.table.dim for name, own in self.tables.items()})
            if self.embeddings and (device := self.embeddings[0]._device).type != "cpu":
                lengths = arrays.get("lengths", np.empty(0)).reshape(-1, arrays.get("size", 1))
                rows.move(device, lengths, upload)
            if move is not None:
                move(upload)
            # Gradients that accumulate over several batches refer to the same dense weights.
            if not trains or self.is_behind or not self.in_step:
                self.load(arrays["dense"], upload=upload)
            upload.send()
            self.batch_rows = rows

    def end_loop(self, is_restored: bool = False) -> None:
        """Loads the final dense weights of a training loop."""
        # The statistics of accumulated batches belong to a step that may follow the loop.
        is_finite = (buffer.tensor.isfinite().all() for buffer in self.buffers)
        self.refresh(keep_buffers=self.has_gradients and not is_restored and all(is_finite))

    def leave_loop(self, loop: _native.Loop) -> None:
        """Ends a loop after a `break`. No further batch will bring the last step's weights."""
        if self.is_live and self.job._loop is loop and self.is_behind and not self.in_step:
            loop.close()
            self.end_loop()

    def as_input(self, batch: Batch) -> Batch:
        """Returns a batch on the devices on which the model has been getting them."""
        device = self.device
        if self.batch is not None and self.loader_device is None:
            # The program has moved its batches by itself, IDs included.
            return batch.to(device)
        return batch._map(
            lambda tensor: tensor.to(device) if tensor.is_floating_point() else tensor
        )

    def forget_rows(self) -> None:
        self.batch_rows = None
        self.native.forget_rows()

    def end_step(self) -> None:
        self.batch_rows = None
        self.in_step = self._has_forward_begun = False
        self.samples.clear()
        for buffer in self.buffers:
            buffer.mark_as_shared()
        for rows in self.tables.values():
            rows.release()
            rows.expects_gradient = False

    @property
    def is_live(self) -> bool:
        return self.job._model is self and self.job._is_usable()

    @property
    def has_gradients(self) -> bool:
        return any(rows.parameter.grad is not None for rows in self.tables.values())

    def catch_up(self, module: nn.Module) -> None:
        """Brings the dense weights up to date between steps. All embedding modules call this."""
        if self.is_live and module is self.embeddings[0] and (self.is_behind or not self.in_step):
            self.refresh()

    def refresh(self, keep_buffers: bool = False) -> None:
        self.check_unchanged(download({variable: variable.tensor for variable in self.parameters}))
        self.store_assigned_buffers(self.buffers)
        values = self.native.refresh()
        self.load(values, keep_buffers)
        self.store_exact_buffers()
        if values is not None:
            self._load_exact_buffers()

    def check_unchanged(self, values: Mapping[Any, Floats]) -> None:
        """Fails if a parameter was changed locally, because the next load would undo that.

        Only the `values` reveal a change through `.data`, but comparing them takes time.
        """
        changed = [one for one in self.parameters if one.is_changed(values.get(one))]
        for variable in changed:
            variable.version, variable.written = variable.tensor._version, None
        if changed:
            raise UsageError(
                f"parameter {changed[0].path} was changed in place, but its value lives on the "
                "servers, so the change would be lost. Load or initialize weights before "
                "job.optimizer() on a new job, or pass dense=None to use your own optimizer"
            )
        for name, version in self._table_versions.items() if self.shares_dense else ():
            if self.tables[name].parameter._version != version:
                self._table_versions[name] = self.tables[name].parameter._version
                _warn_of_initialization(name)

    def load(
        self,
        values: Sequence[Floats] | None,
        keep_buffers: bool = False,
        upload: Upload | None = None,
    ) -> None:
        if values is not None:
            self.check_unchanged({})
            # No step will push what has changed since a forward pass that left no gradients.
            assigned = self.store_assigned_buffers(self.buffers, not self.has_gradients)
            assigned |= self.store_buffers(download(self.assignments))
            if assigned:
                values = list(map(assigned.get, self.variables, values))
            self._write(values, keep_buffers, upload or Upload())
            if self.is_behind:
                # A forward pass after the step, such as for a metric, does not begin another.
                self.is_behind = False
                self.in_step = self._has_forward_begun = self.has_gradients

    @torch.no_grad()
    def _write(self, values: Sequence[Floats], keep_buffers: bool, upload: Upload) -> None:
        for variable, array in zip(self.variables, values, strict=True):
            if not (keep_buffers and variable.momentum):
                variable.write(array, upload)
        upload.send()
        # Views of one tensor share a counter, so it is read after all writes.
        for variable in self.variables:
            variable.mark_as_shared()


def _before_load(module: nn.Module, state: Mapping[str, Tensor], prefix: str, *_: Any) -> None:
    if (model := _models.get(id(module))) is not None and model.is_live:
        own = (key for key in state if key.startswith(prefix))
        model.load_state({key[len(prefix) :].replace("_orig_mod.", ""): state[key] for key in own})


def _after_load(module: nn.Module, _: object) -> None:
    if (model := _models.get(id(module))) is not None:
        model.finish_load()


def _before_forward(module: nn.Module, _: object) -> None:
    if module.training:
        _begin_forward(module)


@torch.compiler.disable
def _begin_forward(module: nn.Module) -> None:
    if (model := _models.get(id(module))) is not None and model.is_live:
        model.begin_forward(module)


def remove_hooks(module: nn.Module) -> None:
    for hooks in (
        module._load_state_dict_pre_hooks,
        module._load_state_dict_post_hooks,
        module._forward_pre_hooks,
    ):
        for key, hook in list(hooks.items()):
            if getattr(hook, "hook", hook) in (_before_load, _after_load, _before_forward):
                del hooks[key]


def _warn_of_initialization(table: str) -> None:
    message = (
        f"initializing the parameter of table {table!r} has no effect, because the servers create "
        "its rows; pass `init=` to its module instead"
    )
    warnings.warn(message, RuntimeWarning, stacklevel=5)


def _was_initialized(parameter: Tensor) -> bool:
    # DistributedDataParallel also writes to every parameter, when it broadcasts them.
    return parameter._version > 0 and not group_size()


def _is_exact(buffer: Variable, stored: set[str]) -> bool:
    """A buffer keeps the form that the job has `stored`, even if it has lost its infinities."""
    if not buffer.tensor.is_floating_point() or buffer.name + _exact.SUFFIX in stored:
        return True
    return not buffer.tensor.isfinite().all()


def _dense_group(
    variables: Sequence[Variable], rule: Definition | None
) -> tuple[list[tuple[str, torch.Size]], list[Floats], Definition | None]:
    tensors = {variable.name: variable.encode() for variable in variables}
    shapes = [(name, tensor.shape) for name, tensor in tensors.items()]
    return shapes, [floats(tensor) for tensor in tensors.values()], rule


def _reject_direct_use(_: Tensor) -> None:
    raise UsageError(
        "the loss uses a table's entry in model.parameters(), which holds no rows during the "
        "forward pass; regularize the embeddings that the module returns, or set weight_decay"
    )
