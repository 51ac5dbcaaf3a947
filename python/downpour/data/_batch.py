"""The batches of `Job.loader` and `Dataset`."""

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from operator import attrgetter, itemgetter, or_
from typing import NamedTuple, NoReturn

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from downpour import _native
from downpour._base import _torch_private
from downpour._base._device import Floats, Upload
from downpour.data._schema import Schema
from downpour.errors import UsageError

_name = attrgetter("name")


class Bags(NamedTuple):
    """The arguments of `EmbeddingBag.forward`: `[ids]`, `[batch]`, and `[ids]` or `None`."""

    input: Tensor
    offsets: Tensor
    per_sample_weights: Tensor | None


@dataclass
class SparseFeatures:
    """All sparse features of a batch, with the accessors of TorchRec's `KeyedJaggedTensor`."""

    _keys: list[str]
    _values: Tensor
    _lengths: Tensor
    _weights: Tensor | None

    def keys(self) -> list[str]:
        """Returns the names of the features."""
        return self._keys

    def values(self) -> Tensor:
        """Returns the keys of the first feature for all samples, then those of the second, etc."""
        return self._values

    def lengths(self) -> Tensor:
        """Returns the number of keys in each bag, with shape `[features * batch]`."""
        return self._lengths

    def weights_or_none(self) -> Tensor | None:
        """Returns one weight per value, or `None` if no feature has weights."""
        return self._weights


class Moved(NamedTuple):
    """A tensor on a device, its version counter when it arrived, and its original on the host."""

    tensor: Tensor
    version: int
    original: Tensor


class Batch:
    """A batch of samples as tensors. `len(batch)` is the number of samples.

    Sparse features hold `int64` keys, which the schema has already hashed. Pass them to the
    modules of `downpour.nn`: `batch[name]` and `batch.ids()` to an `Embedding`, `*batch.bags(name)`
    to an `EmbeddingBag`, and `batch.sparse` to an `EmbeddingBagCollection`.

    Attributes:
        sparse: All sparse features.
        numbers: The numeric features, with shape `[batch, numbers]`.
        missing_numbers: Floats of the same shape, which are 1 where a number is missing and 0
            elsewhere. In those places, `numbers` has the schema's `default`.
        labels: Shape `[batch]` for one label, and otherwise `[batch, labels]`. A missing label is
            NaN.
        weights: The sample weights with shape `[batch]`, if the schema has a `weight` column.
        users: The hashed user IDs with shape `[batch]`, if the schema has a `user` column.
        groups: The hashed ID of each sample's list with shape `[batch]`, if the schema has a
            `group` column. The samples of a list are adjacent, and all are in this batch.
        epoch: The epoch that the samples belong to, counted from 0.

    Examples:
        >>> [batch] = downpour.Dataset("clicks.csv", schema)
        >>> batch.labels
        tensor([1., 0., 0., 1.])
        >>> batch["item"].shape, batch.ids().shape, batch.numbers.shape
        (torch.Size([4]), torch.Size([4, 2]), torch.Size([4, 1]))
        >>> batch.lengths("item")
        tensor([1, 1, 1, 1])
    """

    def __init__(self, schema: Schema, columns: _native.Columns, number: int | None = None) -> None:
        size = columns.size
        self.features = schema.features
        self.number_names = schema.numbers
        self.parallel = dict(zip(map(_name, schema.parallel), schema.parallel, strict=True))
        self.spec = schema.spec
        values = torch.from_numpy(columns.values)
        arrays: list[NDArray[np.generic]] = [columns.times, columns.parallel_floats]
        arrays = [array.reshape(size or 1, -1) for array in arrays]
        arrays += [columns.value_weights, columns.weights, columns.users, columns.groups]
        optional = [torch.from_numpy(array) if array.size else None for array in arrays]
        self._times, self._parallel_floats = optional[:2]
        weights = optional[2]
        self.weights = optional[3]
        self.users = optional[4]
        self.groups = optional[5]
        declared = map(attrgetter("weighted"), schema.features)
        self._weighted: list[bool] = list(map(or_, declared, columns.weighted))
        if weights is None and any(self._weighted):
            weights = torch.ones(len(values), device="cpu")
        names = list(map(_name, schema.features))
        self.sparse = SparseFeatures(names, values, torch.from_numpy(columns.lengths), weights)
        self.numbers = torch.from_numpy(columns.numbers.reshape(size, len(schema.numbers)))
        self.missing_numbers = torch.from_numpy(columns.missing_numbers.reshape(self.numbers.shape))
        self._passthrough_types = schema.passthrough
        self._passthrough = columns.passthrough
        matrix = columns.labels.reshape(size, len(schema.labels))
        #: The values of each label, which stay on the host.
        self.host_labels: dict[str, Floats] = dict(zip(schema.labels, matrix.T, strict=True))
        self.labels = torch.from_numpy(columns.labels if len(schema.labels) == 1 else matrix)
        self._loss_weights: Tensor | None = None
        self.epoch = columns.epoch
        #: The floats that the loader has moved to a device.
        self.moved: list[Moved] = []
        #: The loader's number for the batch, which copies on other devices keep.
        self.number = number
        #: A number that identifies the data, and each sample's position in it before the shuffle.
        self.order: tuple[int, NDArray[np.integer]] = columns.order or (
            0,
            np.zeros(size, np.uint64),
        )
        extents = columns.extents
        self._starts = list(accumulate(map(itemgetter(0), extents), initial=0))
        self.longest = list(map(itemgetter(1), extents))

    @property
    def loss_weights(self) -> Tensor | None:
        """The `[batch]` factors for the samples' losses, whose plain mean is the batch's loss.

        A training loader sets them to `weights` divided by the job's mean weight. They are `None`
        without a `weight` column.

        Raises:
            UsageError: The batch has weights, but comes from a `Dataset` or an evaluation, and the
                program has not assigned this attribute.
        """
        if self._loss_weights is None and self.weights is not None:
            raise UsageError(
                "this batch has no loss_weights, because only a training job.loader divides by the "
                "job's mean weight; first set batch.loss_weights to "
                "job.loss_weights(batch.weights) for training, or to batch.weights for a metric"
            )
        return self._loss_weights

    @loss_weights.setter
    def loss_weights(self, weights: Tensor | None) -> None:
        self._loss_weights = weights

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> NoReturn:
        raise TypeError("a Batch cannot be unpacked; use batch[name], .numbers and .labels")

    def __repr__(self) -> str:
        return f"<downpour.Batch: {len(self)} samples, features {self.sparse.keys()}>"

    def locate(self, name: str) -> tuple[int, slice, Tensor]:
        """Returns a feature's index, its range in the values, and its lengths."""
        names = self.sparse.keys()
        if name not in names:
            if name in self.parallel:
                history = self.parallel[name].along
                raise KeyError(f"{name!r} has no keys; use batch[{name!r}], or name {history!r}")
            known = ", ".join([*names, *self.parallel])
            raise KeyError(f"the schema has no feature {name!r}; it has {known}")
        index = names.index(name)
        lengths = self.sparse.lengths().view(len(names), len(self))[index]
        return index, slice(*self._starts[index : index + 2]), lengths

    def __getitem__(self, name: str) -> Tensor:
        """Returns the keys of a feature, with `downpour.PADDING` for missing values.

        The shape is `[batch, max_len]` if the feature has `pool = "padded"`, and otherwise
        `[batch]`.

        The name of a `[[parallel]]` column gives its values at the positions of its history, with
        shape `[batch, max_len]`. Times are `int64` and numbers `float32`, both padded with 0. A
        label is NaN where it is missing or padding. The time that `now` names has shape `[batch]`.

        Raises:
            KeyError: There is no such feature.
            ValueError: A sample has several values, and the feature is not padded.
        """
        if name in self.parallel:
            own = self.parallel[name]
            matrix = self._times if own.kind == "time" else self._parallel_floats
            assert matrix is not None
            return matrix[:, own.start] if own.is_now else matrix[:, own.start : own.stop]
        index, span, lengths = self.locate(name)
        feature = self.features[index]
        values = self.sparse.values()[span]
        is_padded = feature.pooling == "padded"
        if not is_padded and self.longest[index] > 1:
            raise ValueError(
                f"feature {name!r} has several values per sample; use batch.bags({name!r}), or "
                'set `pool = "padded"` and `max_len` in the schema'
            )
        if self._weighted[index]:
            raise ValueError(f"feature {name!r} has weights; use batch.bags({name!r})")
        if not is_padded and len(values) == len(self):
            return values
        width = (is_padded and feature.max_len) or 1
        present = torch.arange(width, device=values.device) < lengths[:, None]
        keys = values.new_full((len(self), width), _native.PADDING).masked_scatter_(present, values)
        return keys if is_padded else keys[:, 0]

    def on_host(self, tensor: Tensor) -> Tensor:
        """Returns one of the batch's tensors on the CPU. The result must not be changed.

        That waits for no device if the loader has moved the tensor, and it has not changed since.
        """
        for moved in self.moved:
            if moved.tensor is tensor and moved.version == _torch_private.version(tensor):
                return moved.original
        return tensor.detach().cpu()

    def host_numbers(self) -> Floats:
        """Returns a copy of `numbers` as an array, with NaN for each missing number."""
        is_missing = self.on_host(self.missing_numbers).bool().numpy()
        return np.where(is_missing, np.float32(np.nan), self.on_host(self.numbers).float().numpy())

    def ids(self, names: Sequence[str] | None = None) -> Tensor:
        """Stacks `batch[name]` of single-valued features into shape `[batch, features]`.

        Args:
            names: The features. Default: all, in the order of the schema.
        """
        values = self.sparse.values()
        count = len(self.features)
        plain = not any(self._weighted) and all(
            feature.pooling != "padded" for feature in self.features
        )
        if names is None and plain and set(self.longest) == {1}:  # noqa: SIM102
            if len(values) == count * len(self):
                return values.view(count, len(self)).t()
        return torch.stack([self[name] for name in names or self.sparse.keys()], 1)

    def lengths(self, name: str) -> Tensor:
        """Returns the number of keys that each sample has for a feature, with shape `[batch]`.

        Build masks from it. An export then gets no 64-bit keys, which some runtimes cut short.

        Raises:
            KeyError: There is no such feature.
        """
        _, _, lengths = self.locate(name)
        return lengths

    def passthrough(self, name: str) -> list[str | bytes | None]:
        """Returns each sample's value of a `[[passthrough]]` column, exactly as the data has it.

        The values are `str` or `bytes`, by the column's `type`. A null is `None`.

        Raises:
            KeyError: There is no such column.
            UsageError: The batch has been assembled from the items of a retriever.

        Examples:
            >>> titles = {"passthrough": [{"column": "title"}]}
            >>> [batch] = downpour.Dataset({"title": ["Blue pen", None]}, titles)
            >>> batch.passthrough("title")
            ['Blue pen', None]
        """
        names = list(self._passthrough_types)
        if name not in names:
            raise KeyError(f"the schema has no passthrough column {name!r}; it has {names}")
        if len(self._passthrough) != len(self) * len(names):
            raise UsageError(
                f"this batch lacks the passthrough column {name!r}, because a retriever's "
                "negatives and its evaluation keep only features and numbers; convert the column "
                "to those before training"
            )
        values = self._passthrough[names.index(name) :: len(names)]
        if self._passthrough_types[name] == "bytes":
            return list(values)
        return [None if value is None else value.decode() for value in values]

    def bags(self, name: str) -> Bags:
        """Returns a feature with any number of values per sample, for an `EmbeddingBag`."""
        index, span, lengths = self.locate(name)
        weights = self.sparse.weights_or_none() if self._weighted[index] else None
        weights = None if weights is None else weights[span]
        return Bags(self.sparse.values()[span], lengths.cumsum(0) - lengths, weights)

    def to(self, device: torch.device | str | int, non_blocking: bool = False) -> "Batch":
        """Returns a copy whose tensors are all on `device`, including the keys.

        A lookup then has to copy the keys back, so `job.loader(device=...)` is faster.
        """
        device = torch.device(device)
        return self.map(lambda tensor: tensor.to(device, non_blocking=non_blocking))

    def pin_memory(self) -> "Batch":
        """Returns a copy in page-locked memory. A `DataLoader` calls this for `pin_memory=True`."""
        return self.map(Tensor.pin_memory)

    def map(self, change: Callable[[Tensor], Tensor]) -> "Batch":
        """Returns a copy in which `change` has replaced each tensor."""
        batch = copy.copy(self)
        batch.sparse = copy.copy(self.sparse)
        batch.moved = []
        for owner in (batch, batch.sparse):
            tensors = {
                name: value for name, value in vars(owner).items() if isinstance(value, Tensor)
            }
            vars(owner).update({name: change(tensor) for name, tensor in tensors.items()})
        return batch


def move_floats(batch: Batch, device: torch.device, upload: Upload) -> None:
    """Moves the floats and times of a batch to `device`. The IDs stay where lookups need them."""

    def receive(owner: object, name: str, original: Tensor, tensor: Tensor) -> None:
        if not tensor.is_cpu:
            # A program may keep the tensor, which must not keep the step's rows and weights.
            tensor = tensor.clone()
        setattr(owner, name, tensor)
        # A tensor that is made in inference mode has no version counter.
        if not (tensor.is_cpu or tensor.is_inference()):
            batch.moved.append(Moved(tensor, _torch_private.version(tensor), original))

    if batch.sparse.weights_or_none() is not None:
        batch.sparse = copy.copy(batch.sparse)
    for owner in (batch, batch.sparse):
        for name, value in vars(owner).items():
            if isinstance(value, Tensor) and (value.is_floating_point() or name == "_times"):
                upload.add(value, device, partial(receive, owner, name, value))


def example_batch(schema: Schema, columns: _native.Columns) -> Batch:
    """Repeats a single sample, because an export would take a batch size of 1 for a constant."""
    if columns.size > 1:
        return Batch(schema, columns)
    ends = columns.lengths.cumsum()
    doubled = _native.Columns(
        size=2,
        epoch=columns.epoch,
        values=np.concatenate([np.tile(bag, 2) for bag in np.split(columns.values, ends)]),
        lengths=columns.lengths.repeat(2),
        value_weights=np.concatenate(
            [np.tile(bag, 2) for bag in np.split(columns.value_weights, ends)]
        ),
        weighted=columns.weighted,
        numbers=np.tile(columns.numbers, 2),
        missing_numbers=np.tile(columns.missing_numbers, 2),
        passthrough=columns.passthrough * 2,
        times=np.tile(columns.times, 2),
        parallel_floats=np.tile(columns.parallel_floats, 2),
        labels=np.tile(columns.labels, 2),
        weights=np.tile(columns.weights, 2),
        users=np.tile(columns.users, 2),
        groups=np.tile(columns.groups, 2),
    )
    return Batch(schema, doubled)
