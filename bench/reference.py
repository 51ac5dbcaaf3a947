"""DeepFM in one PyTorch process, and the helpers that `recipe.py` and `seven_days.py` share."""

import json, pathlib, subprocess
import numpy as np, torch
from sklearn.metrics import roc_auc_score
from torch import nn

ROOT = pathlib.Path(__file__).resolve().parent.parent
torch.set_num_threads(1)


def linear_layer(inputs, outputs, batch_norm=False):
    """Returns a layer that is initialized as in the built-in models."""
    layer = nn.Linear(inputs, outputs)
    if not batch_norm:
        nn.init.kaiming_uniform_(layer.weight)
    return layer


class DeepFM(nn.Module):
    """The built-in `deepfm` model for categorical features. Column 0 of a row is its linear weight."""

    def __init__(self, rows, fields, dim, hidden, *, batch_norm=False, dropout=0.0):
        super().__init__()
        self.table = nn.Embedding(rows, 1 + dim)
        nn.init.normal_(self.table.weight, std=0.01)
        layers, width = [], fields * dim
        for size in hidden:
            norm = nn.BatchNorm1d(size) if batch_norm else nn.Identity()
            layers += [linear_layer(width, size, batch_norm), norm, nn.ReLU(), nn.Dropout(dropout)]
            width = size
        self.deep = nn.Sequential(*layers, linear_layer(width, 1, batch_norm))

    def forward(self, ids):
        rows = self.table(ids)
        linear, vectors = rows[..., 0].sum(1), rows[..., 1:]
        pairs = (vectors.sum(1).square() - vectors.square().sum(1)).sum(1) / 2
        return linear + pairs + self.deep(vectors.flatten(1)).squeeze(1)

    def auc(self, ids, labels):
        self.eval()
        with torch.no_grad():
            scores = torch.cat([self(batch) for batch in ids.split(8192)])
        self.train()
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
