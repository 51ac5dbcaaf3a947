"""Trains DCN-v2 on the Census-Income data, or on your own files with one binary label.

    python dcn.py
    psctl local --workers 2 -- python dcn.py --checkpoints checkpoints

`job.loader` shares the data among any number of workers, and resumes after a restart.

Source: Wang et al., "DCN V2: Improved Deep & Cross Network and Practical Lessons for Web-scale
Learning to Rank Systems", WWW 2021. This is the stacked structure with low-rank cross layers.
"""

import argparse
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

import downpour

DATASETS = Path(__file__).resolve().parent.parent.parent / "data" / "datasets"


class DCN(nn.Module):
    def __init__(self, schema: downpour.Schema, layers: int = 2, rank: int = 32) -> None:
        super().__init__()
        self.embeddings = downpour.nn.EmbeddingBagCollection.from_schema(schema)
        width = self.embeddings.output_dim + len(schema.numbers)
        self.cross = nn.ModuleList(
            nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width))
            for _ in range(layers)
        )
        self.deep = nn.Sequential(
            nn.Linear(width, 64, bias=False),
            nn.BatchNorm1d(64),
            nn.ReLU(),
            nn.Linear(64, 32),
            nn.ReLU(),
            nn.Linear(32, 1),
        )

    def forward(self, batch: downpour.Batch) -> Tensor:
        x = x0 = torch.cat([self.embeddings(batch.sparse).values(), batch.numbers], dim=1)
        for layer in self.cross:
            x = x0 * layer(x) + x
        return self.deep(x).squeeze(1)


def main(argv: list[str] | None = None) -> dict[str, float] | None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add, census = parser.add_argument, DATASETS / "census-income"
    add("--train", metavar="PATH", default=census / "train.parquet", help="training data")
    add("--test", metavar="PATH", default=census / "test.parquet", help="test data")
    add("--schema", metavar="PATH", default=f"{census}.toml", help="the schema of both")
    add("--epochs", metavar="N", type=int, default=2, help="default: %(default)s")
    add("--job", metavar="NAME", default="dcn", help="default: %(default)s")
    add("--checkpoints", metavar="URI", help="a directory or s3:// URI to save to and resume from")
    args = parser.parse_args(argv)
    torch.set_num_threads(1)  # The model is small, and a local cluster needs a core too.
    torch.manual_seed(0)
    schema = downpour.Schema(args.schema)
    model = DCN(schema)

    with downpour.connect() as cluster:
        job = cluster.job(args.job, checkpoints=args.checkpoints)
        optimizer = job.optimizer(
            model, sparse=downpour.optim.Adagrad(lr=0.05), dense=downpour.optim.Adam(lr=2e-3)
        )
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=args.epochs)
        for batch in job.loader(args.train, schema, batch_size=512, epochs=args.epochs):
            loss = F.binary_cross_entropy_with_logits(model(batch), batch.labels, batch.weights)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step(loss=loss)
            # The schedule follows the job's epoch, so a worker that joins late catches up.
            while scheduler.last_epoch < batch.epoch:
                scheduler.step()
        if not job.is_chief:
            return None
        result = job.evaluate(args.test, schema)

    labels = torch.cat([batch.labels for batch in downpour.Dataset(args.test, schema, shard=False)])
    baseline = downpour.metrics.log_loss(labels.mean().logit().expand_as(labels), labels)
    print(f"DCN-v2:    test AUC {result['auc']:.4f}, log loss {result['logloss']:.4f}")
    print(f"Base rate: test AUC 0.5000, log loss {baseline:.4f}")
    return {"auc": result["auc"], "log_loss": result["logloss"], "baseline_log_loss": baseline}


if __name__ == "__main__":
    main()
