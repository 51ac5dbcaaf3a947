"""Predicts the next item of padded histories with causal self-attention (SASRec).

    python sequence.py
    psctl local --workers 2 -- python sequence.py

Source: Kang and McAuley, "Self-Attentive Sequential Recommendation", ICDM 2018. The loss is a
softmax over uniformly sampled negatives, as in Klenitskiy and Vasilev, RecSys 2023.
"""

import argparse

import pyarrow as pa
import torch
from torch import Tensor

import downpour

LENGTH = 20
GENRE_SIZE = 10
SCHEMA = {
    "dim": 32,
    "key": [
        {"column": "item"},
        {"column": "history", "table": "item", "pool": "padded", "max_len": LENGTH, "keep": "last"},
    ],
}


def synthetic_histories(users: int, items: int) -> Tensor:
    """Returns `[users, LENGTH]` items: sequels, items of the user's favorite genre, and noise."""
    sequel = torch.randperm(items)
    favorite = torch.randint(items // GENRE_SIZE, (users, 1)) * GENRE_SIZE
    histories = favorite + torch.randint(GENRE_SIZE, (users, LENGTH))
    for step, dice in enumerate(torch.rand(LENGTH - 1, users), start=1):
        chosen = torch.where(dice < 0.4, sequel[histories[:, step - 1]], histories[:, step])
        histories[:, step] = torch.where(dice > 0.9, torch.randint(items, (users,)), chosen)
    lengths = torch.randint(5, LENGTH + 1, (users, 1))
    return histories.masked_fill(torch.arange(LENGTH) >= lengths, downpour.PADDING)


def table(histories: Tensor) -> pa.Table:
    """Returns one row per user, with the last item and those before it."""
    rows = [[item for item in row if item != downpour.PADDING] for row in histories.tolist()]
    return pa.table({"history": [row[:-1] for row in rows], "item": [row[-1] for row in rows]})


def hit_rate(scores: Tensor, targets: Tensor) -> float:
    return (scores.topk(10).indices == targets[:, None]).any(1).float().mean().item()


def main(argv: list[str] | None = None) -> dict[str, float] | None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--users", metavar="N", type=int, default=20000, help="default: %(default)s")
    add("--items", metavar="N", type=int, default=500, help="at least 10; default: %(default)s")
    add("--epochs", metavar="N", type=int, default=4, help="default: %(default)s")
    add("--job", metavar="NAME", default="sequence", help="default: %(default)s")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    torch.manual_seed(0)  # All workers must make the same data.
    test, train = synthetic_histories(args.users, args.items).tensor_split([args.users // 10])
    model = downpour.models.SASRec(SCHEMA, layers=1, heads=2, dropout=0.0)

    with downpour.connect() as cluster:
        job = cluster.job(args.job)
        job.optimizer(model, downpour.optim.Adagrad(lr=0.1), downpour.optim.Adam(lr=5e-3))
        job.fit(model, table(train), batch_size=128, epochs=args.epochs)
        if not job.is_chief:
            return None
        result = job.evaluate(table(test), k=10)["hr@10"]

    # The baseline is a Markov chain, which counts how often each item follows each other one.
    pairs = train.unfold(1, 2, 1)[train[:, 1:] != downpour.PADDING]
    follows = torch.zeros(args.items, args.items)
    follows.index_put_(pairs.unbind(1), torch.tensor(1.0), accumulate=True)
    rows = torch.arange(len(test))
    last = (test != downpour.PADDING).sum(1) - 1
    baseline = hit_rate(follows[test[rows, last - 1]], test[rows, last])
    print(f"SASRec:       hit rate@10 {result:.3f}\nMarkov chain: hit rate@10 {baseline:.3f}")
    return {"hit_rate": result, "baseline_hit_rate": baseline}


if __name__ == "__main__":
    main()
