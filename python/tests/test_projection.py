"""Limits on the norm of rows, `SparseAdam`, and writes that keep the optimizer state."""

import copy
from contextlib import ExitStack
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from clusters import JOB, KEYS, Cluster, Follower, export, wait_until
from support import in_two_workers
from torch import nn

import downpour
from downpour import UsageError
from downpour.init import Normal
from downpour.nn import Embedding
from downpour.optim import SGD, Adagrad, Adam

IDS = torch.arange(20)
DIM = 8
ADAGRAD = partial(torch.optim.Adagrad, lr=0.3, eps=1e-3)


def batches(count=15):
    generator = torch.Generator().manual_seed(1)
    for _ in range(count):
        ids = torch.randint(len(IDS), (4, 3), generator=generator)
        yield ids, torch.randn(DIM, generator=generator)


def train(table, optimizer, data=None, after_step=lambda: None, scale=1.0):
    for ids, target in batches() if data is None else data:
        optimizer.zero_grad()
        (scale * (table(ids) - target).square().mean()).backward()
        optimizer.step()
        after_step()


def rows(job, name="embedding"):
    return torch.from_numpy(job.table(name).read(IDS))


def assert_close(actual, expected):
    torch.testing.assert_close(torch.as_tensor(actual), expected.detach(), rtol=0, atol=1e-5)


@pytest.mark.parametrize(("kind", "norm_type"), [(nn.Embedding, 2), (nn.EmbeddingBag, 1)])
def test_converted_max_norm_trains_as_in_pytorch(job, kind, norm_type):
    reference = kind(len(IDS), DIM, max_norm=2.5, norm_type=norm_type)
    table = downpour.convert(copy.deepcopy(reference))
    optimizer = job.optimizer(table, ADAGRAD)
    assert_close(table(IDS[:, None]), reference(IDS[:, None]))
    train(table, optimizer)
    train(reference, ADAGRAD(reference.parameters()))
    assert_close(table.eval()(IDS[:, None]), reference(IDS[:, None]))
    plain = downpour.to_torch(table)
    assert (plain.max_norm, plain.norm_type) == (2.5, norm_type)
    assert_close(plain.weight, reference.weight)


def test_fixed_norm_equals_normalizing_after_each_step(job):
    reference = nn.Embedding(len(IDS), DIM)
    table = downpour.convert(copy.deepcopy(reference))
    group = {"params": ["embedding"], "fixed_norm": 1.0, "norm_width": 2}
    optimizer = job.optimizer(table, ADAGRAD, groups=[group])

    @torch.no_grad()
    def normalize():
        pairs = reference.weight.view(-1, 2)
        pairs.copy_(F.normalize(pairs))

    normalize()
    train(table, optimizer)
    train(reference, ADAGRAD(reference.parameters()), after_step=normalize)
    assert_close(rows(job), reference.weight)


def test_overlap_computes_the_same_bits(cluster):
    results = []
    for depth in (1, 3):
        with cluster.job(f"projected-depth-{depth}", shards=2) as job:
            table = Embedding("embedding", DIM, init=Normal(std=1.0))
            optimizer = job.optimizer(table, Adagrad(0.3, fixed_norm=1.0))
            data = job.prefetch(
                batches(), lambda batch: {"embedding": batch[0]}, pipeline_depth=depth
            )
            train(table, optimizer, data)
            results.append(rows(job))
        cluster.delete_job(job.name)
    assert results[0].equal(results[1])


def test_new_written_and_rounded_rows_obey_the_limit(job):
    storage = downpour.Storage(precision="bf16")
    table = Embedding("embedding", DIM, max_norm=0.999, init=Normal(std=9.0), storage=storage)
    optimizer = job.optimizer(table, SGD(1e-3))
    job.table("embedding").write([100, 101], [[5.0] * DIM, [0.0] * DIM])
    train(table, optimizer, batches(2))
    keys, stored = job.table("embedding").to_numpy()
    assert not stored[keys == 101].any()
    for values in (table(IDS), rows(job), torch.from_numpy(stored[keys != 101])):
        norms = values.double().norm(dim=1)
        assert norms.min() > 0.99
        assert norms.max() <= np.float32(0.999)


def test_module_keeps_its_limit_when_its_group_changes(job):
    tables = nn.ModuleList(
        [
            Embedding("limited", DIM, max_norm=1.0, init=Normal(std=9.0)),
            Embedding("free", DIM, init=Normal(std=9.0)),
        ]
    )
    optimizer = job.optimizer(tables, SGD(1e-3))
    optimizer.param_groups[0]["weight_decay"] = 0.1
    train(tables[0], optimizer, batches(1))
    assert rows(job, "limited").norm(dim=1).max() < 1.0001
    assert rows(job, "free").norm(dim=1).min() > 2


def test_later_run_adds_a_limit_that_a_restore_keeps(cluster, tmp_path):
    options = {"shards": 2, "checkpoints": tmp_path}
    limited = partial(Embedding, "embedding", DIM, max_norm=1.0, init=Normal(std=9.0))
    with cluster.job("limited-later", **options) as job:
        job.optimizer(Embedding("embedding", DIM, init=Normal(std=9.0)))
        expected = F.normalize(rows(job))
    with cluster.open(job.name) as reader, pytest.raises(UsageError, match="not trained with"):
        reader.attach(limited())
    with cluster.job(job.name, **options) as job:
        job.optimizer(limited())
        assert_close(rows(job), expected)
        job.save()
    cluster.delete_job(job.name)
    with cluster.job(job.name, **options) as job:
        table = limited().eval()
        job.attach(table)
        assert_close(table(IDS), expected)
    cluster.delete_job(job.name)


def test_asynchronous_workers_stay_on_the_sphere(cluster, job):
    def work(own, _):
        table = Embedding("embedding", DIM)
        train(table, own.optimizer(table, Adam(0.1, fixed_norm=2.0)), batches(40))

    in_two_workers(cluster, job, work)
    assert_close(rows(job).norm(dim=1), torch.full([len(IDS)], 2.0))


def test_export_applies_the_limit_to_every_row(job, tmp_path):
    schema = {"dim": DIM, "key": [{"column": "id", "raw": True}], "label": [{"column": "click"}]}
    table = Embedding("id", DIM, max_norm=1.0, init=Normal(std=9.0))
    optimizer = job.optimizer(table, Adagrad(0.1))
    for batch in job.loader({"id": IDS[:10].numpy(), "click": IDS[:10].numpy() % 2}, schema, 5):
        optimizer.zero_grad()
        table(batch["id"])[:, 0].sum().backward()
        optimizer.step()
    job.table("id").write([10], [[7.0] * (DIM - 1) + [0.0]])
    path = tmp_path / "model"
    job.export(path, predict=lambda batch: table(batch["id"]), outputs="values", rows="int8")
    [exported] = downpour.load(path).predict({"id": IDS.numpy()}).values()
    np.testing.assert_allclose(exported, rows(job, "id"), atol=0.01)
    assert np.linalg.norm(exported.astype(np.float64), axis=1).max() <= 1


class Scored(nn.Module):
    def __init__(self, table):
        super().__init__()
        self.table = table

    def forward(self, key):
        return self.table(key)[:, 0]


@pytest.mark.full
def test_limit_survives_a_follower_a_restore_and_a_reshard(tmp_path):
    location = tmp_path / "checkpoints"
    keys = torch.tensor(KEYS)
    reference = nn.Embedding.from_pretrained(torch.full([20, DIM], 9.0), False, max_norm=1.0)
    reference_optimizer = ADAGRAD(reference.parameters())
    # The last keys never get a row, so the model server must limit their initial values itself.
    steps = ((ids % 10 + 1, target) for ids, target in batches(100))
    with Cluster(tmp_path) as cluster, ExitStack() as stack:

        def join():
            job = cluster.job(location)
            table = Embedding("embedding", DIM, max_norm=1.0, init=downpour.init.Constant(9.0))
            return job, table, job.optimizer(Scored(table), ADAGRAD)

        def train_and_follow():
            data = [next(steps) for _ in range(3)]
            train(table, optimizer, data)
            train(reference, reference_optimizer, data)
            expected = reference(keys).detach()
            assert_close(job.table("embedding").read(keys), expected)
            name = job.save()
            wait_until(follower.counts)
            follower.catch_up()
            assert_close(follower.counts(), expected[:, 0])
            return name

        job, table, optimizer = join()
        export(job, tmp_path / "model")
        follower = Follower(tmp_path, location)
        stack.callback(follower.kill)
        saved = train_and_follow()
        train(table, optimizer, [next(steps)])
        cluster.restore(location, saved)
        # No program has declared the limit to the restored job yet.
        with cluster.connection.open(JOB) as reader:
            assert_close(reader.table("embedding").read(keys), reference(keys))
        job, table, optimizer = join()
        train_and_follow()
        cluster.psctl("job", "reshard", JOB, 5)
        assert cluster.describe()["shards"] == 5
        train_and_follow()


def test_conflicting_projections_are_refused(job):
    for options, message in [
        ({"max_norm": 1, "fixed_norm": 1}, "exclude each other"),
        ({"norm_width": 2}, "requires max_norm"),
        ({"max_norm": 1, "norm_type": float("inf")}, "norm_type"),
        ({"fixed_norm": 0}, "fixed_norm"),
    ]:
        with pytest.raises((ValueError, UsageError), match=message):
            SGD(0.1, **options)
    with pytest.raises(UsageError, match="max_norm applies only to tables"):
        job.optimizer(nn.Linear(2, 2), dense=SGD(0.1, max_norm=1))
    with pytest.raises(UsageError, match="its rule has"):
        job.optimizer(Embedding("t", 4, max_norm=1), SGD(0.1, fixed_norm=1))
    with pytest.raises((ValueError, UsageError), match=r"norm_width.*must divide"):
        job.optimizer(Embedding("t", 4), SGD(0.1, fixed_norm=1, norm_width=3))
    tied = nn.Sequential(nn.Embedding(3, 2, max_norm=1), nn.Embedding(3, 2))
    tied[1].weight = tied[0].weight
    with pytest.raises(ValueError, match="differ in max_norm"):
        downpour.convert(tied)


def test_write_that_keeps_the_state_trains_as_in_pytorch(job):
    reference = nn.Embedding(len(IDS), DIM)
    table = downpour.convert(copy.deepcopy(reference))
    optimizer = job.optimizer(table, ADAGRAD)

    def clamp_rows():
        job.table("embedding").write(IDS, rows(job).clamp(-0.5, 0.5), keep_state=True)

    def clamp_weight():
        reference.weight.data.clamp_(-0.5, 0.5)

    train(table, optimizer, after_step=clamp_rows)
    train(reference, ADAGRAD(reference.parameters()), after_step=clamp_weight)
    assert_close(rows(job), reference.weight)


def test_sparse_adam_has_the_epsilon_of_pytorch(job):
    rule = partial(torch.optim.SparseAdam, lr=0.1)
    reference = nn.Embedding(len(IDS), DIM, sparse=True)
    table = downpour.convert(copy.deepcopy(reference))
    # With gradients this small, Adam's first steps would be several times as long.
    train(table, job.optimizer(table, rule), scale=1e-6)
    train(reference, rule(list(reference.parameters())), scale=1e-6)
    assert_close(rows(job), reference.weight)
    with pytest.raises(UsageError, match="SparseAdam applies only to tables"):
        job.optimizer(nn.Linear(2, 2), dense=downpour.optim.SparseAdam())
