"""Initializers for the rows of embedding tables.

A row's initial value depends only on the job's seed, the table's name and the key. It is computed
when the row is read, so a table needs no size and `torch.manual_seed` has no effect on it.
"""

from dataclasses import dataclass

from downpour._base import _check

__all__ = ["Constant", "Initializer", "Normal", "Uniform"]


class Initializer:
    """The base class of `Normal`, `Uniform` and `Constant`.

    Examples:
        >>> init = downpour.init.Normal(std=0.1)
        >>> tables = downpour.nn.EmbeddingBagCollection.from_schema(schema, init=init)
    """

    def definition(self) -> tuple[str, float, float]:
        raise NotImplementedError


@dataclass(frozen=True)
class Normal(Initializer):
    """A normal distribution. `torch.nn.Embedding` corresponds to `Normal(std=1.0)`.

    Examples:
        >>> items = downpour.nn.Embedding("item", 16, init=downpour.init.Normal(std=1.0))
    """

    mean: float = 0.0
    std: float = 0.01

    def definition(self) -> tuple[str, float, float]:
        return "normal", _check.number("mean", self.mean), _check.number("std", self.std, 0)


@dataclass(frozen=True)
class Uniform(Initializer):
    """A uniform distribution between `low` and `high`.

    Examples:
        >>> items = downpour.nn.Embedding("item", 16, init=downpour.init.Uniform(-0.05, 0.05))
    """

    low: float
    high: float

    def definition(self) -> tuple[str, float, float]:
        low = _check.number("low", self.low)
        return "uniform", low, _check.number("high", self.high, low)


@dataclass(frozen=True)
class Constant(Initializer):
    """The same value in every element.

    Examples:
        >>> bias = downpour.nn.Embedding("bias", 1, init=downpour.init.Constant(0.5))
        >>> optimizer = cluster.job("constant").optimizer(bias)
        >>> bias(["any ID"]).tolist()
        [[0.5]]
    """

    value: float = 0.0

    def definition(self) -> tuple[str, float, float]:
        return "constant", _check.number("value", self.value), 0.0
