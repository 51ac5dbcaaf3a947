#!/usr/bin/env python3
"""Compares a week of daily training runs with the same steps in one PyTorch process.

    cargo xtask bench seven-days

Each day trains that day's generated clicks on a new cluster, which resumes from the previous day's
checkpoint. Day 3 adds a feature with a warm start, and day 5 lowers the learning rates. Prints one
JSON object with the test AUC after each day. Requires torch, pyarrow and scikit-learn.
"""

import argparse, json, pathlib, subprocess, tempfile
import pyarrow.parquet as pq, torch
from deepfm import DeepFM, linear_layer
from reference import ROOT, auc_of, downpour, encode, write_schema

FIELDS, DIM, HIDDEN, BATCH_SIZE, DAY_ROWS = [f"C{n}" for n in range(1, 7)], 8, 32, 256, 30_000


def settings(day):
    """Returns the features, and the learning rates of the tables and the dense weights."""
    return FIELDS if day >= 3 else FIELDS[:-1], *((0.005, 0.0002) if day >= 5 else (0.02, 0.001))


def pytorch(days, test):
    torch.manual_seed(1)
    rows, [(test_ids, test_labels), *days] = encode([pq.read_table(path) for path in [test, *days]], FIELDS)
    model = DeepFM(rows, len(FIELDS) - 1, DIM, [HIDDEN])
    tables, dense = torch.optim.Adagrad(model.table.parameters()), torch.optim.Adam(model.deep.parameters())
    for day, (ids, labels) in enumerate(days, 1):
        fields, tables.param_groups[0]["lr"], dense.param_groups[0]["lr"] = settings(day)
        if day == 3:
            # The first layer has another shape, so its weights start fresh.
            weight = model.deep[0].weight = linear_layer(len(fields) * DIM, HIDDEN).weight
            dense.param_groups[0]["params"][0] = weight
        for batch in torch.randperm(len(labels)).split(BATCH_SIZE):
            model.zero_grad()
            logits = model(ids[batch, : len(fields)])
            torch.nn.functional.binary_cross_entropy_with_logits(logits, labels[batch]).backward()
            tables.step()
            dense.step()
        yield auc_of(model, test_ids[:, : len(fields)], test_labels)


def cluster(binaries, directory, days, test):
    for day, data in enumerate(days, 1):
        fields, table_rate, dense_rate = settings(day)
        write_schema(directory / "schema.toml", fields, DIM)
        job = "--job v1" if day < 3 else f"--job v2 --warm-start {directory}/checkpoints/v1"
        arguments = f"""{job} --schema {directory}/schema.toml --train {data} --test {test} --hidden {HIDDEN}
            --batch-size {BATCH_SIZE} --lr-table {table_rate} --lr-dense {dense_rate} --seed 1
            --checkpoint-to {directory}/checkpoints"""
        yield downpour(binaries, 1, arguments)["test_auc"]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--bin-dir", dest="binaries", type=pathlib.Path, default=ROOT / "target/demo")
    binaries = parser.parse_args().binaries
    with tempfile.TemporaryDirectory() as directory:
        directory = pathlib.Path(directory)
        generate = f"""clicks --rows {7 * DAY_ROWS} --file-rows {DAY_ROWS} --test-rows 50000 --fields {len(FIELDS)}
            --dense 0 --ids-per-field 5000 --out {directory}"""
        subprocess.run([binaries / "downpour-gen", *generate.split()], check=True, capture_output=True)
        days, test = sorted(directory.glob("train-*.parquet")), directory / "test.parquet"
        aucs = {"pytorch": list(pytorch(days, test)), "downpour": list(cluster(binaries, directory, days, test))}
    print(json.dumps(aucs))


if __name__ == "__main__":
    main()
