"""Embedding modules whose rows live on the parameter servers.

A table has a name in place of a size. Any 64-bit integer is an ID, as `int64` or as `uint64` with
the same bits, and so is any string. `downpour.PADDING`, `None` among strings and the empty string
embed to zeros. Modules with the same table name share their rows.

A row is created by the first push that has a gradient for it, so a prediction creates none. Results
are on the module's device, and IDs are best left on the CPU. `torch.compile` leaves these modules
out of its graphs, so it needs `fullgraph=False`.

The modules work once the model has been passed to `Job.optimizer` or `Job.attach`.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol, TypeVar

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import ArrayLike
from torch import Tensor
from torch.types import Device

from downpour._base import _check, _gpu
from downpour.data._batch import SparseFeatures
from downpour.data._keys import Ids, checked_rows, flatten, is_nested, is_transposed, to_keys
from downpour.data._schema import Schema, SchemaSource
from downpour.data._storage import Storage
from downpour.init import Initializer, Uniform
from downpour.nn._batch_rows import Request
from downpour.nn._inputs import Inputs
from downpour.nn._interception import interceptable
from downpour.nn._items import ItemSet
from downpour.nn._jagged import Jagged, JaggedFeatures, KeyedTensor, check_offsets, check_weights
from downpour.nn._numbers import NumberEncoder
from downpour.nn._pool import pool
from downpour.nn._rows import EmbeddingModule, Found, InitialRows, NormLimit, TableDefinition
from downpour.nn._unknown import OutOfVocabulary
from downpour.nn._weight import TableWeight, reject_write

__all__ = [
    "Embedding",
    "EmbeddingBag",
    "EmbeddingBagCollection",
    "EmbeddingBagConfig",
    "Inputs",
    "ItemSet",
    "KeyedTensor",
    "NumberEncoder",
    "OutOfVocabulary",
    "freeze_table",
]

# A program may move its model to "cuda" before it connects.
_gpu.select_own()


_Module = TypeVar("_Module", bound="_SingleTable")


class _SingleTable(EmbeddingModule):
    #: Only a module that replaces a table of PyTorch has this.
    num_embeddings: int

    def __init__(
        self,
        table: TableDefinition,
        padding_idx: int | str | None,
        max_norm: float | None,
        norm_type: float,
        weight: Tensor | None,
        device: Device,
        dtype: torch.dtype | None,
    ) -> None:
        if max_norm is not None:
            table = table._replace(limit=NormLimit.checked(max_norm, norm_type))
        if weight is not None:
            raise ValueError("_weight is not supported; use from_pretrained(name, embeddings)")
        super().__init__([table], device, dtype)
        self.name = table.name
        self.embedding_dim = table.dim
        self.padding_idx = padding_idx
        #: The key of `padding_idx`, unless that has a row.
        self.padding_key: int | None = None
        if padding_idx is not None:
            key = to_keys(padding_idx, self.name, "padding_idx")
            if key.ndim:
                raise TypeError("padding_idx must be one integer or string")
            self.padding_key = int(key)

    @classmethod
    def from_pretrained(
        cls: type[_Module],
        name: str,
        embeddings: ArrayLike,
        ids: Ids | None = None,
        freeze: bool = True,
        **options: object,
    ) -> _Module:
        """Creates a module whose table starts with the given rows.

        `Job.optimizer` uploads them if the job does not have the table yet. One worker does so
        before any trains, and a resumed job keeps its trained rows. They never expire.

        Args:
            name: The table's name.
            embeddings: A tensor or an array of finite numbers, with shape `[n, embedding_dim]`.
            ids: The distinct integers or strings of these rows. Default: 0 to `n - 1`. For integers
                that a schema hashes, pass `downpour.hash_ids(name, ids)`.
            freeze: Whether the table stays as it is. The default is that of PyTorch.
            options: Other arguments of the class. As in PyTorch, the `padding_idx` of an
                `Embedding` keeps a row that it is given.

        Raises:
            ValueError: An ID is repeated, or `embeddings` is invalid.

        Examples:
            >>> vectors = torch.tensor([[1.0, 2.0], [3.0, 4.0]])
            >>> words = downpour.nn.Embedding.from_pretrained("word", vectors, ["rain", "snow"])
            >>> optimizer = cluster.job("pretrained").optimizer(words)
            >>> words(["snow"]).tolist()
            [[3.0, 4.0]]
        """
        _check.instance("name", name, str, "the table's name")
        if len(shape := np.shape(embeddings)) != 2:
            raise ValueError(f"embeddings must have shape [n, embedding_dim], got {list(shape)}")
        keys = to_keys(np.arange(shape[0]) if ids is None else ids, name, "ids")
        values = checked_rows(keys, embeddings, shape[1], "embeddings")
        if isinstance(embeddings, Tensor) and embeddings.is_floating_point():
            options = {"device": embeddings.device, "dtype": embeddings.dtype, **options}
        arguments: dict[str, Any] = {"name": name, "embedding_dim": shape[1], **options}
        module = cls(**arguments)
        module._set_initial(
            InitialRows(keys, torch.from_numpy(np.require(values, None, ["C", "W"])))
        )
        return module.requires_grad_(not freeze)

    @property
    @torch.compiler.disable
    def weight(self) -> Tensor:
        """The current rows of a table from `downpour.convert`, as a read-only tensor.

        Its shape is `[num_embeddings, embedding_dim]`. An operation on it or on a view of it reads
        the rows that it needs from the servers.

        Raises:
            AttributeError: The module is not from `downpour.convert`, so its table has no size.
            UsageError: Later, for a write, a backward pass or an export that uses the tensor.
        """
        return TableWeight.of(self, self.num_embeddings)

    def __setattr__(self, name: str, value: object) -> None:
        # `Module` would register a parameter of this name, which no lookup uses.
        if name == "weight":
            reject_write(self)
        super().__setattr__(name, value)  # type: ignore[arg-type]

    def reset_parameters(self) -> None:
        """Does nothing while all rows are yet to be drawn from `init`.

        Raises:
            UsageError: The table has rows, from a job, `from_pretrained` or `downpour.convert`.
        """
        if self.row_source is not None or self.initial_rows is not None:
            reject_write(self)

    @property
    def max_norm(self) -> float | None:
        """The largest norm of a row that the module was created with."""
        limit = self.definitions["rows"].limit
        return None if limit is None else limit.max_norm

    @property
    def norm_type(self) -> float:
        """The p of the p-norm that `max_norm` limits."""
        limit = self.definitions["rows"].limit
        return 2.0 if limit is None else float(limit.norm_type)

    def find(self, input: Ids) -> Found:
        """Looks up IDs of any shape. The positions have the same shape."""
        keys = to_keys(input, self.name, "input")
        request = Request.of(self.name, flatten(keys), self.padding_key)
        [found] = self._lookup([request], "input", input)
        if is_transposed(keys):
            return found._replace(positions=found.positions.view(keys.T.shape).t())
        return found._replace(positions=found.positions.view(keys.shape))

    def extra_repr(self) -> str:
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx!r}"
        limit = "" if self.max_norm is None else f", max_norm={self.max_norm}"
        return f"{self.name!r}, {self.embedding_dim}{padding}{limit}"


class Embedding(_SingleTable):
    """Looks up one row per ID, like `torch.nn.Embedding`.

    Args:
        name: The table's name, from the characters `A-Z a-z 0-9 . _ - /`.
        embedding_dim: The number of floats in a row.
        padding_idx: An ID that embeds to zeros and gets no gradient. A negative number is an ID
            like any other, since a table has no end to count from.
        max_norm: Longer rows are scaled down to this norm. It becomes an option of the table's
            rule (see `downpour.optim`), so it applies to every reader of the table.
        norm_type: The p of the p-norm for `max_norm`, 1 or 2.
        scale_grad_by_freq: Whether to divide a row's gradient by its frequency in the call.
        sparse: Has no effect: updates are always sparse.
        dtype: The type of the results. The servers compute in `float32`.
        init: The initial values. Default: `downpour.init.Normal(std=0.01)`, whereas PyTorch uses a
            standard deviation of 1.
        storage: The precision, admission and eviction of the rows. Default: those that the table
            has, which for a new one means that every ID keeps a row of `float32`.

    Shape:
        - Input: `[*]`, integers or strings.
        - Output: `[*, embedding_dim]`.

    Examples:
        >>> items = downpour.nn.Embedding("item", 8)
        >>> optimizer = cluster.job("embedding").optimizer(items)
        >>> items(torch.tensor([[3, 2**62], [-5, 3]])).shape
        torch.Size([2, 2, 8])
        >>> items(["book", "pen", "lamp"]).shape
        torch.Size([3, 8])
    """

    def __init__(
        self,
        name: str,
        embedding_dim: int,
        padding_idx: int | str | None = None,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        sparse: bool = False,
        _weight: Tensor | None = None,
        _freeze: bool = False,
        device: Device = None,
        dtype: torch.dtype | None = None,
        *,
        init: Initializer | None = None,
        storage: Storage | None = None,
    ) -> None:
        table = TableDefinition.checked(name, embedding_dim, init, storage)
        super().__init__(table, padding_idx, max_norm, norm_type, _weight, device, dtype)
        self.scale_grad_by_freq = scale_grad_by_freq
        self.requires_grad_(not _freeze)

    def _set_initial(self, rows: InitialRows) -> None:
        super()._set_initial(rows)
        if (
            self.padding_key is not None
            and rows.values.numpy()[rows.keys == self.padding_key].any()
        ):
            self.padding_key = None

    @property
    def has_padding_row(self) -> bool:
        return self.padding_idx is not None and self.padding_key is None

    @interceptable
    def forward(self, input: Ids) -> Tensor:
        found = self.find(input)
        positions = found.positions
        self._count_samples(len(positions) if positions.ndim else 1)
        if self.scale_grad_by_freq:
            output = F.embedding(positions, found.rows, scale_grad_by_freq=True)
        else:
            output = pool(found).view(*positions.shape, self.embedding_dim)
        if self.padding_idx is None or not self.has_padding_row or not output.requires_grad:
            return output
        padding = to_keys(self.padding_idx, self.name, "padding_idx")
        is_padding = torch.as_tensor(to_keys(input, self.name, "input") == padding, device="cpu")
        return torch.where(is_padding.to(output.device)[..., None], output.detach(), output)


class EmbeddingBag(_SingleTable):
    """Pools the rows of each bag of IDs, like `torch.nn.EmbeddingBag`.

    Args:
        mode: "mean" (the default, as in PyTorch), "sum" or "max". An empty bag gives zeros, and
            padding does not count toward a mean.
        include_last_offset: Whether `offsets` ends with the number of IDs.

    The other arguments are those of `Embedding`.

    Shape:
        - `input`: `[ids]` with `offsets`, or `[batch, length]` without. Without `offsets`, it may
          also be a list of lists of different lengths.
        - `offsets`: `[batch]`, the start of each bag in `input`.
        - `per_sample_weights`: the shape of `input`. Requires `mode="sum"`.
        - Output: `[batch, embedding_dim]`.

    Examples:
        >>> tags = downpour.nn.EmbeddingBag("tag", 2, mode="sum", init=downpour.init.Constant(1.0))
        >>> optimizer = cluster.job("bags").optimizer(tags)
        >>> tags(torch.tensor([4, 9, 2]), offsets=torch.tensor([0, 2])).tolist()
        [[2.0, 2.0], [1.0, 1.0]]
        >>> tags([["red", "blue", "new"], []]).tolist()
        [[3.0, 3.0], [0.0, 0.0]]
    """

    def __init__(
        self,
        name: str,
        embedding_dim: int,
        max_norm: float | None = None,
        norm_type: float = 2.0,
        scale_grad_by_freq: bool = False,
        mode: str = "mean",
        sparse: bool = False,
        _weight: Tensor | None = None,
        include_last_offset: bool = False,
        padding_idx: int | str | None = None,
        device: Device = None,
        dtype: torch.dtype | None = None,
        *,
        init: Initializer | None = None,
        storage: Storage | None = None,
    ) -> None:
        table = TableDefinition.checked(name, embedding_dim, init, storage)
        if scale_grad_by_freq:
            raise ValueError("scale_grad_by_freq is not supported by EmbeddingBag")
        super().__init__(table, padding_idx, max_norm, norm_type, _weight, device, dtype)
        self.mode = _check.choice("mode", mode, ("sum", "mean", "max"))
        self.include_last_offset = include_last_offset

    @interceptable
    def forward(
        self, input: Ids, offsets: ArrayLike | None = None, per_sample_weights: Tensor | None = None
    ) -> Tensor:
        has_last = self.include_last_offset
        if offsets is None and is_nested(input) and len({len(bag) for bag in input}) != 1:
            offsets = np.cumsum([0, *map(len, input)])
            has_last = True
            input = [item for bag in input for item in bag]
        keys = to_keys(input, self.name, "input")
        if keys.ndim not in (1, 2):
            raise ValueError(f"input must have 1 or 2 dimensions, got shape {list(keys.shape)}")
        if (keys.ndim == 2) != (offsets is None):
            raise ValueError("offsets must be given if input has 1 dimension, and only then")
        if offsets is None:
            offsets = np.arange(len(keys)) * keys.shape[1]
            has_last = False
        lengths = self._lengths(check_offsets(offsets, keys.size, has_last)[None])
        starts = lengths.cumsum(0) - lengths
        weights = per_sample_weights
        if weights is not None:
            check_weights("per_sample_weights", weights, keys.shape)
            if self.mode != "sum":
                raise ValueError(f"per_sample_weights requires mode='sum', not {self.mode!r}")
        request = Request.of(self.name, keys.ravel(), self.padding_key)
        [found] = self._lookup([request], "input", input)
        self._count_samples(len(starts))
        return pool(found, starts, self.mode, None if weights is None else weights.flatten())

    def extra_repr(self) -> str:
        return f"{super().extra_repr()}, mode={self.mode!r}"


@dataclass
class EmbeddingBagConfig:
    """A table of an `EmbeddingBagCollection`, like TorchRec's class of this name.

    Attributes:
        name: The table's name.
        embedding_dim: The number of floats in a row.
        feature_names: The features that use the table. Default: the table's name.
        pooling: "sum" (the default, as in TorchRec), "mean" or "sqrtn". With weights, "mean"
            divides by their sum and "sqrtn" by the root of the sum of their squares.
        init: The initial values. Default: `downpour.init.Normal(std=0.01)`.
        storage: The precision, admission and eviction of the rows, as for `Embedding`.

    Examples:
        >>> config = downpour.nn.EmbeddingBagConfig("item", 16, feature_names=["item", "history"])
        >>> downpour.nn.EmbeddingBagCollection([config]).output_dim
        32
    """

    name: str
    embedding_dim: int
    feature_names: Sequence[str] = ()
    pooling: str = "sum"
    init: Initializer | None = None
    storage: Storage | None = None


class _TorchRecConfig(Protocol):
    name: str
    embedding_dim: int
    feature_names: list[str]


def _from_torchrec(config: _TorchRecConfig, is_weighted: bool) -> EmbeddingBagConfig:
    if not all(hasattr(config, name) for name in ("name", "embedding_dim", "feature_names")):
        raise TypeError(f"tables must hold EmbeddingBagConfig objects, got {type(config).__name__}")
    pooling = str(getattr(config, "pooling", "sum")).rpartition(".")[2].lower()
    if is_weighted and pooling == "mean":
        raise ValueError(
            f"tables: TorchRec divides the weighted mean of {config.name!r} by the number of IDs, "
            "and Downpour by the sum of the weights; use SUM pooling with weights that are "
            "divided by the length, or downpour.nn.EmbeddingBagConfig"
        )
    init = None
    if size := getattr(config, "num_embeddings", None):
        low, high = (getattr(config, f"weight_init_{end}", None) for end in ("min", "max"))
        bound = math.sqrt(1 / size)
        init = Uniform(-bound if low is None else low, bound if high is None else high)
    return EmbeddingBagConfig(
        config.name, config.embedding_dim, config.feature_names, pooling, init
    )


class _Use(NamedTuple):
    """A feature that a table of a collection embeds."""

    output: int
    feature: str
    pooling: str


class _Group(NamedTuple):
    """The tables of one dimension, with their uses one table after the other."""

    dim: int
    tables: list[str]
    #: The number of uses of each table.
    uses: list[int]
    outputs: list[int]
    features: list[str]
    poolings: list[str]

    @staticmethod
    def of(dim: int, tables: Mapping[str, Sequence[_Use]]) -> "_Group":
        uses = [use for own in tables.values() for use in own]
        return _Group(
            dim,
            list(tables),
            list(map(len, tables.values())),
            [use.output for use in uses],
            [use.feature for use in uses],
            [use.pooling for use in uses],
        )


class EmbeddingBagCollection(EmbeddingModule):
    """Pools many features from many tables in one round trip, like TorchRec's class of this name.

    Args:
        tables: `EmbeddingBagConfig` objects. TorchRec's own are accepted too. Their rows start in
            TorchRec's uniform range, but `num_embeddings` does not limit the IDs, and `init_fn` and
            `data_type` are not used.
        is_weighted: Whether the input has one weight per ID.

    Attributes:
        output_dim: The sum of the dimensions of all features.

    Shape:
        - Input: `Batch.sparse`, a TorchRec `KeyedJaggedTensor`, or any other object with its
          `keys`, `values`, `lengths` and optionally `weights`. Features of no table are ignored.
        - Output: a `KeyedTensor`, whose `values()` has shape `[batch, output_dim]`. A feature that
          several tables use is named `feature@table`.

    Examples:
        >>> from downpour.nn import EmbeddingBagCollection, EmbeddingBagConfig
        >>> configs = [EmbeddingBagConfig("user", 4), EmbeddingBagConfig("item", 8)]
        >>> tables = EmbeddingBagCollection(configs)
        >>> optimizer = cluster.job("collection").optimizer(tables)
        >>> [batch] = downpour.Dataset("clicks.csv", schema)
        >>> pooled = tables(batch.sparse)
        >>> pooled.values().shape, pooled["item"].shape
        (torch.Size([4, 12]), torch.Size([4, 8]))
    """

    def __init__(
        self,
        tables: Iterable[EmbeddingBagConfig | _TorchRecConfig],
        is_weighted: bool = False,
        device: Device = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        self._configs = configs = [
            config
            if isinstance(config, EmbeddingBagConfig)
            else _from_torchrec(config, is_weighted)
            for config in _check.instance("tables", tables, Iterable, "a list")  # type: ignore[type-abstract]
        ]
        checked = [
            TableDefinition.checked(config.name, config.embedding_dim, config.init, config.storage)
            for config in configs
        ]
        distinct = {table.name: table for table in checked}
        if not checked:
            raise ValueError("tables must not be empty")
        for table in (table for table in checked if table != distinct[table.name]):
            raise ValueError(f"tables defines {table.name!r} twice, with different settings")
        super().__init__(list(distinct.values()), device, dtype)
        self._is_weighted = is_weighted
        #: Whether weights are used whenever the input has them.
        self.follows_input = False
        uses = []
        for config in configs:
            pooling = _check.choice("pooling", config.pooling, ("sum", "mean", "sqrtn"))
            if isinstance(config.feature_names, str):
                raise TypeError("feature_names must be a list of strings, got one string")
            uses += [(name, config, pooling) for name in config.feature_names or [config.name]]
        features = [name for name, _, _ in uses]
        self.output_dims = [config.embedding_dim for _, config, _ in uses]
        self.output_names = [
            f"{f}@{config.name}" if features.count(f) > 1 else f for f, config, _ in uses
        ]
        self.output_poolings = [pooling for _, _, pooling in uses]
        self.output_dim = sum(self.output_dims)
        groups: dict[int, dict[str, list[_Use]]] = {}
        for index, (feature, config, pooling) in enumerate(uses):
            group = groups.setdefault(config.embedding_dim, {})
            group.setdefault(config.name, []).append(_Use(index, feature, pooling))
        self._groups = [_Group.of(dim, group) for dim, group in groups.items()]

    @classmethod
    def from_schema(
        cls, schema: SchemaSource, init: Initializer | None = None
    ) -> "EmbeddingBagCollection":
        """Creates the tables of a schema's features, except those with `pool = "padded"`.

        The module uses the weights of a batch whenever it has any, including those of maps and
        vectors, which the schema does not mention.
        """
        schema = Schema(schema)
        features = schema.features
        storage = schema.storage
        pooled = [feature for feature in features if feature.pooling != "padded"]
        configs = [
            EmbeddingBagConfig(
                feature.table,
                feature.dim,
                [feature.name],
                feature.pooling,
                init,
                storage.get(feature.table),
            )
            for feature in pooled
        ]
        module = cls(configs, is_weighted=any(feature.weighted for feature in features))
        module.follows_input = not module._is_weighted
        return module

    def embedding_bag_configs(self) -> list[EmbeddingBagConfig]:
        """Returns the configuration of each table."""
        return self._configs

    def is_weighted(self) -> bool:
        """Returns whether the input has one weight per ID."""
        return self._is_weighted

    def requests(self, jagged: Jagged) -> list[Request]:
        """Returns the keys for the tables of each dimension."""
        return [jagged.request(own.tables, own.uses, own.features) for own in self._groups]

    @interceptable
    def forward(self, features: JaggedFeatures) -> KeyedTensor:
        # A batch in which all maps are empty has no weights.
        is_optional = self.follows_input or (
            self._is_weighted and isinstance(features, SparseFeatures)
        )
        jagged = Jagged(features, None if is_optional else self._is_weighted)
        results = self._lookup(self.requests(jagged), "features")
        self._count_samples(jagged.batch_size)
        parts: dict[int, Tensor] = {}
        for (dim, *_, indices, names, poolings), found in zip(self._groups, results, strict=True):
            if jagged.is_one_hot(names):
                positions = found.positions.view(len(names), jagged.batch_size).t()
                pooled = pool(Found(found.rows, positions, found.padding))
            else:
                lengths = jagged.lengths(names)
                sizes = self._lengths(lengths)
                weights = jagged.coefficients(names, poolings, found, sizes)
                starts = sizes.cumsum(0) - sizes
                pooled = pool(found, starts, "sum", weights).view(*lengths.shape, dim)
                pooled = pooled.transpose(0, 1)
            pooled = pooled.reshape(jagged.batch_size, len(names) * dim)
            if indices == list(range(len(self.output_names))):
                return KeyedTensor(self.output_names, self.output_dims, pooled)
            parts.update(zip(indices, pooled.split(dim, 1), strict=True))
        values = torch.cat([parts[index] for index in range(len(parts))], 1)
        return KeyedTensor(self.output_names, self.output_dims, values)

    def extra_repr(self) -> str:
        return ", ".join(f"{table.name!r}: {table.dim}" for table in self.definitions.values())


def freeze_table(model: torch.nn.Module, name: str) -> None:
    """Keeps training from changing one table of a model, such as one of pre-trained vectors.

    It sets `requires_grad` to false for that table alone, also in a module that has several.

    Raises:
        ValueError: The model has no such table.

    Examples:
        >>> model = downpour.models.DeepFM(schema)
        >>> downpour.nn.freeze_table(model, "item")
        >>> optimizer = cluster.job("frozen").optimizer(model)
    """
    names = set()
    for module in (own for own in model.modules() if isinstance(own, EmbeddingModule)):
        for attribute, table in module.definitions.items():
            names.add(table.name)
            if table.name == name:
                module.get_parameter(attribute).requires_grad_(False)
    if name not in names:
        raise ValueError(f"model has no table {name!r}; it has {sorted(names)}")
