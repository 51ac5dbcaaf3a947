"""Predicts the next item of padded histories with causal self-attention (SASRec).

    python sequence.py
    psctl local --workers 2 -- python sequence.py

Source: Kang and McAuley, "Self-Attentive Sequential Recommendation", ICDM 2018. The loss is a
softmax over uniformly sampled negatives, as in Klenitskiy and Vasilev, RecSys 2023.
"""

import argparse

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

import downpour

LENGTH = 20
GENRE_SIZE = 10


class SASRec(nn.Module):
    def __init__(self, dim: int = 32) -> None:
        super().__init__()
        self.items = downpour.nn.Embedding("item", dim, init=downpour.init.Normal(std=0.1))
        self.positions = nn.Parameter(0.02 * torch.randn(LENGTH, dim))
        self.block = nn.TransformerEncoderLayer(
            dim, nhead=2, dim_feedforward=2 * dim, dropout=0.0, batch_first=True, norm_first=True
        )
        self.norm = nn.LayerNorm(dim)

    def forward(self, history: Tensor) -> Tensor:
        """Maps `[batch, length]` items to `[batch, length, dim]` queries for the next item."""
        # `downpour.PADDING` embeds to zeros. It comes last, so the causal mask also hides it.
        x = self.items(history) + self.positions[: history.shape[1]]
        mask = nn.Transformer.generate_square_subsequent_mask(history.shape[1], x.device)
        return self.norm(self.block(x, mask, is_causal=True))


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
    sampler = DistributedSampler(train, downpour.worker_count(), downpour.worker_index())
    torch.manual_seed(downpour.worker_index())  # Each worker draws its own negatives.
    model = SASRec()

    with downpour.connect() as cluster:
        job = cluster.job(args.job)
        optimizer = job.optimizer(
            model, sparse=downpour.optim.Adagrad(lr=0.1), dense=downpour.optim.Adam(lr=5e-3)
        )
        for epoch in range(args.epochs):
            sampler.set_epoch(epoch)
            for history in DataLoader(train, batch_size=128, sampler=sampler):
                is_item = history[:, 1:] != downpour.PADDING
                queries, targets = model(history[:, :-1])[is_item], history[:, 1:][is_item]
                sampled = torch.randint(args.items, (128,))
                positive = (queries * model.items(targets)).sum(1, keepdim=True)
                negative = queries @ model.items(sampled).T
                negative = negative.masked_fill(targets[:, None] == sampled, -torch.inf)
                loss = -F.log_softmax(torch.cat([positive, negative], 1), 1)[:, 0].mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step(loss=loss)
        if not job.is_chief:
            return None
        job.wait_for_workers()
        model.eval()
        rows, last = torch.arange(len(test)), (test != downpour.PADDING).sum(1) - 1
        with torch.no_grad():
            scores = model(test)[rows, last - 1] @ model.items(torch.arange(args.items)).T

    # The baseline is a Markov chain, which counts how often each item follows each other one.
    pairs = train.unfold(1, 2, 1)[train[:, 1:] != downpour.PADDING]
    follows = torch.zeros(args.items, args.items)
    follows.index_put_(pairs.unbind(1), torch.tensor(1.0), accumulate=True)
    result = hit_rate(scores, test[rows, last])
    baseline = hit_rate(follows[test[rows, last - 1]], test[rows, last])
    print(f"SASRec:       hit rate@10 {result:.3f}\nMarkov chain: hit rate@10 {baseline:.3f}")
    return {"hit_rate": result, "baseline_hit_rate": baseline}


if __name__ == "__main__":
    main()
