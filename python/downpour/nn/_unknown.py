"""A trained vector for the IDs that have no row (docs/guides/cold-start.md)."""

from collections.abc import MutableMapping, Sequence
from itertools import groupby

import torch
from torch import Tensor, nn

from downpour._base import _check
from downpour.nn._jagged import KeyedTensor
from downpour.nn._rows import EmbeddingModule, TableDefinition

#: A row counts as untrained while all its elements are smaller than the first of these, and as
#: trained once one exceeds the second. The default rows start with a standard deviation of 0.01,
#: and the default rule moves each element by 0.05 at first. Unlike a norm, the largest element
#: stays the same when a warm start widens the row.
_UNTRAINED_MAX = 0.045
_TRAINED_MIN = 0.065
#: Hiding an ID costs as much as dropping its sample would, which in a short run on MovieLens is
#: 0.001 of AUC for each percent of the samples. So all features together hide at most this share.
_HIDDEN_MAX = 0.25
#: The default for each feature is at most this.
ID_DROPOUT_MAX = 1 / 32
_PROBES = 24
#: Smaller batches hide nothing. They come from streams, which meet new IDs all the time.
_BATCH_SIZE_MIN = 32
#: With more, the vectors follow the noise of their few samples. With less, a run of a hundred
#: steps does not get them there. A batch norm amplifies both their effect and their noise.
_SPEED = 12.0
_SPEED_BEFORE_NORM = 5.0


def hidden_samples(rows: Tensor, share: Tensor | float, features: int) -> Tensor:
    """Marks a share of the samples for each feature, rounded up, with shape `[batch, features]`.

    They are consecutive, from a place that the signs of some of the `[batch, width]` rows select. A
    fixed place would prefer the positives of lists that begin with one. A random one would differ
    between devices, under `torch.compile` and after a resume.
    """
    size, width = rows.shape
    probes = torch.arange(1, _PROBES + 1, device=rows.device)
    signs = rows.detach()[(probes * size - 1) // _PROBES, probes % width] > 0
    first = (signs * (probes**3 * 40503 % 65521)).sum()
    starts = first + torch.arange(features, device=rows.device) * size // features
    return (torch.arange(size, device=rows.device).unsqueeze(1) - starts) % size < share * size


class FastWeights(nn.Module):
    """Dense weights that start at zero, and under Adam move about as fast as rows do.

    The jobs and state dicts of format versions 1 to 3 lack them, which equals weights of zero.
    """

    def __init__(self, size: int, speed: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(size))
        #: False in a job that was trained without them.
        self.is_used = True
        self._speed = speed
        self.register_load_state_dict_pre_hook(_add_missing_weight)

    def scaled(self) -> Tensor:
        values = self._speed * self.weight
        if not self.training:
            return values
        # Only a rule that ignores the gradient's size speeds up. SGD could diverge.
        return values.detach() + (self.weight - self.weight.detach()) / self._speed


def _add_missing_weight(
    module: FastWeights, state: MutableMapping[str, Tensor], prefix: str, *_: object
) -> None:
    state.setdefault(prefix + "weight", torch.zeros_like(module.weight))


class UnknownVectors(FastWeights):
    """Adds a feature's vector to each of its embeddings that has not been trained.

    A network learns nothing about the initial values of rows, because the first step leaves them.
    So it would give a new ID an arbitrary score. Training therefore hides a few known IDs, from
    which the vectors learn what an average one does.

    Args:
        dims: The width of each feature in the last dimension of the input.
        applies: Whether each feature has one ID. The mean of many trained rows is small too.
        batch_norm: Whether the layers that follow have one.
    """

    _applies: Tensor

    def __init__(
        self, dims: Sequence[int], applies: Sequence[bool], batch_norm: bool = False
    ) -> None:
        super().__init__(sum(dims), _SPEED_BEFORE_NORM if batch_norm else _SPEED)
        #: The number of features and their width, for each run of equal widths.
        self._runs = [(len(list(run)), dim) for dim, run in groupby(dims)]
        #: The largest share of the samples that it makes sense to hide for each feature.
        self.share_max = _HIDDEN_MAX / max(sum(applies), 1)
        self.register_buffer("_applies", torch.tensor(list(applies)), persistent=False)

    def fill(self, rows: Tensor, hidden_share: Tensor | float) -> Tensor:
        """Maps embeddings with shape `[batch, sum(dims)]` to the same shape."""
        kept, added = self.terms(rows, hidden_share)
        return kept + added

    def terms(self, rows: Tensor, hidden_share: Tensor | float) -> tuple[Tensor, Tensor]:
        """Returns the terms of `fill`: the embeddings without hidden ones, and what they gain."""
        if not self.is_used:
            return rows, torch.zeros_like(rows)
        is_hidden = None
        if self.training and len(rows) >= _BATCH_SIZE_MIN:
            is_hidden = hidden_samples(rows, hidden_share, len(self._applies)) & self._applies
        widths = [count * dim for count, dim in self._runs]
        groups = [rows] if len(widths) == 1 else rows.split(widths, 1)
        vectors = [self.scaled()] if len(widths) == 1 else self.scaled().split(widths)
        kept, gained = [], []
        first = 0
        for run, own, added in zip(self._runs, groups, vectors, strict=True):
            features = slice(first, first + run[0])
            first += run[0]
            own = own.unflatten(1, run)  # [batch, features, dim]
            if is_hidden is not None:
                own = own * (~is_hidden[:, features, None]).to(own.dtype)
            largest = own.detach().abs().amax(2, keepdim=True)
            shares = ((_TRAINED_MIN - largest) / (_TRAINED_MIN - _UNTRAINED_MAX)).clamp(0, 1)
            shares = shares * self._applies[features, None]
            kept.append(own.flatten(1))
            gained.append((shares * added.view(run).to(own.dtype)).flatten(1))
        if len(kept) == 1:
            return kept[0], gained[0]
        return torch.cat(kept, 1), torch.cat(gained, 1)


class OutOfVocabulary(UnknownVectors):
    """Wraps an embedding module, so that an ID without a row scores like an average one.

    Each feature gets a trained vector, which is added to the embeddings that still have the size of
    their initial values. In training mode, a few samples get it in place of their own rows. The
    ready rankers do the same (docs/guides/cold-start.md).

    Args:
        embeddings: An `Embedding`, an `EmbeddingBag` or an `EmbeddingBagCollection`. Features with
            the pooling "mean" or "sqrtn" stay as they are.
        id_dropout: The share of the samples in which training hides the ID of each feature.
            Default: 1/32, or a quarter for all features together if that is less.

    Shape:
        - Input: that of `embeddings`, with one ID or one bag for each sample.
        - Output: that of `embeddings`.

    Raises:
        ValueError: New rows start larger than the default, `Normal(std=0.01)`, so they cannot be
            told from trained ones.

    Examples:
        >>> items = downpour.nn.OutOfVocabulary(downpour.nn.Embedding("item", 8))
        >>> optimizer = cluster.job("vocabulary").optimizer(items)
        >>> items(["book", "pen", "lamp"]).shape
        torch.Size([3, 8])
    """

    def __init__(self, embeddings: EmbeddingModule, id_dropout: float | None = None) -> None:
        if not isinstance(embeddings, EmbeddingModule):
            raise TypeError(f"embeddings must be of downpour.nn, got {type(embeddings).__name__}")
        for table in embeddings.definitions.values():
            if not _starts_small(table):
                raise ValueError(
                    f"the new rows of table {table.name!r} cannot be told from trained ones; use "
                    "the default `init`, or one whose values stay below 0.045"
                )
        super().__init__(*features_of(embeddings))
        self.embeddings = embeddings
        default = min(ID_DROPOUT_MAX, self.share_max)
        self.id_dropout = default if id_dropout is None else checked_dropout(id_dropout)

    def forward(self, *args: object, **kwargs: object) -> Tensor | KeyedTensor:
        found: Tensor | KeyedTensor = self.embeddings(*args, **kwargs)
        if isinstance(found, KeyedTensor):
            filled = self.fill(found.values(), self.id_dropout)
            return KeyedTensor(found.keys(), found.length_per_key(), filled)
        if found.ndim != 2:
            raise ValueError(
                "OutOfVocabulary takes one ID or bag for each sample, but got embeddings of shape "
                f"{list(found.shape)}; wrap a module for each feature, and none for a sequence"
            )
        return self.fill(found, self.id_dropout)


def checked_dropout(id_dropout: float) -> float:
    if _check.number("id_dropout", id_dropout, 0) >= 1:
        raise ValueError(f"id_dropout must be below 1, got {id_dropout}")
    return id_dropout


def features_of(embeddings: EmbeddingModule) -> tuple[list[int], list[bool]]:
    """Returns the arguments of `UnknownVectors` for the results of a module."""
    if (dims := getattr(embeddings, "output_dims", None)) is not None:
        return dims, [pooling == "sum" for pooling in vars(embeddings)["output_poolings"]]
    return [embeddings.definitions["rows"].dim], [getattr(embeddings, "mode", "sum") == "sum"]


def _starts_small(table: TableDefinition) -> bool:
    kind, first, second = table.init
    largest = abs(first) + 4 * second if kind == "normal" else max(abs(first), abs(second))
    return largest <= _UNTRAINED_MAX
