"""The optimizer, compared with `torch.optim` on the same model and batches."""

import copy
import warnings
from functools import partial

import devices
import numpy as np
import pytest
import torch
from support import (
    DEVICE,
    DIM,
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
from torch._dynamo.testing import CompileCounterWithBackend
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

import downpour
from downpour import optim

pytestmark = [pytest.mark.filterwarnings("error:the rows of"), pytest.mark.device]


@pytest.fixture(params=["own batches", "prefetched", "loader"])
def data(request, job, tmp_path):
    """Returns a function of a count. Its first call reads batches, and later ones repeat them."""
    seen = []
    # On a GPU, only a depth of 1 gives PyTorch's result. test_gpu_steps.py covers the others.
    loader_depth, prefetch_depth = (None, 3) if DEVICE.type == "cpu" else (1, 1)

    def read(count):
        if seen:
            yield from seen
            return
        source = batches(count)
        if request.param == "loader":
            path = write_clicks(tmp_path / "train.parquet", 16 * count)
            source = job.loader(path, SCHEMA, 16, pipeline_depth=loader_depth)
        elif request.param == "prefetched":
            source = job.prefetch(
                source, lambda batch: {"t": batch[0]}, pipeline_depth=prefetch_depth
            )
        for batch in source:
            seen.append(batch)
            yield batch
        assert len(seen) == count

    return read


def test_one_worker_follows_sparse_adagrad_for_100_steps(job, data):
    model = Net()
    optimizer = job.optimizer(model, optim.Adagrad(0.05), optim.Adagrad(0.05))
    reference = twin(job, model, sparse=True)
    train(model, optimizer, data(100))
    train(reference, torch.optim.Adagrad(reference.parameters(), 0.05), data(100))
    largest = difference(job, model, reference)
    print(f"largest difference: {largest:.2e}")
    assert largest < 1e-5


RULES = [
    ("SGD", {}),
    ("SGD", {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1}),
    ("SGD", {"lr": 0.1, "momentum": 0.8, "nesterov": True}),
    ("Adagrad", {}),
    ("Adagrad", {"lr": 0.1, "weight_decay": 0.1, "initial_accumulator_value": 0.2, "eps": 0.1}),
    ("RMSprop", {}),
    ("RMSprop", {"alpha": 0.9, "eps": 0.1, "weight_decay": 0.1, "momentum": 0.5}),
    ("Adam", {}),
    ("Adam", {"lr": 0.1, "betas": (0.8, 0.9), "eps": 0.1, "weight_decay": 0.1}),
    ("AdamW", {}),
    ("AdamW", {"lr": 0.1, "betas": (0.8, 0.9), "eps": 0.1, "weight_decay": 0.5}),
]


def test_every_rule_matches_torch_optim_on_an_ordinary_module(job):
    """Shares the parameters of a plain `nn.Module`, which needs no TorchScript."""
    model = nn.ParameterList(torch.randn(3, 5) for _ in RULES)
    reference = copy.deepcopy(model)
    groups, theirs = [], []
    for (name, options), shared, local in zip(RULES, model, reference, strict=True):
        groups.append({"params": shared, "rule": getattr(optim, name)(**options)})
        theirs.append(getattr(torch.optim, name)([local], **options))
    for weights, optimizers in (
        (model, [job.optimizer(model, groups=groups)]),
        (reference, theirs),
    ):
        for step in range(12):
            weights.zero_grad()
            # A weight without a gradient must keep its value and its step count.
            used = [weight for index, weight in enumerate(weights) if (index + step) % 5]
            sum((weight + step).sin().sum() for weight in used).backward()
            for optimizer in optimizers:
                for group in optimizer.param_groups:
                    group["lr"] *= 0.9
                optimizer.step()
    for rule, shared, local in zip(RULES, model, reference, strict=True):
        assert (shared - local).abs().max() < 1e-5, rule


def test_the_rules_that_pytorch_lacks_follow_their_formulas(job):
    rules = {
        "rowwise": (optim.RowwiseAdagrad(0.5), -0.5 * np.array([3, 4]) / np.sqrt(12.5)),
        "clipped": (optim.SGD(1.0, clip_row_norm=1.0), [-0.6, -0.8]),
        "ftrl": (optim.Ftrl(0.5, beta=1, l1=3.5, l2=2), [0, -0.5 / (5 / 0.5 + 2)]),
    }
    zeros = downpour.init.Constant()
    model = nn.ModuleList(downpour.nn.Embedding(name, 2, init=zeros) for name in rules)
    groups = [{"params": name, "rule": rule} for name, (rule, _) in rules.items()]
    optimizer = job.optimizer(model, groups=groups)
    sum(module(1) @ torch.tensor([3.0, 4.0]) for module in model).backward()
    optimizer.step()
    for name, (_, expected) in rules.items():
        np.testing.assert_allclose(job.table(name).read(1), expected, rtol=1e-6)


@pytest.mark.parametrize(
    "schedule",
    [
        partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: step / 8),
        partial(lr_scheduler.OneCycleLR, max_lr=0.5, total_steps=9),
        partial(lr_scheduler.ReduceLROnPlateau, factor=0.5, patience=1),
    ],
    ids=["warm-up from 0", "one cycle with momentum", "plateau"],
)
def test_schedulers(job, data, schedule):
    def loop(model, optimizer):
        scheduler = schedule(optimizer)
        is_plateau = isinstance(scheduler, lr_scheduler.ReduceLROnPlateau)
        for batch in data(8):
            # Momentum moves only the rows of a step, so this one uses them all.
            loss = loss_of(model, batch) + model.bag(torch.arange(40)[:, None]).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            scheduler.step(*[1.0] * is_plateau)

    assert_follows(job, loop)


def test_groups_and_a_state_dict_that_resumes_a_schedule(job):
    def create(model):
        groups = [{"params": model.mlp[0].parameters(), "lr": 0.3, "weight_decay": 0.1}]
        if hasattr(model.bag, "table"):
            groups += [{"params": model.bag.parameters()}, {"params": model.mlp[3].parameters()}]
            optimizer = torch.optim.SGD(groups, 0.1)
        else:
            optimizer = job.optimizer(model, optim.SGD(0.1), optim.SGD(0.1), groups=groups)
        return optimizer, lr_scheduler.ExponentialLR(optimizer, 0.5)

    def run(model, optimizer, scheduler):
        for batch in batches(3):
            train(model, optimizer, [batch])
            scheduler.step()
        return copy.deepcopy([optimizer.state_dict(), scheduler.state_dict()])

    model = Net()
    first = create(model)
    reference = twin(job, model)
    saved, resumed = run(model, *first), create(model := Net())
    for owner, state in zip(resumed, saved, strict=True):
        owner.load_state_dict(state)
    run(model, *resumed)
    plain = create(reference)
    for _ in range(2):
        run(reference, *plain)
    assert difference(job, model, reference) < 1e-5


@pytest.mark.parametrize("norm", [False, True], ids=["plain", "BatchNorm"])
def test_accumulation_and_clipping(job, data, norm):
    """Clipping sees the gradients of the rows among `model.parameters()`."""
    norms = []

    def loop(model, optimizer):
        for index, batch in enumerate(data(11)):
            loss_of(model, batch).backward()
            if index % 3 == 2:
                norms.append(nn.utils.clip_grad_norm_(model.parameters(), 0.1))
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
        optimizer.step()

    assert_follows(job, loop, Net(norm))
    torch.testing.assert_close(norms[:3], norms[3:], check_device=False)
    assert min(norms) > 0.1


def test_batch_norm_trains_and_predicts_as_in_pytorch(job, data):
    outputs = []

    def loop(model, optimizer):
        train(model, optimizer, data(6))
        outputs.append(model.eval()(torch.arange(8).view(4, 2)))

    assert_follows(job, loop, Net(norm=True))
    torch.testing.assert_close(*outputs, check_device=False)


def test_the_push_is_in_step_and_two_backward_passes_add_up(job):
    def loop(model, optimizer):
        discarded, batch = batches(2)
        loss_of(model, discarded).backward()
        loss = loss_of(model, batch)
        optimizer.zero_grad()
        before = stored(job)
        loss.backward(retain_graph=True)
        assert stored(job) == before
        assert optimizer.step(lambda: loss.backward() or loss) is loss

    assert_follows(job, loop)


@pytest.mark.parametrize("reentrant", [False, True])
def test_activation_checkpointing(job, data, reentrant):
    def loop(model, optimizer):
        def forward(*inputs):
            # The reentrant kind runs backward only if an input requires a gradient.
            one = torch.ones((), requires_grad=True)
            return checkpoint(lambda one: model(*inputs) * one, one, use_reentrant=reentrant)

        train(forward, optimizer, data(4))

    assert_follows(job, loop)


@pytest.mark.filterwarnings("ignore:None of the inputs")
def test_a_step_says_which_rows_got_no_gradient(job):
    model = nn.ModuleList(downpour.nn.Embedding(name, DIM) for name in ("t", "other", "unused"))
    optimizer, ids = job.optimizer(model), torch.tensor([1])
    for lookup in (partial(checkpoint, model[0], use_reentrant=True), model[0]):
        (lookup(ids).detach() + model[1](ids)).sum().backward()
        with pytest.warns(RuntimeWarning, match="the rows of 't' got no gradient"):
            optimizer.step()
    with pytest.warns(RuntimeWarning, match="'t', 'other', 'unused' got no gradient") as caught:
        optimizer.step()
    assert caught[0].filename == __file__


@pytest.mark.cpu
def test_autocast_and_grad_scaler_push_only_unscaled_finite_gradients(job, data):
    """An infinity that is only in the rows' gradients skips the whole step."""
    scales = []

    def loop(model, optimizer):
        scaler = torch.amp.GradScaler("cpu", init_scale=1024)
        for index, batch in enumerate(data(6)):
            with torch.autocast("cpu", torch.bfloat16):
                loss = loss_of(model, batch)
            if index == 2:
                loss = loss + model.bag(torch.tensor([[1]])).sum() * 1e38
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
        scales.append(scaler.get_scale())

    assert_follows(job, loop, tolerance=1e-4)
    assert scales == [512, 512]


@pytest.mark.parametrize("policy", ["raise", "skip", pytest.param("scaler", marks=pytest.mark.cpu)])
def test_training_continues_after_a_step_that_is_not_finite(job, data, policy, caplog):
    model, errors = Net(norm=True), 0
    action = "skip" if policy == "skip" else "raise"
    optimizer = job.optimizer(model, optim.SGD(0.5), optim.SGD(0.5), on_nonfinite=action)
    scaler = torch.amp.GradScaler("cpu", enabled=policy == "scaler")
    reference = twin(job, model)
    for index, batch in enumerate(data(4)):
        with model.bag.register_forward_hook(lambda _, __, rows, by=index - 1: rows * by / by):
            loss = loss_of(model, batch)
        optimizer.zero_grad()
        scaler.scale(loss).backward()
        try:
            scaler.step(optimizer)
        except downpour.NonFiniteError:
            errors += 1
        scaler.update()
    assert (errors, "skipped" in caplog.text) == (policy == "raise", policy == "skip")
    first, _, *rest = data(4)
    train(reference, torch.optim.SGD(reference.parameters(), 0.5), [first, *rest])
    for name, value in reference.mlp.named_parameters():
        torch.testing.assert_close(model.mlp.get_parameter(name).cpu(), value)
    assert model.mlp[1].running_var.isfinite().all()


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.full)])
def test_rows_move_under_torch_compile_without_a_compilation_per_step(job, data, backend):
    if backend == "inductor" and devices.stub is not None:
        pytest.skip("the CUDA stub cannot run Triton")
    torch.compiler.reset()
    counter, counts = CompileCounterWithBackend(backend), []

    def loop(model, optimizer):
        is_reference = hasattr(model.bag, "table")
        forward = model if is_reference else torch.compile(model, backend=counter)
        for batch in data(8):
            train(forward, optimizer, [batch])
            counts.append(counter.frame_count)

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The .grad attribute of a Tensor that is not a leaf")
        assert_follows(job, loop)
    # PyTorch compiles again when it first sees another shape, and then treats it as dynamic.
    assert counts[2] == counts[-1] > 0


def test_dense_weights_can_stay_with_the_users_optimizer(job, data):
    model = Net(norm=True)
    own = torch.optim.SGD(model.parameters(), 0.5)
    optimizer = job.optimizer(model, optim.SGD(0.5), own)
    reference = twin(job, model)
    train(model, optimizer, data(5))
    train(reference, torch.optim.SGD(reference.parameters(), 0.5), data(5))
    assert difference(job, model, reference) < 1e-5


@pytest.mark.cpu
def test_changes_that_would_be_lost_are_refused(job):
    model = Net()
    optimizer = job.optimizer(model)
    nn.init.zeros_(model.mlp[0].weight)
    with pytest.raises(downpour.UsageError, match=r"mlp\.0\.weight was changed in place"):
        train(model, optimizer)
    with pytest.raises(downpour.UsageError, match="regularize the embeddings"):
        sum(parameter.square().sum() for parameter in model.parameters()).backward()
    optimizer.param_groups[0]["momentum"] = 0.9
    with pytest.raises(ValueError, match="does not apply momentum"):
        train(model, optimizer)
    job.optimizer(Net())
    with pytest.raises(downpour.UsageError, match="was replaced by a later call"):
        optimizer.step()


def test_an_overflow_is_forgotten_if_only_the_model_is_zeroed(job):
    model, scaler = Net(), torch.amp.GradScaler("cpu")
    optimizer = job.optimizer(model, dense=torch.optim.RAdam)
    for factor, batch in zip([torch.inf, 1.0], batches(2), strict=True):
        assert not stored(job)
        model.zero_grad()
        scaler.scale(loss_of(model, batch) * factor).backward()
        scaler.step(optimizer)
        scaler.update()
    assert stored(job)
