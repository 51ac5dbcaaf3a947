"""This process's handle of a job and its running loop. This module knows no model."""

import json
import logging
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Literal

import torch
from torch import Tensor

from downpour import _native
from downpour._base import _signals
from downpour._base._device import Download, Floats
from downpour._base._torch_private import profiled
from downpour._training._failures import FailureWatch
from downpour._training._rejected_keys import RejectedKeys, rejected_keys_of
from downpour._training._reruns import LoopRecords, Training
from downpour._training._saves import Saves
from downpour._training.step._computation import Computation
from downpour._training.step._late_push import Gradients, LatePush
from downpour.data._keys import KeyKinds, Keys
from downpour.data._schema import Schema
from downpour.errors import (
    ClosedError,
    ClusterTimeoutError,
    DownpourError,
    EvictedError,
    NonFiniteError,
    RolledBackError,
    UsageError,
)
from downpour.nn._stamp import Checkpoint, Stamp

_log = logging.getLogger("downpour")

#: After these, the worker no longer has a job that it could save.
_UNREACHABLE = (ClusterTimeoutError, EvictedError, RolledBackError)

#: `None` says that there is no batch yet, and that a checkpoint waits for a check of the network.
Event = _native.LoopStep | _native.ValidationDue | _native.LoopEnd | None


class Loop:
    """A training or evaluation loop of the engine.

    Attributes:
        cleanup: Undoes what lasts only as long as the loop.
    """

    def __init__(self, session: "Session", native: _native.Loop) -> None:
        self._session = session
        self._handle: _native.Loop | None = native
        self.cleanup = ExitStack()

    @property
    def native(self) -> _native.Loop:
        if self._handle is None:
            raise ClosedError("the loop was interrupted by a signal; iterate over its data again")
        return self._handle

    def receive(self, computation: Computation, on_wait: Callable[[], None] | None = None) -> Event:
        """Reports what the model has done since the last event, and waits for the next one.

        Args:
            on_wait: Runs many times a second while there is no event.
        """
        _signals.exit_if_terminated()
        try:
            with profiled("downpour::wait"):
                if on_wait is None:
                    return self.native.receive(computation)
                return self.native.receive_polling(computation, on_wait)
        except DownpourError:
            raise
        except BaseException:
            # A signal handler raised this. Closing would wait for the interrupted call, so the
            # loop is dropped instead, and ends when that call returns.
            self._handle = None
            raise

    def close(self) -> None:
        self.cleanup.close()
        if self._handle is not None and self._session.is_usable:
            self._handle.close()


class Session:
    """An open job. Every change of its weights goes through a method here, which tells `saves`.

    Attributes:
        index: The index of this worker.
        checkpoints: The URI of the job's checkpoint location, if it has one.
        is_worker: False for a job from `Cluster.open`.
        is_on_this_machine: Whether the servers can write to this machine's files.
        training: What this worker has done with the job, also in earlier sessions.
    """

    def __init__(
        self,
        native: _native.Job,
        name: str,
        index: int,
        checkpoints: str | None,
        *,
        is_worker: bool,
        is_on_this_machine: bool,
        training: Training,
    ) -> None:
        self._handle: _native.Job | None = native
        self._process = os.getpid()
        self.training = training
        self.records = LoopRecords(name, index)
        #: Stands for the iteration over a training loader that is running.
        self.iteration: object = None
        #: Whether the last loop over a loader or `prefetch` has not come to its end.
        self._is_in_mid_loop = False
        self._loop: Loop | None = None
        #: The last step, until this thread has seen the engine take its gradients.
        self.late_push: LatePush | None = None
        #: Why the engine has refused such a step, until the program has been told.
        self._late_error: BaseException | None = None
        self.name = name
        self.index = index
        self.checkpoints = checkpoints
        self.is_worker = is_worker
        self.is_on_this_machine = is_on_this_machine
        #: Whether the program has not limited the number of its checkpoints.
        self.keeps_all = False
        #: Whether the job was opened with `fresh=False`, and whether with `warm_start`.
        self.may_continue = False
        self.has_warm_start = False
        #: The number of workers that the launcher or the program has announced.
        self.expected_workers = 1
        #: Whether a trainer makes the workers wait for each other between their steps.
        self.is_lockstep = False
        #: The number of steps that this session has pushed.
        self.pushes = 0
        self._rejected_keys: RejectedKeys | None = None
        #: The value of `pushes` when the rejected keys were last counted.
        self._counted_pushes = 0
        self._is_in_group = False
        #: Whether the job is a temporary copy of a checkpoint.
        self.is_copy = False
        self.saves = Saves(checkpoints)
        self.key_kinds = KeyKinds()
        for feature in schema.features if (schema := self.schema) else ():
            if feature.hashed:
                self.key_kinds.add_hashed(feature.table)

    @property
    def native(self) -> _native.Job:
        if self._handle is None:
            raise ClosedError(
                f"job {self.name!r} is closed; use its model inside the `with` block, or open the "
                "job again and call job.attach(model)"
            )
        return self._handle

    @property
    def is_closed(self) -> bool:
        return self._handle is None

    @property
    def is_usable(self) -> bool:
        return self._handle is not None and self._process == os.getpid()

    @property
    def schema(self) -> Schema | None:
        native = self.native.schema()
        return None if native is None else Schema(native)

    def enter_lockstep(self) -> None:
        self.is_lockstep = True
        self.native.set_lockstep(True)

    def join_group(self, is_leader: bool) -> _native.Group:
        """Makes this worker a rank of a process group, whose steps carry no dense variables."""
        self.saves.is_left_to_leader = not is_leader
        self._is_in_group = True
        return _native.Group(self.native)

    def leave_group(self) -> None:
        self.saves.is_left_to_leader = False
        self._is_in_group = False
        _native.Group.leave(self.native)

    def lead_loops(self, leads: bool = True) -> None:
        """If this is the chief, sets whether the others let it begin each training loader."""
        if self.is_worker and self.index == 0:
            self.native.lead_loops(leads)

    @contextmanager
    def holding_model(self) -> Iterator[str]:
        """Keeps the other workers from changing the model in a block, and yields its version.

        Raises:
            UsageError: The model has changed nevertheless.
        """
        hold = self.native.hold_model()
        try:
            yield hold.version
            hold.check()
        finally:
            hold.release()

    def train_with(self, native: _native.Loop) -> Loop:
        """Makes a new loop the job's one training loop."""
        self._loop = Loop(self, native)
        self._is_in_mid_loop = True
        return self._loop

    @contextmanager
    def running_loader(self) -> Iterator[None]:
        """Covers one iteration over a training loader, and notes whether it has failed."""
        training = self.training
        watch = self.iteration = training.open_loader = FailureWatch()
        try:
            yield
            self.note_end_of_loop()
        except BaseException as error:
            if training.open_loader is watch:
                is_left = isinstance(error, GeneratorExit)
                training.is_interrupted |= not is_left or watch.is_closed_by_error()
            raise
        finally:
            # An iterator that the program has left may be closed during the next one.
            if training.open_loader is watch:
                training.open_loader = None
            if self.iteration is watch:
                self.iteration = None
                self.records.run = None

    def note_end_of_loop(self) -> None:
        self._is_in_mid_loop = False
        self.training.is_interrupted = False
        self.saves.has_finished_loop = True

    def use_model(self, use: Literal["evaluate", "export"]) -> None:
        """Notes that the program takes the model for a result. Fails if it is not the new one."""
        self.records.require_trained(use)
        # A program that goes on to its results has dealt with the error of its loop.
        self.training.is_interrupted &= self.iteration is not None

    def is_training_with(self, loop: Loop) -> bool:
        return self._loop is loop

    def close_loop(self) -> None:
        loop, self._loop = self._loop, None
        if loop is not None:
            loop.close()

    def passes(self) -> dict[str, object]:
        """Returns how far this program has come through its training loaders."""
        passes: dict[str, object] = json.loads(self.native.passes())
        return passes

    def set_passes(self, passes: Mapping[str, object]) -> None:
        if passes != self.passes():
            self.close_loop()
            self.native.set_passes(json.dumps(dict(passes)))

    def push(
        self, gradients: Gradients, samples: int, computation: Computation
    ) -> list[Floats] | None:
        """Returns the new dense values, unless a loop's next batch brings them."""
        _signals.exit_if_terminated()
        self._note_push()
        rows, dense, loss = gradients
        with profiled("downpour::push"):
            return self.native.push(rows, dense, samples, loss, computation)

    def push_later(
        self,
        trained: tuple[Sequence[str], Sequence[int]],
        transfer: Download,
        gradients: Callable[[], Gradients],
        samples: int,
        computation: Computation,
    ) -> LatePush | None:
        """Ends a loop's step whose gradients are still on a GPU. Call `finish_push` first.

        Args:
            trained: The tables, and the indices of the dense weights, that have a gradient.

        Returns:
            `None` if the step belongs to no loop. Nothing has happened then.
        """
        _signals.exit_if_terminated()
        with profiled("downpour::push"):
            deferred = self.native.defer_push(*trained, samples, computation)
            if deferred is None:
                return None
            try:
                self._note_push()
                self.late_push = LatePush(deferred, transfer, gradients)
            except BaseException:
                # Everything else would wait for this push.
                deferred.cancel()
                raise
        return self.late_push

    def await_push(self) -> None:
        """Waits until the engine has the last step. An error is kept for `finish_push`."""
        if self.late_push is not None and self.is_usable:
            self._late_error = self.late_push.wait()
            self.late_push = None

    def finish_push(self) -> None:
        """Like `await_push`, but fails if the engine has refused the step, as for a NaN."""
        if self.late_push is not None:
            self.await_push()
        error, self._late_error = self._late_error, None
        if error is not None:
            raise error

    def rejected_keys(self) -> RejectedKeys | None:
        """Asks the servers, or returns their last answer if the session is closed."""
        if not self.is_closed:
            self.await_push()
            self.note_rejected_keys(rejected_keys_of(self.native.rejected_keys()))
        return self._rejected_keys

    def note_rejected_keys(self, rejected: RejectedKeys | None) -> None:
        self._rejected_keys = rejected
        self._counted_pushes = self.pushes

    def loss_weights(self, weights: Tensor) -> Tensor:
        """Divides the sample weights of a batch by the job's mean weight, which then has them."""
        values = weights.detach().to("cpu", torch.float32).numpy().ravel()
        return weights / self.native.mean_weight(values)

    def write_rows(self, table: str, keys: Keys, rows: Floats, keep_state: bool) -> None:
        self.saves.note_update()
        write = self.native.update_rows if keep_state else self.native.write_rows
        write(table, keys, rows)

    def delete_rows(self, table: str, keys: Keys) -> int:
        if self.is_copy:
            raise UsageError(
                f"job {self.name!r} is a temporary copy of a checkpoint, which would keep the "
                "rows; use `psctl checkpoint restore` and `psctl table purge`"
            )
        self.saves.note_update()
        rows = self.native.delete_rows(table, keys)
        # Without a loop, nothing else may save the job, and a restore would bring the rows back.
        if self.iteration is None and not self._is_in_group:
            self.native.save_periodic()
        return rows

    def _note_push(self) -> None:
        self.pushes += 1
        self.saves.note_update()
        self.saves.has_finished_loop = False
        self.records.note_work()
        self.training.has_steps = True
        self.training.is_interrupted = False

    def has_fixed_rounds(self) -> bool:
        """Returns whether the job's mode has rounds that wait for all workers, as "sync" has."""
        return self.native.has_fixed_rounds()

    def shares_rounds(self) -> bool:
        """Returns whether the job has such rounds and other workers. This may take a request."""
        return self.has_fixed_rounds() and bool(self.native.other_workers())

    def write_dense(self, name: str, values: Floats) -> None:
        self.native.write_dense(name, values)
        self.saves.note_assignment()

    def merge_dense(self, name: str, change: Floats) -> None:
        self.native.merge_dense(name, change)
        self.saves.note_assignment()

    def report_overflow(self, buffers: Sequence[tuple[int, Floats]]) -> None:
        """Ends a step without gradients. The job keeps the changes of its `buffers`."""
        self.native.report_overflow(buffers)
        self.saves.note_assignment()

    def store_optimizer_state(self, content: bytes) -> None:
        self.native.store_optimizer_state(content)
        self.saves.note_assignment()

    def announce_initial_rows(self, tables: Sequence[str]) -> list[str]:
        """Returns those of `tables` whose initial rows this worker must upload."""
        if due := self.native.announce_initial_rows(tables):
            self.saves.note_assignment()
        return due

    def save(self, stamp: Stamp, location: str, is_requested: bool = True) -> Checkpoint:
        """Takes a checkpoint of the current state, which is `stamp`.

        One that the program has not asked for is left to retention in the job's own location, and
        is temporary in any other.
        """
        is_automatic = not is_requested and location == self.checkpoints
        native = self.native
        name = _native.save_automatically(native) if is_automatic else native.save(location)
        checkpoint = Checkpoint(location, native.name(), name)
        if is_requested or is_automatic:
            self.saves.note_checkpoint(stamp, checkpoint)
        return checkpoint

    def restore(self, checkpoint: Checkpoint, is_temporary: bool = False) -> None:
        self.await_push()
        # That step is undone anyway.
        self._late_error = None
        self.close_loop()
        consistency = self.native.consistency()
        self.native.restore(*checkpoint)
        self.lead_loops()
        if self.native.consistency() != consistency:
            self.native.set_consistency(consistency)
        self.saves.note_restore(checkpoint, is_temporary)

    def is_save_due_at_close(self) -> bool:
        return bool(self.checkpoints) and self.saves.is_due_at_close(self.native.other_workers)

    def is_save_due_after(
        self, error: BaseException, has_forward: bool, has_gradients: bool
    ) -> bool:
        """Returns whether a program that fails leaves a model that only this process would save."""
        if _signals.is_stop(error) or _signals.is_terminated() or isinstance(error, _UNREACHABLE):
            return False
        if not self.saves.has_finished_loop:
            # The model may have diverged, and the last checkpoint is then the better one.
            is_in_step = has_gradients or (has_forward and self._is_in_mid_loop)
            if is_in_step or isinstance(error, NonFiniteError):
                return False
            if self.checkpoints and self._is_in_mid_loop and self.native.other_workers():
                return False
        return self.is_save_due_at_close()

    def finish(self, stamp: Stamp) -> None:
        """Leaves the job, whose state is `stamp`, and saves it if that is due."""
        self.finish_push()
        if self.pushes > self._counted_pushes:
            rejected = rejected_keys_of(self.native.report_rejected_keys())
            self.note_rejected_keys(rejected or self._rejected_keys)
        if self.native.finish():
            self.saves.note_skipped_batches()
        if self.checkpoints and self.is_save_due_at_close():
            self.save(stamp, self.checkpoints, is_requested=False)
        self._handle = None

    def abort(self, error: BaseException | None, saves: bool = False) -> None:
        """Leaves the job within seconds, even if the cluster does not respond. Then it may save."""
        native = self.native
        self._handle = None
        self.close_loop()
        failed = error is not None and not _signals.is_stop(error)
        is_past_training = failed and self.saves.has_finished_loop
        self.training.is_interrupted |= not is_past_training or isinstance(error, _UNREACHABLE)
        native.abort(failed, may_be_caused_by_batch(error))
        if saves and self.checkpoints:
            try:
                _native.save_automatically(native)
            except DownpourError as cause:
                self.warn_of_failed_save(cause)

    def warn_of_failed_save(self, cause: DownpourError) -> None:
        """Reports what must not hide the error with which the program is ending."""
        _log.warning("job %r could not be saved after the program's error: %s", self.name, cause)


def may_be_caused_by_batch(error: BaseException | None) -> bool:
    """Returns whether an error counts as a failed attempt at the batches that the program holds."""
    if isinstance(error, DownpourError):
        return isinstance(error, NonFiniteError)
    # A handler of SIGTERM may fail in its own way.
    return isinstance(error, Exception) and not _signals.is_terminated()
