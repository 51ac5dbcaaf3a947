"""Trains the rows of a module in evaluation mode, as PyTorch does.

Most such passes are predictions that only lack `torch.no_grad()`. They must not begin a step, which
other workers and checkpoints would wait for. So a lookup counts as an evaluation until a backward
pass reaches it. Once a step has followed, the module's lookups begin steps at once.
"""

from dataclasses import dataclass

from downpour._training.step._step import Step
from downpour.nn._batch_rows import Request
from downpour.nn._rows import EmbeddingModule, TableRows


@dataclass
class PossibleStep:
    """A lookup in evaluation mode whose rows can get a gradient. Only that counts its samples."""

    mode: "EvalMode"
    module: EmbeddingModule
    samples: int = 0

    def note_backward(self, lookup: Request, table: TableRows) -> None:
        self.mode.begin_step(self.module, self.samples, lookup, table)
        self.samples = 0


class EvalMode:
    """Knows which modules of a model the program trains in evaluation mode.

    Attributes:
        trained: Those modules.
        latest: The last lookup, if it was in that mode and with gradients enabled.
    """

    def __init__(self, step: Step) -> None:
        self._step = step
        self.trained: set[EmbeddingModule] = set()
        self.latest: PossibleStep | None = None
        #: The modules that a backward pass has reached in that mode, each with one of its tables.
        self._reached: dict[EmbeddingModule, TableRows] = {}

    def begin_step(
        self, module: EmbeddingModule, samples: int, lookup: Request, table: TableRows
    ) -> None:
        if self._step.is_live:
            self._reached[module] = table
            self._step.begin()
            self._step.count_samples(module, samples)
        self._step.note_backward(lookup, table)

    def note_step(self) -> None:
        """Precedes a push. A gradient that the program has discarded was only for an analysis."""
        # No backward pass reaches a frozen table.
        if self.latest is not None and self.latest.samples and not self._step.has_samples:
            self._step.count_samples(self.latest.module, self.latest.samples)
        if self._reached:
            reached = self._reached.items()
            self.trained.update(own for own, table in reached if table.has_gradient)
            self.trained = {module for module in self.trained if not module.training}
            self._reached.clear()
