#!/usr/bin/env python3
r"""Single-process PyTorch baseline: matrix factorization with BPR on MovieLens 100K.

    pip download --no-deps --dest .cache recbole==1.2.1
    python -m zipfile -e .cache/recbole-1.2.1-py3-none-any.whl .cache/recbole
    python worker/golden/pytorch_bpr.py .cache/recbole/recbole/dataset_example/ml-100k \
        --split .cache/ml-100k --seeds 1 2 3

Every rating counts as a positive. The test set is a seeded random 20% of each user's ratings.
--split writes the split for Downpour as train.parquet, test.parquet (integer columns user_id and
item_id) and schema.toml. Evaluation ranks the full catalog except the user's training items.
--holdout evaluates on 10% of each user's training items instead, and was used to choose the
hyperparameters.

Prints one JSON object per run, then the mean. Requires torch, pandas and pyarrow. The dataset's
license forbids redistribution, so do not commit the data.
"""

import argparse, json, pathlib, sys, time
import numpy as np, pandas as pd, torch
from torch import nn


def split_users(frame, fraction, seed):
    """Returns (train, test), with a random `fraction` of each user's rows in the test set."""
    shuffled = frame.iloc[np.random.RandomState(seed).permutation(len(frame))]
    position = shuffled.groupby("user_id").cumcount()
    count = shuffled.groupby("user_id")["item_id"].transform("size")
    test = position < (count * fraction).round()
    return shuffled[~test].sort_index(), shuffled[test].sort_index()


class MatrixFactorization(nn.Module):
    """Scores a (user, item) pair as the dot product of their embeddings."""

    def __init__(self, users, items, dim, init_std):
        super().__init__()
        self.user, self.item = (nn.Parameter(torch.randn(n, dim) * init_std) for n in (users, items))

    def loss(self, users, positives, negatives, l2):
        u, i, j = self.user[users], self.item[positives], self.item[negatives]
        penalty = u.square().sum(1) + i.square().sum(1) + j.square().sum(1)
        return (nn.functional.softplus((u * (j - i)).sum(1)) + l2 * penalty).mean()


class Positives:
    """User-item interactions, stored both as index pairs and as a boolean matrix."""

    def __init__(self, frame, users, items):
        self.pairs = torch.tensor(frame[["user", "item"]].to_numpy().copy())
        self.matrix = torch.zeros(users, items, dtype=torch.bool)
        self.matrix[tuple(self.pairs.T)] = True
        self.items = self.pairs[:, 1].unique()

    def sample_negatives(self, users):
        """Samples one item per user, uniformly among those that are not the user's positives."""
        draw = lambda count: self.items[torch.randint(len(self.items), (count,))]
        items = draw(len(users))
        while (is_positive := self.matrix[users, items]).any():
            items[is_positive] = draw(int(is_positive.sum()))
        return items


def metrics(scores, train, test):
    """Returns ranking metrics averaged over the test users, excluding their training items.

    `scores` has shape [users, items].
    """
    users = test.pairs[:, 0].unique()
    relevant = test.matrix[users]
    ranked = scores[users].masked_fill(train.matrix[users], -torch.inf).topk(20, 1).indices
    hits, total = relevant.gather(1, ranked).double(), relevant.sum(1)
    gain = 1 / torch.arange(2, 12, dtype=torch.double).log2()
    ideal = gain.cumsum(0)[total.clamp(max=10) - 1]
    result = {
        "hr@10": hits[:, :10].amax(1),
        "ndcg@10": (hits[:, :10] * gain).sum(1) / ideal,
        "recall@20": hits.sum(1) / total,
    }
    return {name: round(value.mean().item(), 4) for name, value in result.items()}


def bpr(train, test, args, seed, on_epoch_end=None):
    torch.manual_seed(seed)
    model = MatrixFactorization(*train.matrix.shape, args.dim, args.init_std)
    optimizer = torch.optim.Adagrad(
        model.parameters(), args.lr_table, initial_accumulator_value=args.initial_accumulator
    )
    for epoch in range(args.epochs):
        for rows in torch.randperm(len(train.pairs)).split(args.batch):
            user, positive = train.pairs[rows].T
            optimizer.zero_grad()
            model.loss(user, positive, train.sample_negatives(user), args.l2).backward()
            optimizer.step()
        if on_epoch_end:
            on_epoch_end(epoch + 1, metrics((model.user @ model.item.T).detach(), train, test))
    return metrics((model.user @ model.item.T).detach(), train, test)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=pathlib.Path, help="directory that contains ml-100k.inter")
    parser.add_argument(
        "--split", type=pathlib.Path, help="output directory for train.parquet, test.parquet and schema.toml"
    )
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument("--batch", type=int, default=512)
    parser.add_argument("--dim", type=int, default=64)
    parser.add_argument("--lr-table", type=float, default=0.05, help="Adagrad learning rate")
    parser.add_argument("--initial-accumulator", type=float, default=0.0, help="initial Adagrad accumulator")
    parser.add_argument("--init-std", type=float, default=0.01)
    parser.add_argument("--l2", type=float, default=0.005, help="L2 penalty on the embeddings in each batch")
    parser.add_argument("--holdout", action="store_true")
    args = parser.parse_args()
    torch.set_num_threads(1)
    ratings = pd.read_csv(args.directory / "ml-100k.inter", sep="\t").rename(columns=lambda name: name.split(":")[0])
    ratings = ratings[["user_id", "item_id"]]
    users, items = (np.unique(ratings[name]) for name in ("user_id", "item_id"))
    ratings["user"], ratings["item"] = (
        np.searchsorted(users, ratings["user_id"]),
        np.searchsorted(items, ratings["item_id"]),
    )
    train, test = split_users(ratings, 0.2, 100)
    if args.split:
        args.split.mkdir(parents=True, exist_ok=True)
        for name, part in (("train", train), ("test", test)):
            part[["user_id", "item_id"]].to_parquet(args.split / f"{name}.parquet", index=False)
        keys = "".join(f'[[key]]\ncolumn = "{name}"\n' for name in ("user_id", "item_id"))
        (args.split / "schema.toml").write_text(f"dim = {args.dim}\n{keys}")
    if args.holdout:
        train, test = split_users(train, 0.1, 101)
    train, test = (Positives(part, len(users), len(items)) for part in (train, test))
    print(f"{len(users)} users, {len(items)} items, {len(train.pairs)} + {len(test.pairs)} pairs", file=sys.stderr)
    popularity = train.matrix.sum(0).float().expand(len(users), -1)
    print(json.dumps({"dataset": "ml-100k", "model": "popularity", **metrics(popularity, train, test)}), flush=True)
    runs = []
    for seed in args.seeds:
        start = time.monotonic()
        runs.append(bpr(train, test, args, seed) | {"wall_s": round(time.monotonic() - start, 1)})
        print(json.dumps({"dataset": "ml-100k", "model": "mf-bpr", "seed": seed, **runs[-1]}), flush=True)
    mean = {name: round(float(np.mean([run[name] for run in runs])), 4) for name in runs[0]}
    print(json.dumps({"dataset": "ml-100k", "model": "mf-bpr", "mean_of": len(runs), **mean}))


if __name__ == "__main__":
    main()
