"""Stores integers, booleans and infinities exactly, in the finite `float32` of a dense variable.

A tensor becomes a stack of *parts* of its own shape. The parts of an integer are its digits in base
65,536, lowest first, and only the last one has a sign. The parts of a float are a numerator and a
denominator, which is 0 for an infinity or NaN.
"""

import torch
from torch import Tensor

#: Marks the name of a variable that holds parts.
SUFFIX = "/parts"
DIGIT_BITS = 16


def encode(tensor: Tensor) -> Tensor:
    """Returns the parts, with shape `[parts, *tensor.shape]`."""
    if tensor.is_floating_point():
        values = tensor.detach().float()
        return torch.stack([values.nan_to_num(0, 1, -1), values.isfinite().float()])
    shifts = range(0, 8 * tensor.element_size(), DIGIT_BITS)
    *lower, highest = (tensor.long() >> shift for shift in shifts)
    return torch.stack([*(digit % 2**DIGIT_BITS for digit in lower), highest]).float()


def decode(parts: Tensor, dtype: torch.dtype) -> Tensor:
    if dtype.is_floating_point:
        return (parts[0] / parts[1]).to(dtype)
    terms = [digit * 2 ** (DIGIT_BITS * index) for index, digit in enumerate(parts.long())]
    return torch.stack(terms).sum(0).to(dtype)
