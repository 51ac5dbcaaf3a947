"""A step's rows and gradients stay in one buffer for all tables (docs/internals/step.md)."""

import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

import downpour
from downpour.nn import EmbeddingBagCollection, EmbeddingBagConfig
from downpour.optim import SGD

PACKAGE = str(Path(downpour.__file__).parent)


class Ranker(nn.Module):
    def __init__(self, schema):
        super().__init__()
        self.tables = EmbeddingBagCollection.from_schema(schema)
        self.top = nn.Linear(self.tables.output_dim, 1)

    def forward(self, batch):
        return self.top(self.tables(batch.sparse).values())[:, 0]


@pytest.mark.parametrize("tables", [2, 60])
def test_the_calls_of_a_step_do_not_depend_on_the_tables(job, tables):
    random = np.random.default_rng(0)
    log = {f"c{index}": random.integers(100, size=4 * 20) for index in range(tables)}
    schema = {"dim": 4, "key": [{"columns": list(log)}], "label": [{"column": "click"}]}
    model = Ranker(schema)
    optimizer = job.optimizer(model)
    calls = []

    def count(frame, event, argument):
        calls[-1] += event == "call" and frame.f_code.co_filename.startswith(PACKAGE)

    try:
        for batch in job.loader(log | {"click": log["c0"] % 2}, schema, 4):
            calls.append(0)
            sys.setprofile(count)
            loss = nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
    finally:
        sys.setprofile(None)
    assert 0 < np.median(calls) <= 200


@pytest.mark.parametrize("used", ["abcde", "edcba", "ace", "db", "c"])
@pytest.mark.parametrize("changes_ids", [False, True])
def test_any_order_of_tables_and_widths_trains_its_own_rows(job, used, changes_ids):
    dims = dict(zip("abcde", [2, 3, 2, 3, 2], strict=True))
    random = np.random.default_rng(1)
    log = {name: random.integers(1, 9, size=48) for name in dims}
    keys = [{"column": name, "dim": dim, "raw": True} for name, dim in dims.items()]
    zeros = downpour.init.Constant(0.0)

    def collection(names):
        return EmbeddingBagCollection([EmbeddingBagConfig(n, dims[n], init=zeros) for n in names])

    model = nn.ModuleList([collection(used), collection(dims)])
    optimizer = job.optimizer(model, SGD(1.0))
    expected = {name: np.zeros((10, dim), np.float32) for name, dim in dims.items()}
    for batch in job.loader(log, {"key": keys}, 16, pipeline_depth=2):
        if changes_ids:
            # This leaves no trace in the tensor's version counter.
            batch.sparse.values().numpy()[-1::-16] += 1
        pooled = model[0](batch.sparse)
        gradient = torch.from_numpy(random.integers(-3, 4, pooled.values().shape)).float()
        for name, own in zip(used, gradient.split(pooled.length_per_key(), 1), strict=True):
            assert pooled[name].tolist() == expected[name][batch[name]].tolist()
            np.subtract.at(expected[name], batch[name], own.numpy())
        pooled.values().backward(gradient)
        optimizer.step()
    for name in dims:
        assert job.table(name).read(range(10)).tolist() == expected[name].tolist()


def test_a_gradient_may_be_changed_after_its_step(job):
    table = downpour.nn.Embedding("t", 64, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(table, SGD(1.0))
    keys = np.arange(1, 4001)
    schema = {"dim": 64, "key": [{"column": "t", "raw": True}]}
    for batch in job.loader({"t": keys}, schema, 1000, pipeline_depth=3):
        table(batch["t"]).sum().backward()
        [kept] = [parameter.grad for parameter in table.parameters()]
        optimizer.step()
        kept.zero_()
    assert (job.table("t").read(keys) == -1).all()


@pytest.mark.parametrize("reads_early", [False, True])
def test_a_hook_of_a_dense_optimizer_may_clip_and_keep_the_rows_gradient(job, reads_early):
    table = downpour.nn.Embedding("t", 64, init=downpour.init.Constant(0.0))
    model = nn.ModuleList([table, nn.Linear(1, 1)])
    dense = torch.optim.SGD(model[1].parameters(), 0.1)
    [rows] = table.parameters()
    kept = []

    def clip(*_):
        kept.append(rows.grad)
        rows.grad.data.clamp_(max=0.5)

    dense.register_step_pre_hook(clip)
    optimizer = job.optimizer(model, SGD(1.0), dense)
    keys = np.arange(1, 4001)
    schema = {"dim": 64, "key": [{"column": "t", "raw": True}]}
    for batch in job.loader({"t": keys}, schema, 1000, pipeline_depth=3):
        table(batch["t"]).sum().backward()
        assert not reads_early or rows.grad is not None
        optimizer.step()
        kept.pop().zero_()
    assert (job.table("t").read(keys) == -0.5).all()


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_the_gradients_of_a_frequent_id_add_up_in_half_precision(job, dtype):
    table = downpour.nn.Embedding("t", 32, dtype=dtype, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(table, SGD(1.0))
    table(torch.full([4096], 7)).sum().backward()
    optimizer.step()
    assert (job.table("t").read([7]) == -4096).all()


def test_all_parameters_can_be_inputs_of_autograd_between_steps(job):
    model = nn.Sequential(downpour.nn.Embedding("t", 2), nn.Linear(2, 1))
    optimizer = job.optimizer(model)
    model(torch.tensor([1])).sum().backward()
    optimizer.step()
    found = torch.autograd.grad(model[1].bias.sum(), list(model.parameters()), allow_unused=True)
    assert [gradient is None for gradient in found] == [True, True, False]
