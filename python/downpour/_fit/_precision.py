"""Mixed precision for `Job.fit`: autocast, and loss scaling for float16.

The method is that of Micikevicius et al., "Mixed Precision Training", ICLR 2018.
"""

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Literal

import torch
from torch import Tensor, nn
from torch.amp.autocast_mode import is_autocast_available
from torch.amp.grad_scaler import GradScaler

from downpour._base import _check
from downpour._training.optimizer._optimizer import Optimizer
from downpour.errors import NonFiniteError, UsageError

PrecisionSource = Literal["float32", "bfloat16", "float16"] | torch.dtype | None

_DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16, "float16": torch.float16}
#: After this many overflows in a row, the scale has fallen too far to be their cause.
_OVERFLOWS_MAX = 50


def parse(precision: PrecisionSource) -> torch.dtype | None:
    if precision is None:
        return None
    name = str(precision).removeprefix("torch.")
    return _DTYPES[_check.choice("precision", name, tuple(_DTYPES))]


@contextmanager
def _autocast(dtypes: Mapping[str, torch.dtype]) -> Iterator[None]:
    with ExitStack() as blocks:
        for kind, dtype in dtypes.items():
            if dtype != torch.float32:
                # A CUDA graph cannot use the cache of weights.
                blocks.enter_context(torch.autocast(kind, dtype, cache_enabled=False))
            elif torch.is_autocast_enabled(kind):
                blocks.enter_context(torch.autocast(kind, enabled=False))
        yield


class Precision:
    """How the steps of one run compute.

    Args:
        dtype: The dtype of autocast. Default: that of the caller's autocast block, if there is one.
        device: The device of the model's inputs.
    """

    def __init__(self, dtype: torch.dtype | None, module: nn.Module, device: torch.device) -> None:
        kinds = {device.type, *(parameter.device.type for parameter in module.parameters())}
        if dtype in (None, torch.float32):
            kinds = set(filter(is_autocast_available, kinds))
        self._dtypes = {kind: dtype or _callers_dtype(kind) for kind in kinds}
        self._casts = any(own != torch.float32 for own in self._dtypes.values())
        self._scaler = None
        if torch.float16 in self._dtypes.values():
            _require_scalable(module)
            self._scaler = GradScaler(device.type)
        self._overflows = 0
        self._has_applied = False

    def autocast(self) -> AbstractContextManager[None]:
        """Returns the context of a forward pass, inside of `suspended`."""
        return _autocast(self._dtypes) if self._casts else nullcontext()

    def suspended(self) -> AbstractContextManager[None]:
        """Returns the context of the whole loop, whose backward passes and steps must not cast."""
        return _autocast(dict.fromkeys(self._dtypes, torch.float32))

    def scaled(self, loss: Tensor) -> Tensor:
        """Returns the tensor on which to call `backward`."""
        return loss if self._scaler is None else self._scaler.scale(loss.float())

    def step(self, optimizer: Optimizer, loss: Tensor) -> bool:
        """Steps the optimizer. Returns `False` if the step was skipped to lower the scale."""
        if self._scaler is None:
            optimizer.step(loss=loss)
            return True
        scale = self._scaler.get_scale()
        self._scaler.step(optimizer, loss=loss)
        self._scaler.update()
        if self._scaler.get_scale() >= scale:
            self._overflows = 0
            self._has_applied = True
            return True
        self._overflows += 1
        if not (optimizer.skips_nonfinite or loss.isfinite()):
            raise NonFiniteError(
                f"the loss is {loss.item()} in float16, whose largest number is 65,504; pass "
                'precision="bfloat16", scale large inputs down, or lower the learning rates'
            )
        if self._overflows >= _OVERFLOWS_MAX:
            raise NonFiniteError(
                f"the gradients of {_OVERFLOWS_MAX} steps in a row were not finite in float16, "
                'with any loss scale; pass precision="bfloat16", or lower the learning rates'
            )
        return False

    def warning(self) -> str | None:
        """Returns a warning if the run has skipped all of its steps."""
        if self._has_applied or not self._overflows:
            return None
        return (
            "every step has overflowed in float16 while the loss scale was still falling, so this "
            'worker has trained nothing: pass precision="bfloat16", or train for more steps'
        )


def _callers_dtype(kind: str) -> torch.dtype:
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else torch.float32


def _require_scalable(module: nn.Module) -> None:
    for path, parameter in module.named_parameters():
        if parameter.requires_grad and parameter.dtype == torch.float16:
            raise UsageError(
                f"parameter {path} is float16, so its gradient would underflow despite loss "
                'scaling; leave the model in float32, which precision="float16" casts by itself'
            )
