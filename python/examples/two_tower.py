"""Trains a two-tower retriever with in-batch and uniform negatives and the log-Q correction.

    python two_tower.py --export models/two-tower
    psctl local --workers 2 -- python two_tower.py --data ml-100k/u.data

Source: Yi et al., "Sampling-Bias-Corrected Neural Modeling for Large Corpus Item Recommendations",
RecSys 2019.
"""

import argparse

import numpy as np
import pyarrow as pa
import torch
from torch import Tensor

import downpour

SCHEMA = {"dim": 32, "user": "user", "key": [{"columns": ["user", "item"]}]}
K = 20


def synthetic_pairs(users: int, items: int) -> Tensor:
    """Returns 40 (user, item) pairs per user, drawn by hidden tastes and by popularity."""
    affinity = torch.randn(users, 8) @ torch.randn(8, items)
    popularity = -torch.arange(1, items + 1).log()
    chosen = (0.7 * affinity + popularity).softmax(1).multinomial(40)
    return torch.stack([torch.arange(users).repeat_interleave(40), chosen.flatten()], dim=1)


def table(pairs: Tensor) -> pa.Table:
    return pa.table({"user": pairs[:, 0].numpy(), "item": pairs[:, 1].numpy()})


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
    # A tower that gets only an ID needs no hidden layer.
    model = downpour.models.TwoTower(SCHEMA, item="item", hidden=[], output_dim=32)

    with downpour.connect() as cluster:
        job = cluster.job(args.job)
        job.optimizer(model, sparse=downpour.optim.Adagrad(lr=0.1))
        job.fit(model, table(train), batch_size=512, epochs=args.epochs)
        if not job.is_chief:
            return None
        report = job.evaluate(table(test), k=K, exclude=train)
        if args.export:
            job.export(args.export)
    result = report[f"recall@{K}"]
    baseline = report["popularity"][f"recall@{K}"]
    print(f"Two towers: recall@{K} {result:.3f}\nPopularity: recall@{K} {baseline:.3f}")
    return {"recall": result, "baseline_recall": baseline}


if __name__ == "__main__":
    main()
