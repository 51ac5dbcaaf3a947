"""Validates bags of IDs, and holds the pooled results of several features."""

from collections.abc import Callable, Sequence
from itertools import accumulate, groupby, repeat
from operator import sub
from typing import Any, Protocol

import numpy as np
import torch
from numpy.typing import ArrayLike, NDArray
from torch import Tensor

from downpour.data._keys import Ids, to_keys
from downpour.nn._batch_rows import Request
from downpour.nn._rows import Found


class JaggedFeatures(Protocol):
    """An object like TorchRec's `KeyedJaggedTensor`. Each member is a value, or returns one."""

    @property
    def keys(self) -> Sequence[str] | Callable[[], Sequence[str]]: ...

    @property
    def values(self) -> Ids | Callable[[], Ids]: ...

    @property
    def lengths(self) -> ArrayLike | Callable[[], ArrayLike]: ...


class KeyedTensor:
    """The pooled embeddings of several features, with the accessors of TorchRec's `KeyedTensor`.

    Examples:
        >>> values = torch.tensor([[1.0, 2.0, 3.0]])
        >>> pooled = downpour.nn.KeyedTensor(["user", "item"], [1, 2], values)
        >>> pooled["item"]
        tensor([[2., 3.]])
    """

    def __init__(self, keys: list[str], length_per_key: list[int], values: Tensor) -> None:
        self._keys = keys
        self._lengths = length_per_key
        self._values = values

    def keys(self) -> list[str]:
        """Returns the names of the features."""
        return self._keys

    def length_per_key(self) -> list[int]:
        """Returns the dimension of each feature."""
        return self._lengths

    def key_dim(self) -> int:
        """Returns 1, the axis along which the features are concatenated."""
        return 1

    def values(self) -> Tensor:
        """Returns all features side by side, with shape `[batch, sum(length_per_key())]`."""
        return self._values

    def to_dict(self) -> dict[str, Tensor]:
        """Returns the `[batch, dim]` embedding of each feature, by name."""
        return dict(zip(self._keys, self._values.split(self._lengths, 1), strict=True))

    def __getitem__(self, key: str) -> Tensor:
        """Returns the `[batch, dim]` embedding of one feature."""
        if key not in self._keys:
            raise KeyError(f"there is no feature {key!r}; the features are {', '.join(self._keys)}")
        index = self._keys.index(key)
        return self._values.narrow(1, sum(self._lengths[:index]), self._lengths[index])


def _integers(name: str, values: ArrayLike) -> NDArray[np.int64]:
    if isinstance(values, Tensor):
        if values.is_meta:
            raise ValueError(f"{name} is on the meta device and has no values")
        if values.is_floating_point():
            raise TypeError(f"{name} must hold integers, got dtype {values.dtype}")
        values = values.cpu()
        if values.dtype == torch.int64 and values.ndim == 1 and values.layout == torch.strided:
            plain: NDArray[np.int64] = values.numpy()
            if plain.flags.carray:
                return plain
    try:
        array = np.asarray(values)
    except (TypeError, ValueError):
        raise TypeError(f"{name} must be a dense tensor, an array or a flat list") from None
    if array.dtype.kind not in "iu" and array.size:
        raise TypeError(f"{name} must hold integers, got dtype {array.dtype}")
    if array.ndim != 1:
        raise ValueError(f"{name} must have 1 dimension, got shape {list(array.shape)}")
    return np.require(array, np.int64, ["A", "C", "W"])


def check_offsets(offsets: ArrayLike, count: int, has_last: bool) -> NDArray[np.int64]:
    """Returns the length of each bag among `count` IDs."""
    starts = _integers("offsets", offsets)
    if has_last:
        if len(starts) == 0 or starts[-1] != count:
            raise ValueError(f"offsets must end with the number of IDs, {count}")
        starts = starts[:-1]
    if (starts[0] if len(starts) else count) != 0:
        raise ValueError("offsets must start with 0")
    if (starts > np.append(starts[1:], count)).any():
        raise ValueError(f"offsets must not decrease, nor exceed the number of IDs, {count}")
    return np.diff(starts, append=count)


def check_weights(name: str, weights: object, shape: Sequence[int]) -> None:
    if not isinstance(weights, Tensor) or not weights.is_floating_point():
        got = getattr(weights, "dtype", type(weights).__name__)
        raise TypeError(f"{name} must be a floating-point tensor, got {got}")
    if weights.shape != tuple(shape):
        raise ValueError(f"{name} must have shape {list(shape)}, got {list(weights.shape)}")
    if weights.is_meta:
        raise ValueError(f"{name} is on the meta device and has no values")


def _fields(features: JaggedFeatures, *names: str) -> list[Any]:
    fields = map(getattr, repeat(features), names, repeat(None))
    return [field() if callable(field) else field for field in fields]


class Jagged:
    """A read-only view of a `KeyedJaggedTensor`, whose values are ordered by feature."""

    def __init__(self, features: JaggedFeatures, is_weighted: bool | None) -> None:
        if not all(map(hasattr, repeat(features), ("keys", "values", "lengths"))):
            raise TypeError(
                "features must have keys, values and lengths, as batch.sparse and a "
                f"KeyedJaggedTensor do; got {type(features).__name__}"
            )
        name = "weights_or_none" if hasattr(features, "weights_or_none") else "weights"
        fields = _fields(features, "keys", "values", "lengths", name, "variable_stride_per_key")
        keys, self.values, lengths, weights, has_variable_stride = fields
        if has_variable_stride:
            raise ValueError("features must have the same batch size for every key")
        self._names = keys = list(keys)
        self._index = dict(zip(keys, range(len(keys)), strict=True))
        if len(self._index) < len(keys):
            raise ValueError("features.keys has a repeated name")
        lengths = _integers("features.lengths", lengths)
        if not self._index or len(lengths) % len(self._index):
            raise ValueError(
                f"features.lengths has {len(lengths)} entries, which is not a multiple of the "
                f"{len(self._index)} distinct keys"
            )
        self.batch_size = len(lengths) // len(self._index)
        self._lengths = lengths.reshape(len(self._index), self.batch_size)
        # This is the usual case, which needs no further pass over the lengths.
        self._has_single_ids = bool(len(lengths) and lengths[0] == 1 and (lengths == 1).all())
        if self._has_single_ids:
            self._starts = list(range(0, len(lengths) + 1, self.batch_size))
        else:
            self._starts = [0, *self._lengths.sum(1).cumsum().tolist()]
        # Integers are converted once. Strings are hashed later, because the table salts the hash.
        self._ids = self.values
        self._are_keys = isinstance(self.values, Tensor)
        if self._are_keys:
            self._ids = to_keys(self.values, "", "features.values")
        if getattr(self._ids, "ndim", 1) != 1:
            raise ValueError("features.values must have 1 dimension")
        # A negative length becomes a huge one, and is caught like those that overflow the sum.
        longest = 1 if self._has_single_ids else lengths.view(np.uint64).max(initial=0)
        if longest > len(self._ids) or self._starts[-1] != len(self._ids):
            raise ValueError(
                "features.lengths must not be negative, and must add up to the number of values, "
                f"{len(self._ids)}"
            )
        self.weights: Tensor | None = weights
        if is_weighted is not None and is_weighted != (self.weights is not None):
            has = "no weights" if is_weighted else "weights"
            raise ValueError(f"features has {has}, but the module has is_weighted={is_weighted}")

    def _positions(self, names: Sequence[str]) -> list[int]:
        try:
            return list(map(self._index.__getitem__, names))
        except KeyError as error:
            known = ", ".join(self._index)
            raise ValueError(f"features has no key {error.args[0]!r}; it has {known}") from None

    def _spans(self, names: Sequence[str]) -> list[slice]:
        return [slice(*self._starts[at : at + 2]) for at in self._positions(names)]

    def ids_of(self, name: str) -> Ids:
        """Returns the IDs of one feature. Strings are not hashed."""
        ids: Ids = self._ids[self._spans([name])[0]]
        return ids

    def request(self, tables: list[str], uses: list[int], names: list[str]) -> Request:
        """Returns the keys of these features, of which each table in turn has `uses` many."""
        if names == self._names and self._are_keys:
            keys, starts = self._ids, self._starts
        else:
            parts = [self._ids[span] for span in self._spans(names)]
            if not self._are_keys:
                owners = np.repeat(tables, uses).tolist()
                parts = list(map(to_keys, parts, owners, ["features.values"] * len(parts)))
            keys, starts = np.concatenate(parts), list(accumulate(map(len, parts), initial=0))
        bounds = list(map(starts.__getitem__, accumulate(uses, initial=0)))
        return Request(tables, keys, list(map(sub, bounds[1:], bounds)))

    def lengths(self, names: list[str]) -> NDArray[np.int64]:
        """Returns the number of IDs in each bag, with shape `[features, batch]`."""
        return self._lengths if names == self._names else self._lengths[self._positions(names)]

    def is_one_hot(self, names: list[str]) -> bool:
        """Returns whether every bag of these features has one ID, without a weight."""
        if self.weights is not None:
            return False
        return self._has_single_ids or bool((self.lengths(names) == 1).all())

    def coefficients(
        self, names: list[str], poolings: Sequence[str], found: Found, sizes: Tensor
    ) -> Tensor | None:
        """Returns the factor of each key in the sum of its bag, or `None` if all are 1.

        `sizes` has the flattened `lengths` on the device of the rows.
        """
        lengths = self.lengths(names)
        device = found.rows.device
        if self.weights is not None:
            check_weights("features.weights", self.weights, [self._starts[-1]])
            weights = torch.cat([self.weights[span] for span in self._spans(names)]).to(device)
        elif set(poolings) == {"sum"} or lengths.max(initial=0) <= 1:
            return None
        else:
            weights = torch.ones(int(lengths.sum()), device=device)
        if set(poolings) == {"sum"}:
            return weights
        if found.padding is not None:
            weights = weights * (found.positions != found.padding)
        # Without the size of the result, this would wait for the device.
        bags = torch.repeat_interleave(sizes, output_size=len(weights))

        def per_bag(values: Tensor) -> Tensor:
            return values.new_zeros(lengths.size).index_add(0, bags, values)

        def uses(pooling: str) -> Tensor:
            runs = groupby(own == pooling for own in poolings)
            flags = [([len(list(run)) * self.batch_size], is_used) for is_used, run in runs]
            return torch.cat([torch.full(*own, device=device) for own in flags])

        norms = per_bag(weights.square()).clamp(min=torch.finfo(weights.dtype).tiny).sqrt()
        divisors = torch.where(uses("mean"), per_bag(weights), norms)
        # Weights that cancel out pool to zeros, like an empty bag and as in the built-in models.
        cancels = divisors.abs() <= 1e-6 * per_bag(weights.abs())
        factors = torch.where(cancels, 0, 1 / torch.where(cancels, 1, divisors))
        return weights * torch.where(uses("sum"), 1, factors)[bags]
