"""The update rules that the servers apply. Pass them to `Job.optimizer`.

Names and defaults are those of `torch.optim`. A table's rule updates only the rows that a step
used, so momentum and weight decay do not move other rows. Every rule accepts `clip_row_norm`, which
scales the gradient of each table row down to at most that Euclidean norm.

Every rule also accepts a schedule, which all workers share and checkpoints include
(docs/guides/hyperparameters.md). A length is a number of steps, or a text such as "9000samples" or
"2epochs". Each of them counts the work of all workers together.

- `warm_up`: The length of a linear warm-up. Default: 0.
- `lr_schedule`: "constant", "step" or "cosine". Default: "constant".
- `lr_steps`: The length between two decays of "step", or until "cosine" reaches its floor.
- `lr_factor`: The factor of each decay of "step". Default: 0.1.
- `lr_floor`: The final rate of "cosine", as a fraction of `lr`. Default: 0.

A table's rule can end with a projection, which scales each row after its update and whenever it is
read (docs/reference/tables.md#norms-of-rows). The optimizer state does not change.

- `max_norm`: Longer rows are scaled down to this norm, as by `torch.nn.Embedding`.
- `fixed_norm`: All rows are scaled to this norm, except rows of zeros.
- `norm_type`: The p of the p-norm, 1 or 2. Default: 2.
- `norm_width`: The number of consecutive values that are scaled together. It must divide the
  table's dimension. Default: the whole row.

An option that the servers do not apply raises a `TypeError` or a `ValueError` that names it.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

from downpour import _native
from downpour._base import _check

__all__ = [
    "SGD",
    "Adagrad",
    "Adam",
    "AdamW",
    "Ftrl",
    "RMSprop",
    "RowwiseAdagrad",
    "Rule",
    "SparseAdam",
]

_Option = float | str | tuple[float, float] | None

# Options of torch.optim that are accepted only with the value that turns them off.
_OFF = {"amsgrad", "centered", "dampening", "differentiable", "lr_decay", "maximize"}
# Options of torch.optim that choose an implementation and do not affect the result.
_IGNORED = {"capturable", "foreach", "fused"}
_FLOAT32_MAX = 3.4e38
SCHEDULE_OPTIONS = ("warm_up", "lr_schedule", "lr_steps", "lr_factor", "lr_floor")
PROJECTION_OPTIONS = ("max_norm", "fixed_norm", "norm_type", "norm_width")
#: The options that apply to each row, and therefore only to tables.
ROW_OPTIONS = ("clip_row_norm", *PROJECTION_OPTIONS)


def _schedule_option(name: str, value: str | float) -> str | float:
    if name in ("lr_factor", "lr_floor"):
        return _check.number(name, value, 0, _FLOAT32_MAX)
    if name == "lr_schedule":
        if value not in ("constant", "step", "cosine"):
            raise ValueError(f"lr_schedule must be 'constant', 'step' or 'cosine', got {value!r}")
        return value
    length = value if isinstance(value, str) else _check.integer(name, value)
    try:
        _native.check_length(length)
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None
    return length


def _check_projection(options: Mapping[str, object]) -> None:
    given = [name for name in PROJECTION_OPTIONS if name in options]
    if "max_norm" in given and "fixed_norm" in given:
        raise ValueError("max_norm and fixed_norm exclude each other; remove one")
    if given and given[0] not in ("max_norm", "fixed_norm"):
        raise ValueError(f"{given[0]} requires max_norm or fixed_norm")
    _check.norm_type(options.get("norm_type", 2))
    _check.integer("norm_width", options.get("norm_width", 1), 1, 65536)


class Rule:
    """The base class of the update rules.

    Attributes:
        options: The hyperparameters, under the keys that they have in a parameter group.

    Examples:
        >>> downpour.optim.SGD(lr=0.1, clip_row_norm=1.0).options["clip_row_norm"]
        1.0
    """

    is_for_tables_only: ClassVar[bool] = False

    def __init__(self, extra: Mapping[str, _Option], **options: _Option) -> None:
        kind = type(self).__name__
        self.options: dict[str, Any] = options
        for name, value in extra.items():
            if name in ROW_OPTIONS or name in SCHEDULE_OPTIONS:
                if value is not None:
                    self.options[name] = value
            elif name in _OFF and value:
                raise ValueError(f"{kind}: the servers do not apply {name}={value!r}; remove it")
            elif name not in _OFF | _IGNORED:
                known = ", ".join([*options, *ROW_OPTIONS, *SCHEDULE_OPTIONS])
                raise TypeError(f"{kind} has no option {name!r}; its options are {known}")
        _check_projection(self.options)
        _native.check_optimizer(self.definition())

    def with_options(self, options: Mapping[str, object]) -> "Rule":
        merged = self.options.copy()
        merged.update(options)
        return type(self)(**merged)

    def definition(self) -> tuple[str, dict[str, float], dict[str, str | float]]:
        values = {}
        schedule = {}
        for name, value in self.options.items():
            if name in SCHEDULE_OPTIONS:
                schedule[name] = _schedule_option(name, value)
            elif name == "betas":
                if not isinstance(value, tuple | list) or len(value) != 2:
                    raise TypeError(f"betas must be a pair of numbers, got {value!r}")
                betas = (_check.number("betas", beta, 0, 1 - 1e-12) for beta in value)
                values["beta1"], values["beta2"] = betas
            elif name == "nesterov":
                values[name] = float(_check.instance(name, value, bool))
                if value and not self.options["momentum"]:
                    raise ValueError("nesterov requires a momentum above 0")
            else:
                values[name] = _check.number(name, value, 0, _FLOAT32_MAX)
        # A scheduler's rate is sent as a multiple of this one, which therefore cannot be 0.
        values["lr"] = values["lr"] or 1.0
        return type(self).__name__, values, schedule

    def __repr__(self) -> str:
        options = ", ".join(f"{name}={value!r}" for name, value in self.options.items())
        return f"{type(self).__name__}({options})"


class SGD(Rule):
    """Stochastic gradient descent with optional momentum, like `torch.optim.SGD`.

    Among N asynchronous workers, `momentum` is divided by up to N, because staleness adds momentum
    of its own (docs/reference/training.md#stale-gradients).

    Examples:
        >>> rule = downpour.optim.SGD(lr=0.1, momentum=0.9)
        >>> optimizer = cluster.job("sgd").optimizer(Net(), sparse=rule, dense=rule)
    """

    def __init__(
        self,
        lr: float = 1e-3,
        momentum: float = 0.0,
        *,
        weight_decay: float = 0.0,
        nesterov: bool = False,
        **extra: _Option,
    ) -> None:
        super().__init__(
            extra, lr=lr, momentum=momentum, weight_decay=weight_decay, nesterov=nesterov
        )


class Adagrad(Rule):
    """Adagrad (Duchi et al., 2011), like `torch.optim.Adagrad`. The usual choice for tables.

    Examples:
        >>> rule = downpour.optim.Adagrad(lr=0.05, initial_accumulator_value=0.01)
        >>> optimizer = cluster.job("adagrad").optimizer(Net(), sparse=rule)
    """

    def __init__(
        self,
        lr: float = 1e-2,
        *,
        weight_decay: float = 0.0,
        initial_accumulator_value: float = 0.0,
        eps: float = 1e-10,
        **extra: _Option,
    ) -> None:
        super().__init__(
            extra,
            lr=lr,
            weight_decay=weight_decay,
            initial_accumulator_value=initial_accumulator_value,
            eps=eps,
        )


class RowwiseAdagrad(Adagrad):
    """Adagrad with one accumulator per row, which nearly halves a table's memory. For tables only.

    It matches FBGEMM's `EXACT_ROWWISE_ADAGRAD` if `eps` is the same; FBGEMM's default is 1e-8.

    Examples:
        >>> rule = downpour.optim.RowwiseAdagrad(lr=0.05, eps=1e-8)
        >>> optimizer = cluster.job("rowwiseadagrad").optimizer(Net(), sparse=rule)
    """

    is_for_tables_only = True


class RMSprop(Rule):
    """RMSprop (Tieleman and Hinton, 2012), like `torch.optim.RMSprop`.

    Examples:
        >>> rule = downpour.optim.RMSprop(lr=0.001, alpha=0.9)
        >>> optimizer = cluster.job("rmsprop").optimizer(Net(), dense=rule)
    """

    def __init__(
        self,
        lr: float = 1e-2,
        alpha: float = 0.99,
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        momentum: float = 0.0,
        **extra: _Option,
    ) -> None:
        super().__init__(
            extra, lr=lr, alpha=alpha, eps=eps, weight_decay=weight_decay, momentum=momentum
        )


class Adam(Rule):
    """Adam (Kingma and Ba, 2015), like `torch.optim.Adam`. The usual choice for dense weights.

    Examples:
        >>> rule = downpour.optim.Adam(lr=0.001, betas=(0.9, 0.99))
        >>> optimizer = cluster.job("adam").optimizer(Net(), dense=rule)
    """

    def __init__(
        self,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 0.0,
        **extra: _Option,
    ) -> None:
        super().__init__(extra, lr=lr, betas=betas, eps=eps, weight_decay=weight_decay)


class AdamW(Rule):
    """Adam with decoupled weight decay (Loshchilov and Hutter, 2019), like `torch.optim.AdamW`.

    Examples:
        >>> rule = downpour.optim.AdamW(lr=0.001, weight_decay=0.1)
        >>> optimizer = cluster.job("adamw").optimizer(Net(), dense=rule)
    """

    def __init__(
        self,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        weight_decay: float = 1e-2,
        **extra: _Option,
    ) -> None:
        super().__init__(extra, lr=lr, betas=betas, eps=eps, weight_decay=weight_decay)


class SparseAdam(Rule):
    """Adam with the arithmetic of `torch.optim.SparseAdam`. For tables only.

    It adds `eps` before the bias correction, so very small gradients take shorter first steps than
    under `Adam`.

    Examples:
        >>> rule = downpour.optim.SparseAdam(lr=0.01)
        >>> optimizer = cluster.job("sparseadam").optimizer(Net(), sparse=rule)
    """

    is_for_tables_only = True

    def __init__(
        self,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        **extra: _Option,
    ) -> None:
        super().__init__(extra, lr=lr, betas=betas, eps=eps)


class Ftrl(Rule):
    """FTRL-Proximal (McMahan et al., 2013), for sparse linear models that start at zero.

    `lr`, `beta`, `l1` and `l2` are the paper's alpha, beta, lambda 1 and lambda 2.

    Examples:
        >>> zeros = downpour.init.Constant(0.0)
        >>> weights = downpour.nn.EmbeddingBag("weight", 1, mode="sum", init=zeros)
        >>> rule = downpour.optim.Ftrl(lr=0.1, l1=1.0)
        >>> optimizer = cluster.job("ftrl").optimizer(weights, sparse=rule)
    """

    def __init__(
        self,
        lr: float = 0.1,
        *,
        beta: float = 1.0,
        l1: float = 0.0,
        l2: float = 0.0,
        **extra: _Option,
    ) -> None:
        super().__init__(extra, lr=lr, beta=beta, l1=l1, l2=l2)
