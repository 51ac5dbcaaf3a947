"""Trains a transformer with 22 million dense weights: transformer_run.py DIRECTORY WRAPPER

Each rank appends its samples and its loss to `steps-SIZE-RANK` for each step. A group of two saves
the job after `SAVED_STEPS`, writes its traffic, and is killed two steps later. Any other group
finishes the data, and writes the export and the model's scores.
"""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from ranks import wrap
from torch import nn

import downpour

WIDTH = 512
LENGTH = 4
TOKENS = 200
SAMPLES = 104
BATCH_SIZE = 2
SAVED_STEPS = 20
SPARSE_LR = 0.5
DENSE_LR = 1e-4
SCHEMA = {
    "dim": WIDTH,
    "key": [{"column": "token", "raw": True, "pool": "padded", "max_len": LENGTH}],
    "label": [{"column": "click"}],
    "number": [{"columns": ["sample"]}],
}
_random = np.random.default_rng(0)
DATA = {
    "token": _random.integers(TOKENS, size=(SAMPLES, LENGTH)).tolist(),
    "click": _random.integers(2, size=SAMPLES),
    "sample": np.arange(SAMPLES),
}


class Transformer(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.token = nn.Embedding(TOKENS, WIDTH)
        self.last = nn.Linear(WIDTH, 1)
        options = {"dropout": 0.0, "activation": "gelu", "batch_first": True, "norm_first": True}
        self.blocks = nn.Sequential(
            *(nn.TransformerEncoderLayer(WIDTH, 8, 4 * WIDTH, **options) for _ in range(7))
        )

    def forward(self, batch):
        return self.last(self.blocks(self.token(batch["token"])).mean(1)).sum(1)


def bytes_per_step(address):
    """Returns what each worker of the job has lately received and sent in a step."""
    command = ["psctl", "worker", "list", "-o", "json", "--coordinators", address]
    workers = json.loads(subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout)
    return [one["received_bytes_per_step"] + one["sent_bytes_per_step"] for one in workers]


def main(directory, wrapper):
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    model = wrap(downpour.convert(Transformer()), wrapper)
    with downpour.connect() as cluster:
        options = {"checkpoints": directory / "checkpoints", "checkpoint_every": "1000steps"}
        job = cluster.job("transformer", shards=8, consistency="sync", **options)
        dense = torch.optim.AdamW(model.parameters(), lr=DENSE_LR, fused=True)
        optimizer = job.optimizer(model, downpour.optim.SGD(lr=SPARSE_LR), dense)
        for step, batch in enumerate(job.loader(DATA, SCHEMA, BATCH_SIZE), start=1):
            optimizer.zero_grad()
            loss = F.binary_cross_entropy_with_logits(model(batch), batch.labels)
            loss.backward()
            optimizer.step()
            with (directory / f"steps-{size}-{rank}").open("a") as log:
                print(json.dumps([batch.numbers[:, 0].int().tolist(), loss.item()]), file=log)
            if (size, step, rank) == (2, SAVED_STEPS, 0):
                (directory / "traffic").write_text(json.dumps(bytes_per_step(cluster.address)))
                job.save()
            if (size, step) == (2, SAVED_STEPS + 2):
                dist.barrier()
                os.kill(os.getpid(), signal.SIGKILL)
        [batch] = downpour.Dataset(DATA, SCHEMA, shuffle=False, shard=False)
        with torch.no_grad():
            scores = model.eval()(batch).sigmoid()
        if job.is_chief:
            result = {"scores": scores.tolist(), "progress": job.progress}
            (directory / "result").write_text(json.dumps(result))
            job.export(directory / "model")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2])
