#!/usr/bin/env python3
"""Compares each of `downpour.models` with another library's implementation, on MovieLens 100K.

    cargo xtask bench models

RecBole's wheel only supplies the data. The last 10 ratings of each user are the test set. Both
sides have the same inputs, layer sizes, initial distributions, optimizers and number of epochs, and
the same code scores them. The exit status is 1 if a mean over the seeds is outside its tolerance.
"""

import sys
import tempfile
import zipfile
from functools import partial
from unittest import mock

import numpy as np
import pandas as pd
import script
import torch
import torch.nn.functional as F
from torch import nn

import downpour
from downpour import models

DIM = 16
SEQUENCE_DIM = 32
HIDDEN = [64, 32]
LENGTH = 20
NEGATIVES = 128
TEMPERATURE = 0.15
SPARSE_RATE = 0.05
DENSE_RATE = 0.003
#: The IDs of every column are between 1 and this number. The other libraries pad with 0.
IDS = 1682
USER_KEYS = ["user", "gender", "occupation"]
ITEM_KEYS = ["item", "genre"]
KEYS = USER_KEYS + ITEM_KEYS
NUMBERS = ["age", "year"]
HISTORY = {
    "column": "history",
    "table": "item",
    "pool": "padded",
    "max_len": LENGTH,
    "keep": "last",
}
SCHEMA = {
    "dim": DIM,
    "key": [{"columns": KEYS}],
    "number": [{"columns": NUMBERS}],
    "label": [{"column": "liked"}],
}


def read(wheel):
    """Returns one row per rating. `later` is the number of the user's later ratings."""
    with zipfile.ZipFile(wheel) as archive:
        ratings, users, items = (
            pd.read_table(archive.open(f"recbole/dataset_example/ml-100k/ml-100k.{part}"))
            for part in ("inter", "user", "item")
        )
    ratings.columns = ["user", "item", "rating", "time"]
    users.columns = ["user", "age", "gender", "occupation", "zip"]
    items.columns = ["item", "title", "year", "genre"]
    frame = ratings.merge(users).merge(items).sort_values(["user", "time"])
    for name in KEYS:
        frame[name] = pd.factorize(frame[name])[0] + 1
    for name in NUMBERS:
        values = pd.to_numeric(frame[name], errors="coerce")
        frame[name] = ((values - values.mean()) / values.std()).fillna(0).astype(np.float32)
    frame["liked"] = (frame.rating >= 4).astype(np.float32)
    frame["loved"] = (frame.rating == 5).astype(np.float32)
    frame["later"] = frame.groupby("user").cumcount(ascending=False)
    frame["history"] = [
        own[:end][-LENGTH:]
        for own in frame.groupby("user")["item"].agg(list)
        for end in range(len(own))
    ]
    return frame[[*KEYS, *NUMBERS, "liked", "loved", "later", "history"]]


def tensors(frame):
    columns = {name: torch.tensor(frame[name].to_numpy()) for name in frame if name != "history"}
    history = torch.tensor([items + [0] * (LENGTH - len(items)) for items in frame.history])
    return columns | {
        "hist_item": history,
        "length": (history > 0).sum(1),
        "share": columns["item"].bincount()[columns["item"]] / len(frame),
    }


def auc(scores, labels):
    negatives = np.sort(scores[labels == 0])
    below = [np.searchsorted(negatives, scores[labels == 1], side) for side in ("left", "right")]
    return np.mean(below) / len(negatives)


def recall(scores, train, test):
    """Returns how often a test item is among the best 10 that its user has not rated in training.

    `scores` has the shape `[test, items]`. Ties count against the test item.
    """
    is_seen = np.zeros((IDS + 1, IDS), bool)
    is_seen[train["user"], train["item"] - 1] = True
    scores = np.where(is_seen[test["user"]], -np.inf, scores)
    own = scores[np.arange(len(test)), test["item"] - 1]
    return np.mean((scores < own[:, None]).sum(1) >= IDS - 10)


class DeepCTR(nn.Module):
    init_std = 0.01

    def __init__(self, name):
        # This import starts a thread that looks online for a newer version.
        with mock.patch("threading.Thread.start"):
            import deepctr_torch

        super().__init__()
        inputs = deepctr_torch.inputs
        library = deepctr_torch.models
        columns = [inputs.SparseFeat(key, IDS + 1, DIM) for key in KEYS]
        columns += [inputs.DenseFeat(number) for number in NUMBERS]
        self.labels = ["liked", "loved"] if name == "MMoE" else ["liked"]
        options = {"seed": torch.initial_seed(), "dnn_hidden_units": HIDDEN}
        if name == "DeepFM":
            self.model = library.DeepFM(columns, columns, **options)
        elif name == "DCNv2":
            self.model = library.DCN([], columns, 2, "matrix", **options)
            for kernel in self.model.crossnet.kernels:
                nn.init.uniform_(kernel.data, -(len(kernel) ** -0.5), len(kernel) ** -0.5)
        elif name == "DIN":
            history = inputs.SparseFeat("hist_item", IDS + 1, DIM, embedding_name="item")
            columns.append(inputs.VarLenSparseFeat(history, LENGTH, length_name="length"))
            # Its MLP has no option for the number of dimensions, which Dice needs.
            self.model = library.DIN(columns, ["item"], att_hidden_size=[36], **options)
            dice = deepctr_torch.layers.activation.Dice
            self.model.dnn.activation_layers = nn.ModuleList(map(dice, HIDDEN))
        else:
            self.model = library.MMOE(columns, 4, [64], [], [32], seed=options["seed"])

    def forward(self, batch):
        return self.model(torch.column_stack([batch[name] for name in self.model.feature_index]))

    def loss(self, batch):
        labels = torch.column_stack([batch[name] for name in self.labels])
        return F.binary_cross_entropy(self(batch), labels) * len(self.labels)


class TorchRecDLRM(nn.Module):
    init_std = 0.01

    def __init__(self):
        import torchrec
        from torchrec.models.dlrm import DLRM

        super().__init__()
        tables = [
            torchrec.EmbeddingBagConfig(IDS + 1, DIM, key, feature_names=[key]) for key in KEYS
        ]
        self.model = DLRM(
            torchrec.EmbeddingBagCollection(tables), len(NUMBERS), [64, DIM], [*HIDDEN, 1]
        )
        self.jagged = torchrec.KeyedJaggedTensor

    def forward(self, batch):
        ids = torch.cat([batch[key] for key in KEYS])
        sparse = self.jagged(KEYS, ids, lengths=torch.ones_like(ids))
        return self.model(torch.column_stack([batch[name] for name in NUMBERS]), sparse)[:, 0]

    def loss(self, batch):
        return F.binary_cross_entropy_with_logits(self(batch), batch["liked"])


class RechubTwoTower(nn.Module):
    init_std = 0.1

    def __init__(self, batch_size):
        from torch_rechub.basic.features import DenseFeature, SparseFeature
        from torch_rechub.models.matching import YoutubeSBC

        super().__init__()
        sides = [
            [SparseFeature(key, IDS + 1, DIM) for key in keys] for keys in (USER_KEYS, ITEM_KEYS)
        ]
        layers = {"dims": HIDDEN}
        self.model = YoutubeSBC(
            *sides, [DenseFeature("share")], layers, layers, batch_size, batch_size - 1, TEMPERATURE
        )
        # These towers have no option to leave out BatchNorm and the last activation.
        for tower in (self.model.user_mlp, self.model.item_mlp):
            tower.mlp = nn.Sequential(tower.mlp[0], tower.mlp[2], tower.mlp[4])

    def forward(self, batch):
        return {
            "user": F.normalize(self.model.user_tower(batch)),
            "item": F.normalize(self.model.item_tower(batch)),
        }

    def loss(self, batch):
        # It divides the correction by the temperature too (findings/rechub-log-q-temperature.sh).
        logits = self.model(batch | {"share": batch["share"] ** TEMPERATURE})
        return -logits.log_softmax(1)[:, 0].mean()


class RechubSASRec(nn.Module):
    """The library's network. Its loss is left to the caller."""

    init_std = 0.1

    def __init__(self):
        from torch_rechub.basic.features import SequenceFeature
        from torch_rechub.models.matching import SASRec

        super().__init__()
        self.model = SASRec([SequenceFeature("seq", IDS + 1, SEQUENCE_DIM, "concat")], LENGTH, 0.2)
        self.items = self.model.item_emb.embed_dict["seq"]

    def forward(self, batch):
        user = self.model.user_tower({"seq": batch["hist_item"]})[:, 0]
        return {"user": user, "item": self.items(batch["item"])}

    def loss(self, batch):
        history = batch["hist_item"]
        targets = F.pad(history, (0, 1)).scatter(
            1, batch["length"][:, None], batch["item"][:, None]
        )
        queries = self.model.seq_forward({"seq": history}, self.items(history))[history > 0]
        positive = (queries * self.items(targets[:, 1:][history > 0])).sum(1, keepdim=True)
        negative = queries @ self.items(torch.randint(1, IDS + 1, (NEGATIVES,))).T
        return -torch.cat([positive, negative], 1).log_softmax(1)[:, 0].mean()


TASKS = {**SCHEMA, "label": [{"column": "liked"}, {"column": "loved"}]}
HISTORIES = {**SCHEMA, "key": [{"columns": KEYS}, HISTORY]}
PAIRS = {"dim": DIM, "key": [{"columns": KEYS}]}
SEQUENCES = {"dim": SEQUENCE_DIM, "key": [{"column": "item"}, HISTORY]}
PLAIN_MLP = {"hidden": HIDDEN, "batch_norm": False}
TOWERS = {"hidden": HIDDEN[:1], "output_dim": HIDDEN[1], "temperature": TEMPERATURE}
#: Downpour's model, the other library's, the batch size and the number of epochs.
CASES = {
    "DeepFM": (partial(models.DeepFM, SCHEMA, **PLAIN_MLP), partial(DeepCTR, "DeepFM"), 512, 2),
    "DCNv2": (partial(models.DCNv2, SCHEMA, **PLAIN_MLP), partial(DeepCTR, "DCNv2"), 512, 2),
    "DLRM": (partial(models.DLRM, SCHEMA, hidden=HIDDEN), TorchRecDLRM, 512, 2),
    "DIN": (partial(models.DIN, HISTORIES, hidden=HIDDEN), partial(DeepCTR, "DIN"), 512, 2),
    "MMoE": (partial(models.MMoE, TASKS), partial(DeepCTR, "MMoE"), 512, 2),
    "TwoTower": (
        partial(models.TwoTower, PAIRS, ITEM_KEYS, uniform_negatives=0, **TOWERS),
        partial(RechubTwoTower, 128),
        128,
        2,
    ),
    "SASRec": (
        partial(models.SASRec, SEQUENCES, uniform_negatives=NEGATIVES),
        RechubSASRec,
        128,
        15,
    ),
}


def train_peer(model, frame, batch_size, epochs):
    """Trains another library's model, and returns a function that calls it with a frame."""
    tables = {}
    for name, module in model.named_modules():
        if isinstance(module, nn.Linear):
            module.reset_parameters()
        elif isinstance(module, nn.Embedding | nn.EmbeddingBag):
            nn.init.normal_(module.weight, std=model.init_std)
            if "position" not in name:
                tables[id(module.weight)] = module.weight
    dense = [parameter for parameter in model.parameters() if id(parameter) not in tables]
    optimizers = [
        torch.optim.Adagrad(tables.values(), SPARSE_RATE),
        torch.optim.Adam(dense, DENSE_RATE),
    ]
    columns = tensors(frame)
    for _ in range(epochs):
        for rows in torch.randperm(len(frame)).unfold(0, batch_size, batch_size):
            model.zero_grad()
            model.loss({name: column[rows] for name, column in columns.items()}).backward()
            for optimizer in optimizers:
                optimizer.step()
    return lambda frame: model.eval()(tensors(frame))


def train_downpour(job, directory, model, frame, batch_size, epochs, rule=None):
    job.optimizer(
        model, rule or downpour.optim.Adagrad(SPARSE_RATE), downpour.optim.Adam(DENSE_RATE)
    )
    # The loader shuffles within windows, whereas the other side shuffles all rows.
    frame.sample(frac=1, random_state=torch.initial_seed()).to_parquet(f"{directory}/train.parquet")
    job.fit(
        model, f"{directory}/train.parquet", batch_size=batch_size, epochs=epochs, drop_last=True
    )

    def predict(frame):
        frame.to_parquet(f"{directory}/test.parquet")
        [batch] = downpour.Dataset(f"{directory}/test.parquet", model.schema, len(frame))
        return model.eval()(batch)

    return predict


@torch.no_grad()
def score(predict, train, test):
    results = predict(test)
    if isinstance(results, dict):
        catalog = pd.concat([train, test]).drop_duplicates("item").sort_values("item")
        items = predict(catalog)["item"].numpy()
        return {"recall@10": recall(results["user"].numpy() @ items.T, train, test)}
    columns = zip(["liked", "loved"], results.reshape(len(test), -1).numpy().T, strict=False)
    return {f"auc {label}": auc(scores, test[label].to_numpy()) for label, scores in columns}


def samples_of(name, train):
    if name != "SASRec":
        return train
    # These histories cover each rating once.
    return train[((train.later - 10) % LENGTH == 0) & (train.history.map(len) > 0)]


def compare(cluster, directory, name, train, test, seed):
    """Yields the scores of both sides."""
    own, peer, *schedule = CASES[name]
    samples = samples_of(name, train)
    with cluster.job(f"{name}-{seed}", seed=seed, shards=4) as job:
        sides = {
            "downpour": (own, partial(train_downpour, job, directory)),
            "peer": (peer, train_peer),
        }
        for side, (build, fit) in sides.items():
            torch.manual_seed(seed)
            scores = score(fit(build(), samples, *schedule), train, test)
            for metric, value in scores.items():
                print(f"{name}, seed {seed}, {side}: {metric} {value:.4f}", file=sys.stderr)
                yield {"case": f"{name} {metric}", "side": side, "value": value}


def main():
    parser = script.parser(__doc__, bin_dir=False)
    parser.add_argument("--models", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--seeds", type=int, default=5)
    args = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as directory:
        frame = read(script.download_movielens(directory))
    train = frame[frame.later >= 10]
    test = frame[frame.later < 10]
    popularity = recall(np.bincount(train["item"] - 1, minlength=IDS), train, test)
    print(f"The most popular items: recall@10 {popularity:.4f}", file=sys.stderr)
    runs = []
    with downpour.connect() as cluster, tempfile.TemporaryDirectory() as directory:
        for name in args.models:
            for seed in range(args.seeds):
                runs += compare(cluster, directory, name, train, test, seed)
    table = pd.DataFrame(runs).pivot_table("value", "case", "side", ["mean", "std"], sort=False)
    table.columns = table.columns.map("_".join)
    table["difference"] = table.mean_downpour - table.mean_peer
    print(table.to_json(orient="index") if args.output == "json" else table.round(4).to_string())
    tolerances = np.where(table.index.str.contains("auc"), 0.003, 0.01)
    sys.exit(0 if (table.difference.abs() <= tolerances).all() else 1)


if __name__ == "__main__":
    main()
