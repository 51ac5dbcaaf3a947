"""`convert`, `from_pretrained` and `to_torch`, against plain PyTorch."""

import copy
import pickle

import pytest
import torch
from support import in_two_workers, write_clicks
from torch import nn

import downpour
from downpour.nn import Embedding
from downpour.optim import SGD

IDS = torch.arange(60).view(20, 3) * 7 % 10


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = self.alias = nn.Embedding(10, 2, padding_idx=0)
        self.tied = nn.Embedding(10, 2)
        self.tied.weight = self.item.weight
        self.zero = nn.Embedding(10, 2, padding_idx=-1)
        self.filled = nn.Embedding.from_pretrained(torch.randn(10, 2), False, padding_idx=1)
        self.frozen = nn.Embedding.from_pretrained(torch.randn(12, 2))
        self.bags = nn.ModuleDict({"a b": nn.EmbeddingBag(10, 2, padding_idx=2)})
        self.position = nn.Embedding(3, 2)
        self.top = nn.Linear(2, 1)

    def forward(self, ids):
        tables = (self.item, self.alias, self.tied, self.zero, self.filled, self.frozen)
        rows = sum(table(ids) for table in tables) * self.position.weight
        return self.top(rows.mean(1) + self.bags["a b"](ids)).tanh()[:, 0]


def fit(model, optimizer, steps=4):
    for _ in range(steps):
        optimizer.zero_grad()
        model(IDS).square().mean().backward()
        optimizer.step()


def test_a_converted_model_follows_its_twin_and_returns(job, tmp_path):
    twin = Plain()
    model = Plain()
    assert downpour.convert(model, exclude=["pos*"]) is model
    model.load_state_dict(twin.state_dict())
    assert model.item is model.alias
    fit(model, job.optimizer(model, SGD(0.5), SGD(0.5)))
    fit(twin, torch.optim.SGD(twin.parameters(), 0.5))
    back = downpour.to_torch(model)
    torch.testing.assert_close(back.state_dict(), twin.state_dict())
    assert back.tied.weight is back.alias.weight and not back.frozen.weight.requires_grad
    assert b"downpour" not in pickle.dumps(back)
    job.export(tmp_path / "model", (IDS,))
    [served] = downpour.load(tmp_path / "model").predict({"ids": IDS.tolist()}).values()
    for found in (model(IDS), back(IDS), torch.from_numpy(served)):
        torch.testing.assert_close(found, twin(IDS))


def test_a_loss_on_a_replaced_weight_raises(job):
    model = nn.Sequential(nn.Embedding(10, 2))
    penalized = list(model.parameters())
    job.optimizer(downpour.convert(model))
    with pytest.raises(downpour.UsageError, match="has replaced"):
        (model(IDS).sum() + penalized[0].norm()).backward()


def test_what_cannot_be_kept_is_refused_whole():
    class Scaled(nn.Embedding):
        def forward(self, ids):
            return 2 * super().forward(ids)

    tied = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3))
    tied[1].weight = tied[0].weight
    normed = nn.utils.parametrizations.weight_norm(nn.Embedding(3, 2))
    aliased = nn.Sequential(nn.Embedding(3, 2), nn.Embedding(3, 2))
    aliased[1].weight.data = aliased[0].weight.data
    limited = nn.Embedding(3, 2, max_norm=1, norm_type=3)
    for module in (Scaled(3, 2), tied, aliased, normed, limited):
        model = nn.Sequential(nn.Embedding(3, 2), module)
        with pytest.raises(ValueError, match=r"cannot convert 1.*exclude"):
            downpour.convert(model)
        assert type(model[0]) is nn.Embedding
        downpour.convert(model, exclude=[module])
    with pytest.raises(ValueError, match="matches no module"):
        downpour.convert(Plain(), exclude=["positions"])


def count(job):
    """Adds 1 to a pretrained row, and returns its value."""
    table = Embedding.from_pretrained("t", [[100.0]], ["rain"], freeze=False)
    optimizer = job.optimizer(table, SGD(1.0))
    (-table(["rain"])).sum().backward()
    optimizer.step()
    return job.table("t").read(["rain"]).item()


def test_rows_are_uploaded_once_per_job(cluster, job, tmp_path):
    assert max(in_two_workers(cluster, job, lambda worker, _: count(worker))) == 102
    job.save(tmp_path)
    cluster.delete_job(job.name)
    with cluster.job(job.name, checkpoints=tmp_path) as resumed:
        assert count(resumed) == 103
    assert count(cluster.job(job.name, fresh=True, shards=2, warm_start=tmp_path)) == 104
    assert count(cluster.job(job.name, fresh=True, shards=2)) == 101


def test_a_table_that_exists_keeps_its_rows(job):
    job.optimizer(Embedding("t", 1))
    job.table("t").write(["rain"], [[5.0]])
    assert count(job) == 6


def test_a_failed_upload_is_repeated(job):
    def attach(rows):
        storage = downpour.Storage(max_rows=rows)
        job.optimizer(Embedding.from_pretrained("t", torch.ones(100, 1), storage=storage))

    with pytest.raises(downpour.ClusterError):
        attach(8)
    attach(1000)
    assert job.table("t").to_numpy()[1].sum() == 100


def test_hashed_keys_do_not_pass_for_indices(job, tmp_path):
    model = downpour.convert(nn.ModuleDict({"t": nn.Embedding(40, 4)}))
    job.optimizer(model)
    schema = {"dim": 4, "key": [{"column": "t"}]}
    with pytest.raises(ValueError, match="raw = true"):
        next(iter(job.loader(write_clicks(tmp_path / "clicks.parquet"), schema)))
    job.table("t").write(["rain"], torch.ones(1, 4))
    with pytest.raises(downpour.UsageError, match="hashed"):
        downpour.to_torch(model)
    with pytest.raises(downpour.UsageError, match="not attached"):
        downpour.to_torch(copy.deepcopy(model))


def test_attaching_reports_rows_that_differ_from_the_job(job):
    def plain():
        return nn.Sequential(nn.Embedding(5, 2, padding_idx=0))

    trained = plain()
    nn.init.ones_(trained[0].weight)
    weights = copy.deepcopy(trained.state_dict())
    job.optimizer(downpour.convert(trained))
    with pytest.raises(downpour.UsageError, match="has a row for padding_idx"):
        job.attach(downpour.convert(plain()))
    loaded = downpour.convert(plain())
    loaded.load_state_dict(weights)
    with pytest.warns(RuntimeWarning, match="replace those of load_state_dict"):
        job.attach(loaded)
