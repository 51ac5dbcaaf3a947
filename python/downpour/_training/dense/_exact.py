"""Stores integers, booleans and infinities exactly, in the finite `float32` of a dense variable.

Each element becomes consecutive *parts*, so that one server has all of them. The parts of an
integer are its digits in base 65,536, lowest first, and only the last one has a sign. The parts of
a float are a numerator and a denominator, which is 0 for an infinity or NaN. A sparse or complex
tensor is stored as its bytes.
"""

import torch
from torch import Tensor

#: Marks the name of a variable that holds parts.
SUFFIX = "/parts"
DIGIT_BITS = 16


def encode(tensor: Tensor) -> Tensor:
    """Returns the parts, with shape `[*tensor.shape, parts]`."""
    if tensor.is_floating_point():
        values = tensor.detach().float()
        return torch.stack([values.nan_to_num(0, 1, -1), values.isfinite().float()], -1)
    shifts = range(0, 8 * tensor.element_size(), DIGIT_BITS)
    *lower, highest = (tensor.long() >> shift for shift in shifts)
    return torch.stack([*(digit % 2**DIGIT_BITS for digit in lower), highest], -1).float()


def decode(parts: Tensor, dtype: torch.dtype) -> Tensor:
    if dtype.is_floating_point:
        return (parts[..., 0] / parts[..., 1]).to(dtype)
    digits = parts.long().unbind(-1)
    terms = [digit * 2 ** (DIGIT_BITS * index) for index, digit in enumerate(digits)]
    return torch.stack(terms).sum(0).to(dtype)


def _components(tensor: Tensor) -> list[Tensor]:
    if tensor.layout == torch.strided:
        return [tensor.detach().resolve_conj()]
    entries = tensor.detach().to_sparse_coo().coalesce()
    return [entries.indices(), entries.values()]


def pack(tensor: Tensor) -> Tensor:
    """Returns the bytes of a sparse or complex tensor, as a flat `int16` tensor on the CPU."""
    parts = [part.cpu().contiguous().flatten().view(torch.uint8) for part in _components(tensor)]
    # A variable cannot be empty, as a sparse tensor can.
    padding = torch.zeros(2 - sum(map(len, parts)) % 2, dtype=torch.uint8, device="cpu")
    return torch.cat([*parts, padding]).view(torch.int16)


def unpack(packed: Tensor, like: Tensor) -> Tensor:
    """Reverses `pack` for a tensor with the type, shape and number of entries of `like`."""
    rest = packed.view(torch.uint8)
    parts = []
    for part in _components(like):
        parts.append(rest[: part.nbytes].clone().view(part.dtype).view(part.shape))
        rest = rest[part.nbytes :]
    if like.layout == torch.strided:
        return parts[0].to(like.device)
    indices, values = parts
    with torch.sparse.check_sparse_tensor_invariants():
        entries = torch.sparse_coo_tensor(
            indices, values, like.shape, device=values.device
        ).coalesce()
    has_blocks = like.layout in (torch.sparse_bsr, torch.sparse_bsc)
    blocksize = like.values().shape[1:3] if has_blocks else None
    return entries.to_sparse(layout=like.layout, blocksize=blocksize).to(like.device)
