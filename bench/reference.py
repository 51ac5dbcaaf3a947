"""The helpers that `recipe.py` and `seven_days.py` share."""

import json, pathlib, subprocess
import numpy as np, torch
from sklearn.metrics import roc_auc_score

ROOT = pathlib.Path(__file__).resolve().parent.parent
torch.set_num_threads(1)


def auc_of(model, ids, labels):
    model.eval()
    with torch.no_grad():
        scores = torch.cat([model(batch) for batch in ids.split(8192)])
    model.train()
    return roc_auc_score(labels, scores)


def encode(tables, fields):
    """Maps the values of `fields` to rows of one table. Returns the row count and (ids, labels) per Arrow table."""
    columns, rows = [], 0
    for field in fields:
        values, ids = np.unique(np.concatenate([table[field].to_numpy() for table in tables]), return_inverse=True)
        columns.append(ids + rows)
        rows += len(values)
    ids = torch.from_numpy(np.stack(columns, 1)).split([len(table) for table in tables])
    return rows, [(part, torch.tensor(table["label"].to_numpy()).float()) for part, table in zip(ids, tables)]


def write_schema(path, fields, dim):
    path.write_text(f'dim = {dim}\n[[label]]\ncolumn = "label"\n[[key]]\ncolumns = {json.dumps(fields)}\n')


def downpour(binaries, workers, arguments):
    """Trains on a new local cluster and returns the report of `psctl local`."""
    cluster = f"-o json local --coordinators 1 --servers 1 --workers {workers} -- train --model deepfm --shards 4"
    command = [binaries / "psctl", *cluster.split(), *arguments.split()]
    run = subprocess.run(command, capture_output=True, text=True)
    if run.returncode != 0:
        raise SystemExit(f"{' '.join(map(str, command))} failed:\n{run.stderr}")
    return json.loads(run.stdout)
