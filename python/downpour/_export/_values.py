"""Makes up values for a network, and compares its results."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor


def probe(name: str, shape: tuple[int, ...], is_weight: bool) -> Tensor:
    """Returns the synthetic values of `check`, as `downpour_predict::probe` does."""
    count = math.prod(shape)
    text = name.encode()
    scale = math.sqrt(shape[0] / count) if is_weight and len(shape) > 1 else 0.5
    values = np.sin(0.37 * len(text) + 1.7 * np.arange(count) + 0.013 * sum(text)) * scale
    values += is_weight and name.endswith("running_var")
    return torch.from_numpy(values.astype(np.float32).reshape(shape))


def are_close(
    results: Sequence[NDArray[np.float32]], expected: Sequence[Tensor], tolerance: float
) -> bool:
    """Compares results. `tolerance` is relative to the largest expected value of each."""
    for result, tensor in zip(results, expected, strict=True):
        actual = result.ravel()
        wanted = tensor.float().numpy().ravel()
        limit = tolerance * np.abs(wanted[np.isfinite(wanted)]).max(initial=1e-2)
        if len(actual) != len(wanted) or not np.allclose(actual, wanted, 0, limit, True):
            return False
    return True
