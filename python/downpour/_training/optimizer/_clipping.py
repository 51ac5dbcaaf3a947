"""Refuses a step whose gradient `torch.nn.utils` has clipped before the mean over the workers."""

from collections.abc import Iterable
from contextlib import ExitStack

from torch import Tensor

from downpour._training._session import Session
from downpour.errors import UsageError
from downpour.nn._rows import Tables, noticing_clipping

#: The interval in steps at which a lone worker that clips asks whether others have joined.
_ASK_STEPS = 100


class ClippingCheck:
    """Notices PyTorch's functions for clipping by the gradients that they read."""

    def __init__(self, session: Session, tables: Tables) -> None:
        self._session = session
        self._tables = tables
        self._watching = ExitStack()
        self._watched: set[int] = set()
        self._clipped_steps = 0
        #: Whether those functions have read the gradient of a dense weight.
        self.was_clipped_locally = False

    def watch(self, weights: Iterable[Tensor]) -> None:
        """Also notices clipping that leaves out the tables. That is slow, so it lasts one step."""
        if self._session.has_fixed_rounds() and self._has_others():
            for weight in (weight for weight in weights if weight.requires_grad):
                self._watching.enter_context(weight.register_post_accumulate_grad_hook(self._open))

    def _open(self, weight: Tensor) -> None:
        if id(weight) not in self._watched:
            self._watched.add(id(weight))
            self._watching.enter_context(noticing_clipping(weight, self))

    def stop_watching(self) -> None:
        self._watching.close()
        self._watched.clear()

    def _has_others(self) -> bool:
        return self._session.expected_workers > 1 or bool(self._session.native.other_workers())

    def check(self, is_in_group: bool) -> None:
        """Fails if the step would differ from that of `DistributedDataParallel`."""
        if self.was_clipped_locally or self._tables.was_clipped_locally:
            self.was_clipped_locally = self._tables.was_clipped_locally = False
            self._check_clipped_step(is_in_group)
        if self._watched:
            self.stop_watching()

    def _check_clipped_step(self, is_in_group: bool) -> None:
        fix = "call optimizer.clip_grad_norm_(max_norm) instead"
        if is_in_group:
            raise UsageError(
                f"torch.nn.utils cannot clip the rows of a process group, and so misses them; {fix}"
            )
        if not self._session.has_fixed_rounds():
            return
        # Workers that start late have joined by the end of the first round.
        is_due = self._clipped_steps < 2 or self._clipped_steps % _ASK_STEPS == 0
        if is_due and self._has_others():
            raise UsageError(
                "torch.nn.utils has clipped this worker's gradient before the round averages it, "
                f"which DistributedDataParallel would do afterward; {fix}"
            )
        self._clipped_steps += 1
