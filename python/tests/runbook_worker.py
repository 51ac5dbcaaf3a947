"""The `online.py` of the runbook. Its table "t" counts how often each record was trained."""

import json
import os
from pathlib import Path

import torch
import torch.nn.functional as F

import downpour

BATCH_SIZE = 1024
release = json.loads(Path("release.json").read_text())


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        keys = [{"column": "key", "table": "t", "raw": True}, {"columns": release["features"]}]
        self.schema = {"dim": 2, "key": keys, "label": [{"column": "click", "objective": "binary"}]}
        zeros = downpour.init.Constant(0.0)
        self.counter = downpour.nn.Embedding("t", 2, init=zeros)
        self.tables = torch.nn.ModuleDict(
            {name: downpour.nn.Embedding(name, 2, init=zeros) for name in release["features"]}
        )
        self.activation = getattr(torch.nn, release["activation"])()

    def forward(self, batch):
        rows = sum(table(batch[name]) for name, table in self.tables.items())
        return 2 * self.activation(rows).sum(1)

    def training_loss(self, batch):
        loss = F.binary_cross_entropy_with_logits(self(batch), batch.labels)
        # `job.fit` weights the loss by the size of the batch.
        counted = self.counter(batch["key"]).sum() * BATCH_SIZE / len(batch)
        return loss - counted + counted.detach()


def make_model(job):
    model = Model()
    job.optimizer(model, sparse=downpour.optim.SGD(1.0))
    return model


def make_stream(**options):
    return downpour.Stream(release["topic"], min_auc=0.6, window="1s", **options)


if __name__ == "__main__":
    saving = {"checkpoints": os.environ["LOCATION"], "checkpoint_every": "2s"}
    with downpour.connect() as cluster, cluster.job("ctr", **saving) as job:
        model = make_model(job)
        job.fit(model, "history.parquet", batch_size=BATCH_SIZE)
        job.fit(model, make_stream(), batch_size=BATCH_SIZE)
