"""Keeps a program from writing a file that looks like its model, but cannot bring back the rows."""

import inspect
import pickle
import traceback
from typing import NoReturn, SupportsIndex

from torch import Tensor

from downpour.errors import UsageError


class _UnsavedRowsError(UsageError, pickle.PicklingError):
    """Trainers try to pickle the attributes of a model, and leave out those that refuse."""


def reject_saving(what: str) -> NoReturn:
    raise _UnsavedRowsError(
        f"{what} cannot be saved, because no checkpoint has the rows of its tables, so the file "
        "could not bring the model back. Call job.save(location), and then save a new "
        "state_dict() of the model that the job trains; or pass checkpoints= to cluster.job(), so "
        "that state_dict() saves the rows; or use job.export()"
    )


class UnsavedEntry(Tensor):
    """The entry of a state dict whose rows only a running job has. It works only in memory."""

    def __deepcopy__(self, memo: object) -> Tensor:
        return self.clone()

    def __reduce_ex__(self, protocol: SupportsIndex) -> NoReturn:
        reject_saving("the state dict")

    def data_ptr(self) -> int:
        # safetensors reads the memory without a pickle. It also takes addresses while it loads.
        for frame, _ in traceback.walk_stack(inspect.currentframe()):
            is_safetensors = frame.f_globals.get("__name__") == "safetensors.torch"
            if is_safetensors and frame.f_code.co_name.startswith("save"):
                reject_saving("the state dict")
        return super().data_ptr()
