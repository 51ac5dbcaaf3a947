"""Converts the state of an optimizer to bytes and back. Unlike `pickle`, it runs no stored code.

The bytes are the length of a JSON header, the header, and the elements of its tensors. In the
header, every value other than a number, a text, a boolean or `None` is a list of a tag and content.
"""

import json
import math
from collections.abc import Mapping

import numpy as np
import torch
from torch import Tensor

from downpour.errors import CheckpointError, UsageError

_LENGTH_BYTES = 8
_DTYPES = {str(value): value for value in vars(torch).values() if isinstance(value, torch.dtype)}


def pack(state: object) -> bytes:
    """Encodes tensors, arrays, numbers and texts, in any nesting of lists, tuples and dictionaries.

    Raises:
        UsageError: `state` has a value of another type.
    """
    elements: list[memoryview] = []
    header = json.dumps(_encode(state, elements)).encode()
    return b"".join([len(header).to_bytes(_LENGTH_BYTES, "little"), header, *elements])


def _encode(value: object, elements: list[memoryview]) -> object:
    if isinstance(value, np.generic):
        value = value.item()
    if value is None or isinstance(value, int | float | str):
        return value
    if isinstance(value, Tensor):
        tensor = value.detach().to_dense().cpu()
        flat = tensor.new_empty(tensor.numel())
        flat.view(tensor.shape).copy_(tensor)
        elements.append(flat.view(torch.uint8).numpy().data)
        return ["tensor", [str(tensor.dtype), list(tensor.shape)]]
    if isinstance(value, np.ndarray):
        return ["array", _encode(torch.tensor(value, device="cpu"), elements)]
    if isinstance(value, Mapping):
        return ["dict", _encode(list(value.items()), elements)]
    if isinstance(value, list | tuple):
        tag = "list" if isinstance(value, list) else "tuple"
        return [tag, [_encode(item, elements) for item in value]]
    raise UsageError(
        f"dense: the job cannot store the optimizer's state, which has a {type(value).__name__}; "
        "let its state_dict() return only tensors, numbers, strings, lists and dictionaries"
    )


def unpack(content: bytes) -> object:
    """Reverses `pack`. The tensors are on the CPU.

    Raises:
        CheckpointError: `content` is not a result of `pack`.
    """
    reader = _Reader(content)
    try:
        length = int.from_bytes(reader.take(_LENGTH_BYTES), "little")
        return reader.decode(json.loads(bytes(reader.take(length))))
    except (ValueError, TypeError, KeyError, RuntimeError) as error:
        raise CheckpointError(
            f"the job's optimizer state cannot be read ({error}); use the version of Downpour "
            "that wrote it"
        ) from None


class _Reader:
    def __init__(self, content: bytes) -> None:
        self._rest = memoryview(content)

    def take(self, size: int) -> memoryview:
        if not 0 <= size <= len(self._rest):
            raise ValueError("it ends too early")
        taken = self._rest[:size]
        self._rest = self._rest[size:]
        return taken

    def decode(self, encoded: object) -> object:
        match encoded:
            case None | int() | float() | str():
                return encoded
            case ["tensor", [str(dtype), list(shape)]]:
                return self._tensor(_DTYPES[dtype], shape)
            case ["array", content] if isinstance(tensor := self.decode(content), Tensor):
                return tensor.numpy()
            case ["dict", content] if isinstance(items := self.decode(content), list):
                return dict(items)
            case ["list", list(content)]:
                return [self.decode(item) for item in content]
            case ["tuple", list(content)]:
                return tuple(self.decode(item) for item in content)
        raise ValueError("it has a value of an unknown type")

    def _tensor(self, dtype: torch.dtype, shape: list[int]) -> Tensor:
        elements = self.take(math.prod(shape) * dtype.itemsize)
        flat = torch.empty(math.prod(shape), dtype=dtype, device="cpu")
        flat.view(torch.uint8).numpy()[:] = np.frombuffer(elements, np.uint8)
        return flat.view(shape)
