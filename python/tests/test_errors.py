"""An invalid argument raises a `TypeError` or a `ValueError` that names it, and never a panic."""

import logging
import math
import pickle
import subprocess
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support import SCHEMA, Net, stored, write_clicks
from torch import nn, tensor

import downpour
from downpour import init, metrics, optim
from downpour._programs import LAUNCHER
from downpour.nn import Embedding, EmbeddingBag, EmbeddingBagCollection, EmbeddingBagConfig

IDS, OFFSETS = tensor([1, 2, 3]), tensor([0, 1])


def features(**changes):
    fields = {"keys": ["t"], "values": IDS, "lengths": tensor([1, 2]), **changes}
    return SimpleNamespace(**fields)


@pytest.fixture(scope="module")
def context(cluster, tmp_path_factory):
    """A job with one module of each kind, which no failed call may damage."""
    modules = {
        "one": Embedding("t", 4),
        "bag": EmbeddingBag("t", 4, mode="sum"),
        "mean": EmbeddingBag("t", 4),
        "all": EmbeddingBagCollection([EmbeddingBagConfig("t", 4)]),
    }
    path = write_clicks(tmp_path_factory.mktemp("data") / "clicks.parquet", 10)
    with cluster.job("errors", shards=2) as job:
        optimizer, table = job.optimizer(nn.ModuleDict(modules)), job.table("t")
        yield SimpleNamespace(
            cluster=cluster, job=job, optimizer=optimizer, table=table, path=path, **modules
        )
        optimizer.zero_grad()
        modules["one"]([77]).sum().backward()
        optimizer.step()
        assert 77 in stored(job)
    cluster.delete_job("errors")


INVALID = [
    ("input", lambda context: context.one(IDS.float())),
    ("input", lambda context: context.one(IDS.bool())),
    ("input", lambda context: context.one(IDS.to("meta"))),
    ("input", lambda context: context.one(IDS.to_sparse())),
    ("input", lambda context: context.one(np.array([1.5]))),
    ("input", lambda context: context.one([1, "a"])),
    ("input", lambda context: context.one([[1], [2, 3]])),
    ("input", lambda context: context.one([2**64])),
    ("input", lambda context: context.one(None)),
    ("input", lambda context: context.bag(IDS.view(1, 1, 3))),
    ("offsets", lambda context: context.bag(IDS)),
    ("offsets", lambda context: context.bag(IDS[None], OFFSETS)),
    ("offsets", lambda context: context.bag(IDS, OFFSETS.float())),
    ("offsets", lambda context: context.bag(IDS, OFFSETS[None])),
    ("offsets", lambda context: context.bag(IDS, OFFSETS.to("meta"))),
    ("offsets", lambda context: context.bag(IDS, OFFSETS.to_sparse())),
    ("offsets", lambda context: context.bag(IDS, [[0], [1, 2]])),
    ("offsets", lambda context: context.bag(IDS, tensor([1, 2]))),
    ("offsets", lambda context: context.bag(IDS, tensor([0, 2, 1]))),
    ("offsets", lambda context: context.bag(IDS, tensor([0, 4]))),
    ("offsets", lambda context: context.bag(IDS, tensor([0, 2**63 - 1, -2]))),
    ("per_sample_weights", lambda context: context.bag(IDS, OFFSETS, IDS)),
    ("per_sample_weights", lambda context: context.bag(IDS, OFFSETS, torch.ones(2))),
    ("per_sample_weights", lambda context: context.bag(IDS, OFFSETS, torch.ones(3, device="meta"))),
    ("per_sample_weights", lambda context: context.mean(IDS, OFFSETS, torch.ones(3))),
    ("features", lambda context: context.all(IDS)),
    ("features", lambda context: context.all({"t": IDS})),
    ("features", lambda context: context.all(features(keys=["other"]))),
    ("features", lambda context: context.all(features(keys=["t", "t"]))),
    ("features.values", lambda context: context.all(features(values=IDS.float()))),
    ("features.lengths", lambda context: context.all(features(lengths=tensor([1, 1])))),
    ("features.lengths", lambda context: context.all(features(lengths=tensor([4, -1])))),
    (
        "features.lengths",
        lambda context: context.all(features(lengths=tensor([2**63 - 1] * 2 + [5]))),
    ),
    ("name", lambda context: Embedding(1000, 4)),
    ("name", lambda context: Embedding("a b", 4)),
    ("embedding_dim", lambda context: Embedding("t", 0)),
    ("embedding_dim", lambda context: Embedding("t", 2**20)),
    ("max_norm", lambda context: Embedding("t", 4, max_norm=0.0)),
    ("norm_type", lambda context: Embedding("t", 4, max_norm=1.0, norm_type=3)),
    ("padding_idx", lambda context: Embedding("t", 4, padding_idx=0.5)),
    ("padding_idx", lambda context: Embedding("t", 4, padding_idx=[])),
    ("dtype", lambda context: Embedding("t", 4, dtype=torch.long)),
    ("device", lambda context: Embedding("t", 4, device="gpu")),
    ("init", lambda context: Embedding("t", 4, init=nn.init.zeros_)),
    ("std", lambda context: Embedding("t", 4, init=init.Normal(std=-1))),
    ("mode", lambda context: EmbeddingBag("t", 4, mode="sqrtn")),
    ("tables", lambda context: EmbeddingBagCollection([])),
    (
        "pooling",
        lambda context: EmbeddingBagCollection([EmbeddingBagConfig("t", 4, pooling="max")]),
    ),
    ("model", lambda context: context.job.optimizer(Net().parameters())),
    ("model", lambda context: context.job.optimizer(nn.LazyLinear(1))),
    ("sparse", lambda context: context.job.optimizer(Net(), torch.optim.LBFGS)),
    ("dense", lambda context: context.job.optimizer(Net(), dense=optim.RowwiseAdagrad())),
    ("groups", lambda context: context.job.optimizer(Net(), groups=[{"params": "other"}])),
    ("groups", lambda context: context.job.optimizer(Net(), groups=[{"params": 1}])),
    (
        "betas",
        lambda context: context.job.optimizer(Net(), groups=[{"params": "t", "betas": (0, 0)}]),
    ),
    ("on_nonfinite", lambda context: context.job.optimizer(Net(), on_nonfinite="ignore")),
    ("loss", lambda context: context.optimizer.step(loss=torch.ones(2))),
    ("rows", lambda context: context.table.write([1], [[1, 2]])),
    ("rows", lambda context: context.table.write([1], [[math.nan] * 4])),
    ("ids", lambda context: context.table.write([1, 1], np.ones((2, 4)))),
    ("other", lambda context: context.job.table("other")),
    ("batch_size", lambda context: context.job.loader(context.path, SCHEMA, 0)),
    ("data", lambda context: context.job.loader([], SCHEMA)),
    ("schema", lambda context: context.job.loader(context.path, {"keys": []})),
    (
        "schema",
        lambda context: list(
            context.job.loader(context.path, {"dim": 4, "key": [{"column": "row"}]})
        ),
    ),
    (
        "predict",
        lambda context: context.job.evaluate(context.path, SCHEMA, lambda batch: torch.ones(3)),
    ),
    ("location", lambda context: context.job.save()),
    ("consistency", lambda context: context.cluster.job("new", consistency="fast")),
    (
        "checkpoint_every",
        lambda context: context.cluster.job("new", checkpoints="x", checkpoint_every="?"),
    ),
    ("name", lambda context: context.cluster.job("a b")),
    ("address", lambda context: downpour.connect(7)),
    ("labels", lambda context: metrics.auc([1, 2], [0, 2])),
    ("labels", lambda context: metrics.auc([1, 2], [0])),
    ("logits", lambda context: metrics.auc([1, math.nan], [0, 1])),
    ("cannot be pickled", lambda context: pickle.dumps(context.job)),
    ("cannot be pickled", lambda context: pickle.dumps(context.cluster)),
    ("cannot be pickled", lambda context: pickle.dumps(context.optimizer)),
    ("cannot be pickled", lambda context: pickle.dumps(context.job.loader(context.path, SCHEMA))),
]


@pytest.mark.parametrize(("argument", "call"), INVALID, ids=[name for name, _ in INVALID])
def test_an_error_names_the_argument(context, argument, call):
    with pytest.raises((TypeError, ValueError), match=argument):
        call(context)


def test_options_that_the_servers_do_not_apply_are_refused_by_name():
    for rule, option, value in (
        (optim.SGD, "dampening", 0.1),
        (optim.SGD, "nesterov", True),
        (optim.SGD, "maximize", True),
        (optim.SGD, "lr", -1),
        (optim.SGD, "lr", 1e300),
        (optim.SGD, "momentum", 2),
        (optim.Adagrad, "lr_decay", 0.1),
        (optim.Adagrad, "momentum", 0.9),
        (optim.Adagrad, "clip_row_norm", 0),
        (optim.RMSprop, "centered", True),
        (optim.RMSprop, "alpha", 2),
        (optim.Adam, "amsgrad", True),
        (optim.Adam, "betas", (0.9, 1.0)),
        (optim.Adam, "eps", "small"),
        (optim.Adam, "weight_decay", math.inf),
        (optim.Adam, "weight_decay", 1e300),
        (optim.Ftrl, "weight_decay", 0.1),
    ):
        with pytest.raises((TypeError, ValueError), match=rf"\b{option}\b"):
            rule(**{option: value})


HOSTILE = [None, -1, 0, 2**31 - 1, 2**64, 1e300, math.nan, "", "\0", "\ud800", "é" * 999, b"\xff"]
HOSTILE += [[], [[]], [None], {}, object(), np.array(1), np.empty((0, 0)), torch.ones(2, 2)]


def test_no_argument_causes_a_panic_or_an_obscure_exception(context):
    def loader(**options):
        return list(context.job.loader(context.path, SCHEMA, train=False, **options))

    def schedule(lr):
        context.optimizer.param_groups[0]["lr"] = lr
        try:
            context.one([1]).sum().mul(0).backward()
            context.optimizer.step()
        finally:
            context.optimizer.param_groups[0]["lr"] = 0.05

    calls = [
        context.one,
        context.bag,
        context.all,
        context.table.read,
        context.job.table,
        context.cluster.open,
        context.cluster.delete_job,
        downpour.Schema,
        optim.Adam,
        schedule,
        lambda x: context.bag(IDS, x),
        lambda x: context.bag([], x),
        lambda x: context.all(features(keys=x)),
        lambda x: context.all(features(values=x)),
        lambda x: context.all(features(lengths=x)),
        lambda x: context.table.write(x, x),
        lambda x: context.table.write([1], x),
        lambda x: Embedding(x, 4),
        lambda x: Embedding("t", x),
        lambda x: Embedding("t", 4, x),
        lambda x: Embedding("t", 4, init=init.Uniform(x, x)),
        lambda x: optim.Adam(betas=(x, x)),
        lambda x: downpour.hash_ids(x, x),
        lambda x: downpour.hash_ids("t", x),
        lambda x: downpour.Schema({**SCHEMA, "dim": x}),
        lambda x: list(downpour.Dataset(x, SCHEMA)),
        lambda x: list(downpour.Dataset(context.path, SCHEMA, x)),
        lambda x: metrics.auc([1, 2], [0, 1], x),
        lambda x: metrics.auc([1, 2], [0, 1], users=x),
        lambda x: loader(batch_size=x),
        lambda x: setattr(context.job, "consistency", x),
        lambda x: context.cluster.job("errors", shards=x, worker=1).close(),
    ]
    unexpected = []
    for index, call in enumerate(calls):
        for value in HOSTILE:
            try:
                call(value)
            except (TypeError, ValueError, downpour.NotFoundError):
                pass
            except BaseException as error:
                unexpected.append((index, repr(value)[:20], repr(error)[:200]))
    assert unexpected == []


def test_errors_of_the_engine_name_python_arguments(context):
    with pytest.raises(downpour.UsageError, match=r"add fresh=True .* omit `warm_start` to"):
        context.cluster.job("errors", warm_start="other", worker=1)


def test_logged_messages_name_python_arguments(job, context, tmp_path, caplog):
    job.optimizer(Net())
    validation = downpour.Validation(lambda: {"auc": 0.5}, keep_best=True)
    with caplog.at_level(logging.INFO, "downpour"):
        next(iter(job.loader(context.path, SCHEMA, validation=validation, log_dir=tmp_path)))
    assert "choose the location with `checkpoints` of cluster.job()" in caplog.text


def test_psctl_of_the_package_names_its_flags(tmp_path):
    (tmp_path / "a.csv").write_text("a,b\nx,u\ny,v\nz,w\n")
    command = [*LAUNCHER, "psctl", "data", "inspect", "a.csv", "--write-schema", "s.toml"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "name it with --label" in result.stderr
