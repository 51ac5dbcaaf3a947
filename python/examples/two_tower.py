"""Trains a two-tower retriever with in-batch negatives and the logQ correction.

    python two_tower.py --export models/two-tower
    psctl local --workers 2 -- python two_tower.py --data ml-100k/u.data

Source: Yi et al., "Sampling-Bias-Corrected Neural Modeling for Large Corpus Item Recommendations",
RecSys 2019.
"""

import argparse

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import downpour

TEMPERATURE = 0.15
K = 20


class Tower(nn.Module):
    """Maps IDs to unit vectors. Further features would be concatenated before the MLP."""

    def __init__(self, table: str, dim: int = 32) -> None:
        super().__init__()
        self.embedding = downpour.nn.Embedding(table, dim, init=downpour.init.Normal(std=0.1))
        self.mlp = nn.Sequential(nn.Linear(dim, 2 * dim), nn.ReLU(), nn.Linear(2 * dim, dim))

    def forward(self, ids: Tensor) -> Tensor:
        x = self.embedding(ids)
        return F.normalize(x + self.mlp(x), dim=-1)


class TwoTowers(nn.Module):
    """Returns the vectors under the names that make an export a retrieval model."""

    def __init__(self) -> None:
        super().__init__()
        self.user, self.item = Tower("user"), Tower("item")

    def forward(self, user: Tensor, item: Tensor) -> dict[str, Tensor]:
        return {"user": self.user(user), "item": self.item(item)}


def synthetic_pairs(users: int, items: int) -> Tensor:
    """Returns 40 (user, item) pairs per user, drawn by hidden tastes and by popularity."""
    affinity = torch.randn(users, 8) @ torch.randn(8, items)
    popularity = -torch.arange(1, items + 1).log()
    chosen = (0.7 * affinity + popularity).softmax(1).multinomial(40)
    return torch.stack([torch.arange(users).repeat_interleave(40), chosen.flatten()], dim=1)


def recall(scores: Tensor, users: Tensor, catalog: Tensor, train: Tensor, test: Tensor) -> float:
    """Returns the mean recall@K among unseen items. `scores` has the shape `[users, catalog]`."""
    total = 0.0
    for user, row in zip(users, scores, strict=True):
        seen, wanted = train[train[:, 0] == user, 1], test[test[:, 0] == user, 1]
        top = row.masked_fill(torch.isin(catalog, seen), -torch.inf).argsort(descending=True)[:K]
        total += torch.isin(wanted, catalog[top]).float().mean().item()
    return total / len(users)


def main(argv: list[str] | None = None) -> dict[str, float] | None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    add = parser.add_argument
    add("--data", metavar="FILE", help="lines that start with two integers: a user and an item")
    add("--users", metavar="N", type=int, default=4000, help="synthetic users, without --data")
    add("--items", metavar="N", type=int, default=2000, help="synthetic items, at least 40")
    add("--epochs", metavar="N", type=int, default=4, help="default: %(default)s")
    add("--job", metavar="NAME", default="two-tower", help="default: %(default)s")
    add("--export", metavar="PATH", help="export for `psctl recommend`; needs the onnx extra")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    torch.manual_seed(0)  # All workers must make the same data and the same split.
    if args.data:
        pairs = torch.from_numpy(np.loadtxt(args.data, np.int64, usecols=(0, 1))).unique(dim=0)
    else:
        pairs = synthetic_pairs(args.users, args.items)
    test, train = pairs[torch.randperm(len(pairs))].tensor_split([len(pairs) // 10])
    catalog, index, counts = train[:, 1].unique(return_inverse=True, return_counts=True)
    dataset = TensorDataset(train[:, 0], train[:, 1], (counts / len(train)).log()[index])
    sampler = DistributedSampler(dataset, downpour.worker_count(), downpour.worker_index())

    with downpour.connect() as cluster:
        job, model = cluster.job(args.job), TwoTowers()
        optimizer = job.optimizer(model, sparse=downpour.optim.Adagrad(lr=0.1))
        for epoch in range(args.epochs):
            sampler.set_epoch(epoch)
            for user, item, log_q in DataLoader(dataset, batch_size=512, sampler=sampler):
                # The other items of the batch are the negatives. Popular items are there more
                # often, and subtracting the log of their frequency removes that bias.
                logits = model.user(user) @ model.item(item).T / TEMPERATURE - log_q
                is_duplicate = (item[:, None] == item).fill_diagonal_(False)
                logits = logits.masked_fill(is_duplicate, -torch.inf)
                loss = F.cross_entropy(logits, torch.arange(len(item)))
                optimizer.zero_grad()
                loss.backward()
                optimizer.step(loss=loss)
        if not job.is_chief:
            return None
        job.wait_for_workers()
        model.eval()
        users = test[:, 0].unique()[:1000]  # A sample of the users keeps the evaluation short.
        with torch.no_grad():
            scores = model.user(users) @ model.item(catalog).T
        if args.export:
            job.export(args.export, example=(train[:8, 0], train[:8, 1]))
    result = recall(scores, users, catalog, train, test)
    baseline = recall(counts.float().expand_as(scores), users, catalog, train, test)
    print(f"Two towers: recall@{K} {result:.3f}\nPopularity: recall@{K} {baseline:.3f}")
    return {"recall": result, "baseline_recall": baseline}


if __name__ == "__main__":
    main()
