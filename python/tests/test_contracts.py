"""The optimizer keeps PyTorch's contracts for groups and for gradients made by hand, or raises."""

import copy
import io
import operator
from functools import partial

import numpy as np
import pytest
import torch
from support import (
    SCHEMA,
    Net,
    assert_follows,
    batches,
    difference,
    loss_of,
    train,
    twin,
    write_clicks,
)
from torch import nn
from torch.optim import lr_scheduler

import downpour
from downpour import optim

pytestmark = pytest.mark.device


def groups_of(model):
    """Returns a group that mixes dense weights and a table, an empty one, and a dense one."""
    mixed = [model.mlp[0].bias, *model.bag.parameters(), model.mlp[0].weight]
    return [
        {"params": mixed, "lr": 0.05, "name": "encoder", "lr_scale": 2},
        {"params": []},
        {"params": list(model.mlp[3].parameters()), "weight_decay": 0.1},
    ]


def step_on_all_rows(model, optimizer, batch):
    """Momentum moves only the rows of a step, so this one uses them all."""
    loss = loss_of(model, batch) + model.bag(torch.arange(40)[:, None]).square().mean()
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


@pytest.mark.parametrize("kind", ["SGD", "Adagrad", "RMSprop", "Adam", "AdamW"])
def test_groups_have_the_order_and_keys_of_pytorch(job, kind):
    model = Net()
    rule = getattr(torch.optim, kind)
    ours = job.optimizer(model, rule, rule, groups=groups_of(model))
    theirs = rule(groups_of(model))
    assert ours.state_dict()["param_groups"] == theirs.state_dict()["param_groups"]
    assert ours.defaults == theirs.defaults
    expected = [id(param) for group in theirs.param_groups for param in group["params"]]
    assert list(map(id, ours.parameters())) == expected


@pytest.mark.parametrize("kind", ["SGD", "RMSprop", "AdamW"])
def test_one_cycle_with_a_rate_per_group_survives_a_resume(job, kind):
    rule = partial(getattr(torch.optim, kind), **({} if kind == "SGD" else {"eps": 1e-3}))

    def start(optimizer):
        options = {"max_lr": [0.02, 1, 0.05], "max_momentum": [0.9, 0.5, 0.95], "total_steps": 7}
        return optimizer, lr_scheduler.OneCycleLR(optimizer, **options)

    def run(model, optimizer, scheduler):
        for batch in batches(3):
            step_on_all_rows(model, optimizer, batch)
            scheduler.step()
        torch.save([optimizer.state_dict(), scheduler.state_dict()], file := io.BytesIO())
        return torch.load(io.BytesIO(file.getvalue()))

    model = Net()
    first = start(job.optimizer(model, rule, rule, groups=groups_of(model)))
    reference = twin(job, model)
    saved = run(model, *first)
    model = Net()
    resumed = start(job.optimizer(model, rule, rule, groups=groups_of(model)))
    for owner, state in zip(resumed, saved, strict=True):
        owner.load_state_dict(state)
    run(model, *resumed)
    plain = start(rule(groups_of(reference)))
    for _ in range(2):
        run(reference, *plain)
    assert difference(job, model, reference) < 1e-5


def test_options_can_be_added_to_a_group_and_removed(job):
    table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant(0.0))
    optimizer = job.optimizer(table, optim.SGD(1.0))
    [group] = optimizer.param_groups
    for change in (partial(group.update, clip_row_norm=1.0), partial(group.pop, "clip_row_norm")):
        change()
        table(torch.tensor([1])).sum().mul(-10).backward()
        optimizer.step()
    assert job.table("t").read(1) == 11


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (lambda groups: groups[1].update(maximize=True), "Adam does not apply maximize"),
        (lambda groups: groups[1].update(decoupled_weight_decay=True), "does not apply decoupled"),
        (lambda groups: groups[0].update(betas=(0.5, 0.5)), "Adagrad does not apply betas"),
        (lambda groups: groups[1].update(clip_row_norm=1), "only to tables"),
        (lambda groups: groups[1]["params"].pop(), "cannot be added, removed or reordered"),
        (list.reverse, "cannot be added, removed or reordered"),
        (list.pop, "cannot be added, removed or reordered"),
    ],
)
def test_no_change_of_a_group_is_ignored(job, change, problem):
    model = Net()
    optimizer = job.optimizer(model)
    train(model, optimizer, batches(1))
    change(optimizer.param_groups)
    with pytest.raises(downpour.UsageError, match=problem):
        train(model, optimizer, batches(1))


def test_what_the_servers_cannot_do_is_refused(job):
    model = Net()
    with pytest.raises(downpour.UsageError, match=r"have 0\.05 and 0\.001; give the group an 'lr'"):
        job.optimizer(model, groups=[{"params": model.parameters()}])
    optimizer = job.optimizer(model)
    with pytest.raises(downpour.UsageError, match="cannot be added later"):
        optimizer.add_param_group({"params": [nn.Parameter(torch.ones(1))]})
    with pytest.raises(downpour.UsageError, match="the state of another optimizer"):
        optimizer.load_state_dict({**optimizer.state_dict(), "state": {0: {"step": 1}}})
    lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9)
    with pytest.raises(downpour.UsageError, match=r"Adagrad does not .* cycle_momentum=False"):
        train(model, optimizer)
    mixed = [{"params": model.parameters()}]
    optimizer = job.optimizer(model, optim.Adam(betas=(0.9, 0.9)), optim.Adam(), groups=mixed)
    lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=9)
    with pytest.raises(downpour.UsageError, match="cycle_momentum=False"):
        train(model, optimizer)
    optimizer = job.optimizer(model, dense=optim.RMSprop(momentum=0.5))
    train(model, optimizer, batches(1))
    optimizer.param_groups[1]["momentum"] = 0
    with pytest.raises(downpour.UsageError, match="would reset its state"):
        train(model, optimizer)


@pytest.mark.parametrize("has_loader", [False, True])
def test_gradient_surgery_on_shared_rows_follows_pytorch(job, tmp_path, has_loader):
    """PCGrad (Yu et al., 2020), with the flat vectors that its implementations use."""
    seen = []

    def loop(model, optimizer):
        data = list(seen) or batches(3)
        if has_loader and not seen:
            data = job.loader(write_clicks(tmp_path / "clicks.parquet", 48), SCHEMA, 16)
        parameters = list(model.parameters())
        for batch in data:
            seen.append(batch)
            logits = model(*([batch] if has_loader else batch[:2]))
            flat = []
            for loss in (logits.mean(), (logits - 1).square().mean()):
                loss.backward(retain_graph=True)
                shapes = [parameter.grad.shape for parameter in parameters]
                flat.append(torch.cat([parameter.grad.flatten() for parameter in parameters]))
                optimizer.zero_grad()
            first, second = copy.deepcopy(flat)
            first -= first.dot(second).clamp(max=0) / second.square().sum() * second
            parts = (first + second).split([shape.numel() for shape in shapes])
            for parameter, part, shape in zip(parameters, parts, shapes, strict=True):
                parameter.grad = part.view(shape)
                parameter.grad.data = parameter.grad.data / 2
            optimizer.step()
            optimizer.zero_grad()

    assert_follows(job, loop)
    assert job.progress == 48


def test_dense_gradients_can_come_from_autograd_grad(job):
    def loop(model, optimizer):
        weights = list(model.mlp.parameters())
        for batch in batches(2):
            optimizer.zero_grad()
            loss = loss_of(model, batch)
            extra = torch.autograd.grad(loss.square(), weights, retain_graph=True)
            loss.backward()
            for weight, gradient in zip(weights, extra, strict=True):
                weight.grad = weight.grad + gradient
            optimizer.step()

    assert_follows(job, loop)


@pytest.mark.parametrize("other_ids", [[5, 6], [5, 6, 7]])
@pytest.mark.parametrize("ending", ["zero_grad", "step"])
def test_gradients_of_different_rows_cannot_be_combined(job, other_ids, ending):
    table = downpour.nn.Embedding("t", 2)
    optimizer = job.optimizer(table)
    table(torch.tensor([0, 1])).sum().backward()
    first = table.rows.grad.clone()
    total = torch.zeros(2, 2).add_(first)
    getattr(optimizer, ending)()
    table(torch.tensor(other_ids)).sum().backward()
    gradient = table.rows.grad
    for combine in (
        lambda: first + 0.5 * gradient,
        lambda: total + gradient,
        lambda: gradient.data.add_(first),
        lambda: gradient.copy_(first),
        lambda: torch.stack([first, gradient]),
        lambda: first.flatten().dot(gradient.flatten()),
        lambda: torch._foreach_add_([gradient], [first]),
        lambda: first + torch.zeros(0, 2),
    ):
        with pytest.raises(downpour.UsageError, match="belong to different rows"):
            combine()
    assert first.norm() <= gradient.norm()
    with pytest.raises(downpour.UsageError, match="its rows are unknown"):
        table.rows.grad = torch.ones(gradient.shape)


@pytest.mark.filterwarnings("ignore:__array_wrap__")
@pytest.mark.parametrize("export", [torch.Tensor.numpy, np.asarray, torch.Tensor.tolist])
def test_values_from_numpy_cannot_enter_the_gradient_of_a_table(job, export):
    table = downpour.nn.Embedding("t", 2, init=downpour.init.Constant(1.0))
    optimizer = job.optimizer(table, downpour.optim.SGD(1.0))
    table(torch.tensor([0, 1])).sum().backward()
    # Noise is welcome, as long as it cannot be an earlier gradient.
    table.rows.grad.add_(torch.ones(2, 2))
    first = torch.tensor(export(table.rows.grad))
    optimizer.zero_grad()
    table(torch.tensor([5, 6])).sum().backward()
    gradient = table.rows.grad
    for combine in (
        lambda: gradient.copy_(first),
        lambda: gradient.data.add_(first),
        lambda: operator.iadd(gradient, first),
        lambda: operator.setitem(gradient, ..., first),
        lambda: setattr(gradient, "data", first),
        lambda: torch.add(gradient, first, out=gradient),
        lambda: torch._foreach_add_([gradient], [first]),
        lambda: setattr(table.rows, "grad", gradient + first),
        lambda: setattr(table.rows, "grad", gradient + first.numpy()),
    ):
        with pytest.raises(downpour.UsageError, match="rows are unknown"):
            combine()
    with pytest.raises(ValueError, match="read-only"):
        gradient.numpy()[:] = first.numpy()
    gradient.add_(table.rows.data, alpha=2).mul_(torch.tensor([1.0, 0.0]))
    optimizer.step()
    assert job.table("t").read([5]).tolist() == [[-2.0, 1.0]]


def test_autograd_grad_of_a_table_is_refused(job):
    model = Net()
    job.optimizer(model)
    loss = loss_of(model, *batches(1))
    for _ in range(2):
        with pytest.raises(downpour.UsageError, match="cannot take a table's parameter"):
            torch.autograd.grad(loss, list(model.parameters()), allow_unused=True)
        loss.backward(retain_graph=True)
