"""Recommends the next item with HSTU, which sees the times of a history, from a log to a top 10.

    python hstu.py

Source: Zhai et al., "Actions Speak Louder than Words: Trillion-Parameter Sequential Transducers for
Generative Recommendations", ICML 2024, section 3. It needs the extras `interactions` and `onnx`.
"""

import argparse
import tempfile

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

import downpour
from downpour.interactions import prepare

LENGTH, DIM, HEADS = 16, 32, 2
#: The gaps between events, in seconds, fall into buckets that double in width.
GAP_BOUNDS = 2 ** torch.arange(20)


def synthetic_log(users: int, genres: int = 20) -> dict[str, np.ndarray]:
    """Users stay with a genre of ten items during a visit, and take the next one after a break."""
    shape = (users, LENGTH + 3)
    is_break = np.random.random(shape) < 0.5
    gaps = np.where(is_break, 86_400, 60) * np.random.lognormal(0, 0.5, shape)
    genre = (np.random.randint(genres, size=(users, 1)) + is_break.cumsum(1)) % genres
    items = 10 * genre + np.random.randint(10, size=shape)
    times = 1_800_000_000 + gaps.astype(np.int64).cumsum(1)
    return {"user": np.arange(users).repeat(shape[1]), "item": items.ravel(), "time": times.ravel()}


class Layer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(DIM), nn.Linear(DIM, 4 * DIM), nn.SiLU())
        self.distance_bias = nn.Parameter(0.1 * torch.randn(LENGTH))
        self.gap_bias = nn.Parameter(0.1 * torch.randn(len(GAP_BOUNDS) + 1))
        self.output = nn.Linear(DIM, DIM)

    def forward(self, states: Tensor, buckets: Tensor) -> Tensor:
        gate, *parts = self.project(states).chunk(4, -1)
        value, query, key = (part.unflatten(2, (HEADS, -1)).transpose(1, 2) for part in parts)
        distances = torch.arange(LENGTH)[:, None] - torch.arange(LENGTH)
        bias = self.distance_bias[distances.abs()] + self.gap_bias[buckets]
        # There is no softmax. Padding comes last, so the causal mask hides it too.
        attention = F.silu(query @ key.transpose(2, 3) + bias[:, None]) * (distances >= 0) / LENGTH
        pooled = (attention @ value).transpose(1, 2).flatten(2)
        return states + self.output(F.layer_norm(pooled, [DIM]) * gate)


class HSTU(nn.Module):
    def __init__(self, schema: downpour.Schema) -> None:
        super().__init__()
        self.schema = schema
        self.signature = downpour.Signature.retriever(schema, "item")
        self.item_set = downpour.nn.ItemSet(schema, "item", count_histories=True)
        self.history = downpour.nn.Embedding("item", DIM, init=downpour.init.Normal(std=0.1))
        self.items = downpour.nn.Embedding("item", DIM, init=downpour.init.Normal(std=0.1))
        self.layers = nn.ModuleList([Layer(), Layer()])

    def forward(self, batch: downpour.Batch, with_positions: bool = False) -> dict[str, Tensor]:
        is_last = torch.arange(LENGTH) == batch.lengths("history")[:, None] - 1
        # Each position predicts for the time of the next event. A request supplies the last one.
        times = batch["history_time"]
        asked_at = torch.where(is_last, batch["time"][:, None], times.roll(-1, 1))
        buckets = ((asked_at[:, :, None] - times[:, None])[..., None] >= GAP_BOUNDS).sum(3)
        states = self.history(batch["history"])
        for layer in self.layers:
            states = layer(states, buckets)
        vectors = {"user": (states * is_last[..., None]).sum(1), "item": self.items(batch["item"])}
        return vectors | {"positions": states, "is_last": is_last} if with_positions else vectors

    def training_loss(self, batch: downpour.Batch) -> Tensor:
        self.item_set.observe(batch)
        result, history = self(batch, with_positions=True), batch["history"]
        targets = torch.where(result["is_last"], batch["item"][:, None], history.roll(-1, 1))
        queries, is_event = result["positions"], history != downpour.PADDING
        if any(own.name == "target_lag" for own in self.schema.parallel):  # Events share times.
            lags = batch["target_lag"].nan_to_num().long().roll(-1, 1).where(~result["is_last"], 1)
            is_event &= lags > 0
            sources = (torch.arange(LENGTH) + 1 - lags) * is_event
            queries = queries.take_along_dim(sources[..., None], 1)
        positive = (queries[is_event] * self.items(targets[is_event])).sum(1)
        negatives = queries[is_event] @ self.items(self.item_set.sample(256)[0]["item"]).T
        return F.softplus(negatives.logsumexp(1) - positive).mean()


def main(argv: list[str] | None = None) -> dict[str, float]:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--users", metavar="N", type=int, default=4000, help="default: %(default)s")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    hit_rates = {}
    with tempfile.TemporaryDirectory() as root, downpour.connect() as cluster:
        options = {"history": LENGTH, "keep_repeats": True, "parallel": {"time": "time"}}
        data = prepare(synthetic_log(args.users), f"{root}/data", "sequences", **options)
        schema = downpour.Schema(data.schema.to_dict() | {"dim": DIM})
        untimed = downpour.models.SASRec(schema.to_dict() | {"parallel": []}, dropout=0.0)
        for name, model in {"SASRec": untimed, "HSTU": HSTU(schema)}.items():
            job = cluster.job(name.lower())
            job.optimizer(model, downpour.optim.Adagrad(lr=0.1), downpour.optim.Adam(lr=0.01))
            job.fit(model, data.train, batch_size=64, epochs=4)
            hit_rates[name] = job.evaluate(data.test, k=10)["hr@10"]
            print(f"{name}: hit rate@10 {hit_rates[name]:.3f}")
        job.export(f"{root}/model")
        recommender = downpour.Recommender(downpour.load(f"{root}/model"), data.items)
        for when, pause in {"A minute": 60, "A day": 86_400}.items():
            user = {"history": [3], "history_time": [1_900_000_000], "time": 1_900_000_000 + pause}
            top = [item["id"] for item in recommender.recommend(user)["items"]]
            print(f"{when} after item 3: {top}")
    return hit_rates


if __name__ == "__main__":
    main()
