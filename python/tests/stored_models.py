"""The models, data and programs of the fixtures `releases/format-N/models.tar.xz`.

As a program, this file writes that archive with the installed release, whichever that is. It thus
uses only what all releases have.
"""

import itertools
import json
import os
import shutil
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

import numpy as np
import pandas as pd
import torch
import torch.nn.functional as F
from clusters import NEVER, Cluster, Counter, run_psctl
from torch import nn

import downpour
from downpour import interactions, models

RELEASES = Path(__file__).with_name("releases")
#: The formats that have fixtures.
VERSIONS = sorted(int(path.name.removeprefix("format-")) for path in RELEASES.glob("format-*"))
ROWS, BATCH_SIZE = 192, 32
#: The steps before the first checkpoint and before the last one. An epoch has six.
STEPS = (2, 4)
KEYS = [{"column": "user"}, {"column": "item"}]
#: The price identifies a record. Today's encoder would clip it, and ignore the default.
NUMBERS = [{"column": "price"}, {"column": "age", "default": 3.0}]
SCHEMA = {"dim": 4, "key": KEYS, "number": NUMBERS, "label": [{"column": "click"}]}
HISTORY = {"column": "history", "table": "item", "max_len": 3}
PADDED = SCHEMA | {"key": [*KEYS, HISTORY | {"pool": "padded"}]}
AVERAGED = {"dim": 4, "key": [*KEYS, HISTORY | {"pool": "mean"}]}


class Own(nn.Module):
    """Has buffers of each kind, and an ID that it computes."""

    def __init__(self):
        super().__init__()
        self.schema = downpour.Schema(SCHEMA | {"key": [KEYS[0] | {"raw": True}, KEYS[1]]})
        self.item = downpour.nn.Embedding("item", 4, init=downpour.init.Normal(std=0.5))
        self.group = downpour.nn.Embedding("user", 4, init=downpour.init.Normal(std=0.5))
        self.norm = nn.BatchNorm1d(10)
        self.top = nn.Linear(10, 1)
        # Four integers have four digits each, so their two layouts have the same shape.
        self.register_buffer("order", torch.tensor([3, 1, 0, 2]))
        self.register_buffer("mask", torch.tensor([True, False, True, True]))
        self.register_buffer("gain", torch.tensor([0.5, 2.0, 1.0, 1.5]))

    def forward(self, batch):
        item = self.item(batch["item"])[:, self.order] * self.mask * self.gain
        inputs = torch.cat([item, self.group(batch["user"] % 3), batch.numbers], 1)
        return self.top(self.norm(inputs))[:, 0]


#: These also have an export, a channel and a state dict.
EXPORTED = {
    "ranker": lambda: models.DeepFM(SCHEMA, hidden=(8,)),
    "retriever": lambda: models.TwoTower(SCHEMA, item=["item", "age"], hidden=(8,), output_dim=4),
    "own": Own,
}
MODELS = EXPORTED | {
    "dcn": lambda: models.DCNv2(SCHEMA, cross_layers=1, hidden=(8,), stacked=False),
    "stacked-dcn": lambda: models.DCNv2(SCHEMA, cross_layers=1, hidden=(), stacked=True),
    "din": lambda: models.DIN(PADDED, hidden=(8,), attention=(4,)),
    "dlrm": lambda: models.DLRM(SCHEMA, bottom=(8,), hidden=(8,)),
    "mmoe": lambda: models.MMoE(SCHEMA, experts=2, hidden=(8,), tower=(4,)),
    "history": lambda: models.TwoTower(AVERAGED, item=["item"]),
}


def open_job(cluster, name, directory):
    location = Path(directory, "checkpoints")
    return cluster.job(name, shards=2, checkpoints=location, checkpoint_every=NEVER, fresh=False)


def attach(job, model):
    return job.optimizer(model, dense=downpour.optim.Adam(lr=0.01, warm_up=6))


def train(job, model, optimizer, directory, after_step=lambda step: None, steps=None):
    """Goes on with the only epoch, and returns the prices of the records that it has trained."""
    prices = []
    model.train()
    loader = job.loader(Path(directory, "events.parquet"), model.schema, BATCH_SIZE)
    with closing(iter(loader)) as batches:
        for step, batch in enumerate(itertools.islice(batches, steps), 1):
            if hasattr(model, "training_loss"):
                loss = model.training_loss(batch)
            else:
                loss = F.binary_cross_entropy_with_logits(model(batch), batch.labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            prices += batch.numbers[:, :1].flatten().tolist()
            after_step(step)
    return prices


@torch.no_grad()
def results(model, directory):
    """Returns the model's results for all events, as one list."""
    data = downpour.Dataset(Path(directory, "events.parquet"), model.schema, batch_size=ROWS)
    [batch] = data
    found = model.eval()(batch)
    return (
        (torch.cat(list(found.values())) if isinstance(found, dict) else found).flatten().tolist()
    )


def scores(export, directory):
    rows = pd.read_parquet(Path(directory, "events.parquet"))
    return downpour.load(export).predict(rows).iloc[:, 0].tolist()


def write_events():
    random = np.random.default_rng(0)
    ages = random.normal(size=ROWS)
    events = {
        "user": random.integers(0, 12, ROWS),
        "item": random.integers(0, 8, ROWS),
        "history": random.integers(0, 8, (ROWS, 2)).tolist(),
        "price": np.arange(ROWS) / 16,
        "age": np.where(ages > 1, np.nan, ages),
        "time": np.arange(ROWS),
    }
    events["click"] = (events["item"] < 3).astype(int)
    pd.DataFrame(events).to_parquet("events.parquet")


def write_model(cluster, name):
    torch.manual_seed(0)
    model = MODELS[name]()
    facts = {}

    def save_once(step):
        if step == STEPS[0]:
            facts["first_checkpoint"] = job.save()

    with open_job(cluster, name, ".") as job:
        facts["prices"] = train(job, model, attach(job, model), ".", save_once, STEPS[1])
        facts["results"] = results(model, ".")
        if name in EXPORTED:
            job.export(f"exports/{name}")
            facts["scores"] = scores(f"exports/{name}", ".")
            torch.save(model.state_dict(), f"{name}.pt")
            pin = ["--channel=canary", f"--checkpoint={job.save()}", "--yes"]
            run_psctl("model", "pin", "checkpoints", name, *pin)
    return facts


def train_with_validation(job, model, directory):
    """Yields after each step. Only the first of three epochs makes the model better."""
    events = Path(directory, "events.parquet")
    optimizer = attach(job, model)
    validation = downpour.Validation(events, monitor="logloss", keep_best=True)
    for batch in job.loader(events, model.schema, BATCH_SIZE, epochs=3, validation=validation):
        labels = 1 - batch.labels if batch.epoch else batch.labels
        loss = F.binary_cross_entropy_with_logits(model.train()(batch), labels)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        yield


def write_run_with_best_model(cluster):
    torch.manual_seed(0)
    model = MODELS["dlrm"]()
    job = open_job(cluster, "best", ".")
    with job, closing(train_with_validation(job, model, ".")) as steps:
        for step, _ in enumerate(itertools.islice(steps, 8), 1):
            if step == ROWS // BATCH_SIZE:
                best = results(model, ".")
    return {"results": best}


def write_built_in_model(name):
    """Trains a model that only the Rust worker of format version 1 has."""
    schema = "dim = 4\n[[key]]\ncolumns = ['user', 'item']\n[[label]]\ncolumn = 'click'\n"
    numbers = "[[number]]\ncolumn = 'price'\n" if name == "wide-deep" else ""
    Path(f"{name}.toml").write_text(schema + numbers)
    flags = [f"--job={name}", f"--model={name}", f"--schema={name}.toml", "--shards=2"]
    flags += ["--train=events.parquet", "--checkpoint-to=checkpoints", "--batch-size=32"]
    flags += ["--hidden=8"] if name == "wide-deep" else []
    run_psctl("local", "--workers=1", "--", "train", *flags)
    run_psctl("export", name, "--from=checkpoints", f"--to=exports/{name}")
    return {"scores": scores(f"exports/{name}", ".")}


def write_coordinator_directory():
    with tempfile.TemporaryDirectory() as parent:
        with Cluster(Path(parent)) as cluster:
            Counter(cluster.job()).push([1, 2])
        shutil.copytree(cluster.directory / "data", "coordinator")


def write_archive(target, built_in_models=()):
    target = Path(target).absolute()
    with tempfile.TemporaryDirectory() as temporary:
        os.chdir(temporary)
        write_events()
        with downpour.connect() as cluster:
            facts = {name: write_model(cluster, name) for name in MODELS}
            facts["best"] = write_run_with_best_model(cluster)
        facts |= {name: write_built_in_model(name) for name in built_in_models}
        prepared = interactions.prepare("events.parquet", "prepared", "sequences", history=3)
        batches = downpour.Dataset(prepared.test, prepared.schema)
        facts["prepared"] = [key for batch in batches for key in batch["item"].tolist()]
        write_coordinator_directory()
        Path("facts.json").write_text(json.dumps(facts))
        with tarfile.open(target, "x:xz") as archive:
            archive.add(".")


if __name__ == "__main__":
    write_archive(sys.argv[1], sys.argv[2:])
