"""Habits from plain PyTorch either work, or are refused."""

import copy
import itertools
from functools import partial

import numpy as np
import pytest
import torch
from support import (
    DEVICE,
    SCHEMA,
    Net,
    assert_follows,
    batches,
    difference,
    loss_of,
    stored,
    train,
    twin,
    write_clicks,
)
from torch import nn

import downpour


def annealed():
    model = Net()
    model.register_buffer("temperature", torch.tensor(1.0))
    return model


def test_another_optimizer_cannot_step_the_model(job):
    model = Net()
    job.optimizer(model)
    for part in (model.bag, model.mlp):
        with pytest.raises(downpour.UsageError, match=r"step only the result of job\.optimizer"):
            train(model, torch.optim.SGD(part.parameters()), batches(1))


def test_unrelated_optimizer_steps_beside_modules_that_share_a_table(job):
    job.optimizer(nn.ModuleList(downpour.nn.Embedding("items", 4) for _ in range(50)))
    # Some of these get the `id` of any parameter that the attachment has freed.
    others = [nn.Parameter(torch.zeros(())) for _ in range(5000)]
    torch.stack(others).sum().backward()
    torch.optim.SGD(others, lr=1).step()
    assert torch.stack(others).eq(-1).all()


def test_classes_of_torch_optim_are_rules(job):
    model = Net()
    rule = partial(torch.optim.Adagrad, lr=0.2)
    optimizer = job.optimizer(model, rule, rule)
    reference = twin(job, model)
    train(model, optimizer)
    train(reference, rule(reference.parameters()))
    assert difference(job, model, reference) < 1e-5
    assert job.optimizer(model, dense=torch.optim.AdamW).param_groups[1]["weight_decay"] == 0.01


@pytest.mark.parametrize("convert", [nn.Module.train, nn.Module.double, copy.deepcopy])
@pytest.mark.parametrize(
    ("init", "mean", "std"),
    [
        (nn.init.ones_, 1, 0),
        (lambda parameter: parameter.data.zero_(), 0, 0),
        (partial(nn.init.normal_, mean=2, std=3), 2, 3),
        (lambda parameter: parameter.data.uniform_(0, 6), 3, 3**0.5),
    ],
)
def test_a_fill_of_its_parameter_initializes_a_table(job, convert, init, mean, std):
    model = convert(Net())
    for parameter in model.parameters():
        init(parameter)
    job.optimizer(convert(model))
    rows = job.table("t").read(range(1000))
    assert (rows.mean(), rows.std()) == pytest.approx((mean, std), abs=0.2)


def test_a_model_for_predictions_needs_no_fill(cluster, job, tmp_path):
    model = Net()
    nn.init.ones_(*model.bag.parameters())
    train(model, job.optimizer(model))
    job.save(tmp_path)
    plain = Net()
    plain.load_state_dict(model.state_dict())
    with cluster.job("predictions", shards=1) as other:
        other.attach(plain)
        assert loss_of(plain.eval(), *batches(1, seed=1)) == loss_of(
            model.eval(), *batches(1, seed=1)
        )
    cluster.delete_job(other.name)


@pytest.mark.parametrize("way", ["resume", "another fill", "state dict", "late state dict"])
def test_a_table_without_init_takes_that_of_its_job(cluster, job, tmp_path, way):
    def new_table(fill=None, **options):
        table = downpour.nn.Embedding("t", 2, **options)
        if fill is not None:
            nn.init.constant_(*table.parameters(), fill)
        return table

    def step(table, optimizer):
        table(torch.tensor([1])).sum().backward()
        optimizer.step()

    rule = downpour.optim.SGD(0.25)
    step(first := new_table(0.75), job.optimizer(first, rule))
    job.save(tmp_path)
    state = first.state_dict()
    table = new_table(5 if way == "another fill" else None)
    with cluster.job("loaded" if "state" in way else job.name, fresh=False) as later:
        if way == "state dict":
            table.load_state_dict(state)
        optimizer = later.optimizer(table, rule)
        if way == "late state dict":
            table.load_state_dict(state)
        step(table, optimizer)
        assert later.table("t").read([1, 2]).tolist() == [[0.25] * 2, [0.75] * 2]
        later.save(tmp_path / "later")
        state, filled = table.state_dict(), new_table(0.75)
        later.optimizer(filled, rule)
        filled.load_state_dict(state)
        with pytest.raises(downpour.DownpourError, match="init"):
            later.optimizer(new_table(init=downpour.init.Normal()), rule)
    if "state" in way:
        cluster.delete_job("loaded")


def test_a_model_can_be_copied_in_inference_mode(job):
    model = Net()
    train(model, job.optimizer(model))
    with torch.inference_mode():
        copied = copy.deepcopy(model).to(DEVICE)
    assert all(map(torch.equal, copied.mlp.parameters(), model.mlp.parameters()))


def test_a_table_that_exists_keeps_its_initializer(job):
    job.optimizer(Net())
    expected = job.table("t").read(range(10))
    model = Net()
    nn.init.ones_(*model.bag.parameters())
    job.optimizer(model)
    assert (job.table("t").read(range(10)) == expected).all()


@pytest.mark.filterwarnings("ignore:Initializing zero-element")
@pytest.mark.parametrize("convert", [nn.Module.double, copy.deepcopy])
@pytest.mark.parametrize(
    "init",
    [
        nn.init.kaiming_normal_,
        nn.init.orthogonal_,
        lambda parameter: parameter.data.normal_().mul_(2),
        lambda parameter: setattr(parameter, "data", torch.randn_like(parameter)),
    ],
)
def test_another_initialization_of_a_table_is_refused(job, convert, init):
    model = Net()
    init(*model.bag.parameters())
    with pytest.raises(downpour.UsageError, match=r"parameter of table 't'.*`init=`"):
        job.optimizer(convert(model))


def test_a_fill_cannot_replace_the_values_of_a_table(job):
    model = downpour.convert(nn.Embedding(4, 2))
    nn.init.ones_(*model.parameters())
    with pytest.raises(downpour.UsageError, match=r"before downpour\.convert"):
        job.optimizer(model)


@pytest.mark.parametrize("steps", [0, 2])
@pytest.mark.parametrize("write", [nn.init.normal_, lambda parameter: parameter.data.clamp_(0, 1)])
def test_a_write_to_an_attached_table_is_refused(job, write, steps):
    model = Net()
    optimizer = job.optimizer(model)
    train(model, optimizer, batches(steps))
    write(*model.bag.parameters())
    with pytest.raises(downpour.UsageError, match=r"parameter of table 't'.*max_norm"):
        train(model, optimizer, batches(1))
    assert job.progress == 16 * steps


@pytest.mark.parametrize("source", ["own", "loader", "prefetch"])
@pytest.mark.parametrize("part", ["", "bag"])
def test_evaluation_mode_trains_the_tables(job, tmp_path, source, part):
    clicks = write_clicks(tmp_path / "clicks.parquet", 48)

    def data(is_attached):
        if source == "loader":
            loader = partial(job.loader, shuffle=False) if is_attached else downpour.Dataset
            return loader(clicks, SCHEMA, 16)
        if source == "prefetch" and is_attached:
            return job.prefetch(batches(3), lambda batch: {"t": batch[0]})
        return batches(3)

    def loop(model, optimizer):
        for _ in range(2):
            model.get_submodule(part).eval()
            train(model, optimizer, data(model is job.model))
            loss_of(model, *batches(1))
            model.train()

    assert_follows(job, loop)
    assert job.progress == 2 * 48


def test_a_prediction_with_gradients_begins_no_step(job):
    model = Net()
    optimizer = job.optimizer(model)
    model.eval()
    loss_of(model, *batches(1)).backward()
    optimizer.zero_grad()
    loss_of(model, *batches(1))
    assert not job._worker.model.step.is_open and not stored(job)


@pytest.mark.parametrize("has_statistics", [True, False])
@pytest.mark.parametrize("look_ahead", [0, 1])
def test_batch_norm_trains_on_a_single_sample(job, look_ahead, has_statistics):
    model = Net()
    norm = model.mlp[1] = nn.BatchNorm1d(8, track_running_stats=has_statistics)
    optimizer = job.optimizer(model)
    data = {"t": [1, 2, 3], "row": [0.0, 1.0, 2.0], "click": [0, 1, 1]}
    loader = job.loader(data, SCHEMA, 2)
    loader.look_ahead = look_ahead
    pairs = itertools.pairwise(itertools.chain(loader, [None]))
    train(model.train(), optimizer, (batch for batch, _ in pairs) if look_ahead else loader)
    assert (job.progress, stored(job), norm.training) == (3, [1, 2, 3], True)
    assert not has_statistics or norm.num_batches_tracked == 1


@pytest.mark.filterwarnings("error")
def test_reading_or_casting_a_parameter_is_no_write(job):
    model = Net().double()
    for parameter in model.parameters():
        parameter.data = parameter.data.float()
        parameter.data = parameter.data.to("cpu")
    optimizer = job.optimizer(model)
    for batch in batches(3):
        train(model, optimizer, [batch])
        sum(parameter.data.norm() for parameter in model.double().float().parameters())
    loss_of(model, batch).backward()
    for parameter in model.parameters():
        parameter.data = parameter.data.float()
    optimizer.step()


@pytest.mark.parametrize(
    "halve",
    [
        lambda model: model.temperature.div_(2),
        lambda model: model.temperature.data.div_(2),
        lambda model: setattr(model, "temperature", model.temperature / 2),
        lambda model: setattr(model.temperature, "data", model.temperature / 2),
    ],
)
def test_a_buffer_keeps_the_value_that_the_program_gives_it(job, tmp_path, halve):
    model = annealed()
    optimizer = job.optimizer(model)
    halve(model)
    assert model.eval().train().temperature == 0.5
    clicks = write_clicks(tmp_path / "clicks.parquet", 40)
    for step, batch in enumerate(job.loader(clicks, SCHEMA, 8, pipeline_depth=3), 1):
        assert model.temperature == 0.5**step
        train(model, optimizer, [batch])
        halve(model)
    halve(model)
    job.attach(other := annealed())
    assert other.temperature == 0.5**7


@pytest.mark.parametrize("steps", [range(5), range(0, 4, 2)])
def test_a_buffer_that_is_set_after_an_unused_forward_is_kept(job, tmp_path, steps):
    model = annealed()
    optimizer = job.optimizer(model)
    clicks = write_clicks(tmp_path / "clicks.parquet", 40)
    for step, batch in enumerate(job.loader(clicks, SCHEMA, 8)):
        if step in steps:
            train(model, optimizer, [batch])
        model(batch)
        model.temperature.div_(2)
    job.attach(other := annealed())
    assert model.temperature == other.temperature == 0.5**5


def test_statistics_that_all_workers_set_change_once(cluster, job):
    models = [Net(norm=True), Net(norm=True)]
    with cluster.job(job.name, worker=1) as second:
        optimizers = [job.optimizer(models[0]), second.optimizer(models[1])]
        for model in models:
            model.mlp[1].running_mean.data.fill_(300)
        losses = [loss_of(model, *batches(1)) for model in models]
        for loss, optimizer in zip(losses, optimizers, strict=True):
            loss.backward()
            optimizer.step()
        assert models[1].mlp[1].running_mean.tolist() == pytest.approx([243] * 8, abs=1)


@pytest.mark.device
@pytest.mark.parametrize("ending", ["step", "abandon", "evaluate"])
def test_statistics_that_all_workers_set_on_a_device_change_once(cluster, job, ending):
    models = [Net(norm=True), Net(norm=True)]
    with cluster.job(job.name, worker=1) as second:
        for model in models:
            model.mlp[1].momentum = 1e-4
        optimizers = [job.optimizer(models[0]), second.optimizer(models[1])]
        for model in models:
            model.mlp[1].running_mean.data.fill_(300)
            loss_of(model, *batches(1)).backward()
        if ending == "evaluate":
            list(job.loader({"t": [1, 2], "row": [0.0, 1.0], "click": [0, 1]}, SCHEMA, train=False))
        for optimizer in optimizers:
            optimizer.zero_grad() if ending == "abandon" else optimizer.step()
    job.attach(other := Net(norm=True))
    assert other.mlp[1].running_mean.tolist() == pytest.approx([300] * 8, abs=1)


def test_statistics_that_are_set_through_data_are_kept(job):
    models = [nn.ModuleList([Net(), nn.BatchNorm1d(1)]) for _ in range(2)]
    job.optimizer(models[0])
    models[0][1].running_mean.data.fill_(3)
    assert models[0].eval()[1].running_mean == 3
    job.attach(models[1])
    assert models[1][1].running_mean == 3


@pytest.mark.device
@pytest.mark.parametrize("is_after_step", [False, True])
def test_statistics_that_are_set_through_data_in_a_loop_are_kept(job, tmp_path, is_after_step):
    model = Net(norm=True)
    norm = model.mlp[1]
    optimizer = job.optimizer(model)
    clicks = write_clicks(tmp_path / "clicks.parquet", 40)
    expected = torch.zeros(8)
    for batch in job.loader(clicks, SCHEMA, 8, pipeline_depth=3, device=DEVICE):
        torch.testing.assert_close(norm.running_mean.cpu(), expected, rtol=1e-5, atol=1e-5)
        if not is_after_step:
            norm.running_mean.data.add_(3)
        train(model, optimizer, [batch])
        if is_after_step:
            norm.running_mean.data.add_(3)
        expected = norm.running_mean.cpu().clone()
    assert expected.min() > 8


@pytest.mark.parametrize("calls_root", [True, False])
def test_a_buffer_that_all_workers_set_changes_once(cluster, job, tmp_path, calls_root):
    models = [annealed(), annealed()]
    with cluster.job(job.name, worker=1) as second:
        optimizers = [job.optimizer(models[0]), second.optimizer(models[1])]
        for model, optimizer in zip(models, optimizers, strict=True):
            model.temperature.fill_(0.75)
            train(model if calls_root else model.forward, optimizer, batches(1))
            assert model.temperature == 0.75
    model = models[0]
    clicks = write_clicks(tmp_path / "clicks.parquet", 40)
    for step, batch in enumerate(job.loader(clicks, SCHEMA, 8, pipeline_depth=3)):
        assert model.temperature == 0.75 + step
        model.temperature += 1
        train(model, optimizers[0], [batch])
    assert model.temperature == 5.75


@pytest.mark.parametrize("user", [3_609_194_402_293_569_455, 2**64 - 5])
def test_an_id_as_large_as_a_hash_is_not_taken_for_a_key(job, user):
    schema = {"dim": 2, "key": [{"column": "user"}], "label": [{"column": "click"}]}
    rows = {"user": np.array([user, user - 1], np.uint64), "click": [0, 1]}
    job.fit(downpour.models.DCNv2(schema), rows, epochs=1)
    table = job.table("user")
    for call in (table.read, lambda ids: table.write(ids, [[1, 2]])):
        with pytest.raises(ValueError, match="hash_ids"):
            call([user])
    keys, stored = table.to_numpy()
    assert len(keys) == 2 and (table.read(keys, integers="keys") == stored).all()
    assert table.read(downpour.hash_ids("user", [user, 5])).shape == (2, 2)
