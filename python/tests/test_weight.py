"""The `weight` of a converted table gives PyTorch's result, or an error."""

import copy
import io
import pickle
from functools import partial

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from support import DEVICE
from torch import nn
from torch.utils.checkpoint import checkpoint

import downpour
from downpour._training.tables import _whole_tables
from downpour._training.tables._whole_tables import WholeTables

RULE = partial(torch.optim.Adagrad, lr=0.1)
IDS = torch.tensor([[3, 1], [49, 3]])


def train(table, optimizer, steps=2):
    """Trains the first 21 rows, and leaves the others untouched."""
    for step in range(steps):
        nodes = torch.arange(step % 2, 20, 2)
        optimizer.zero_grad()
        (table(nodes) - table(nodes + 1)).square().mean().backward()
        optimizer.step()


class Twins:
    """A converted table and a plain one, which train alike."""

    def __init__(self, job):
        self.plain = nn.Embedding(50, 8)
        self.replaced = copy.deepcopy(self.plain)
        self.table = downpour.convert(self.replaced)
        self.optimizer = job.optimizer(self.table, RULE)
        self.plain_optimizer = RULE(self.plain.parameters())
        self.train()

    def train(self):
        train(self.table, self.optimizer)
        train(self.plain, self.plain_optimizer)


@pytest.fixture
def twins(job):
    return Twins(job)


@pytest.fixture
def pulled(monkeypatch):
    """The number of rows of each read from the servers."""
    counts = []
    pull = WholeTables._pull

    def counting(self, table, ids, zeroed):
        counts.append(len(ids))
        return pull(self, table, ids, zeroed)

    monkeypatch.setattr(WholeTables, "_pull", counting)
    return counts


def test_a_trained_model_ranks_all_rows_as_pytorch_does(twins):
    with torch.no_grad():
        found, expected = (
            table.eval()(torch.arange(5)) @ table.weight.T for table in (twins.table, twins.plain)
        )
    assert type(found) is torch.Tensor
    torch.testing.assert_close(found, expected)


def as_complex(weight):
    return torch.view_as_complex(weight.view(50, 4, 2))


def saved_and_loaded(weight):
    file = io.BytesIO()
    torch.save(weight, file)
    return torch.load(io.BytesIO(file.getvalue()))


READS = [
    lambda weight: weight,
    lambda weight: weight.data.cpu().contiguous().float(),
    lambda weight: weight.T.reshape(-1),
    lambda weight: weight.double().norm(dim=1),
    lambda weight: weight[7, 2:5],
    lambda weight: weight[5:40:3, 1],
    lambda weight: weight[4:4],
    lambda weight: weight[IDS],
    lambda weight: weight[-IDS],
    lambda weight: weight[torch.tensor(3)],
    lambda weight: weight[[4, 2]],
    lambda weight: weight[torch.arange(50) % 3 == 0],
    lambda weight: weight[:, IDS[0]],
    lambda weight: weight[10:].index_select(0, IDS[0]),
    lambda weight: weight[::2].index_select(0, IDS[0]),
    lambda weight: weight.flatten()[4:-4].view(-1, 8)[IDS[0]],
    lambda weight: weight[None].expand(3, -1, -1),
    lambda weight: torch.cat(weight.split(20)[::-1]),
    lambda weight: F.embedding(IDS, weight),
    lambda weight: F.linear(torch.ones(2, 8), weight=weight),
    lambda weight: torch.cdist(weight, weight[:3].clone() + 1, p=1),
    lambda weight: as_complex(weight)[9:].conj() * 1j,
    lambda weight: as_complex(weight).imag,
    lambda weight: torch.zeros(50, 8).copy_(weight),
    lambda weight: torch.tensor(weight.tolist()),
    lambda weight: torch.tensor(weight.detach().numpy()),
    lambda weight: torch.tensor(np.asarray(weight.detach())),
    lambda weight: torch.tensor(float(f"{weight[1, 1]:.6f}")),
    lambda weight: copy.deepcopy(weight),
    saved_and_loaded,
]


@pytest.mark.parametrize("mode", [torch.enable_grad, torch.no_grad, torch.inference_mode])
def test_reads_give_the_values_of_pytorch(twins, mode):
    for read in READS:
        with mode():
            found = read(twins.table.weight).clone()
            expected = read(twins.plain.weight).clone()
        torch.testing.assert_close(found, expected)
        assert found.requires_grad == expected.requires_grad
    with pytest.raises(IndexError):
        twins.table.weight[IDS + 1]


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_views_follow_the_training_and_copies_do_not(twins, mode):
    def keep(weight):
        with mode():
            views = [weight, weight.detach(), weight.data[2:], weight.T, weight.reshape(-1)]
            return [*views, weight.clone(), weight.T.reshape(-1), weight.double(), weight[IDS]]

    found = keep(twins.table.weight)
    expected = keep(twins.plain.weight)
    for _ in range(2):
        with mode():
            torch.testing.assert_close([tensor.clone() for tensor in found], expected)
        twins.train()


def test_the_replaced_parameter_stands_for_the_weight(job, twins, tmp_path):
    old = twins.replaced.weight
    torch.testing.assert_close(old.clone(), twins.plain.weight)
    torch.testing.assert_close(twins.replaced(IDS), twins.plain(IDS))
    for write in (old.data.zero_, partial(setattr, old, "data", torch.ones(50, 8))):
        with pytest.raises(downpour.UsageError, match="read-only"):
            write()
    twins.table.penalized = [old]
    back = nn.ModuleList([twins.table])
    back.penalized = [old]
    back = downpour.to_torch(back)
    assert back.penalized[0] is back[0].weight
    job.save(tmp_path)
    for copied in (copy.deepcopy(twins.table), pickle.loads(pickle.dumps(twins.table))):
        with pytest.raises(downpour.UsageError, match="not attached"):
            copied.penalized[0].sum()


@pytest.mark.parametrize("freeze", [False, True])
def test_tensors_from_before_convert_never_go_stale(job, freeze):
    vectors = torch.randn(50, 8)
    initial = vectors.clone()
    plain = nn.Embedding.from_pretrained(vectors, freeze)
    earlier = [vectors, plain.weight[:], plain.weight.data, plain.state_dict()["weight"]]
    table = downpour.convert(plain)
    optimizer = job.optimizer(table, RULE)
    assert table(IDS).equal(initial[IDS])
    if freeze:
        assert all(tensor.equal(initial) for tensor in earlier)
        table.requires_grad_(True)
        train(table, optimizer)
    for tensor in earlier:
        for use in (torch.sum, copy.deepcopy, saved_and_loaded, torch.Tensor.zero_):
            with pytest.raises(RuntimeError, match=r"'embedding' from before downpour\.convert"):
                use(tensor.detach())


def test_only_the_rows_that_are_needed_are_read(twins, pulled):
    table = twins.table
    weight = table.weight
    assert (weight.shape, weight.dtype, weight.device.type) == ((50, 8), torch.float32, "cpu")
    assert (table.num_embeddings, len(weight), weight.data.T.size(0)) == (50, 50, 8)
    assert repr(weight) == "<weight of table 'embedding', shape [50, 8], on the servers>"
    assert weight.new_zeros(3).shape == (3,) and torch.ones_like(weight).sum() == 400
    assert not pulled
    assert repr(weight.data[30]) == repr(twins.plain.weight.data[30])
    weight[10:][IDS[0]]
    weight[5:8].sum()
    assert pulled == [1, 2, 3]


def test_a_table_is_read_again_only_after_a_change(cluster, job, twins, pulled, tmp_path):
    weight = twins.table.weight
    before = weight.clone()
    twins.table.weight.sum()
    assert pulled == [50]
    saved = job.save(tmp_path)
    with cluster.job(job.name, worker=1) as other:
        other.table("embedding").write([40], torch.ones(1, 8))
    assert weight.clone()[40].eq(1).all()
    job.restore(saved, tmp_path)
    assert weight.equal(before)


WRITES = [
    lambda table: table.reset_parameters(),
    lambda table: nn.init.xavier_uniform_(table.weight),
    lambda table: nn.init.normal_(table.weight.data.view(50, 2, 4)),
    lambda table: setattr(table, "weight", nn.Parameter(torch.ones(50, 8))),
    lambda table: setattr(table.weight, "data", torch.ones(50, 8)),
    lambda table: table.weight.data[0].zero_(),
    lambda table: table.weight.detach().__setitem__(IDS, 0),
    lambda table: table.weight.data.unbind()[3].mul_(2),
    lambda table: table.weight.data.cpu().reshape(-1).clamp_(0, 1),
    lambda table: F.normalize(table.weight.data, out=table.weight.data),
    lambda table: F.embedding(IDS, table.weight, max_norm=1),
    lambda table: torch._foreach_mul_([table.weight.data], 2),
]


@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_every_write_raises(twins, mode):
    for table in (twins.table, downpour.convert(nn.Embedding(50, 8))):
        for write in WRITES:
            with mode(), pytest.raises(downpour.UsageError, match="'embedding' is read-only"):
                write(table)
    with pytest.raises(ValueError, match="read-only"):
        twins.table.weight.detach().numpy()[0] = 0
    torch.testing.assert_close(twins.table.weight.clone(), twins.plain.weight)


def test_no_other_tensor_can_share_the_memory(twins):
    output = nn.Linear(8, 50)
    with pytest.raises(TypeError, match="cannot assign"):
        output.weight = twins.table.weight
    with pytest.raises(RuntimeError, match=r"no memory to share|incompatible tensor type"):
        output.weight.data = twins.table.weight.data
        output(torch.ones(8))


GRADIENTS = [
    lambda table: (table(IDS) @ table.weight.T).sum().backward(),
    lambda table: table.weight[IDS].sum().backward(),
    lambda table: torch.sparse.mm(torch.eye(50).to_sparse(), table.weight).sum().backward(),
    lambda table: checkpoint(torch.sum, table.weight, use_reentrant=True).backward(),
    lambda table: torch.autograd.grad(table(IDS).sum(), table.weight, allow_unused=True),
    lambda table: table.weight.grad,
    lambda table: table.weight.register_hook(print),
    lambda table: torch.optim.SGD([table.weight]).step(),
]
# PyTorch 2.10 does not tell the `inputs` about the pass, so only the later use of `grad` raises.
if torch.__version__ >= "2.11":
    GRADIENTS.append(lambda table: table(IDS).sum().backward(inputs=[table.weight]))


def test_every_use_of_the_gradient_raises(twins):
    for use in GRADIENTS:
        with pytest.raises(downpour.UsageError, match=r"has no gradient.*`exclude`"):
            use(twins.table)
        twins.optimizer.zero_grad()


def test_a_frozen_weight_can_be_part_of_a_loss(twins):
    weight = twins.table.weight
    weight.requires_grad = False
    assert not any(parameter.requires_grad for parameter in twins.table.parameters())
    query = torch.ones(8, requires_grad=True)
    (weight @ query).sum().backward()
    torch.testing.assert_close(query.grad, twins.plain.weight.sum(0))
    kept = twins.table.weight
    twins.table.requires_grad_(True)
    with pytest.raises(downpour.UsageError, match="has no gradient"):
        (kept @ query).sum().backward()


def test_a_table_without_a_job_has_only_its_initial_rows(job):
    plain = nn.Embedding(50, 8)
    table = downpour.convert(copy.deepcopy(plain))
    assert table.weight.equal(plain.weight) and table.weight[IDS].equal(plain(IDS))
    train(table, job.optimizer(table, RULE))
    loaded = downpour.convert(plain)
    loaded.load_state_dict(table.state_dict())
    assert list(table.state_dict()) == ["downpour_state"]
    for detached in (copy.deepcopy(table), loaded):
        assert detached.weight.shape == (50, 8)
        with pytest.raises(downpour.UsageError, match="not attached"):
            detached.weight.sum()
    table.weight.sum()
    job.close()
    with pytest.raises(downpour.ClosedError):
        table.weight.sum()
    assert not hasattr(downpour.nn.Embedding("unsized", 8), "weight")


def test_a_huge_table_is_read_in_parts(job, monkeypatch):
    monkeypatch.setattr(_whole_tables, "_PART_BYTES_MAX", 100)
    table = downpour.convert(nn.Embedding(2**40, 8, padding_idx=2, device="meta"))
    table.reset_parameters()
    job.optimizer(table)
    assert table.weight[:10].equal(table(torch.arange(10)))
    assert table.weight[IDS << 30].equal(table(IDS << 30))
    assert not table.weight[2].any()
    with pytest.raises(downpour.UsageError, match=r"32,768\.0 GiB .* work on parts"):
        table.weight.sum()
    assert not len(job.table("embedding").to_numpy()[0])


def test_compression_does_not_round_the_weight(cluster):
    plain = nn.Embedding(50, 64)
    table = downpour.convert(copy.deepcopy(plain))
    with cluster.job("compressed-weight", shards=2, compression="on") as job:
        job.optimizer(table, RULE)
        assert not table(IDS).equal(plain(IDS))
        assert table.weight.equal(plain.weight) and table.weight[IDS].equal(plain(IDS))
    cluster.delete_job(job.name)


def test_the_weight_has_the_average_that_evaluations_use(cluster, job):
    def attach(own):
        table = downpour.convert(nn.Embedding.from_pretrained(torch.zeros(50, 8), freeze=False))
        return table, own.optimizer(table, downpour.optim.Adam(lr=1.0))

    with cluster.job(job.name, worker=1) as other:
        slow_table, slow = attach(job)
        fast_table, fast = attach(other)
        for _ in range(20):
            slow_table(IDS).sum().backward()
            for _ in range(3):
                fast_table(IDS).sum().backward()
                fast.step()
            slow.step()
    latest = slow_table(IDS)
    found = slow_table.weight.clone()[IDS]
    assert found.equal(slow_table.eval()(IDS)) and not found.equal(latest)


@pytest.mark.device
def test_the_weight_has_the_device_and_type_of_its_module(job):
    plain = nn.EmbeddingBag(50, 8)
    table = downpour.convert(copy.deepcopy(plain)).to(DEVICE, torch.float16)
    job.optimizer(table)
    rows = table.weight.detach()[3:5].clone()
    assert (rows.device.type, rows.dtype) == (torch.device(DEVICE).type, torch.float16)
    assert rows.cpu().equal(plain.weight[3:5].half())


class Ranker(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = nn.Embedding(50, 8)

    def forward(self, item):
        return self.item(item) @ self.item.weight.T

    def length(self, item):
        weight = self.item.weight
        return self.item(item).to(weight.dtype).square().sum(1) / weight.shape[1]


def test_an_export_may_use_the_shape_but_not_the_values(job, tmp_path):
    model = downpour.convert(Ranker())
    job.optimizer(model)
    items = torch.arange(4)
    with pytest.raises(downpour.UsageError, match="reads the weight of table 'item'"):
        job.export(tmp_path / "all", items)
    job.export(tmp_path / "length", items, predict=model.length)
    [found] = downpour.load(tmp_path / "length").predict({"item": items.tolist()}).values()
    torch.testing.assert_close(torch.from_numpy(found), model.length(items))


@pytest.mark.full
def test_a_compiled_model_reads_the_current_rows(job):
    model = downpour.convert(Ranker())
    optimizer = job.optimizer(model, RULE)
    compiled = torch.compile(model, backend="aot_eager")
    for _ in range(2):
        with torch.no_grad():
            torch.testing.assert_close(compiled(IDS), model(IDS))
        train(model.item, optimizer)
    with pytest.raises(downpour.UsageError, match="has no gradient"):
        compiled(IDS).sum().backward()
