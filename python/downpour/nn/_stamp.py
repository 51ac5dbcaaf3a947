"""The entry that stands for an embedding module's rows in a state dict.

It is JSON in a tensor of bytes, because safetensors and many trainers accept only tensors.
"""

import json
import zlib
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

import torch
from torch import Tensor

from downpour import _native
from downpour._base._device import floats
from downpour.errors import UsageError

#: The entry's name after the module's prefix.
KEY = "downpour_state"


class Checkpoint(NamedTuple):
    uri: str
    job: str
    name: str


@dataclass(frozen=True)
class Stamp:
    """Identifies one state of a job's model. That of a model without a job has no `job`."""

    job: str | None = None
    life: str | None = None
    step: int | None = None
    #: Equal versions have equal weights. `None` if the state is unknown, as in a model's copy.
    version: int | None = None
    checkpoint: Checkpoint | None = None
    #: The state of the training loaders. Lightning 2.6.6 saves a loader's own state at the end of
    #: an epoch, but does not load it.
    passes: Mapping[str, object] | None = None
    #: The `checksum` of each dense tensor, which ties the rest of the state dict to this state.
    checksums: list[int] = field(default_factory=list)
    #: The result of `AttachedModel.layout`, which tells whether the state fits another model.
    layout: dict[str, str] = field(default_factory=dict)
    #: The version of the stored format (docs/reference/compatibility.md).
    format: int = _native.FORMAT

    @staticmethod
    def from_tensor(key: str, tensor: Tensor) -> "Stamp":
        try:
            fields = json.loads(bytes(map(int, tensor.tolist())))
            fields["format"] = _format_of(fields)
            _native.check_format(f"the entry {key} of the state dict", fields["format"])
            checkpoint = fields.pop("checkpoint")
            return Stamp(**fields, checkpoint=checkpoint and Checkpoint(**checkpoint))
        except UsageError:
            raise
        except (AttributeError, KeyError, TypeError, ValueError):
            raise UsageError(
                f"the entry {key} of the state dict was changed. It names the job that has the "
                "rows, so it cannot be averaged or edited; load the state dict as it was taken"
            ) from None

    def to_tensor(self) -> Tensor:
        fields = {**asdict(self), "checkpoint": self.checkpoint and self.checkpoint._asdict()}
        return torch.tensor(list(json.dumps(fields).encode()), dtype=torch.uint8, device="cpu")

    def is_same_state(self, other: "Stamp") -> bool:
        if self.checkpoint and other.checkpoint and self.checkpoint.name == other.checkpoint.name:
            return True
        return self.version is not None and self.version == other.version


def _format_of(fields: Mapping[str, object]) -> int:
    """Versions 1 and 2 have no number. Only the first names a loader's plan by a text."""
    if isinstance(number := fields.get("format"), int):
        return number
    passes = fields.get("passes")
    return 1 if isinstance(passes, Mapping) and isinstance(passes.get("plan"), str) else 2


def checksum(path: str, tensor: Tensor) -> int:
    return zlib.crc32(floats(tensor).data, zlib.crc32(path.encode()))
