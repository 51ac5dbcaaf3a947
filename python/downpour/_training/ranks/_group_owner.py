"""Trains the dense weights in a process group (docs/reference/process-groups.md).

No step pushes these weights, so the job's copy is stale while the group trains. Rank 0 holds back
the job's checkpoints from the first step on, and lets them go ahead once it has stored the weights.
"""

import logging
import math
import threading
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager
from typing import NoReturn, TypeVar

import torch
from torch import Tensor, nn
from torch.profiler import record_function

from downpour._base import _environment, _signals, _torch_private
from downpour._base._device import Download, Floats, Upload, floats
from downpour._training._network import NetworkChecks
from downpour._training._session import Session
from downpour._training.dense import _packing
from downpour._training.dense._dense_optimizers import DenseOptimizers, Paths
from downpour._training.dense._mirror import DenseGroup, Mirror
from downpour._training.dense._owner import OptimizerOwner, stored_state
from downpour._training.dense._variables import OwnedWeight, Variable
from downpour._training.ranks import _wrappers
from downpour._training.ranks._process_group import Meeting, Point, Ranks
from downpour.errors import UsageError

_log = logging.getLogger("downpour")

_Batch = TypeVar("_Batch")

#: The ranks compare their weights and gradients in their first steps, and then at this interval.
_FIRST_COMPARED_STEPS = 2
_COMPARE_STEPS = 100
#: After this time, rank 0 says why it waits for the shards of the other ranks.
_SILENT_WAIT_S = 30.0
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def _checksum(tensor: Tensor | None) -> int:
    """Sums the bits of this rank's elements, because a sum of floats depends on its order.

    As in Fletcher's checksum, it sums the running sums, so that it notices a permutation.
    """
    if tensor is None:
        return 0
    values = _wrappers.local(tensor).to_dense().flatten().contiguous()
    bits = values.view(_INTEGERS[min(values.element_size(), 8)])
    return int(bits.cumsum(0, dtype=torch.int64).sum())


class GroupOwner(OptimizerOwner):
    """One rank's part. Every rank must create it at the same time.

    Args:
        module: The model, with its wrappers.
        tables: The `id` of each table's parameter.

    Attributes:
        mirror: The dense tensors that the job stores.
        is_counted_by_leader: Whether the push of rank 0 has the samples of this rank's next step.
        is_idle: Whether the loader had no samples for this rank. Its batch is then a copy of that
            of rank 0, and adds no gradient.
    """

    is_collective = True

    def __init__(
        self,
        session: Session,
        optimizers: DenseOptimizers,
        paths: Paths,
        module: nn.Module,
        tables: Iterable[int],
        network: NetworkChecks,
    ) -> None:
        super().__init__(session, optimizers, paths)
        self._module = module
        self._network = network
        self.mirror = Mirror(None)
        stored = set(session.native.variables())
        self.mirror.add_tensors(_wrappers.unwrapped(module), tables, stored, {})
        #: FSDP replaces a module's parameters during a forward pass, and at times beyond it.
        self._shards = {variable: variable.tensor for variable in self.mirror.parameters}
        self.is_sharded = any(map(_wrappers.is_sharded, self._shards.values()))
        self._check_workers()
        self.ranks = Ranks()
        self.is_counted_by_leader = False
        self.is_idle = False
        self._steps = 0
        self._gradient_sums: dict[Variable, Floats] = {}
        #: Whether checkpoints wait for this rank, which is then rank 0.
        self._is_holding = False
        #: Whether a step has changed some of the rows and dense weights, and perhaps not all.
        self._is_in_step = False
        #: Whether a checkpoint or a stop waits until the program has ended its step.
        self._has_request = False
        #: The number of open loops over `job.loader` and `job.prefetch`.
        self._loops = 0
        self._is_alone = False
        #: The result of `_state_id` when the job last had this rank's state.
        self._stored_id: object = None

    @property
    def is_leader(self) -> bool:
        return self.ranks.rank == 0

    @property
    def is_stored(self) -> bool:
        """Whether this is rank 0, and the job has the dense weights of the group's last step."""
        return self.is_leader and not self._is_holding

    @property
    def _weights(self) -> dict[Variable, Tensor]:
        return {variable: self._weight(variable) for variable in self.mirror.parameters}

    def _weight(self, variable: Variable) -> Tensor:
        # Without FSDP, only the program replaces a parameter, and the job must get the new one.
        return self._shards[variable] if self.is_sharded else variable.tensor

    def _check_workers(self) -> None:
        rank = torch.distributed.get_rank()
        size = _environment.group_size()
        count = _environment.launched_count(self._session.index) or size
        if (self._session.index, count) != (rank, size):
            raise UsageError(
                f"this process is rank {rank} of {size} in torch.distributed, but worker "
                f"{self._session.index} of {count} in job {self._session.name!r}; make each worker "
                "one rank, and pass worker=rank to cluster.job() if no launcher sets RANK"
            )

    # The job's copy of the weights.

    def define(self) -> tuple[list[DenseGroup], DenseGroup | None]:
        """Prepares an attachment, and returns the variables as `Mirror.define` does."""
        self._require_no_backup_workers()
        # Rank 0 may still be storing an earlier model.
        self.ranks.exchange(Point.ATTACH)
        self.native = self._session.join_group(self.is_leader)
        self._is_holding = False
        self._is_in_step = False
        self._has_request = False
        with self._running_alone(self._gathered):
            return self.mirror.define(lambda _: OwnedWeight.DEFINITION)

    def _gathered(self, variable: Variable) -> Tensor:
        return _wrappers.whole(self._weight(variable))

    def _stored(self, variable: Variable) -> Tensor:
        [values] = self._session.native.read_dense([variable.name])
        weight = self._weight(variable)
        return torch.from_numpy(values).view(weight.shape).to(weight.dtype)

    @torch.no_grad()
    def load(self) -> None:
        native = self._session.native
        for module in _wrappers.sharded_modules(self._module):
            module.reshard()
        for variable, weight in self._weights.items():
            weight.copy_(_wrappers.distributed_like(self._stored(variable), weight))
        torch.clear_autocast_cache()
        self.mirror.forget_changes()
        buffers = [*self.mirror.buffers, *self.mirror.merged_buffers]
        upload = Upload()
        stored = native.read_dense([buffer.name for buffer in buffers])
        for buffer, values in zip(buffers, stored, strict=True):
            buffer.write(values, upload)
        upload.send()
        self.mirror.load_exact_buffers(native.read_dense)
        state = stored_state(self._session)
        if state is not None or self.optimizers.version > 0:
            self.optimizers.load_state(state, self.paths, _wrappers.distributed_like)
        self._stored_id = self._state_id()
        # The program may have loaded a state before it gave the optimizers to a new job.
        is_missing = state is None and self.optimizers.has_state
        # Rank 0 must not change the job's copy while another rank reads it.
        if any(self.ranks.exchange(Point.ATTACH, is_missing).values()):
            self._write()

    def _all_buffers(self) -> list[Variable]:
        return [*self.mirror.buffers, *self.mirror.merged_buffers, *self.mirror.exact_buffers]

    def _state_id(self) -> object:
        """Changes with the state. The versions make it change on all ranks if one shard does."""
        weights = self._weights.values()
        tensors = [*weights, *(buffer.encode() for buffer in self._all_buffers())]
        versions = [_torch_private.version(weight) for weight in weights if self.is_sharded]
        return self.optimizers.version, versions, [_checksum(tensor) for tensor in tensors]

    def store_state(self) -> None:
        """Stores the state. If it is sharded and has changed, every rank must make this call."""
        if self._is_in_step:
            raise UsageError(
                "the last step of the process group was interrupted, so its dense weights may not "
                "belong to the rows; run the program again, which returns to the last checkpoint"
            )
        is_involved = self.is_sharded or self.is_leader
        if is_involved and (self._is_holding or self._stored_id != self._state_id()):
            if self.is_sharded:
                self._meet_to_store()
            self._write()
        _signals.stop_deferring()

    def _meet_to_store(self) -> None:
        # A rank that waits in one of the model's own operations cannot report the mismatch.
        message = (
            "rank 0 waits for the other ranks' shards of the dense weights; save, evaluate and "
            "export on all ranks, or on rank 0 between optimizer.step() and the next forward pass, "
            "while the others do not wait in an operation of torch.distributed"
        )
        warning = threading.Timer(_SILENT_WAIT_S, _log.warning, [message])
        if self.is_leader:
            warning.start()
        try:
            self.ranks.exchange(Point.STORE)
        finally:
            warning.cancel()

    def _write(self) -> None:
        """Gives the job the state, and lets its checkpoints go ahead."""
        if not (self.is_sharded or self.is_leader):
            return
        with record_function("downpour::store"):
            self._require_distributed_state()
            self._hold()
            for variable in self._weights:
                values = self._gathered(variable)
                if self.is_leader:
                    self._session.write_dense(variable.name, floats(values))
            state = self.optimizers.state(self.paths, self._gathered_state)
            if self.is_leader:
                for buffer in self._all_buffers():
                    self._session.write_dense(buffer.name, floats(buffer.encode()))
                self._session.store_optimizer_state(_packing.pack(state))
                self.native.release()
                self._is_holding = False
            self._stored_id = self._state_id()
            if self.is_sharded:
                self.ranks.exchange(Point.STORE)

    def _gathered_state(self, tensor: Tensor) -> Tensor:
        values = _wrappers.whole(tensor)
        return values.cpu() if self.is_leader else torch.empty(0, device="cpu")

    def _require_distributed_state(self) -> None:
        for optimizer in self.optimizers.optimizers:
            for weight in filter(_wrappers.is_sharded, optimizer.state):
                leaves = _torch_private.pytree.tree_leaves(optimizer.state[weight])
                tensors = (leaf for leaf in leaves if isinstance(leaf, Tensor) and leaf.ndim > 0)
                if not all(map(_wrappers.is_sharded, tensors)):
                    raise UsageError(
                        f"dense: {type(optimizer).__name__} keeps plain tensors for the sharded "
                        f"parameter {self.paths[id(weight)]}, which the job cannot gather; use an "
                        "optimizer whose state consists of DTensors"
                    )

    @property
    def _must_hold(self) -> bool:
        return self.is_leader and not self._is_holding

    def _hold(self) -> None:
        if self._must_hold:
            self.native.hold()
            self._is_holding = True

    @contextmanager
    def running_alone(self) -> Iterator[None]:
        """Lets this rank run the model without the others, after `store` if that is sharded."""
        if self._is_alone:
            yield
            return
        if self.is_sharded:
            self.store_state()
        self._is_alone = True
        try:
            with self._running_alone(self._stored):
                yield
        finally:
            self._is_alone = False

    def _running_alone(
        self, values_of: Callable[[Variable], Tensor]
    ) -> AbstractContextManager[None]:
        variables = {(id(own.module), own.attribute): own for own in self._weights}

        def whole_of(module: nn.Module, attribute: str) -> Tensor:
            if (variable := variables.get((id(module), attribute))) is not None:
                return values_of(variable)
            empty = module.get_parameter(attribute)
            return torch.empty(empty.shape, dtype=empty.dtype, device="cpu")

        return _wrappers.running_alone(self._module, whole_of)

    # The events between steps. What follows `optimizer.step()`, such as a clamp, is part of a step.

    def serving_requests(
        self, batches: Generator[_Batch, None, None]
    ) -> Generator[_Batch, None, None]:
        """Yields a loop's batches, and serves checkpoints and stops before each."""
        self._loops += 1
        try:
            with closing(batches):
                self._serve_requests()
                for batch in batches:
                    yield batch
                    self._serve_requests()
        finally:
            self._loops -= 1

    def before_forward(self, trains: bool) -> None:
        if self._is_alone:
            return
        if trains and not self._loops:
            self._serve_requests()
        if self.is_sharded:
            # Inside FSDP's all-gather, a rank could not help rank 0 to store.
            self._meet(Point.FORWARD)

    def _serve_requests(self) -> None:
        if not self._has_request:
            return
        self._has_request = False
        meeting = self._meet(Point.BETWEEN_STEPS, self._is_awaited())
        self._stop_if_asked(meeting)
        if any(meeting.values()):
            self._write()
            if not self.is_sharded:
                # The model's own operations may have a timeout that is too short for a checkpoint.
                self.ranks.exchange(Point.STORE)
            _signals.stop_deferring()
            if self.is_sharded:
                self._network.check_if_due()

    def _is_awaited(self) -> bool:
        # Rank 0 needs the other ranks' shards to check the stored network.
        return self.native.is_awaited() or (self.is_sharded and self._network.is_due())

    def _meet(self, point: Point, *values: float) -> Meeting:
        """Waits for all ranks, and helps rank 0 to store the state meanwhile."""
        with record_function("downpour::wait"):
            while (meeting := self.ranks.exchange(point, *values)).points[0] is Point.STORE:
                self._write()
        return meeting

    # The events of a step, in their order.

    def pushes_rows(self) -> bool:
        return not self.is_idle

    def before_round(self, point: Point) -> None:
        """Prepares a round that comes before the step's update, such as that of clipping."""
        if any(self.ranks.exchange(point, self._must_hold).values()):
            self._rejoin_rounds(point)

    def _rejoin_rounds(self, point: Point) -> None:
        """Without a hold, a server may have restarted and forgotten the members of the rounds."""
        self.native.rejoin_rounds()
        self.ranks.exchange(point)

    def total_norm(self, rows: list[Tensor], averaged: float | None, dense: list[Tensor]) -> Tensor:
        """Returns the same norm of all gradients on every rank.

        Args:
            averaged: The norm of the rows' mean gradient, if a round has measured it.
        """
        own = float(_wrappers.total_norm(rows)) if averaged is None else averaged
        meeting = self.ranks.exchange(Point.CLIP, own, float(_wrappers.total_norm(dense)))
        row_norms = torch.tensor(meeting.values(0), device="cpu")
        # Without a round, this is the norm of the mean if no two ranks have a row in common.
        row_norm = row_norms.norm() / self.ranks.size if averaged is None else row_norms.max()
        return row_norm.hypot(torch.tensor(meeting.values(1), device="cpu").max())

    def maximum(self, point: Point, value: float) -> float:
        """Returns the largest value of any rank."""
        return max(self.ranks.exchange(point, value).values())

    def read(self, transfer: Download) -> None:
        gradients = {variable: weight.grad for variable, weight in self._weights.items()}
        sums = {
            variable: _wrappers.local(gradient).sum(dtype=torch.float32)
            for variable, gradient in gradients.items()
            if gradient is not None
        }
        self._gradient_sums = transfer.add(sums)

    def agree(self, is_finite: bool) -> bool:
        self._require_no_backup_workers()
        # The program may have taken no batch, and called only parts of the model.
        self._serve_requests()
        _signals.start_deferring()
        for variable, total in self._gradient_sums.items():
            if is_finite and not math.isfinite(total[0]):
                _log.warning("the gradient of %s is not finite", variable.path)
                is_finite = False
        is_compared = self._steps < _FIRST_COMPARED_STEPS or self._steps % _COMPARE_STEPS == 0
        checksums = self._replica_checksums() if is_compared else {}
        digest = zlib.crc32(repr(checksums).encode())
        with record_function("downpour::wait"):
            meeting = self.ranks.exchange(Point.STEP, is_finite, digest, self._must_hold)
        must_hold = any(meeting.values(2))
        if not all(meeting.values(0)):
            if must_hold:
                self._rejoin_rounds(Point.STEP)
            if is_finite:
                rank = meeting.values(0).index(0)
                _log.warning("the loss or a gradient of rank %d is not finite", rank)
            return False
        if len(set(meeting.values(1))) > 1:
            self._reject_replicas(checksums)
        if must_hold:
            self._hold()
            self.ranks.exchange(Point.STEP)
            self._rejoin_rounds(Point.STEP)
        self._steps += 1
        self._is_in_step = True
        return True

    def _require_no_backup_workers(self) -> None:
        if (mode := self._session.native.consistency()).startswith("sync("):
            raise UsageError(
                f"job {self._session.name!r} is in mode {mode!r}, but the ranks of a process group "
                'wait for each other, so none can be a backup worker; use consistency="sync"'
            )

    def _replica_checksums(self) -> dict[str, tuple[int, int]]:
        return {
            variable.path: (_checksum(weight), _checksum(weight.grad))
            for variable, weight in self._weights.items()
            if not _wrappers.is_sharded(weight)
        }

    def _reject_replicas(self, checksums: dict[str, tuple[int, int]]) -> NoReturn:
        ranks = self.ranks.gather(checksums)
        paths = {path: None for own in ranks for path in own}
        path = next(path for path in paths if len({own.get(path) for own in ranks}) > 1)
        raise UsageError(
            f"{path} or its gradient differs between the ranks of the process group. Call the "
            "model through DistributedDataParallel or fully_shard over all ranks, change weights "
            "and rates alike on all of them, and clip with optimizer.clip_grad_norm_(). For "
            "independent workers, pass a rule of downpour.optim as `dense`"
        )

    def after_push(self) -> None:
        self.is_counted_by_leader = False
        with record_function("downpour::wait"):
            self.native.wait_for_pushes()
            meeting = self.ranks.exchange(Point.PUSHED, self._is_awaited())
        self._is_in_step = False
        self._has_request = meeting.must_stop or any(meeting.values())

    def _stop_if_asked(self, meeting: Meeting) -> None:
        if meeting.must_stop:
            _signals.accept_stop()
            self._write()
            raise SystemExit(_signals.TERMINATED_STATUS)

    # The exchanges of a loader.

    def send(self, messages: Sequence[object]) -> object:
        """Gives each rank one of the messages of rank 0, which makes this call."""
        self._stop_if_asked(self.ranks.exchange(Point.BATCH))
        return self.ranks.scatter(list(messages))

    def receive(self) -> object:
        """Waits for the next message of rank 0."""
        self._stop_if_asked(self._meet(Point.BATCH))
        return self.ranks.scatter(None)
