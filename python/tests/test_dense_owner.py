"""Dense weights that the workers own, and writes to those that the servers own."""

import copy
import functools
from collections import OrderedDict

import numpy as np
import pytest
import torch
from support import DEVICE, SCHEMA, Net, batches, difference, loss_of, train, twin, write_clicks
from torch import nn
from torch.nn.utils import prune
from torch.optim.swa_utils import AveragedModel

import downpour
from downpour._training.dense import _packing
from downpour.optim import SGD


def muon_and_adamw(model):
    matrix, *others = model.mlp.parameters()
    return [torch.optim.Muon([matrix], lr=0.02), torch.optim.AdamW(others, lr=0.01)]


def job_weights(cluster, job, model):
    """Returns the dense weights as another process gets them."""
    with cluster.open(job.name) as opened:
        opened.attach(model)
    return model.parameters()


def assert_equal(actual, expected):
    torch.testing.assert_close(on_host(actual), on_host(expected), rtol=0, atol=0)


def on_host(tensors):
    return [tensor.detach().cpu() for tensor in tensors]


def state_of(optimizers):
    states = (state for one in optimizers for state in one.state_dict()["state"].values())
    return [state[key].clone() for state in states for key in sorted(state)]


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", 400)


@pytest.mark.parametrize("depth", [1, 3])
def test_one_worker_has_the_bits_of_pytorch(cluster, job, clicks, depth):
    model = Net()
    model.bag.requires_grad_(False)
    optimizer = job.optimizer(model, dense=muon_and_adamw(model))
    reference = twin(job, model)
    optimizers = muon_and_adamw(reference)
    for batch in job.loader(clicks, SCHEMA, 32, pipeline_depth=depth):
        train(model, optimizer, [batch])
        reference.zero_grad()
        loss_of(reference, (*batch.bags("t")[:2], batch.labels)).backward()
        for one in optimizers:
            one.step()
        for own in (model, reference):
            own.mlp[0].weight.data.clamp_(1e-9, 0.3)
    assert_equal(model.mlp.parameters(), reference.mlp.parameters())
    assert_equal(job_weights(cluster, job, Net()), model.parameters())


class Distilled(nn.Module):
    """A student with a target network and an average, which no optimizer trains."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.student = nn.Linear(4, 4)
        self.target = nn.Linear(4, 4).requires_grad_(False)
        self.average = AveragedModel(self.student)
        self.to(DEVICE)

    def learn(self, optimizer):
        inputs = torch.eye(4).to(DEVICE)
        for step in range(7):
            optimizer.zero_grad()
            (self.student(inputs) - 2 * self.target(inputs)).square().sum().backward()
            optimizer.step()
            self.average.update_parameters(self.student)
            if step % 3 == 0:
                self.target.load_state_dict(self.student.state_dict())
                self.student.bias.data = self.student.bias.data.roll(1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_targets_and_averages_are_kept(cluster, job, dtype):
    model = Distilled().to(dtype)
    reference = Distilled().to(dtype)
    with torch.autocast("cpu", enabled=dtype == torch.bfloat16):
        model.learn(job.optimizer(model, dense=torch.optim.RAdam(model.student.parameters())))
        reference.learn(torch.optim.RAdam(reference.student.parameters()))
    job.refresh()
    assert_equal(model.parameters(), reference.parameters())
    assert_equal(job_weights(cluster, job, Distilled().to(dtype)), reference.parameters())


def scalars(job, dense=None):
    model = nn.ParameterDict({"weights": torch.zeros(2)}).to(DEVICE)
    optimizer = job.optimizer(model, dense=dense or torch.optim.SGD(model.parameters(), 1.0))

    def step():
        optimizer.zero_grad()
        model["weights"].sum().neg().backward()
        optimizer.step()

    return model["weights"], step


@pytest.mark.device
def test_steps_add_up_and_a_write_counts_once(cluster, job):
    job.close()
    options = {"staleness_correction": False}
    with (
        cluster.job(job.name, **options) as chief,
        cluster.job(job.name, worker=1, **options) as other,
    ):
        workers = [scalars(chief), scalars(other)]
        for weights, _ in workers:
            weights.data[0] = 10
        for _, step in workers:
            step()
        chief.refresh()
        assert workers[0][0].tolist() == [11, 2]


def test_stale_steps_have_a_lower_rate_and_momentum(cluster, job):
    model = nn.Linear(1, 1)
    dense = torch.optim.SGD(model.parameters(), lr=1.0, momentum=0.8)
    seen = []
    dense.register_step_pre_hook(lambda *_: seen.append(dict(dense.param_groups[0])))
    optimizer = job.optimizer(model, dense=dense)
    with cluster.job(job.name, worker=1) as other:
        fast = nn.Linear(1, 1)
        fast_optimizer = other.optimizer(fast, dense=torch.optim.RAdam)
        for _ in range(12):
            for own, own_optimizer in [(fast, fast_optimizer)] * 3 + [(model, optimizer)]:
                own(torch.ones(1)).backward()
                own_optimizer.step()
    assert (seen[-1]["lr"], seen[-1]["momentum"]) == pytest.approx((4**-0.25, 0.2))
    assert (dense.param_groups[0]["lr"], dense.param_groups[0]["momentum"]) == (1.0, 0.8)


@pytest.mark.parametrize("mode", ["sync", "hybrid"])
def test_rounds_of_several_workers_are_refused(cluster, job, mode):
    _, step = scalars(job)
    job.consistency = mode
    step()
    with (
        cluster.job(job.name, worker=1) as other,
        pytest.raises(downpour.UsageError, match="wrap the model in DistributedDataParallel"),
    ):
        scalars(other)


@pytest.mark.parametrize("way", ["resume", "other worker", "warm start", "restore"])
def test_the_chiefs_state_returns_with_the_weights(cluster, job, tmp_path, way):
    model = Net()
    dense = muon_and_adamw(model)
    optimizer = job.optimizer(model, dense=dense)
    train(model, optimizer)
    name = job.save(tmp_path)
    expected = copy.deepcopy([*state_of(dense), *model.mlp.parameters()])
    if way == "restore":
        train(model, optimizer)
        optimizer.param_groups[1]["lr"] = 0.5
        job.restore(name)
        assert dense[0].param_groups[0]["lr"] == 0.5
        assert_equal([*state_of(dense), *model.mlp.parameters()], expected)
        train(model, optimizer)
        return
    if way == "other worker":
        later = cluster.job(job.name, worker=1)
    else:
        job.close()
        cluster.delete_job(job.name)
        source = {"checkpoints": tmp_path} if way == "resume" else {"warm_start": tmp_path}
        later = cluster.job(job.name, **source)
    with later:
        model = Net()
        dense = muon_and_adamw(model)
        later.optimizer(model, dense=dense)
        assert_equal([*state_of(dense), *model.mlp.parameters()], expected)


class Counting(torch.optim.SGD):
    """Keeps state in its groups, as schedule-free optimizers do."""

    def step(self, closure=None):
        for group in self.param_groups:
            group["steps"] = group.get("steps", 0) + 1
        return super().step(closure)


def test_the_program_decides_the_options_and_the_owner(job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model, dense=Counting(model.parameters(), 0.1, momentum=0.5))
    empty = job.save(tmp_path)
    train(model, optimizer)
    dense = Counting(model.parameters(), 0.2, momentum=0.5)
    job.optimizer(model, dense=dense)
    assert (dense.param_groups[0]["lr"], dense.param_groups[0]["steps"]) == (0.2, 5)
    assert len(dense.state) == 4
    trained = job.save(tmp_path)
    job.restore(empty)
    assert not dense.state and "steps" not in dense.param_groups[0]
    job.restore(trained)
    for rule in (SGD(0.1), functools.partial(torch.optim.Rprop, lr=0.1), SGD(0.1)):
        optimizer = job.optimizer(model, dense=rule)
        before = model.mlp[3].bias.item()
        model.zero_grad()
        (loss_of(model, next(batches(1))) * 0 + model.mlp[3].bias.sum()).backward()
        optimizer.step()
        job.refresh()
        assert model.mlp[3].bias.item() == pytest.approx(before - 0.1, abs=1e-6)


@pytest.mark.parametrize("is_restored", [False, pytest.param(True, marks=pytest.mark.full)])
def test_steps_of_the_servers_end_the_workers_state(job, tmp_path, is_restored):
    def attached_adam():
        dense = torch.optim.Adam(model.parameters())
        return dense, job.optimizer(model, dense=dense)

    model = Net()
    train(model, attached_adam()[1])
    owned = job.save(tmp_path)
    optimizer = job.optimizer(model, dense=SGD(0.1))
    if is_restored:
        job.restore(owned)
    train(model, optimizer)
    served = job.save(tmp_path)
    dense, _ = attached_adam()
    assert not dense.state
    job.restore(owned)
    assert len(dense.state) == 4
    job.restore(served)
    assert not dense.state


@pytest.mark.parametrize("owner", ["workers", "servers"])
def test_a_dropped_step_does_not_undo_a_write(cluster, job, clicks, tmp_path, owner):
    job.close()
    model = Net()
    validation = downpour.Validation(lambda: {"auc": 0.5}, keep_best=True)
    with cluster.job(job.name, checkpoints=tmp_path / "best") as job:
        dense = torch.optim.RAdam if owner == "workers" else SGD(0.1)
        optimizer = job.optimizer(model, dense=dense)
        for batch in job.loader(clicks, SCHEMA, 100, validation=validation):
            loss_of(model, batch).backward()
        best = copy.deepcopy(model.mlp)
        for layers in (model.mlp, best):
            layers[3].bias.data.fill_(7)
        if owner == "servers":
            with pytest.raises(downpour.UsageError, match=r"mlp\.3\.bias was changed in place"):
                optimizer.step()
            return
        optimizer.step()
        assert_equal(model.mlp.parameters(), best.parameters())
        stored = Net()
        job_weights(cluster, job, stored)
        assert_equal(stored.mlp.parameters(), best.parameters())


def test_fit_ends_on_the_best_weights_and_their_state(cluster, job, clicks, tmp_path):
    job.close()
    model = Net()
    dense = muon_and_adamw(model)
    rates = []
    dense[1].register_step_pre_hook(lambda *_: rates.append(dense[1].param_groups[0]["lr"]))
    seen = []

    def evaluate():
        seen.append(copy.deepcopy([*state_of(dense), *model.mlp.parameters()]))
        return {"auc": 1 / len(seen)}

    validation = downpour.Validation(
        evaluate, keep_best=True, plateau_factor=0.5, plateau_patience=0
    )
    with cluster.job(job.name, checkpoints=tmp_path / "best") as job:
        job.fit(model, clicks, SCHEMA, dense=dense, epochs=3, validation=validation)
        assert_equal([*state_of(dense), *model.mlp.parameters()], seen[0])
    assert (rates[0], rates[-1]) == (0.01, 0.005)


@pytest.mark.device
def test_a_step_that_is_not_finite_reaches_no_optimizer(job):
    model = Net()
    dense = muon_and_adamw(model)
    optimizer = job.optimizer(model, dense=dense)
    train(model, optimizer)
    before = copy.deepcopy([*state_of(dense), *model.mlp.parameters()])
    for parameter, name in [(model.mlp[3].bias, r"mlp\.3\.bias"), (model.bag.rows, "of t is")]:
        optimizer.zero_grad()
        loss_of(model, next(batches(1))).backward()
        parameter.grad.fill_(torch.inf)
        with pytest.raises(downpour.errors.NonFiniteError, match=name):
            optimizer.step()
    job.refresh()
    assert_equal([*state_of(dense), *model.mlp.parameters()], before)


@pytest.mark.device
def test_one_scheduler_and_one_state_dict_cover_all(job):
    model = Net()
    dense = muon_and_adamw(model)
    optimizer = job.optimizer(model, SGD(1.0), dense)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    train(model, optimizer)
    state = copy.deepcopy(optimizer.state_dict())
    expected = state_of(dense)
    scheduler.step()
    train(model, optimizer)
    optimizer.load_state_dict(state)
    assert_equal(state_of(dense), expected)
    scheduler.step()
    assert [group["lr"] for group in optimizer.param_groups] == [0.5, 0.01, 0.005]
    assert [one.param_groups[0]["lr"] for one in dense] == [0.01, 0.005]
    train(model, optimizer)


def test_mistakes_with_optimizers_are_refused(job):
    model = Net()
    for options, problem in [
        ({"dense": None}, "dense must be"),
        ({"dense": [SGD(0.1)]}, "instances of torch.optim.Optimizer"),
        ({"dense": torch.optim.LBFGS}, "LBFGS needs a closure"),
        ({"dense": torch.optim.SGD(Net().mlp.parameters())}, "a parameter outside the model"),
        ({"dense": torch.optim.SGD(model.bag.parameters())}, "has only tables"),
        ({"dense": muon_and_adamw(model) * 2}, r"mlp\.0\.weight is in two groups"),
        (
            {"dense": torch.optim.RAdam, "groups": [{"params": model.mlp.parameters()}]},
            "give that optimizer the group",
        ),
    ]:
        with pytest.raises((TypeError, downpour.UsageError), match=problem):
            job.optimizer(model, **options)
    dense = torch.optim.Adam(model.named_parameters())
    optimizer = job.optimizer(model, dense=dense)
    train(model, optimizer)
    with pytest.raises(downpour.UsageError, match="step only the result"):
        dense.step()
    dense.add_param_group({"params": [("new", nn.Parameter(torch.ones(1)))]})
    with pytest.raises(downpour.UsageError, match="cannot be added"):
        train(model, optimizer)


def test_packed_state_keeps_its_types():
    tensors = [torch.tensor(2**60), torch.ones(2, 3).bfloat16().T, torch.zeros(0), torch.eye(2) > 0]
    plain = {3: (None, True, float("inf")), "list": ["tensor", OrderedDict(one=1)]}
    content = _packing.pack([tensors, plain, np.arange(3)])
    loaded_tensors, loaded_plain, array = _packing.unpack(content)
    assert_equal(loaded_tensors, tensors)
    assert (loaded_plain, array.tolist()) == (plain, [0, 1, 2])
    with pytest.raises(downpour.errors.CheckpointError, match="cannot be read"):
        _packing.unpack(content[:-1])
    with pytest.raises(downpour.UsageError, match="which has a set"):
        _packing.pack({"seen": set()})


@pytest.mark.device
@pytest.mark.parametrize("source", ["own", "loader"])
@pytest.mark.parametrize("is_inside_step", [False, True])
def test_a_write_to_a_weight_of_the_servers_raises(job, clicks, source, is_inside_step):
    model = Net()
    optimizer = job.optimizer(model)
    data = batches(12) if source == "own" else job.loader(clicks, SCHEMA, 32)
    written = 5
    steps = 0

    def write(is_due):
        model.mlp[3].bias.data.clamp_(max=-9 if is_due and steps == written else 9)

    problem = r"mlp\.3\.bias was changed in place.* dense=torch\.optim"
    with pytest.raises(downpour.UsageError, match=problem):
        for batch in data:
            loss_of(model, batch).backward()
            write(is_inside_step)
            optimizer.step()
            optimizer.zero_grad()
            write(not is_inside_step)
            steps += 1
    assert steps <= written + 1 + (DEVICE.type != "cpu")


@pytest.mark.device
def test_a_last_write_raises_before_a_save_and_after_a_close(cluster, job, tmp_path):
    job.close()
    job = cluster.job(job.name, checkpoints=tmp_path)
    weights, step = scalars(job, SGD(1.0))
    for finish in (job.save, job.close):
        job.refresh()
        step()
        weights.data[0] = 7
        with pytest.raises(downpour.UsageError, match="weights was changed in place"):
            finish()
    with cluster.open(job.name, checkpoint=tmp_path) as saved:
        model = nn.ParameterDict({"weights": torch.zeros(2)})
        saved.attach(model)
    assert model["weights"].tolist() == [2, 2]


@pytest.mark.parametrize("dense", [SGD(0.1), torch.optim.RAdam])
def test_a_replaced_layer_raises(job, tmp_path, dense):
    model = Net()
    optimizer = job.optimizer(model, dense=dense)
    last = model.mlp[3]
    model.mlp[3] = nn.Sequential(last)
    job.save(tmp_path)
    model.mlp[3] = copy.deepcopy(last)
    for action in (lambda: job.save(tmp_path), lambda: train(model, optimizer), job.close):
        with pytest.raises(downpour.UsageError, match=r"module mlp\.3 has been replaced"):
            action()


def test_a_write_that_is_not_finite_fails_every_save(job, tmp_path):
    weights, _ = scalars(job)
    weights.data[0] = -torch.inf
    for _ in range(2):
        with pytest.raises(downpour.UsageError, match=r"weights has been given .* not finite"):
            job.save(tmp_path)
    weights.data[0] = 1


def test_a_new_job_saves_the_state_that_its_optimizer_brings(job, tmp_path):
    model = nn.Linear(1, 1)
    brought = torch.optim.Adam(model.parameters())
    model(torch.ones(1)).backward()
    brought.step()
    job.optimizer(model, dense=brought)
    job.save(tmp_path)
    later = torch.optim.Adam(model.parameters())
    job.optimizer(model, dense=later)
    assert_equal(state_of([later]), state_of([brought]))


def test_a_layer_that_is_pruned_later_raises(job, tmp_path):
    model = Net()
    job.optimizer(model, dense=torch.optim.RAdam)
    prune.l1_unstructured(model.mlp[0], "weight", 0.5)
    with pytest.raises(downpour.UsageError, match=r"mlp\.0\.weight is no longer a parameter"):
        job.save(tmp_path)
    prune.remove(model.mlp[0], "weight")
    job.save(tmp_path)


@pytest.mark.device
def test_a_hook_of_the_dense_optimizer_can_clip_the_rows(job):
    def clipping(model, optimizer):
        def clip(*_):
            nn.utils.clip_grad_norm_(model.parameters(), 0.01)

        optimizer.register_step_pre_hook(clip)
        return optimizer

    model = Net()
    dense = clipping(model, torch.optim.SGD(model.mlp.parameters(), 0.5))
    optimizer = job.optimizer(model, SGD(0.5), dense)
    reference = twin(job, model)
    train(model, optimizer)
    train(reference, clipping(reference, torch.optim.SGD(reference.parameters(), 0.5)))
    assert difference(job, model, reference) < 1e-5
