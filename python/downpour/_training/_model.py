"""Attaches a module to a job: finds its tables and dense tensors, and hooks into its calls."""

import weakref
from collections.abc import Callable, Container, Mapping, MutableMapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import partial
from itertools import compress
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from downpour import _native
from downpour._base import _check, _gpu, _torch_private
from downpour._base._device import floats
from downpour._base._warnings import warn
from downpour._training import _attributes, _migration, _single_samples, _warm_start
from downpour._training._eval_mode import EvalMode, PossibleStep
from downpour._training._network import NetworkChecks
from downpour._training._reruns import Settings
from downpour._training._session import Session
from downpour._training._state_dict import StateDicts
from downpour._training._table import Table
from downpour._training.dense._mirror import Mirror
from downpour._training.dense._owner import OptimizerOwner, Ownership
from downpour._training.dense._variables import Definition, MergeRule, Variable
from downpour._training.dense._writes import Layers
from downpour._training.optimizer._clipping import ClippingCheck
from downpour._training.optimizer._guard import checking_optimizers
from downpour._training.ranks import _wrappers
from downpour._training.ranks._group_owner import GroupOwner
from downpour._training.step._step import Step
from downpour._training.tables._item_set import SharedItems
from downpour._training.tables._whole_tables import WholeTables
from downpour.data import _signature
from downpour.data._batch import Batch
from downpour.data._keys import refuse_rounded_padding
from downpour.data._sampled import SampledReads
from downpour.data._schema import Schema
from downpour.data._signature import Outputs
from downpour.errors import UsageError
from downpour.nn import Embedding, ItemSet, NumberEncoder, _stamp
from downpour.nn._batch_rows import Request
from downpour.nn._rows import (
    EmbeddingModule,
    Found,
    InitialRows,
    RowIds,
    RowKeys,
    TableDefinition,
    TableRows,
    Tables,
    noticing_clipping,
)
from downpour.nn._stamp import Stamp
from downpour.nn._weight import retire_old_memory

#: The attached models by the `id` of their module. A hook must not hold one, as copies share hooks.
_models: weakref.WeakValueDictionary[int, "AttachedModel"] = weakref.WeakValueDictionary()


class ExportArguments(NamedTuple):
    """The arguments of `Job.export` that describe the network."""

    example: object = None
    predict: Callable[..., object] | None = None
    outputs: Outputs = None
    hashed: Mapping[str, str | None] | None = None
    negative_sampling_rate: float | None = None

    @property
    def has_any(self) -> bool:
        return any(value is not None for value in self)


class AttachedModel:
    """A model whose embedding modules read from a job. It is their `RowSource`.

    Args:
        on_attach: Makes this the job's one model, once the job has its variables.
        verify_network: Compares a model with the network that its job has stored.
        merge_rules: The rules that the program has declared, by the path of their buffer.

    Attributes:
        trains: Whether an optimizer pushes the model's gradients.
        ownership: Who updates the dense weights.
        mirror: The dense tensors that live on the servers.
        items: The job's item set, if the model has an `ItemSet`.
        step: The state of training.
        network: Decides when to call `verify_network`.
    """

    def __init__(
        self,
        session: Session,
        state_dicts: StateDicts,
        on_attach: Callable[["AttachedModel"], None],
        verify_network: Callable[["AttachedModel"], None],
        module: nn.Module,
        trains: bool,
        ownership: Ownership,
        merge_rules: Mapping[str, MergeRule],
    ) -> None:
        _check.instance("model", module, nn.Module, "a torch.nn.Module")
        self.session = session
        self._state_dicts = state_dicts
        self._on_attach = on_attach
        self.module = module
        self.trains = trains
        self.ownership = ownership
        #: Whether the steps keep the dense weights and buffers equal to those on the servers.
        self.shares_dense = ownership is not Ownership.GROUP
        self.optimizer: torch.optim.Optimizer | None = None
        #: The `dense` argument that `optimizer` was made with.
        self.dense_source: object = None
        #: The rules and rates that `optimizer` has started with.
        self.settings: Settings = {}
        #: A batch of the last training loader.
        self.batch: Batch | None = None
        #: The `device` of the last training loader.
        self.loader_device: torch.device | None = None
        #: The arguments of the last export that had any.
        self.exported: ExportArguments | None = None
        self.sampled_reads = SampledReads()
        #: The arguments of the first forward pass in training mode.
        self.first_call: tuple[object, ...] | None = None
        self.embeddings = [
            child for child in module.modules() if isinstance(child, EmbeddingModule)
        ]
        self.tables = Tables(are_in_model=self.shares_dense)
        #: The tables as the job has them, once the model is attached.
        self._definitions: dict[str, TableDefinition] = {}
        #: The table of each embedding module's parameter, by the parameter's `id`.
        self.table_of: dict[int, TableRows] = {}
        #: Those parameters. `attach` replaces some, and other tensors must not reuse their IDs.
        self._table_parameters: list[nn.Parameter] = []
        #: Attaches the model as before, after its job has been restored.
        self.attach_again: Callable[[], None] = partial(self.attach, None, False)
        #: Whether the running `load_state_dict` has already given the job its state.
        self.is_loading = False
        #: Each module's parameters before that call, which replaces them if it has `assign=True`.
        self._before_loading: list[tuple[nn.Module, dict[str, nn.Parameter]]] = []
        self._hooks: ExitStack | None = None
        self._allows_single_samples = False
        #: Whether the job had been trained when it gave the model its weights.
        self._has_trained_weights = not trains
        self._whole_tables = WholeTables(session)
        sharded = _wrappers.sharded_modules(module)
        if sharded and self.shares_dense:
            raise UsageError(
                "fully_shard synchronizes the model's dense weights itself; pass an optimizer for "
                "them, as in dense=torch.optim.Adam(model.parameters())"
            )
        for child in sharded:
            # A forward pass may have left whole parameters in place of the shards.
            child.reshard()
        for layer in module.modules():
            if isinstance(layer, NumberEncoder):
                layer.has_unsynchronized_copies = bool(sharded)
        #: DistributedDataParallel waits for every parameter's gradient. FSDP rejects an empty one.
        self._needs_empty_gradients = not (self.shares_dense or sharded)
        self._find_tables()
        self._tables_of = {
            own: [self.tables[table.name] for table in own.definitions.values()]
            for own in self.embeddings
        }
        self._item_sets = [child for child in module.modules() if isinstance(child, ItemSet)]
        self.items = self._share_items()
        self.mirror = Mirror(self.session if trains else None)
        if self.shares_dense:
            stored = set(self.session.native.variables())
            owns_weights = ownership is Ownership.WORKERS
            excluded = [*self.table_of, *_migration.unused_weights(session, module, trains)]
            self.mirror.add_tensors(module, excluded, stored, merge_rules, owns_weights)
        elif merge_rules:
            raise UsageError("buffers: a process group stores the buffers of rank 0; omit this")
        layers = Layers(module)
        self.step = Step(
            self.session, self.mirror, layers, self.embeddings, self.tables, self.items
        )
        self.eval_mode = EvalMode(self.step)
        self.clipping = ClippingCheck(session, self.tables)
        verify = partial(verify_network, self)
        self.network = NetworkChecks(
            session, self.step, verify, self._attributes, is_sharded=bool(sharded)
        )
        if not self.tables and not self.mirror.parameters:
            raise ValueError("model has no downpour.nn module and no dense weights to share")

    @property
    def group(self) -> GroupOwner | None:
        """This rank's part in the process group that trains the model, if there is one."""
        return self.step.owner if isinstance(self.step.owner, GroupOwner) else None

    @property
    def stored_mirror(self) -> Mirror:
        """The dense tensors that the job stores, whether or not they travel with the steps."""
        return self.mirror if self.group is None else self.group.mirror

    def running_alone(self) -> AbstractContextManager[None]:
        """Lets this process run the model during a `with` block, without any other rank."""
        return nullcontext() if self.group is None else self.group.running_alone()

    def dense_paths(self) -> dict[int, str]:
        """Returns the name of each dense parameter, by its `id`."""
        return {
            id(parameter): _torch_private.uncompiled_path(path)
            for path, parameter in _wrappers.unwrapped(self.module).named_parameters()
            if id(parameter) not in self.table_of
        }

    @property
    def native(self) -> _native.Job:
        return self.step.require_job()

    @property
    def name(self) -> str:
        return self.session.name

    @property
    def has_trained(self) -> bool:
        return self._has_trained_weights or self.step.has_pushed

    @property
    def is_saved(self) -> bool:
        return self.session.saves.has_any or not self.trains

    @property
    def root(self) -> nn.Module:
        """The module without the wrapper of `torch.compile`."""
        return _torch_private.uncompiled(self.module)

    @property
    def device(self) -> torch.device:
        """The device of the model's inputs. A model on several devices starts at its tables."""
        devices = [parameter.device for parameter in self.module.parameters()]
        if self.loader_device is not None and len(set(devices)) > 1:
            return self.loader_device
        return self.embeddings[0].rows_device if self.embeddings else devices[0]

    def check_gpu(self) -> None:
        """Warns if another worker has the same GPU."""
        if (warning := _gpu.warning(self.device)) is not None:
            self.native.warn(warning)

    def _find_tables(self) -> None:
        for module in self.embeddings:
            module.adopt_fills(self.trains, partial(_native.initializer, self.session.native))
            for attribute, table in module.definitions.items():
                own = module.get_parameter(attribute)
                # The user's own optimizer must not see the rows, so they get another parameter.
                shown = own if self.shares_dense else _stand_in(own)
                new = TableRows(table, shown, self.tables)
                rows = self.tables.setdefault(table.name, new)
                if (rows.table, rows.parameter.requires_grad) != (table, own.requires_grad):
                    raise ValueError(
                        f"model has two modules for table {table.name!r} that differ in "
                        "embedding_dim, init, max_norm or requires_grad; make them equal or rename "
                        "one"
                    )
                self.table_of[id(own)] = rows
                self._table_parameters.append(own)

    def _share_items(self) -> SharedItems | None:
        if not self._item_sets:
            return None
        own, *others = self._item_sets
        if others:
            raise ValueError(
                "model has several ItemSets; share one, or use a job for each retriever"
            )
        if own.side.table not in self.tables:
            raise ValueError(f"model has an ItemSet for table {own.side.table!r}; embed that too")
        return SharedItems(self.session, own.side, own.count_histories)

    def attach(
        self, rule_of: Callable[[TableRows | Variable], Definition] | None, skip: bool
    ) -> None:
        """Defines the variables, or finds them without `rule_of`, and loads the dense values."""
        if rule_of is None:
            self._require_norm_limits()
        root = _wrappers.unwrapped(self.module)
        _warm_start.align(self.session, root, self.stored_mirror)
        if _migration.lift_job(self.session, root, self.stored_mirror, self.trains):
            self.network.may_convert = True
        if self.group is None:
            self.session.leave_group()
            dense, exact = self.mirror.define(rule_of)
        else:
            dense, exact = self.group.define()
        uploads = {name: (rows.keys, floats(rows.values)) for name, rows in self._uploads().items()}
        self._definitions = {name: self._in_job(rows.table) for name, rows in self.tables.items()}
        tables = [
            (self._definitions[name].layout, rule_of(rows) if rule_of else None, uploads.get(name))
            for name, rows in self.tables.items()
        ]
        frozen = self.step.frozen() if self.trains else {}
        items = self.items.definitions() if self.items and rule_of else []
        may_be_trained = self.session.has_warm_start or bool(self.session.native.variables())
        try:
            values = self.session.native.define((tables, items), dense, exact, frozen, skip)
        except UsageError:
            self._require_same_schema()
            raise
        if self.trains:
            _warm_start.note_inputs(self.session, root, self.stored_mirror)
        if self.trains and self.embeddings and may_be_trained:
            has_steps = self.session.has_warm_start or self.session.native.trained_steps() > 0
            self._has_trained_weights = has_steps
        if self.trains:
            self.session.training.add(self.module)
        self._on_attach(self)
        parameters = {name: rows.parameter for name, rows in self.tables.items()}
        for module in self.embeddings:
            if (earlier := attached_model(module)) is not None and earlier is not self:
                earlier.detach()
            module.attach_to(self, parameters if self.shares_dense else None)
            module.has_been_trainable |= module.first_parameter.requires_grad
        for item_set in self._item_sets:
            item_set.require_source = self._require_items
        # A restore may run inside one of the hooks, while PyTorch iterates over them.
        if self._hooks is None:
            self._add_hooks()
        self.step.attach(values)
        self._check_initial_rows(uploads)
        # A model server finds the item set by the column of IDs.
        if self.items and rule_of and "item" not in _signature.read(self.native).ids:
            _signature.store(self.native, _signature.Signature(ids=self.items.side.signature.ids))

    def _require_same_schema(self) -> None:
        """Precedes the errors that may follow from a changed schema, which says more than they."""
        schemas = (getattr(own, "schema", None) for own in self.module.modules())
        schema = next((own for own in schemas if isinstance(own, Schema)), None)
        if schema is not None and self.session.native.schema() is not None:
            _native.check_schema(self.session.native, schema.native)

    def _in_job(self, table: TableDefinition) -> TableDefinition:
        """Gives a table without `init` that of the job's table, which a fill may have set."""
        stored = _native.initializer(self.session.native, table.name)
        if stored is None or not table.has_default_init or table.has_init(stored):
            return table
        return table._replace(init=stored)

    def _require_norm_limits(self) -> None:
        """Fails if a module has a `max_norm` that the job would not apply."""
        for name, rows in self.tables.items():
            limit = rows.table.limit
            if limit is not None and not self.session.native.has_max_norm(name, limit):
                raise UsageError(
                    f"the module of table {name!r} has max_norm={limit.max_norm}, but job "
                    f"{self.name!r} was not trained with that limit; remove max_norm, or pass the "
                    "model to job.optimizer() to change the job"
                )

    def reattach(self) -> None:
        """Drops the current step, and attaches the model to its restored job."""
        self.step.detach()
        self.module.zero_grad()
        self.attach_again()

    def detach(self) -> None:
        self.remove_hooks()
        self.step.detach()
        self._whole_tables.forget()

    def lookup(
        self, module: EmbeddingModule, requests: Sequence[Request], argument: str, ids: object
    ) -> list[Found]:
        for request in requests:
            refuse_rounded_padding(request.keys, argument)
            self.session.key_kinds.check_all(*request, argument)
        in_training = self.trains and (module.training or module in self.eval_mode.trained)
        records = self.trains and torch.is_grad_enabled()
        trains = in_training and (records or _torch_private.is_checkpointing())
        evaluates = not (trains or module.training or self.module.training)
        with _torch_private.ignoring_subclasses():
            like = module.first_parameter.detach()
        results = self.step.lookup(requests, ids, trains, evaluates, like.device)
        is_undecided = records and not module.training
        self.eval_mode.latest = PossibleStep(self.eval_mode, module) if is_undecided else None
        note_backward = (self.eval_mode.latest or self.step).note_backward
        trained = self._note_lookup(module, trains) if trains or records else set()
        found = []
        for request, (keys, counts, values, positions) in zip(requests, results, strict=True):
            tables = list(map(self.tables.__getitem__, request.tables))
            rows = values.view(-1, tables[0].table.dim).to(like).detach()
            if records and not trained.isdisjoint(tables):
                if self.step.pushes_rows():
                    own = RowKeys(request.tables, tables, counts, keys)
                    self.tables.track(rows, own, partial(note_backward, request))
                else:
                    # The backward passes of all ranks must take the same course.
                    rows.requires_grad_()
                if self._needs_empty_gradients:
                    empty = [
                        parameter
                        for parameter in module.parameters()
                        if parameter.shape[1] == rows.shape[1]
                    ]
                    rows = torch.cat([rows, *(parameter.to(rows) for parameter in empty)])
            padding = len(keys) if rows.shape[0] > len(keys) else None
            found.append(Found(rows, positions.to(rows.device), padding))
        return found

    def _note_lookup(self, module: EmbeddingModule, is_step: bool) -> set[TableRows]:
        """Returns the module's tables that are not frozen."""
        tables = self._tables_of[module]
        trainable = module.trainable()
        if trainable[0]:
            if is_step:
                self._whole_tables.forget()
            retire_old_memory(module)
            vars(module)["has_been_trainable"] = True
        if not self.shares_dense:
            # The optimizer's parameter is not the one that users freeze.
            with _torch_private.ignoring_subclasses():
                for table, is_trained in zip(tables, trainable, strict=True):
                    table.parameter.requires_grad = is_trained
        trained = set(compress(tables, trainable))
        if is_step:
            self.tables.expected |= trained
        return trained

    def read_rows(self, module: EmbeddingModule, ids: RowIds) -> Tensor:
        self.native.check_process()
        table = module.definitions["rows"]
        size = getattr(module, "num_embeddings", 0)
        return self._whole_tables.read(table, ids, size, self._untrained_padding(module))

    def _untrained_padding(self, module: EmbeddingModule) -> int | None:
        """Returns the ID that all modules of a table embed to zeros, if there is one."""
        sharers = (other for other in self.embeddings if other.definitions == module.definitions)
        keys = {getattr(other, "padding_key", None) for other in sharers}
        return keys.pop() if isinstance(module, Embedding) and len(keys) == 1 else None

    def find_lengths(self, lengths: NDArray[np.int64]) -> Tensor | None:
        return self.step.find_lengths(lengths)

    def count_samples(self, module: EmbeddingModule, samples: int) -> None:
        if self.eval_mode.latest is not None:
            self.eval_mode.latest.samples = samples
        elif self.trains:
            self.step.count_samples(module, samples)

    def note_mode(self, module: EmbeddingModule, is_training: bool) -> None:
        is_trained_in_eval_mode = module in self.eval_mode.trained
        if is_training:
            self.eval_mode.trained.discard(module)
        # All embedding modules make this call, and one refresh is enough.
        if module is self.embeddings[0] and (
            is_training != module.training or is_trained_in_eval_mode
        ):
            self.step.catch_up()

    def is_step(self, module: nn.Module) -> bool:
        """Returns whether a forward pass of one of the model's modules is known to train."""
        return (module.training or bool(self.eval_mode.trained)) and torch.is_grad_enabled()

    def allow_single_samples(self) -> None:
        """Lets the batch norms take a single sample, for as long as the model is attached."""
        if self._hooks is not None and not self._allows_single_samples:
            self._allows_single_samples = True
            _single_samples.add_hooks(self.module, self._hooks)

    def add_stamp(self, destination: MutableMapping[str, Tensor], key: str) -> None:
        self._state_dicts.add_entry(self, destination, key)

    def load_stamp(self, stamp: Stamp | None) -> bool:
        if not self.step.is_live:
            return False
        if stamp is not None and not self.is_loading:
            if self.shares_dense:
                raise UsageError(
                    "load_state_dict cannot restore a part of an attached model; call it on the "
                    "module that was passed to job.optimizer() or job.attach()"
                )
            self._state_dicts.load(self, [stamp], {})
        return True

    def _require_items(self) -> SharedItems:
        self.step.require_job()
        assert self.items is not None
        return self.items

    def _reject_other_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        # A trainer's wrapper has the job's optimizer as an attribute.
        kinds = map(type, (optimizer, *vars(optimizer).values()))
        if type(self.optimizer) in kinds or not self.step.is_live:
            return
        owner = self.step.owner
        if isinstance(owner, OptimizerOwner) and owner.optimizers.is_stepping:
            return
        shared = {*self.table_of, *self.dense_paths()}
        params = (param for group in optimizer.param_groups for param in group["params"])
        if any(id(param) in shared and param.grad is not None for param in params):
            raise UsageError(
                f"{type(optimizer).__name__} cannot update the model of job {self.name!r} by "
                "itself; step only the result of job.optimizer(), or pass that to your trainer. To "
                "train the dense weights with this optimizer, give it to job.optimizer() as `dense`"
            )

    def _add_hooks(self) -> None:
        hooks = self._hooks = ExitStack()
        if self.trains:
            hooks.enter_context(checking_optimizers(self._reject_other_optimizer))
            hooks.callback(self.clipping.stop_watching)
            self.clipping.watch(weight.tensor for weight in self.mirror.served_weights)
        for rows in self.tables.values():
            if rows.parameter.requires_grad:
                hooks.enter_context(rows.parameter.register_hook(_reject_direct_use))
        for parameter in () if self.shares_dense else self._table_parameters:
            hooks.enter_context(noticing_clipping(parameter, self.tables))
        root = self.root
        resettable = [buffer for buffer in self.mirror.merged_buffers if buffer.rule != "last"]
        # A step may call only parts of the model, as a Lightning module's often does.
        for owner in {root, *(buffer.module for buffer in resettable)}:
            _models[id(owner)] = self
            remove_copied_hooks(owner)
            if self.trains and (self.mirror.buffers or resettable):
                hooks.enter_context(owner.register_forward_pre_hook(_before_forward, prepend=True))
        if self.trains:
            hooks.enter_context(root.register_forward_pre_hook(_choose_weights, prepend=True))
            hooks.enter_context(root.register_state_dict_pre_hook(_make_exact))
        if self.group is not None:
            hooks.enter_context(root.register_forward_pre_hook(_before_rank_forward, prepend=True))
            hooks.enter_context(root.register_forward_hook(_after_rank_forward))
        hooks.enter_context(root.register_load_state_dict_pre_hook(_before_load))
        hooks.enter_context(root.register_load_state_dict_post_hook(_after_load))

    def _attributes(self) -> object:
        return _attributes.snapshot(self.module, self.exported and self.exported.predict)

    def remove_hooks(self) -> None:
        if self._hooks is not None:
            self.sampled_reads.end()
            self._hooks.close()
            self._hooks = None
            self._allows_single_samples = False

    def _check_initial_rows(self, uploaded: Container[str]) -> None:
        """Reports where the job's rows are not those that the model was built for."""
        ignored = set()
        for module in self.embeddings:
            if (rows := module.initial_rows) is None:
                continue
            module.initial_rows = rows._replace(is_loaded=False)
            name = module.definitions["rows"].name
            if name in uploaded:
                continue
            if rows.is_loaded:
                ignored.add(name)
            if self._hides_padding_row(module, rows):
                raise UsageError(
                    f"table {name!r} of job {self.session.name!r} has a row for "
                    "padding_idx, but this model's is zero; initialize the model like the one that "
                    "trained"
                )
        if ignored:
            message = (
                f"job {self.session.name!r} already has table {min(ignored)!r}, so its weights "
                "replace those of load_state_dict; to start from those, use another job or "
                "fresh=True"
            )
            warn(message)

    def _hides_padding_row(self, module: EmbeddingModule, rows: InitialRows) -> bool:
        """Reads the job's row, since only a state dict has a `layout` to compare with."""
        key = self._untrained_padding(module)
        if not isinstance(module, Embedding) or key is None or key not in rows.keys:
            return False
        return bool(Table(self.session, module.name).read([key], integers="keys").any())

    def _uploads(self) -> dict[str, InitialRows]:
        """Returns the initial rows of the tables that the job has yet to fill."""
        given: dict[str, InitialRows] = {}
        for module in self.embeddings:
            if (rows := module.initial_rows) is not None:
                name = module.definitions["rows"].name
                self.session.key_kinds.check(name, rows.keys, "model")
                if not given.setdefault(name, rows).equals(rows):
                    raise ValueError(
                        f"model has two modules for table {name!r} with different initial rows; "
                        "rename one, or call downpour.convert once, on the whole model"
                    )
        due = self.session.announce_initial_rows(list(given)) if given and self.trains else []
        return {name: given[name] for name in due}

    def layout(self) -> dict[str, str]:
        """Describes the tables and dense tensors that the job has, in the words of an error."""
        with_padding_row = {
            module.name
            for module in self.embeddings
            if isinstance(module, Embedding) and module.has_padding_row
        }
        layout = {}
        for name, rows in self.tables.items():
            padding = " and an initialized padding row" if name in with_padding_row else ""
            table = self._definitions.get(name, rows.table)
            layout[f"table {name!r}"] = f"{table.describe()}{padding}"
        mirror = self.mirror
        buffers = (*mirror.buffers, *mirror.merged_buffers, *mirror.exact_buffers)
        for variable in (*mirror.parameters, *buffers):
            layout[variable.path] = f"of shape {list(variable.tensor.shape)}"
        return layout

    def apply_loaded_state(self) -> None:
        """Gives the job the state that the model has loaded without one, or fails for lost rows."""
        stamps = [module.loaded_stamp or Stamp() for module in self.embeddings]
        if any(stamp.job for stamp in stamps):
            self._state_dicts.load(self, stamps, self.mirror.tensors())
        elif self.trains:
            self._require_own_rows()

    def _require_own_rows(self) -> None:
        """Fails if the job would take a trained model's dense weights, and start its rows anew."""
        session = self.session
        stored = set(session.native.variables())
        has_dense = bool(self.dense_paths())
        for module in () if session.has_warm_start else self.embeddings:
            missing = {table.name for table in module.definitions.values()} - stored
            origin = module.trained_in
            # Without dense weights, a job that was started over is as the program has asked.
            if missing and origin is not None and (has_dense or origin != session.name):
                raise UsageError(
                    f"the model was trained in job {origin!r}, but job {session.name!r} does not "
                    f"have its table {min(missing)!r}, so it would lose those rows. To go on from "
                    "them, pass `warm_start` to cluster.job(), or load a state_dict() of the "
                    "trained model; to start over, build a new model"
                )

    def require_choice_to_continue(self) -> None:
        """Fails if a new model would get the weights that an earlier one has trained."""
        session = self.session
        if session.may_continue or not session.training.is_continued_by_mistake(self.module):
            return
        is_loaded = any(own.loaded_stamp and own.loaded_stamp.job for own in self.embeddings)
        names = {*self.tables, *(variable.name for variable in self.mirror.parameters)}
        stored = set(session.native.variables())
        if not is_loaded and (names & stored if self.shares_dense else stored):
            self._require_same_schema()
            raise UsageError(
                f"this connection has already trained job {self.name!r}, so a new model would "
                "get those weights in place of its own. Pass fresh=True to cluster.job() to start "
                "over, or fresh=False to continue the job; or use another job for each model"
            )

    def load_state(self, state: Mapping[str, Tensor]) -> None:
        """Gives the job the state of a state dict, or fails before anything has changed."""
        modules = self.module.modules() if self.shares_dense else ()
        self._before_loading = [
            (module, dict(module.named_parameters(recurse=False, remove_duplicate=False)))
            for module in modules
        ]
        own = self.mirror.tensors()
        dense = {path: state[path] for path in own if path in state}
        keys = [key for key in state if key.rpartition(".")[2] == _stamp.KEY]
        if keys and self.tables:
            self.step.store_buffers()
            stamps = [Stamp.from_tensor(key, state[key]) for key in keys]
            self._state_dicts.load(self, stamps, dense)
            self.is_loading = True
        elif dense and self.ownership is Ownership.SERVERS:
            self.step.refresh()
            if not all(own[path].equal(tensor.to(own[path])) for path, tensor in dense.items()):
                raise UsageError(
                    "load_state_dict cannot change the dense weights of an attached model alone; "
                    "load them before job.optimizer() on a new job, use job.save() and "
                    "job.restore(), or pass an optimizer of torch.optim as `dense`"
                )
            self.is_loading = True

    def finish_load(self) -> None:
        # While other workers train, a checkpoint's dense weights are newer than its state dict's.
        if self.is_loading:
            self.is_loading = False
            for module, parameters in self._before_loading:
                for name, parameter in parameters.items():
                    if getattr(module, name) is not parameter:
                        setattr(module, name, parameter)
            names = [variable.name for variable in self.mirror.variables]
            self.step.overwrite(self.native.read_dense(names))

    def as_input(self, batch: Batch) -> Batch:
        """Returns a batch on the devices on which the model has been getting them."""
        device = self.device
        if self.batch is not None and self.loader_device is None:
            # The program has moved its batches by itself, IDs included.
            return batch.to(device)
        return batch.map(lambda tensor: tensor.to(device) if tensor.is_floating_point() else tensor)


def attached_model(module: EmbeddingModule) -> AttachedModel | None:
    """Returns the model that an embedding module was last attached with."""
    return module.row_source if isinstance(module.row_source, AttachedModel) else None


def _before_load(module: nn.Module, state: Mapping[str, Tensor], prefix: str, *_: object) -> None:
    if (model := _models.get(id(module))) is not None and model.step.is_live:
        own = (key for key in state if key.startswith(prefix))
        model.load_state(
            {_torch_private.uncompiled_path(key[len(prefix) :]): state[key] for key in own}
        )


def _after_load(module: nn.Module, _: object) -> None:
    if (model := _models.get(id(module))) is not None:
        model.finish_load()


@torch.compiler.disable
def _before_forward(module: nn.Module, _: object) -> None:
    model = _models.get(id(module))
    if model is not None and model.step.is_live and (module.training or model.is_step(module)):
        model.step.begin_forward(is_root=module is model.root)


@torch.compiler.disable
def _choose_weights(module: nn.Module, args: tuple[object, ...]) -> None:
    if (model := _models.get(id(module))) is not None and model.is_step(module):
        model.step.resume_training()
        model.step.next_lookups.begin_pass(args)
        if model.first_call is None:
            model.first_call = args
    elif not module.training:
        _make_exact(module)


@torch.compiler.disable
def _make_exact(module: nn.Module, *_: object) -> None:
    if (model := _models.get(id(module))) is not None:
        model.step.make_exact()


def _live_group(module: nn.Module) -> GroupOwner | None:
    model = _models.get(id(module))
    return model.group if model is not None and model.step.is_live else None


@torch.compiler.disable
def _before_rank_forward(module: nn.Module, _: object) -> None:
    if (group := _live_group(module)) is not None:
        group.before_forward(trains=_models[id(module)].is_step(module))


@torch.compiler.disable
def _after_rank_forward(module: nn.Module, _: object, result: object) -> object:
    group = _live_group(module)
    return _wrappers.with_zero_gradient(result) if group is not None and group.is_idle else None


def remove_copied_hooks(module: nn.Module) -> None:
    """Removes the hooks that a copy of an attached model has taken along."""
    hooks = (_before_load, _after_load, _before_forward, _choose_weights, _make_exact)
    others = (_before_rank_forward, _after_rank_forward, *_single_samples.HOOKS)
    _torch_private.remove_hooks(module, (*hooks, *others))


def _stand_in(parameter: Tensor) -> nn.Parameter:
    """Returns a plain parameter without rows, like the one of an embedding module."""
    device = _wrappers.local(parameter).device
    empty = torch.empty(parameter.shape, dtype=parameter.dtype, device=device)
    return nn.Parameter(empty, parameter.requires_grad)


def _reject_direct_use(_: Tensor) -> None:
    raise UsageError(
        "the loss uses a table's entry in model.parameters(), which holds no rows during the "
        "forward pass; regularize the embeddings that the module returns, or set weight_decay"
    )
