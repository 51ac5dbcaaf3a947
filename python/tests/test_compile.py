"""A step of `job.fit(compile=...)` gives the result of an eager one, a warning or an error."""

import copy
import itertools
import json
import random
import warnings
from contextlib import contextmanager
from typing import NamedTuple

import devices
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
import torch.nn.functional as F
from support import DEVICE, psctl
from torch import nn

import downpour
from downpour import models
from downpour._base import _torch_private
from downpour.optim import SGD, Adagrad

pytestmark = pytest.mark.filterwarnings("error:compile")

IS_CUDA = torch.device(DEVICE).type == "cuda"
#: The cheapest way to trace a step, which on a GPU also captures it.
COMPILE = "cudagraphs" if IS_CUDA else "eager"
BATCH = 32
#: Seven full batches and a short one.
ROWS = 7 * BATCH + 9
DIM = 4
SEEN = {"column": "seen", "table": "item", "pool": "padded", "max_len": 5}
SCHEMA = {
    "dim": DIM,
    "key": [{"columns": ["user", "item"]}, {"column": "tags", "pool": "mean"}, SEEN],
    "number": [{"column": "price"}],
    "label": [{"column": "click"}],
    "weight": "weight",
}

_names = itertools.count()


def clicks():
    """Some items are missing, and the lists become longer with every batch."""

    def bag(end, size):
        return generator.integers(1, end, generator.integers(size)).tolist()

    generator = np.random.default_rng(0)
    item = generator.integers(1, 40, ROWS)
    longest = 2 + np.arange(ROWS) // BATCH
    return pa.table(
        {
            "user": generator.integers(1, 90, ROWS),
            "item": pa.array(item, mask=(np.arange(ROWS) > 4 * BATCH) & (item < 5)),
            "tags": [bag(30, size) for size in longest],
            "seen": [bag(40, size) for size in longest],
            "price": generator.random(ROWS),
            "weight": 0.5 + generator.random(ROWS),
            "click": item % 2,
        }
    )


class Net(nn.Module):
    """The README's form. `extra` adds a term of the test's own to the logits."""

    def __init__(self, extra=None):
        super().__init__()
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA)
        self.items = downpour.nn.Embedding("item", DIM)
        self.mlp = nn.Sequential(nn.Linear(3 * DIM + 1, 8), nn.Tanh(), nn.Linear(8, 1))
        self.extra = extra
        self.factor = 1.0

    def forward(self, batch):
        inputs = torch.cat([self.tables(batch.sparse).values(), batch.numbers], 1)
        logits = self.factor * self.mlp(inputs)[:, 0]
        return logits if self.extra is None else logits + self.extra(self, batch)


class Outcome(NamedTuple):
    losses: list
    state: dict
    rows: dict
    history: dict


def fit(cluster, model, device, prepare=None, dense=None, loss=None, **options):
    """Trains a copy of the model. `prepare(model, step)` runs after each step."""
    model = copy.deepcopy(model).to(device)
    losses = []

    def after_step(optimizer, args, kwargs):
        losses.append(kwargs["loss"].detach())
        if prepare is not None:
            prepare(model, len(losses))

    with cluster.job(f"compiled-{next(_names)}", shards=2) as job:
        optimizer = job.optimizer(model, Adagrad(0.1), dense(model) if dense else SGD(0.3))
        optimizer.register_step_post_hook(after_step)
        options = {"batch_size": BATCH, "shuffle": False, "pipeline_depth": 1, **options}
        loss_of = loss and (lambda batch: loss(model, batch))
        history = job.fit(model, clicks(), SCHEMA, loss=loss_of, **options)
        rows = {}
        for name in ("user", "item", "tags"):
            keys, values = job.table(name).to_numpy()
            rows[name] = (np.sort(keys), values[keys.argsort()])
        tensors = [*model.named_parameters(), *model.named_buffers()]
        state = {name: tensor.detach().cpu() for name, tensor in tensors}
    cluster.delete_job(job.name)
    return Outcome([own.item() for own in losses], state, rows, history)


def compare(cluster, model, compile=COMPILE, reference="cpu", tolerance=1e-5, **options):
    """Returns the outcome with `compile`, which must be that of eager steps."""
    expected = fit(cluster, model, reference, **options)
    actual = fit(cluster, model, DEVICE, compile=compile, **options)
    torch.testing.assert_close(actual[:3], expected[:3], atol=tolerance, rtol=tolerance)
    return actual


@pytest.fixture(autouse=True)
def _seed():
    torch.manual_seed(0)


@contextmanager
def replays(count):
    """Checks the number of replays of CUDA graphs on a GPU."""
    seen = []
    with pytest.MonkeyPatch.context() as patch:
        replay = torch.cuda.CUDAGraph.replay
        patch.setattr(torch.cuda.CUDAGraph, "replay", lambda graph: seen.append(replay(graph)))
        yield
    assert len(seen) == count * IS_CUDA


class Counter:
    """A backend of `torch.compile`."""

    def __init__(self):
        self.graphs = 0
        self.runs = 0

    def __call__(self, graph, examples):
        def run(*inputs):
            self.runs += 1
            return graph(*inputs)

        self.graphs += 1
        return run


RANKERS = [
    "DIN",
    *(pytest.param(name, marks=pytest.mark.full) for name in ("DLRM", "DeepFM", "DCNv2", "MMoE")),
]


@pytest.mark.parametrize("name", RANKERS)
def test_step_of_a_ranker_is_one_graph(cluster, name):
    counter = Counter()
    compare(cluster, getattr(models, name)(SCHEMA, hidden=[8]), counter, DEVICE)
    assert (counter.graphs, counter.runs) == (1, 5)


@pytest.mark.cuda
@pytest.mark.parametrize("name", RANKERS)
def test_step_of_a_ranker_is_one_cuda_graph(cluster, name):
    with replays(4):
        compare(cluster, getattr(models, name)(SCHEMA, hidden=[8]))


class EveryForm(nn.Module):
    def __init__(self):
        super().__init__()
        self.users = downpour.nn.Embedding("user", DIM)
        self.items = downpour.nn.Embedding("item", DIM)
        self.tags = downpour.nn.EmbeddingBag("tags", DIM)
        self.norm = nn.BatchNorm1d(DIM)
        self.unused = nn.Linear(1, 1)

    def forward(self, batch):
        user = self.users(batch.ids(["user"]))[:, 0]
        seen = batch["seen"]
        count = (seen != downpour.PADDING).sum(1, keepdim=True).to(user)
        history = self.items(input=seen).sum(1) / (1 + count)
        with torch.no_grad():
            item = self.items(batch["item"])
        tags = self.tags(*batch.bags("tags")) + 1
        batch.numbers.mul_(2)
        return (self.norm(user + history + item + batch.numbers) * tags).sum(1)


def test_every_form_of_lookup_is_compiled(cluster):
    with replays(4):
        compare(cluster, EveryForm())


@pytest.mark.cuda
@pytest.mark.parametrize("precision", [None, pytest.param("float16", marks=pytest.mark.full)])
def test_result_of_a_compiler_is_captured(cluster, monkeypatch, precision):
    # This backend shares all with Inductor but the kernels, which the stub cannot run.
    backend = _torch_private.find_backend("aot_eager")
    monkeypatch.setattr(_torch_private, "find_backend", lambda name: backend)
    model = Net() if precision else EveryForm()
    with replays(4):
        compare(cluster, model, True, DEVICE, 1e-3 if precision else 1e-5, precision=precision)


@pytest.mark.device
def test_changes_between_steps_take_effect(cluster):
    def change(model, step):
        if step == 4:
            model.factor = 0.5
            model.mlp[0].requires_grad_(False)
            model.mlp[2].weight.register_hook(lambda gradient: gradient * model.factor)
        if step == 8:
            model.mlp[1].register_forward_hook(lambda module, inputs, result: 2 * result)
        if step == 12:
            model.tables.requires_grad_(False)

    # Each of the four graphs first runs once without a capture.
    with replays(14 - 2 - 4):
        outcome = compare(cluster, Net(), prepare=change, epochs=2, validation=clicks())
    assert len(outcome.history["validation"]) == 2


@pytest.mark.device
def test_own_loss_with_dense_weights_of_the_worker(cluster):
    def loss(model, batch):
        logits = model(batch)
        model.kept = (logits.detach(), batch.labels)
        return F.binary_cross_entropy_with_logits(logits, batch.labels, batch.loss_weights)

    def keep(model, step):
        kept.append(model.kept)

    def dense(model):
        return torch.optim.Adam(model.mlp.parameters(), 0.01)

    kept = []
    with replays(4):
        compare(cluster, Net(), loss=loss, prepare=keep, dense=dense)
    torch.testing.assert_close(kept[8:], kept[:8], check_device=False)


@pytest.mark.device
@pytest.mark.parametrize("precision", [pytest.param("bfloat16", marks=pytest.mark.full), "float16"])
def test_mixed_precision_equals_that_of_eager_steps(cluster, precision):
    # Without the loss scale, these gradients would vanish in float16.
    def loss(model, batch):
        return 1e-7 * F.mse_loss(model(batch).float(), batch.labels)

    def dense(model):
        return SGD(1e6)

    with replays(4):
        compare(cluster, Net(), reference=DEVICE, precision=precision, loss=loss, dense=dense)


@pytest.mark.device
def test_dropout_differs_from_step_to_step(cluster):
    def noise(model, batch):
        model.mask = F.dropout(torch.ones_like(batch.labels))
        return model.mask

    def keep(model, step):
        masks.append(model.mask)

    masks = []
    with replays(4):
        fit(cluster, Net(noise), DEVICE, keep, compile=COMPILE)
    assert len({tuple(mask.tolist()) for mask in masks}) == len(masks)


@pytest.mark.full
@pytest.mark.device
def test_stream_gets_the_scores_of_compiled_steps(cluster, tmp_path):
    # A window needs 1,000 samples.
    pq.write_table(pa.concat_tables([clicks()] * 5), tmp_path / "0.parquet")
    model = Net()
    windows = []
    with replays(4):
        for compile in (False, COMPILE):
            with cluster.job(f"compiled-{next(_names)}", shards=2) as job:
                stream = downpour.Stream(tmp_path, follow=False)
                options = {"batch_size": 5 * BATCH, "pipeline_depth": 1, "device": DEVICE}
                job.fit(copy.deepcopy(model), stream, SCHEMA, compile=compile, **options)
                described = json.loads(psctl(cluster, "job", "describe", job.name, "-o", "json"))
            cluster.delete_job(job.name)
            windows += described["stream"]["windows"]
    expected, actual = windows
    assert actual["samples"] == 5 * ROWS
    assert actual["log_loss"] == pytest.approx(expected["log_loss"], abs=1e-5)


@pytest.mark.cuda
def test_replayed_step_waits_only_for_the_earlier_one(job, stub):
    model = models.MMoE({**SCHEMA, "key": [{"column": "user"}]}, hidden=[8]).to(DEVICE)
    steps = stub.record_steps(job.optimizer(model))
    job.fit(model, clicks(), batch_size=BATCH, drop_last=True, pipeline_depth=2, compile=COMPILE)
    for step in steps[4:7]:
        assert (step.replays, step.stalls, step.pageable) == (1, 0, 0)
        assert step.waits <= 1
        assert step.launches < steps[1].launches / 2


def other_keys(model, batch):
    return model.items(batch["item"].roll(1)).sum(1)


def branch(model, batch):
    return batch.numbers[:, 0] if batch.numbers.sum() > BATCH / 2 else 0.0


def count_steps(model, batch):
    model.factor *= 0.9
    return 0.0


def read_lengths(model, batch):
    return batch.sparse.lengths().float().mean().to(batch.labels)


def later_lookup(model, batch):
    return model.items(batch["item"]).sum(1) if batch.epoch else 0.0


@pytest.mark.parametrize(
    ("extra", "cause"),
    [
        (other_keys, r"the lookup at test_compile.py:\d+ gets something other"),
        (branch, r"cannot make one graph of test_compile.py:\d+"),
        (read_lengths, r"cannot make one graph of test_compile.py:\d+"),
        (later_lookup, r"cannot make one graph of test_compile.py:\d+"),
        (count_steps, "a Python value or a shape that keeps changing"),
    ],
)
def test_model_without_one_graph_runs_eagerly(cluster, extra, cause):
    with (
        torch.compiler.config.patch(recompile_limit=2),
        pytest.warns(RuntimeWarning, match=f"the steps run uncompiled, because .*{cause}") as seen,
    ):
        compare(cluster, Net(extra), epochs=1 + (extra is later_lookup))
    assert len(seen) == 1


def draw(model, batch):
    return random.random() * batch.numbers[:, 0]


def recur(model, batch):
    model.memory = 0.5 * getattr(model, "memory", 0.0) + batch.numbers.mean()
    return model.memory


def decay(model, batch):
    model.bound.mul_(0.9)
    return model.bound


def halve_gradient(model):
    model.mlp[2].register_full_backward_hook(lambda module, inputs, outputs: (inputs[0] / 2,))


def hook_all_modules(model):
    model.handle = nn.modules.module.register_module_forward_hook(
        lambda module, inputs, result: 2 * result if isinstance(module, nn.Tanh) else None
    )


def swap_activation(model):
    model.mlp[1] = nn.ReLU()


@pytest.mark.full
@pytest.mark.device
@pytest.mark.parametrize(
    ("extra", "change"),
    [
        (draw, None),
        (recur, None),
        (decay, None),
        (None, halve_gradient),
        (None, hook_all_modules),
        (None, swap_activation),
    ],
)
def test_unusual_program_gets_the_eager_result(cluster, extra, change):
    def prepare(model, step):
        if step == 5 and change is not None:
            change(model)
        if step == 8:
            random.seed(0)
            if change is hook_all_modules:
                model.handle.remove()

    model = Net(extra)
    model.register_buffer("bound", torch.ones(1))
    random.seed(0)
    # Whether these can be compiled depends on the version of PyTorch.
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "compile")
        compare(cluster, model, prepare=prepare)


def host_labels(model, batch):
    return torch.from_numpy(batch.host_labels["click"]).to(batch.labels)


def chosen_rows(model, batch):
    return batch.numbers[batch.labels > 0].sum()


@pytest.mark.cuda
@pytest.mark.parametrize(("extra", "cause"), [(host_labels, "is on cpu"), (chosen_rows, "a value")])
def test_step_that_needs_the_host_is_not_captured(cluster, extra, cause):
    with replays(0), pytest.warns(RuntimeWarning, match=f"without a CUDA graph, .*{cause}"):
        compare(cluster, Net(extra))


@pytest.mark.cuda
def test_replaced_tensor_is_captured_again(cluster):
    def replace(model, step):
        model.offset = torch.tensor(step / 10).to(model.offset)

    model = Net(lambda model, batch: model.offset)
    model.register_buffer("offset", torch.tensor(0.0), persistent=False)
    with replays(4):
        compare(cluster, model, prepare=replace)


@pytest.mark.full
@pytest.mark.cuda
def test_copy_from_the_host_is_refused(cluster, stub):
    model = Net(lambda model, batch: batch.numbers[:, [0, 0]].sum(1))
    with pytest.raises(downpour.UsageError, match="the step cannot be a CUDA graph"):
        fit(cluster, model, DEVICE, compile=COMPILE)
    assert torch.cuda.current_stream() == torch.cuda.default_stream()


def test_change_of_ids_in_place_is_refused(cluster):
    def drop_ids(model, batch):
        ids = batch["seen"]
        ids[::2] = downpour.PADDING
        return model.items(ids).sum((1, 2))

    with pytest.raises(downpour.UsageError, match="changes the IDs of its batch in place"):
        fit(cluster, Net(drop_ids), DEVICE, compile=COMPILE)


def test_runs_do_not_share_the_limit_on_graphs(cluster):
    with torch.compiler.config.patch(recompile_limit=1):
        for counter in (Counter(), Counter()):
            fit(cluster, Net(), DEVICE, compile=counter)
            assert counter.runs == 5


@pytest.mark.full
@pytest.mark.device
def test_inductor_gives_the_eager_result(cluster):
    if devices.stub is not None:
        pytest.skip("the CUDA stub cannot run Triton")
    with replays(4):
        compare(cluster, models.DLRM(SCHEMA, hidden=[8]), compile=True, tolerance=1e-4)


def test_compiled_retriever_runs_its_loss_compiled(job):
    counter = Counter()
    schema = {"dim": DIM, "key": [{"columns": ["user", "item"]}]}
    model = models.TwoTower(schema, item="item").to(DEVICE)
    job.fit(torch.compile(model, backend=counter), clicks()[: 2 * BATCH], batch_size=BATCH)
    assert counter.runs > counter.graphs > 0


def test_invalid_arguments_are_refused(job):
    with pytest.raises(ValueError, match="compile must be True, False"):
        job.fit(Net(), clicks(), SCHEMA, compile="fast")
    with pytest.raises(ValueError, match="already compiled"):
        job.fit(torch.compile(Net()), clicks(), SCHEMA, compile=True)
    with pytest.warns(RuntimeWarning, match="uncompiled, because the model is on cpu"):
        job.fit(Net(), clicks(), SCHEMA, compile="cudagraphs")
