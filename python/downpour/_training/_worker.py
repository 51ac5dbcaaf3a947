"""A session together with the one model that it has at a time. `Job` is its public face."""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import suppress

from torch import nn

from downpour import _native
from downpour._training._model import AttachedModel
from downpour._training._session import Session
from downpour._training._state_dict import StateDicts
from downpour._training._table import Table
from downpour._training.dense._owner import Ownership
from downpour._training.dense._variables import MergeRule
from downpour.data._source import Source
from downpour.data._stream import Stream
from downpour.errors import DownpourError, UsageError
from downpour.nn._stamp import Checkpoint, Stamp

_log = logging.getLogger("downpour")


class Worker:
    """Replaces, saves and restores the model of a session, and closes both.

    Args:
        verify_network: Compares a model with the network that its job has stored.
    """

    def __init__(self, session: Session, verify_network: Callable[[AttachedModel], None]) -> None:
        self.session = session
        self._verify_network = verify_network
        self.state_dicts = StateDicts(session, self.restore)
        #: The data of the last training loader. This keeps a frame for exports.
        self.training_source: Source | Stream | None = None
        #: The inputs to reuse while a loader validates.
        self.validation_data: dict[tuple[str, ...], _native.Paths] | None = None
        #: The number of this worker's shared evaluations of each version of the model.
        self.shared_evaluations: Counter[str] = Counter()
        self._model: AttachedModel | None = None
        self._has_recovered = False

    @property
    def model(self) -> AttachedModel | None:
        # A model also leaves when its module is attached to another job.
        return self._model if self._model is not None and self._model.step.is_attached else None

    def require_model(self) -> AttachedModel:
        if (model := self.model) is None:
            raise UsageError("the job has no model yet; call job.optimizer() or job.attach() first")
        return model

    def set_model(self, model: AttachedModel | None) -> None:
        if self._model is not None and self._model is not model:
            self._model.detach()
        self._model = model

    def new_model(
        self,
        module: nn.Module,
        trains: bool,
        ownership: Ownership,
        merge_rules: Mapping[str, MergeRule] | None = None,
    ) -> AttachedModel:
        """Returns a model that replaces the current one once it is attached."""
        return AttachedModel(
            self.session,
            self.state_dicts,
            self.set_model,
            self._verify_network,
            module,
            trains,
            ownership,
            merge_rules or {},
        )

    def table(self, name: str) -> Table:
        return Table(self.session, name, self._drop_batch_rows)

    def _drop_batch_rows(self) -> None:
        if self.model is not None:
            self.model.step.drop_batch_rows()

    def end_training(self) -> None:
        """Closes the training loop, and gives the job all that only the model has."""
        self.session.close_loop()
        if self.model is not None:
            self.model.step.store_resets()
            self.model.step.store_buffers()

    def save(self, location: str, is_requested: bool = True) -> Checkpoint:
        if self.model is not None:
            self.model.step.prepare_save()
        stamp = self.state_dicts.current_if_known(self.model)
        if self._may_check_network(stamp):
            self.require_model().network.check()
        return self.session.save(stamp, location, is_requested)

    def save_for_export(self, location: str) -> str:
        """Returns the name of a new checkpoint. Only the job's own location outlasts the export."""
        return self.save(location, is_requested=False).name

    def _may_check_network(self, stamp: Stamp) -> bool:
        # The state of a model with tables is unknown if a server has stopped. A save goes on then.
        return self.model is not None and (stamp.version is not None or not self.model.tables)

    def _check_network_at_close(self, model: AttachedModel) -> None:
        if self.session.is_save_due_at_close():
            model.network.check()
        else:
            model.network.check_if_trained()

    def restore(self, checkpoint: Checkpoint, keeps_model: bool) -> None:
        self.session.restore(checkpoint)
        _log.info("job %r has returned to checkpoint %s", self.session.name, checkpoint.name)
        if keeps_model and self.model is not None:
            self.model.reattach()
        else:
            self.set_model(None)

    def recover(self) -> None:
        """Returns the job to its last checkpoint if a process group has lost its dense weights."""
        # Later on, the group that holds them may be this worker's own.
        if self._has_recovered or not self.session.is_worker:
            return
        if (found := _native.Group.recovery_checkpoint(self.session.native)) is not None:
            checkpoint = Checkpoint(*found)
            _log.warning(
                "a process group has trained job %r without storing its dense weights, so the job "
                "returns to checkpoint %s",
                self.session.name,
                checkpoint.name,
            )
            self.restore(checkpoint, keeps_model=False)
        self._has_recovered = True

    def require_current_weights(self, model: AttachedModel) -> None:
        """Fails if a model for predictions would pair older dense weights with the job's rows."""
        if model.trains or not model.mirror.tensors():
            return
        with suppress(UsageError):
            if _native.Group.recovery_checkpoint(self.session.native) is None:
                return
        raise UsageError(
            f"the dense weights of job {self.session.name!r} are older than its rows, because a "
            "process group stores them only for checkpoints; for a whole model, pass `checkpoint` "
            "to cluster.open(), or wait until the group has finished"
        )

    def close(self) -> None:
        if not self.session.is_usable:
            return
        lost_write = None
        try:
            self.end_training()
            if self.model is not None:
                lost_write = _lost_write(self.model)
                self.model.step.make_exact()
            stamp = self.state_dicts.take_final(self.model)
            # The check would report a lost write, which must not prevent the save.
            if lost_write is None and self._may_check_network(stamp):
                self._check_network_at_close(self.require_model())
            self.session.finish(stamp)
        except BaseException as error:
            self.abort(error)
            raise
        self._remove_hooks()
        if lost_write is not None:
            raise lost_write
        self.session.records.require_trained("close")

    def fail(self, error: BaseException) -> None:
        """Leaves the job after an error of the program, which must not cost a whole model."""
        if not self.session.is_usable:
            return
        saves = False
        try:
            saves = self._prepare_save_after(error)
        except DownpourError as cause:
            self.session.warn_of_failed_save(cause)
        finally:
            self._remove_hooks()
            self.session.abort(error, saves)

    def _prepare_save_after(self, error: BaseException) -> bool:
        """Returns whether the job must be saved, and if so gives it what only the model has."""
        model = self.model
        has_forward = model is not None and model.step.is_open
        has_gradients = model is not None and model.step.has_gradients
        if not self.session.is_save_due_after(error, has_forward, has_gradients):
            return False
        if model is not None and model.group is not None:
            # The other ranks could not help to store the dense weights.
            return model.group.is_stored
        if model is not None and model.trains:
            if has_forward:
                model.step.discard()
            model.step.store_buffers()
            # A model that may have failed in its forward pass would lose its stored network.
            if not has_forward:
                model.network.check_if_trained()
        return True

    def abort(self, error: BaseException | None = None) -> None:
        """Leaves the job within seconds, even if the cluster does not respond."""
        if self.session.is_usable:
            self._remove_hooks()
            self.session.abort(error)

    def _remove_hooks(self) -> None:
        # The model stays attached, so that its state dict names the job's final state.
        if self._model is not None:
            self._model.remove_hooks()


def _lost_write(model: AttachedModel) -> UsageError | None:
    """Returns the error for a change that the job cannot keep, which must not prevent the save."""
    try:
        if model.trains:
            model.step.check_for_lost_writes()
    except UsageError as error:
        return error
    return None
