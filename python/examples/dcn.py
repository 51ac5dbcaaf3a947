"""Trains DCN-v2 on the Census-Income data, or on your own files with one binary label.

    python dcn.py
    psctl local --workers 2 -- python dcn.py --checkpoints checkpoints

`job.fit` shares the data among any number of workers, and resumes after a restart.

Source: Wang et al., "DCN V2: Improved Deep & Cross Network and Practical Lessons for Web-scale
Learning to Rank Systems", WWW 2021. This is the stacked structure with low-rank cross layers.
"""

import argparse
from pathlib import Path

import torch

import downpour

DATASETS = Path(__file__).resolve().parent.parent.parent / "data" / "datasets"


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
    model = downpour.models.DCNv2(schema, rank=32, stacked=True, hidden=[64, 32])

    with downpour.connect() as cluster:
        job = cluster.job(args.job, checkpoints=args.checkpoints)
        job.optimizer(model, downpour.optim.Adagrad(lr=0.05), downpour.optim.Adam(lr=2e-3))
        job.fit(model, args.train, batch_size=512, epochs=args.epochs)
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
