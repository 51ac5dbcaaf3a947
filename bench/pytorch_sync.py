"""Trains the model of pytorch_clicks.py synchronously, in two processes with one thread each.

    python bench/pytorch_sync.py DATA ddp         # DistributedDataParallel, with sparse gradients
    python bench/pytorch_sync.py DATA torchrec    # DistributedModelParallel, with FBGEMM's kernels

Each process takes a batch per step, and they communicate through gloo on loopback. Prints one JSON
object. Requires torch and numpy, and for the second form TorchRec.
"""

import argparse
import json
import math
import os
import tempfile
import time
from pathlib import Path

import pytorch_clicks
import torch
import torch.distributed as dist
import torch.nn.functional as F
from pytorch_clicks import EMBEDDING, FIELDS, LAYERS, WARM_UP_BATCHES

WORKERS = 2


class Model(torch.nn.Module):
    def __init__(self, data, table):
        super().__init__()
        self.table = table
        shapes = [shape for layer in LAYERS for shape in (layer, layer[1:])] + [(1,)]
        chunks = pytorch_clicks.read(data, "mlp_init.f32").split([math.prod(it) for it in shapes])
        self.dense = torch.nn.ParameterList(
            chunk.view(shape).clone() for chunk, shape in zip(chunks, shapes, strict=True)
        )

    def forward(self, ids, numbers):
        return pytorch_clicks.logits(self.table(ids), numbers, list(self.dense))


class DistinctRows(torch.nn.Module):
    """A table whose sparse gradient has each row once, so that the ranks exchange less."""

    def __init__(self, rows):
        super().__init__()
        self.rows = torch.nn.Embedding.from_pretrained(rows, freeze=False, sparse=True)

    def forward(self, ids):
        unique, inverse = ids.flatten().unique(return_inverse=True)
        return self.rows(unique).index_select(0, inverse).view(len(ids), FIELDS, -1)


def with_ddp(data, rows):
    """Returns the distributed model, and the optimizers that the loop must step."""
    model = Model(data, DistinctRows(rows))
    groups = [{"params": model.table.parameters(), "lr": 0.02}, {"params": model.dense}]
    optimizer = torch.optim.Adagrad(groups, lr=0.005)
    return torch.nn.parallel.DistributedDataParallel(model), optimizer


def with_torchrec(data, rows):
    import torchrec
    from torch.distributed.optim import _apply_optimizer_in_backward
    from torchrec.distributed.embedding import EmbeddingCollectionSharder

    # FBGEMM needs a multiple of 4 floats per row.
    width = math.ceil((EMBEDDING + 1) / 4) * 4

    class Table(torch.nn.Module):
        def __init__(self):
            super().__init__()
            config = torchrec.EmbeddingConfig(
                len(rows), width, "ids", weight_init_min=-0.017, weight_init_max=0.017
            )
            self.rows = torchrec.EmbeddingCollection([config], device=torch.device("meta"))

        def forward(self, ids):
            lengths = torch.full((len(ids),), FIELDS)
            found = self.rows(torchrec.KeyedJaggedTensor(["ids"], ids.flatten(), lengths=lengths))
            return found["ids"].values().view(len(ids), FIELDS, width)[..., : EMBEDDING + 1]

    model = Model(data, Table())
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.table.parameters(), {"lr": 0.02})
    sharded = torchrec.distributed.DistributedModelParallel(
        model, device=torch.device("cpu"), sharders=[EmbeddingCollectionSharder()]
    )
    return sharded, torch.optim.Adagrad(model.dense, lr=0.005)


def work(rank, data, system, store):
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", store.as_uri(), rank=rank, world_size=WORKERS)
    rows = pytorch_clicks.read(data, "emb_init.f32", EMBEDDING + 1)
    model, optimizer = {"ddp": with_ddp, "torchrec": with_torchrec}[system](data, rows)
    samples = 0
    for step, (ids, numbers, labels) in enumerate(
        pytorch_clicks.batches(data, "train")[rank::WORKERS]
    ):
        if step == WARM_UP_BATCHES // WORKERS:
            started = time.monotonic()
            samples = 0
        optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(model(ids, numbers), labels).backward()
        optimizer.step()
        samples += WORKERS * len(labels)
    samples_s = samples / (time.monotonic() - started)
    test = pytorch_clicks.batches(data, "test")
    with torch.no_grad():
        scores = torch.cat([model(ids, numbers) for ids, numbers, _ in test])
    auc = pytorch_clicks.auc(scores, torch.cat([labels for *_, labels in test]))
    if rank == 0:
        print(json.dumps({"samples_s": samples_s, "auc": auc}))
    dist.destroy_process_group()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path, help="directory written by click_data.py")
    parser.add_argument("system", choices=["ddp", "torchrec"])
    args = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        arguments = (args.data, args.system, Path(directory, "store"))
        torch.multiprocessing.spawn(work, arguments, WORKERS)


if __name__ == "__main__":
    main()
