"""The tensors of a model's training step, and every event that changes them.

A step has three calls into the engine: `Step.receive` brings a batch with its rows, `Step.lookup`
serves the model while it computes, and `Step.push` returns the gradients. Only the engine knows
which batches those belong to.

On a GPU, a step may end before its gradients have reached the host (`LatePush`), so that the device
computes it while the program launches the next one. docs/internals/step.md has the rules.
"""

from collections import Counter
from collections.abc import Callable, Container, Mapping, Sequence
from contextlib import suppress
from enum import Enum, auto
from functools import partial
from itertools import chain, compress, starmap
from typing import Protocol

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from downpour import _native
from downpour._base import _torch_private
from downpour._base._device import Download, Floats, Upload, download, split
from downpour._base._torch_private import profiled
from downpour._base._warnings import warn
from downpour._training._session import Event, Loop, Session
from downpour._training.dense._mirror import Mirror
from downpour._training.dense._owner import DenseOwner
from downpour._training.dense._variables import Variable
from downpour._training.dense._writes import Layers
from downpour._training.step._computation import Computation, ComputationLog
from downpour._training.step._late_push import Gradients, RowUpdate, read_rows
from downpour._training.step._next_lookups import NextLookups
from downpour._training.tables._item_set import SharedItems
from downpour.errors import ClusterError, NonFiniteError, UsageError
from downpour.nn._batch_rows import BatchRows, Request, Selection, pull_rows
from downpour.nn._rows import EmbeddingModule, TableRows, Tables, requires_grad

#: The interval in steps at which the largest buffers are compared.
_COMPARE_ALL_STEPS = 100
_LASTING_FREEZE_STEPS = 20


class Outcome(Protocol):
    """What a step needs to know of a `_native.LoopEnd`."""

    @property
    def has_best_model(self) -> bool: ...

    @property
    def is_step_void(self) -> bool: ...


class State(Enum):
    #: The model is not the job's, or no longer.
    DETACHED = auto()
    #: No step has begun, and the dense weights have this worker's last update.
    READY = auto()
    #: A training lookup has begun a step. The dense weights must not change until it ends.
    OPEN = auto()
    #: The dense weights lack the last push. A loop's next batch or a refresh brings it.
    PUSHED = auto()
    #: A training lookup has followed that push. Unless it leaves gradients, it was for a metric.
    PUSHED_AND_OPEN = auto()


#: The states in which the dense weights lack the last push.
_BEHIND = (State.PUSHED, State.PUSHED_AND_OPEN)


class Step:
    """Serves a model's lookups, pushes its gradients, and decides when its dense weights change.

    Modules, optimizers and loaders report events to it. Only its own methods change its state.
    """

    def __init__(
        self,
        session: Session,
        mirror: Mirror,
        layers: Layers,
        embeddings: Sequence[EmbeddingModule],
        tables: Tables,
        items: SharedItems | None,
    ) -> None:
        self._session = session
        self._mirror = mirror
        self._layers = layers
        self._embeddings = embeddings
        self._tables = tables
        self._items = items
        self._state = State.DETACHED
        self.pushes = 0
        #: Those that another thread has made, while the device went on with the next step.
        self.late_pushes = 0
        self.owner = DenseOwner()
        #: Returns whether the rows of the current batch get gradients.
        self.pushes_rows: Callable[[], bool] = lambda: True
        #: Runs before a loop starts, which resets the optimizer state of a rule that has changed.
        self.before_training: Callable[[], None] = lambda: None
        self._last_loss: float | None = None
        #: The samples of this step, by the `id` of the module that has counted them.
        self._samples: Counter[int] = Counter()
        #: Those before the last `zero_grad`, whose forward pass another backward pass may reuse.
        self._abandoned_samples: Counter[int] = Counter()
        #: The rows that came with the current batch, until they may have changed.
        self._batch_rows: BatchRows | None = None
        #: Whether changes of the buffers may come from a forward pass of the current step.
        self._has_forward_begun = False
        self._passes = ComputationLog()
        self.next_lookups = NextLookups()
        #: The engine's last word on whether the next step must be dropped.
        self._is_void = False
        #: The variables that a step has reported as frozen since the last loop started.
        self._reported_frozen: set[str] = set()
        #: For how many steps in a row each variable has been frozen.
        self._frozen_steps: Counter[str] = Counter()
        #: Whether the parameters differ from the job's model, through compression or averaging.
        self._is_inexact = False
        self._is_batch_inexact = False
        #: The inexact dense values that came for the next step, by name.
        self._step_values: dict[str, Floats] = {}
        #: The tables that may hold codes, each with its last training lookup.
        self._possible_codes: dict[str, Request | None] = dict.fromkeys(tables)
        #: Whether the loop lets the next step begin before it has this one's gradients.
        self._may_overlap = False
        #: The arguments of `read_later`.
        self._later_reads: dict[Callable[[Floats], None], Tensor] = {}

    @property
    def is_attached(self) -> bool:
        return self._state is not State.DETACHED

    @property
    def is_live(self) -> bool:
        """Whether the model is attached to a job that this process can still use."""
        return self._state is not State.DETACHED and self._session.is_usable

    @property
    def is_open(self) -> bool:
        return self._state in (State.OPEN, State.PUSHED_AND_OPEN)

    @property
    def is_in_progress(self) -> bool:
        """Whether the program has got the rows of a step, and has not ended it."""
        return self.is_open or self._batch_rows is not None

    @property
    def has_gradients(self) -> bool:
        return bool(self._tables.joint or (self._tables.held and self._tables.with_gradients()))

    @property
    def awaits_push(self) -> bool:
        """Whether backward passes have left gradients since the last push."""
        # Dense gradients outlast a push, so they tell less than those of rows.
        if any(rows.parameter.requires_grad for rows in self._tables.values()):
            return self.has_gradients
        return self.is_open and any(own.any() for own in self._dense_gradients().values())

    @property
    def has_pushed(self) -> bool:
        return self.pushes > 0

    @property
    def last_loss(self) -> float | None:
        """The loss of the current loop's last push that has reached the host."""
        return self._last_loss

    def after_push(self, receive: Callable[[float | None], None]) -> None:
        """Has `receive` called with the loss of the last step, which may be one step later."""
        if (late := self._session.late_push) is None:
            receive(self._last_loss)
        else:
            late.callbacks.append(lambda: receive(self._last_loss))

    def finish_push(self) -> None:
        """Waits until no thread of this job uses the device, and reports a failure of that step."""
        self._session.finish_push()

    def require_job(self) -> _native.Job:
        """Returns the job, or fails if it is closed or has another model."""
        native = self._session.native
        if self._state is State.DETACHED:
            raise UsageError(
                "this model or optimizer was replaced by a later call of job.optimizer() or "
                "job.attach(); use that one. To train several models in one job, combine them "
                "with torch.nn.ModuleList"
            )
        return native

    # The events of an attachment.

    def attach(self, values: Sequence[Floats]) -> None:
        self._state = State.READY
        self._is_void = False
        self._reported_frozen.clear()
        self._forget_items()
        self.overwrite(values)
        self.owner.load()

    def _forget_items(self) -> None:
        if self._items is not None:
            self._items.forget()

    def detach(self) -> None:
        if self.is_attached:
            self._session.await_push()
            self._end(State.DETACHED)
            self._tables.close()

    def overwrite(self, values: Sequence[Floats]) -> None:
        """Gives the model the job's dense values, whatever has happened to its own."""
        self._mirror.overwrite(values)
        self._step_values = {}
        self._is_inexact = False
        self._mirror.load_exact_buffers(self.require_job().read_dense)
        self._tables.mark_as_unchanged()
        self._state = State.OPEN if self.is_open else State.READY

    def frozen(self) -> dict[str, bool]:
        """Returns for each table and served weight whether it has `requires_grad=False`."""
        served = self._mirror.served_tensors()
        frozen = {variable.name: not tensor.requires_grad for variable, tensor in served.items()}
        for module in self._embeddings:
            for table, trains in zip(module.definitions.values(), module.trainable(), strict=True):
                frozen[table.name] = frozen.get(table.name, True) and not trains
        return frozen

    # The events of a loop.

    def start_loop(self, start: Callable[[_native.Job], _native.Loop], trains: bool) -> Loop:
        """Starts a loop. One that trains replaces the job's earlier one."""
        native = self.require_job()
        self.finish_push()
        if trains:
            self._session.close_loop()
            self.before_training()
            if not self.is_open:
                # A reset that waited for the first batch would undo the others' steps until then.
                self.store_resets()
            self._last_loss = None
            self._reported_frozen.clear()
            self._forget_items()
            # The servers keep the rows of frozen tables.
            native.declare_frozen(self.frozen())
            loop = self._session.train_with(start(native))
            self._is_void = False
        else:
            loop = Loop(self._session, start(native))
        loop.cleanup.callback(self.drop_batch_rows)
        return loop

    def receive(self, loop: Loop, on_wait: Callable[[], None] | None = None) -> Event:
        """Drops the rows of the last batch, and waits for the loop's next event."""
        self._batch_rows = None
        # An evaluation may run in the middle of a training step.
        trains = self._session.is_training_with(loop)
        if self._later_reads:
            _deliver(download(self._take_later_reads()))
        event = loop.receive(self._passes.take() if trains else Computation(), on_wait)
        if trains and not isinstance(event, _native.LoopStep):
            try:
                self.finish_push()
            except NonFiniteError:
                if isinstance(event, _native.LoopEnd):
                    loop.native.undo_end()
                # The program may go on with the model, which lacks the step before that one.
                self.leave_loop(loop)
                raise
        return event

    def load(
        self,
        received: _native.LoopStep,
        trains: bool,
        move: Callable[[Upload], None] | None = None,
    ) -> None:
        """Gives the model the rows and dense weights of a step. `move` adds to the transfer."""
        if received.checks_lookups:
            self._passes.list_lookups()
        with profiled("downpour::upload"):
            upload = Upload()
            device = self._embeddings[0].rows_device if self._embeddings else torch.device("cpu")
            rows = BatchRows(received, device, upload)
            if move is not None:
                move(upload)
            # Gradients that accumulate over several batches refer to the same dense weights.
            accumulates = trains and self._state is State.OPEN
            dense = None if accumulates else received.dense
            joined: list[Tensor] = []
            if dense is not None:
                upload.add(torch.from_numpy(dense[0]), self._mirror.device, joined.append)
            upload.send(overlaps=True)
            if dense is not None:
                self._load_dense(split(*dense), is_of_step=trains, joined=joined[0])
            if trains:
                # Statistics that change several times per step would overshoot after a missed one.
                may_overshoot = accumulates and bool(self._mirror.buffers)
                self._may_overlap = received.may_defer and not may_overshoot
            self._batch_rows = rows
            self._is_batch_inexact = trains and self._session.native.steps_differ_from_model()

    def repeat_batch(self) -> None:
        """Tells the engine that the program gets an earlier batch again, after a loop's end."""
        self._is_void = self.require_job().repeat_batch()

    def end_loop(self, end: Outcome | None) -> None:
        """Loads the final dense weights of a training loop. `end` is `None` after a `break`."""
        self._step_values = {}
        self._forget_items()
        self._is_void = end is not None and end.is_step_void
        has_best_model = end is not None and end.has_best_model
        if has_best_model:
            self._mirror.forget_changes()
            self.owner.load()
        # The statistics of accumulated batches belong to a step that may follow the loop.
        is_finite = (buffer.tensor.isfinite().all() for buffer in self._mirror.buffers)
        self.refresh(keep_buffers=self.has_gradients and not has_best_model and all(is_finite))
        # An exception ends a loop as a `break` does, and the other ranks would never come.
        if end is not None or not self.owner.is_collective:
            self.store_owned_state()

    def leave_loop(self, loop: Loop) -> None:
        """Ends a loop after a `break`. No further batch will bring the last step's weights."""
        if self.is_live and self._session.is_training_with(loop) and self._state is State.PUSHED:
            loop.close()
            self.end_loop(None)

    def prepare_own_loop(self) -> None:
        """Precedes each call with which the engine may start a loop on the program's batches."""
        if not (self.pushes or self.is_open):
            self.before_training()

    # The events of a forward and a backward pass.

    def begin_forward(self, is_root: bool) -> None:
        """Stores assignments, which a step would push as a change once for each worker."""
        records = torch.is_grad_enabled()
        if records:
            self._passes.note_forward()
        if is_root or (records and not self._has_forward_begun):
            if self._mirror.has_buffers and not self.is_open:
                self._mirror.before_forward(is_step=records)
            self._has_forward_begun = records

    def lookup(
        self,
        requests: Sequence[Request],
        ids: object,
        trains: bool,
        evaluates: bool,
        device: torch.device,
    ) -> list[Selection]:
        """Takes the rows from those of the batch, or else from the engine in one round trip.

        `ids` is the input of a module that has one table.
        """
        native = self.require_job()
        native.check_process()
        if trains:
            self.prepare_own_loop()
            self.resume_training()
            self.begin_forward(is_root=False)
        with profiled("downpour::lookup"):
            if self._batch_rows is None:
                exact = evaluates and native.steps_differ_from_model()
            else:
                exact = evaluates and self._is_batch_inexact
            rows = None if exact else self._batch_rows
            selections = []
            for request in requests:
                dim = self._tables[request.tables[0]].table.dim
                if rows is not None and (found := rows.select(request, dim)) is not None:
                    selections.append(found)
            if len(selections) < len(requests):
                predicts = trains and self._batch_rows is None and ids is not None
                ahead = self.next_lookups.after(requests[0], ids) if predicts else []
                try:
                    selections = pull_rows(native, requests, trains, exact, device, ahead)
                except ClusterError:
                    self._session.training.is_interrupted |= trains
                    raise
        if trains:
            self.begin()
            for request in requests if self._possible_codes else ():
                possible = self._possible_codes.keys() & request.tables
                self._possible_codes.update(dict.fromkeys(possible, request))
        if trains or torch.is_grad_enabled():
            self._passes.note_forward()
        return selections

    def begin(self) -> None:
        self._state = State.PUSHED_AND_OPEN if self._state in _BEHIND else State.OPEN

    def note_backward(self, lookup: Request, table: TableRows) -> None:
        self._passes.note_backward(lookup, table)

    def find_lengths(self, lengths: NDArray[np.int64]) -> Tensor | None:
        """Returns the lengths of bags on the device, if they have come with the batch."""
        return None if self._batch_rows is None else self._batch_rows.find_lengths(lengths)

    @property
    def has_samples(self) -> bool:
        return bool(self._samples)

    def count_samples(self, module: nn.Module, samples: int) -> None:
        self._samples[id(module)] += samples

    def read_later(self, tensor: Tensor, receive: Callable[[Floats], None]) -> None:
        """Has `receive` called with the flat values of a tensor, before the step's push.

        On an accelerator they travel with the gradients, so `receive` may run on another thread,
        where it must not use the model or wait for the job. Without a push, it runs before the
        loop's next batch.
        """
        if tensor.is_cpu:
            receive(tensor.detach().float().numpy().ravel())
        else:
            self._later_reads[partial(receive)] = tensor.detach().to(torch.float32, copy=True)

    def _take_later_reads(self) -> dict[Callable[[Floats], None], Tensor]:
        reads, self._later_reads = self._later_reads, {}
        return reads

    # The events of an optimizer.

    def gradients(self) -> list[Tensor]:
        """Returns the gradients that a push would send."""
        rows = (own.gradient for own in self._tables.gradients())
        return [*rows, *self._dense_gradients().values()]

    def _dense_gradients(self) -> dict[int, Tensor]:
        served = self._mirror.served_tensors()
        return {
            index: gradient
            for index, variable in enumerate(self._mirror.variables)
            if variable in served and (gradient := served[variable].grad) is not None
        }

    def averaged_norm(self) -> float | None:
        """Returns the norm of the mean of `gradients` over a fixed round, if the step is in one."""
        native = self.require_job()
        self.prepare_own_loop()
        if not native.is_in_fixed_round():
            return None
        transfer = Download()
        tables = read_rows(self._tables, transfer)
        dense = transfer.add(self._dense_gradients())
        transfer.receive()
        with profiled("downpour::wait"):
            return native.averaged_norm(tables(), list(dense.items()))

    def push(self, loss: Tensor | float | None, samples: int | None) -> None:
        """Ends the step, and sends its gradients and the changes of its buffers."""
        native = self.require_job()
        try:
            if self._is_void:
                self._drop(native)
            else:
                self._send(native, loss, samples)
        except BaseException:
            # The program may look at the gradients of a step that has failed, or discard them.
            self._tables.close()
            self._session.training.is_interrupted = True
            raise

    def _drop(self, native: _native.Job) -> None:
        self._is_void = native.drop_step()
        self._passes.note_step()
        self._end(State.READY)
        # What the program has written since the loop's end is no part of the step.
        self.check_for_lost_writes()
        self._mirror.store_weights()
        if (values := native.refresh()) is not None:
            self.overwrite(values)

    def _send(self, native: _native.Job, loss: Tensor | float | None, samples: int | None) -> None:
        with profiled("downpour::download"):
            transfer = Download()
            host_loss = _read_loss(transfer, loss)
            reads = transfer.add(self._take_later_reads()) if self._later_reads else {}
            row_updates = read_rows(self._tables, transfer)
            served = self._mirror.served_tensors()
            compares_all = (self.pushes + 1) % _COMPARE_ALL_STEPS == 0
            dense = self._mirror.read(served, transfer, with_counts=compares_all)
            self.owner.read(transfer)
            is_late = self._may_overlap and self.owner.may_defer and transfer.start()
            # The device has this step to work on, so waiting for the earlier one leaves it busy.
            self._session.finish_push()
            is_late = is_late and not self._mirror.must_push_at_once
            if not is_late:
                transfer.receive()
                _deliver(reads)
        self._layers.check()
        self._mirror.check_before_push(served, None if is_late else dense)
        self._check_tables(native)
        tables = map(EmbeddingModule.trainable, self._embeddings)
        are_trainable = chain(map(requires_grad, served.values()), *tables)
        if self._frozen_steps or not all(are_trainable):
            self._report_newly_frozen(native)
        if self._mirror.exact_buffers:
            counts = self._mirror.counts_on_devices()
            self._mirror.store_exact_buffers(not compares_all, skipped=counts)
        item_updates = list(starmap(RowUpdate.copied, self._items.updates() if self._items else ()))
        if samples is None:
            samples = min((self._samples or self._abandoned_samples).values(), default=1)
        if not is_late:
            self._last_loss = host_loss()
            updates = self._mirror.updates(dense)
            if self._mirror.has_buffers:
                self._assign_between_rounds()
            own = Gradients(row_updates(), updates, self._last_loss)
            rows, changes, self._last_loss = self.owner.update(own, self._tables)
            own = Gradients([*rows, *item_updates], changes, self._last_loss)
            self._note_push(self._session.push(own, samples, self._end_for_push()))
            return
        late_updates = self._mirror.late_updates(dense)

        def gradients() -> Gradients:
            _deliver(reads)
            return Gradients([*row_updates(), *item_updates], late_updates(), host_loss())

        def on_arrival() -> None:
            self._last_loss = host_loss()
            self._mirror.note_late_push(dense)

        self._push_later(transfer, gradients, on_arrival, samples)

    def _check_tables(self, native: _native.Job) -> None:
        self._tables.check_unchanged()
        trained = self._tables.with_gradients()
        if self._possible_codes:
            self._require_exact_codes(native, trained)
        if len(trained) < len(self._tables):
            self._warn_of_missing_gradients(trained)

    def _push_later(
        self,
        transfer: Download,
        gradients: Callable[[], Gradients],
        on_arrival: Callable[[], None],
        samples: int,
    ) -> None:
        tables = [rows.table.name for rows in self._tables.with_gradients()]
        trained = (tables, list(self._dense_gradients()))
        computation = self._end_for_push()
        late = self._session.push_later(trained, transfer, gradients, samples, computation)
        if late is None:
            # The loop has ended since it has brought the batch.
            transfer.receive()
            weights = self._session.push(gradients(), samples, computation)
            on_arrival()
        else:
            weights = None
            late.callbacks.append(on_arrival)
            self.late_pushes += 1
        self._note_push(weights)

    def _end_for_push(self) -> Computation:
        self._passes.note_step()
        self._may_overlap = False
        # The step is over even if its push fails.
        self._end(State.PUSHED if self._state in _BEHIND else State.READY)
        return self._passes.take()

    def _note_push(self, weights: Sequence[Floats] | None) -> None:
        self._state = State.PUSHED
        self.pushes += 1
        if weights is not None:
            self._load_dense(weights, is_of_step=True)
        self.owner.after_push()

    def skip_overflow(self) -> None:
        """Ends a step that a gradient scaler has skipped. Its batches need no other step."""
        self.prepare_own_loop()
        self._passes.note_step()
        self.abandon()
        native = self.require_job()
        if not (self._mirror.has_buffers and native.is_in_fixed_round()):
            self._session.report_overflow([])
            return
        updates = self._mirror.buffer_updates()
        self._assign_between_rounds()
        self._session.report_overflow(updates)
        if (values := native.refresh()) is None:
            # A loop's step stays open, but the program may use the model before the next batch.
            values = native.read_dense([variable.name for variable in self._mirror.variables])
        self._load_dense(values)

    def abandon(self) -> None:
        """Ends the step without a push."""
        self.require_job()
        self._mirror.store_deferred_assignments()
        self._mirror.keep_statistics()
        samples = self._samples.copy() or self._abandoned_samples
        self._end(State.PUSHED if self._state in _BEHIND else State.READY)
        self._abandoned_samples = samples
        self.forget_rows()

    def discard(self) -> None:
        """Ends a step that has failed. Its batch could distort the statistics for a long time."""
        # The batch of a late NaN has returned to the job, so the next loop must not fail on it.
        with suppress(NonFiniteError):
            self.finish_push()
        self.abandon()
        self._mirror.forget_forward_passes()

    def _end(self, state: State) -> None:
        self._state = state
        self._step_values = {}
        self._batch_rows = None
        self._has_forward_begun = False
        self.next_lookups.begin_pass()
        self._samples.clear()
        if self._abandoned_samples:
            self._abandoned_samples = Counter()
        if self._items is not None:
            self._items.end_step()
        self._mirror.mark_buffers_as_shared()
        self._tables.release()

    def _report_newly_frozen(self, native: _native.Job) -> None:
        """Tells the job what is frozen. A push unfreezes the variables that have a gradient.

        A program may freeze parts in turn at every step, so a variable is reported again only once
        it has stayed frozen.
        """
        states = self.frozen()
        frozen = set(compress(states, states.values()))
        self._frozen_steps = Counter({name: self._frozen_steps[name] + 1 for name in frozen})
        lasting = {name for name in frozen if self._frozen_steps[name] == _LASTING_FREEZE_STEPS}
        if new := (frozen - self._reported_frozen) | lasting:
            native.declare_frozen(dict.fromkeys(new, True))
            self._reported_frozen |= new

    def _require_exact_codes(self, native: _native.Job, trained: Container[TableRows]) -> None:
        """Fails if compression has rounded the whole numbers of a table that gets no gradient."""
        for name, request in list(self._possible_codes.items()):
            rows = self._tables[name]
            if rows in trained:
                del self._possible_codes[name]
            elif request and rows in self._tables.expected and native.steps_differ_from_model():
                own = Request.of(name, dict(request.by_table())[name], request.padding)
                [(_, _, exact, _)] = native.lookup([own], False, True)
                if not np.array_equal(exact, exact.round()):
                    del self._possible_codes[name]
                    continue
                [(_, _, rounded, _)] = native.lookup([own], False, False)
                if not np.array_equal(exact, rounded):
                    raise UsageError(
                        f"table {name!r} has whole numbers and gets no gradient, but compression "
                        "has rounded them, so they would select other rows as IDs; freeze its "
                        "module with requires_grad_(False), which keeps them exact"
                    )

    def _warn_of_missing_gradients(self, trained: Container[TableRows]) -> None:
        with _torch_private.ignoring_subclasses():
            trainable = [rows for rows in self._tables.values() if rows.parameter.requires_grad]
        missing = [rows for rows in trainable if rows not in trained]
        if len(missing) < len(trainable):
            missing = [rows for rows in missing if rows in self._tables.expected]
        if missing and self.pushes_rows():
            warn(
                f"the rows of {', '.join(repr(rows.table.name) for rows in missing)} got no "
                "gradient in this step and are not trained; check that backward() ran after "
                "zero_grad(), and that activation checkpointing uses use_reentrant=False"
            )

    # The events between steps.

    def drop_batch_rows(self) -> None:
        self._batch_rows = None

    def forget_rows(self) -> None:
        """Makes the next lookup pull its rows again."""
        self._step_values = {}
        self.drop_batch_rows()
        self.require_job().forget_rows()

    def store_resets(self) -> None:
        """Gives the job the buffers that the program has set. It may wait for other workers."""
        self._find_assignments()
        if self._mirror.has_assignments:
            # A worker that waits for the chief's next loop would not come to the round.
            self._session.lead_loops(False)
            self._assign_between_rounds()
            self._session.lead_loops()

    def _find_assignments(self) -> None:
        if not self.is_open:
            self._mirror.store_assigned_buffers()

    def _assign_between_rounds(self) -> None:
        if self._mirror.has_assignments:
            with profiled("downpour::wait"):
                self.require_job().wait_for_members()
            self._mirror.store_assignments()

    def store_buffers(self) -> None:
        """Gives the job the changes that no push will bring it, outside of any round."""
        self.finish_push()
        self._find_assignments()
        if not self._holds_buffer_changes:
            self._mirror.store_changes()
        self._mirror.store_exact_buffers()
        self.store_owned_state()

    def store_owned_state(self) -> None:
        """Gives the job the dense weights that the workers own, and their optimizer state."""
        self.owner.store(self._mirror)

    def prepare_save(self) -> None:
        """Like `store_buffers`, but fails if other workers would see that in any order."""
        self.finish_push()
        if (buffer := self._buffer_for_next_round()) is not None:
            raise UsageError(
                f"buffer {buffer.path} has changed since the last step, and only a step can merge "
                "that while other workers train in synchronous rounds; change it after the save, "
                "or save after the next step or after job.wait_for_workers()"
            )
        self.check_for_lost_writes()
        self.store_buffers()

    def check_for_lost_writes(self) -> None:
        """Fails if the program has changed the model in a way that the job cannot keep."""
        self._layers.check()
        self._mirror.check_unchanged()
        self._tables.check_unchanged()

    @property
    def _holds_buffer_changes(self) -> bool:
        """Whether the changes of buffers must reach the job with a step's gradients, or never."""
        return self.is_open and (self.has_gradients or self._batch_rows is not None)

    def _buffer_for_next_round(self) -> Variable | None:
        """Returns a buffer whose changes must wait for a round with other workers, if any has."""
        if self._holds_buffer_changes:
            return None
        self._find_assignments()
        changed = self._mirror.changed_buffers()
        return changed[0] if changed and self._session.shares_rounds() else None

    def catch_up(self) -> None:
        """Brings the dense weights up to date, unless a step depends on them."""
        if self.is_live and self._state is not State.OPEN:
            self._session.await_push()
            self._pull_dense(keep_buffers=False)
        self.make_exact()

    def make_exact(self) -> None:
        """Gives the parameters the values of the job's model, even in the middle of a step."""
        if self.is_live and self._is_inexact:
            self._mirror.reload_parameters(self.require_job().read_dense)
            self._is_inexact = False

    def resume_training(self) -> None:
        """Undoes `make_exact`. Gradients of the average would be several times as stale."""
        if self._step_values and not self._is_inexact and self.is_live:
            self._mirror.reload_parameters(
                lambda names: [self._step_values[name] for name in names]
            )
            self._is_inexact = True

    def refresh(self, keep_buffers: bool = False) -> None:
        """Gives the job the changes that need no round, and loads the job's dense values."""
        self.require_job()
        self._session.await_push()
        if not self._holds_buffer_changes and self._buffer_for_next_round() is None:
            self._mirror.store_changes()
        self._mirror.store_weights()
        self._pull_dense(keep_buffers)

    def _pull_dense(self, keep_buffers: bool) -> None:
        native = self.require_job()
        mirror = self._mirror
        if not self.has_gradients:
            self._tables.close()
        mirror.check_unchanged()
        self._tables.check_unchanged()
        self._find_assignments()
        values = native.refresh()
        self._load_dense(values, keep_buffers)
        mirror.store_exact_buffers()
        if values is not None:
            mirror.load_exact_buffers(native.read_dense)
        self.make_exact()

    def _load_dense(
        self,
        values: Sequence[Floats] | None,
        keep_buffers: bool = False,
        is_of_step: bool = False,
        joined: Tensor | None = None,
    ) -> None:
        if values is None:
            return
        self._mirror.check_before_write()
        # A step looks at the tables before its push.
        if not is_of_step:
            self._tables.check_unchanged()
        has_gradients = self.has_gradients
        if self._mirror.has_buffers:
            # The step's download tells whether the program has set those statistics.
            unread = self._mirror.statistics_on_devices() if is_of_step and not self.is_open else []
            assigned = {}
            # No step will push what has changed since a forward pass that left no gradients.
            if not (self.is_open and has_gradients):
                assigned = self._mirror.store_assigned_buffers(skipped=unread)
            assigned |= self._mirror.store_deferred_assignments()
            if assigned:
                values = list(map(assigned.get, self._mirror.variables, values))
            with self._mirror.keeping_assignments(unread):
                self._mirror.write(values, keep_buffers, None if assigned else joined)
        else:
            self._mirror.write(values, joined=joined)
        self._is_inexact = is_of_step and self._session.native.steps_differ_from_model()
        if self._is_inexact:
            names = (variable.name for variable in self._mirror.variables)
            self._step_values = dict(zip(names, values, strict=True))
        if self._state in _BEHIND:
            self._state = State.OPEN if has_gradients else State.READY
            self._has_forward_begun = has_gradients


def _read_loss(transfer: Download, loss: Tensor | float | None) -> Callable[[], float | None]:
    """Returns a function that has the loss once `transfer` has been received."""
    if not isinstance(loss, Tensor):
        return lambda: loss
    arrays = transfer.add({None: loss})
    return lambda: float(arrays[None][0])


def _deliver(reads: Mapping[Callable[[Floats], None], Floats]) -> None:
    for receive, values in reads.items():
        receive(values)
