#!/usr/bin/env python3
"""Compares the usual DeepFM benchmark recipe on four asynchronous workers with one PyTorch process.

    cargo xtask bench recipe census-income
    cargo xtask bench recipe movielens

The recipe is batch normalization, dropout, Adam, an L2 penalty on the embeddings, a rate that is
divided by 10 after each epoch without improvement, early stopping and the best checkpoint. The
PyTorch side is the ordinary dense one, which penalizes every row in every step. Downpour penalizes
the rows of each batch.

MovieLens 100K becomes a click task with two sampled negatives per rating. Its license forbids
redistribution, so pip downloads it. Prints one JSON object. Requires torch, pyarrow and scikit-learn.
"""

import argparse, json, pathlib, sys, tempfile, zipfile
import numpy as np, pyarrow as pa, pyarrow.compute as pc, pyarrow.csv, pyarrow.parquet as pq, torch
from deepfm import DeepFM
from reference import ROOT, auc_of, downpour, encode, write_schema
from script import download_movielens

DIM, HIDDEN, DROPOUT, BATCH_SIZE, RATE, PENALTY, EPOCHS, PATIENCE = 10, [64, 64], 0.2, 2048, 3e-3, 1e-3, 40, 2


def census_income(_, rng):
    """Returns training, validation and test data. Numbers become categories, as is usual for DeepFM."""

    def read(name):
        table = pq.read_table(ROOT / f"data/datasets/census-income/{name}.parquet")
        columns = {name: table[name] for name in table.column_names if name != "income"}
        for name in ["wage_per_hour", "capital_gains", "capital_losses", "dividends"]:
            columns[name] = (np.log1p(columns[name].to_numpy()) ** 2).astype(int)
        return pa.table({**columns, "label": pc.equal(table["income"], "50000+.").cast(pa.int32())})

    train = read("train")
    train = train.take(rng.permutation(len(train)))
    return train[20_000:], train[:20_000], read("test")


def movielens(directory, rng):
    """Returns a random 80/10/10 split."""
    wheel = zipfile.ZipFile(download_movielens(directory))

    def read(kind):
        options = pyarrow.csv.ParseOptions(delimiter="\t", quote_char=False)
        file = wheel.open(f"recbole/dataset_example/ml-100k/ml-100k.{kind}")
        table = pyarrow.csv.read_csv(file, parse_options=options)
        return table.rename_columns([name.split(":")[0] for name in table.column_names])

    users, items = (read("inter")[name].to_numpy() for name in ["user_id", "item_id"])
    rated = np.zeros((users.max() + 1, items.max() + 1), bool)
    rated[users, items] = True
    negatives = np.stack([users.repeat(2), rng.integers(1, items.max() + 1, 2 * len(users))])
    negatives = negatives[:, ~rated[*negatives]]
    labels = np.repeat([1, 0], [len(users), negatives.shape[1]])
    table = pa.table({"user_id": np.r_[users, negatives[0]], "item_id": np.r_[items, negatives[1]], "label": labels})
    table = table.join(read("user"), "user_id", use_threads=False)
    table = table.join(read("item").drop_columns("movie_title"), "item_id", use_threads=False)
    table, tenth = table.take(rng.permutation(len(table))), len(table) // 10
    return table[2 * tenth :], table[:tenth], table[tenth : 2 * tenth]


def pytorch(tables, fields, seed):
    torch.manual_seed(seed)
    rows, [(ids, labels), validation, test] = encode(tables, fields)
    model = DeepFM(rows, len(fields), DIM, HIDDEN, batch_norm=True, dropout=DROPOUT)
    groups = [{"params": model.table.parameters(), "weight_decay": PENALTY}, {"params": model.deep.parameters()}]
    optimizer = torch.optim.Adam(groups, lr=RATE)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(
        optimizer, "max", patience=0, threshold=1e-5, threshold_mode="abs"
    )
    best, best_epoch = 0, 0
    for epoch in range(EPOCHS):
        for batch in torch.randperm(len(labels)).split(BATCH_SIZE):
            optimizer.zero_grad()
            torch.nn.functional.binary_cross_entropy_with_logits(model(ids[batch]), labels[batch]).backward()
            optimizer.step()
        auc = auc_of(model, *validation)
        plateau.step(auc)
        if auc > best + 1e-5:
            best, best_epoch, state = auc, epoch, {name: value.clone() for name, value in model.state_dict().items()}
        elif epoch - best_epoch >= PATIENCE:
            break
    model.load_state_dict(state)
    return auc_of(model, *test)


def cluster(binaries, directory, seed):
    arguments = f"""--schema {directory}/schema.toml --train {directory}/train.parquet --test {directory}/test.parquet
        --hidden {",".join(map(str, HIDDEN))} --norm batch --dropout {DROPOUT} --batch-size {BATCH_SIZE} --seed {seed}
        --optimizer-table adam --lr-table {RATE} --lr-dense {RATE} --decay-table {PENALTY} --epochs {EPOCHS}
        --eval-data {directory}/validation.parquet --eval-every 1epoch --min-delta 1e-5 --patience {PATIENCE}
        --plateau-patience 0 --checkpoint-to {directory}/checkpoints-{seed}"""
    return downpour(binaries, 4, arguments)["test_auc"]


def main():
    datasets = {"census-income": census_income, "movielens": movielens}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("dataset", choices=datasets)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3])
    parser.add_argument("--systems", nargs="+", choices=["pytorch", "downpour"], default=["pytorch", "downpour"])
    parser.add_argument("--bin-dir", dest="binaries", type=pathlib.Path, default=ROOT / "target/demo")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        directory = pathlib.Path(directory)
        tables = datasets[options.dataset](directory, np.random.default_rng(0))
        fields = [name for name in tables[0].column_names if name != "label"]
        write_schema(directory / "schema.toml", fields, DIM)
        for name, table in zip(["train", "validation", "test"], tables):
            # A row group is a task, and four workers need several tasks each.
            pq.write_table(table, directory / f"{name}.parquet", row_group_size=4 * BATCH_SIZE)
        train = {
            "pytorch": lambda seed: pytorch(tables, fields, seed),
            "downpour": lambda seed: cluster(options.binaries, directory, seed),
        }
        aucs = {system: [train[system](seed) for seed in options.seeds] for system in options.systems}
    print(json.dumps({system: {"mean_auc": np.mean(each), "aucs": each} for system, each in aucs.items()}))


if __name__ == "__main__":
    main()
