"""Predicts the bytes of Python's manual with a transformer under FSDP2 and a table of n-grams.

    python language_model.py
    psctl local --workers 2 -- python language_model.py

Source: Huang et al., "Over-Tokenized Transformer: Vocabulary is Generally Worth Scaling", ICML
2025. Each position adds the rows of the hashed n-grams that end there.
"""

import argparse
import math
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.fsdp import fully_shard

import downpour

LENGTH = 32
WIDTH = 64
LONGEST_NGRAM = 4
BUCKETS = 2**31 - 1
SCHEMA = {
    "dim": WIDTH,
    "key": [{"column": "ngram", "raw": True, "pool": "padded", "max_len": LENGTH * LONGEST_NGRAM}],
    "number": [{"columns": ["next"]}],
}


def hashed_ngrams(text: Tensor) -> Tensor:
    """Returns `[bytes, LONGEST_NGRAM]` hashes of the last 1, 2, ... bytes up to each position."""
    hashes = [text + 1]
    for _ in range(LONGEST_NGRAM - 1):
        hashes.append((F.pad(hashes[-1], (1, -1)) * 263 + text + 1) % BUCKETS)
    return torch.stack(hashes, 1)


def windows(text: Tensor) -> dict[str, list[list[int]]]:
    """Returns one sample for every `LENGTH` bytes, with their n-grams and the bytes that follow."""
    count = (len(text) - 1) // LENGTH
    ngrams = hashed_ngrams(text)[: count * LENGTH].view(count, -1)
    return {"ngram": ngrams.tolist(), "next": text[1 : count * LENGTH + 1].view(count, -1).tolist()}


class LanguageModel(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.ngrams = downpour.nn.Embedding("ngram", WIDTH)
        self.positions = nn.Parameter(torch.zeros(LENGTH, WIDTH))
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, 0.0, batch_first=True, norm_first=True)
            for _ in range(2)
        )
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256))

    def forward(self, batch: downpour.Batch) -> Tensor:
        """Returns the mean loss of the batch's bytes, in nats."""
        states = self.ngrams(batch["ngram"].view(len(batch), LENGTH, -1)).sum(2) + self.positions
        mask = nn.Transformer.generate_square_subsequent_mask(LENGTH)
        for block in self.blocks:
            states = block(states, mask, is_causal=True)
        return F.cross_entropy(self.head(states).flatten(0, 1), batch.numbers.long().flatten())


def main(argv: list[str] | None = None) -> dict[str, float]:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--bytes", metavar="N", type=int, default=400_000, help="default: %(default)s")
    add("--checkpoints", metavar="DIR", help="save the job there, and resume from it")
    add("--job", metavar="NAME", default="language-model", help="default: %(default)s")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    torch.manual_seed(0)
    # Several topics share a text, which must not be in both parts.
    manual = "".join(dict.fromkeys(topics.values())).encode()[: args.bytes]
    test, train = torch.tensor(list(manual)).tensor_split([len(manual) // 20])
    if downpour.worker_count() > 1:
        dist.init_process_group("gloo")
    else:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    model = LanguageModel()
    mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.blocks, model):
        fully_shard(module, mesh=mesh)

    with downpour.connect() as cluster:
        job = cluster.job(args.job, checkpoints=args.checkpoints, consistency="sync")
        dense = torch.optim.AdamW(model.parameters(), lr=3e-3)
        optimizer = job.optimizer(model, downpour.optim.Adagrad(lr=0.05), dense)
        for batch in job.loader(windows(train), SCHEMA, batch_size=32 // dist.get_world_size()):
            optimizer.zero_grad()
            loss = model(batch)
            loss.backward()
            optimizer.clip_grad_norm_(1.0)
            optimizer.step(loss=loss)
        # A sharded model needs all ranks for every forward pass.
        with torch.no_grad():
            [batch] = job.loader(windows(test), SCHEMA, len(test), train=False)
            bits = model.eval()(batch).item() / math.log(2)
    dist.destroy_process_group()

    # The baseline counts how often each byte follows each other one.
    counts = torch.full((256, 256), 0.01)
    counts.index_put_((train[:-1], train[1:]), torch.tensor(1.0), accumulate=True)
    baseline = -(counts / counts.sum(1, keepdim=True))[test[:-1], test[1:]].log2().mean().item()
    if job.is_chief:
        print(f"Transformer: {bits:.2f} bits per byte\nBigrams:     {baseline:.2f} bits per byte")
    return {"bits": bits, "baseline_bits": baseline}


if __name__ == "__main__":
    main()
