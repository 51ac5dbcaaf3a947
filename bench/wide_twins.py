"""The ready models of wide.py, and their twins in plain PyTorch."""

import itertools
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import polars as pl
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import downpour as dp

TEXTS = ["user", *(f"c{i}" for i in range(8))]
NUMBERS = [f"n{i}" for i in range(4)]
KEYS = [*TEXTS, "item"]
LENGTH = 20
RANKER = {"dim": 24, "key": [{"columns": KEYS}], "number": [{"columns": NUMBERS}], "user": "user"}
RANKER["label"] = [{"column": "click"}]
SEEN = {"column": "seen", "table": "item", "pool": "padded", "max_len": LENGTH, "keep": "last"}
PAIRS = {"dim": 64, "key": [{"columns": ["user", "item"]}], "user": "user"}
MODELS: dict[str, Callable[[], Any]] = {
    "DeepFM": partial(dp.models.DeepFM, RANKER),
    "DCNv2": partial(dp.models.DCNv2, RANKER),
    "MMoE": partial(dp.models.MMoE, RANKER | {"label": [{"column": "click"}, {"column": "buy"}]}),
    "DIN": partial(dp.models.DIN, RANKER | {"key": [{"columns": KEYS}, SEEN]}),
    "TwoTower": partial(dp.models.TwoTower, PAIRS, "item"),
    "SASRec": partial(dp.models.SASRec, {"dim": 32, "key": [{"column": "item"}, SEEN]}),
}


class Rows(dict[str, Tensor]):
    """A batch for a twin. It has indices from 1 on, and the attributes that the models read."""

    sparse = property(lambda self: self)
    missing_numbers = property(lambda self: self["missing"])
    numbers = property(lambda self: self["x"])
    labels = property(lambda self: self["y"])
    loss_weights = None
    weights_or_none = staticmethod(lambda: None)

    def __len__(self) -> int:
        return self["x"].shape[0]

    def lengths(self, name: str) -> Tensor:
        return (self[name] != dp.PADDING).sum(1)

    def batches(self, size: int, shuffle: bool = False) -> Iterable["Rows"]:
        order = torch.randperm(len(self)) if shuffle else slice(None)
        columns = (values[order].split(size) for values in self.values())
        return (Rows(zip(self, parts, strict=True)) for parts in zip(*columns, strict=True))

    def add_numbers(self, frame: pl.DataFrame) -> "Rows":
        numbers = frame.select(NUMBERS).to_torch(dtype=pl.Float32).contiguous()
        return Rows(self, x=numbers.nan_to_num(), missing=numbers.isnan().float())


class Lookup(nn.Module):
    """Stands for an `Embedding`, or with `names` for a collection, in one sparse `weight`."""

    def __init__(self, weight: nn.Parameter, names: list[str]) -> None:
        super().__init__()
        self.weight = weight
        self.names = names
        self.output_names = names
        self.output_dims = [weight.shape[1]] * len(names)

    def forward(self, ids: Any) -> Any:
        if not self.names:
            return F.embedding(ids.clamp(min=0), self.weight, padding_idx=0, sparse=True)
        rows = F.embedding(torch.stack([ids[n] for n in self.names], 1), self.weight, sparse=True)
        return dp.nn.KeyedTensor(self.names, [rows.shape[2]] * len(self.names), rows.flatten(1))


class Twin:
    """A ready model with plain embeddings, and a vocabulary for each text column of a frame."""

    def __init__(self, kind: str, frame: pl.DataFrame, items: int) -> None:
        self.model = model = MODELS[kind]()
        self.names = [feature.name for feature in model.schema.features]
        self.words = {name: pl.Enum(frame[name].unique()) for name in self.names if name in TEXTS}
        sizes = [items + 1, *(len(words.categories) for words in self.words.values())]
        self.starts = dict(zip(self.words, itertools.accumulate(sizes), strict=False))
        weight = torch.empty(sum(sizes), model.schema.features[0].dim + (kind == "DeepFM"))
        self.weight = nn.Parameter(weight.normal_(0, 0.1 if kind == "SASRec" else 0.01))
        for path, module in list(model.named_modules()):
            if isinstance(module, dp.nn.Embedding | dp.nn.EmbeddingBagCollection):
                model.set_submodule(path, Lookup(self.weight, getattr(module, "output_names", [])))
            elif isinstance(module, dp.nn.NumberEncoder) and module.input_dim:
                module.fit(frame[:8192].select(NUMBERS).to_numpy())
                module.observes_batches = False
            elif isinstance(module, dp.nn.ItemSet):
                counts = frame["item"].to_torch().bincount(minlength=items + 1).clamp(min=1)
                module.observe = lambda rows: None
                module.shares = (counts / len(frame)).take
                module.size = lambda: items
                module.sample = lambda n: (self.ids(torch.randint(1, items, [n])), n / items)

    @staticmethod
    def ids(items: Tensor) -> Rows:
        return Rows(item=items, x=torch.empty(len(items), 0), y=torch.empty(len(items), 0))

    def encode(self, frame: pl.DataFrame) -> Rows:
        rows = self.ids(frame["item"].to_torch())
        for name, words in self.words.items():
            rows[name] = frame[name].cast(words).to_physical().to_torch().long() + self.starts[name]
        if "seen" in self.names:
            is_item = torch.arange(LENGTH) < frame["seen"].list.len().to_torch().long()[:, None]
            seen = frame["seen"].explode().to_torch()
            rows["seen"] = torch.full(is_item.shape, dp.PADDING).masked_scatter_(is_item, seen)
        if labels := list(self.model.schema.labels):
            rows["y"] = frame[labels].to_torch(dtype=pl.Float32).squeeze(1)
        return rows.add_numbers(frame) if labels else rows

    @torch.inference_mode()
    def score(self, frame: pl.DataFrame) -> Any:
        return torch.cat([*map(self.model, self.encode(frame).batches(1024))]).sigmoid().numpy()
