"""`Embedding` and `EmbeddingBag`, compared with their counterparts in PyTorch."""

import copy
import datetime
import decimal
import pickle
import uuid

import numpy as np
import pytest
import torch
from support import DIM, IDS, INIT, Net, assert_follows, batches, loss_of, stored, train, twin
from torch import nn

import downpour
from downpour.nn import Embedding, EmbeddingBag
from downpour.optim import SGD


def attached(job, module):
    return module, job.optimizer(module, SGD(1.0))


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_bags_match_pytorch_in_outputs_and_updates(job, mode):
    """Covers both layouts of bags, empty bags, padding and weights."""
    ids, offsets = torch.tensor([3, 0, 3, 7, 0, 9]), torch.tensor([0, 0, 3, 4, 5])
    inputs = [(ids, offsets), (ids.int(), offsets.int()), (ids.view(2, 3).t(),)]
    inputs += [(ids[:0], offsets[:2]), (ids[1:2], offsets[:1])]
    if mode == "sum":
        inputs.append((ids, offsets, torch.linspace(-1, 2, 6)))
    outputs = []

    def loop(model, optimizer):
        for arguments in inputs:
            outputs.append(model["bag"](*arguments))
            optimizer.zero_grad()
            outputs[-1].sin().sum().backward()
            optimizer.step()

    bag = EmbeddingBag("t", DIM, mode=mode, padding_idx=0, init=INIT)
    assert_follows(job, loop, nn.ModuleDict({"bag": bag}))
    torch.testing.assert_close(outputs[: len(inputs)], outputs[len(inputs) :])
    assert stored(job) == [3, 7, 9]


def test_the_default_pooling_is_the_mean_and_offsets_have_several_forms(job):
    model = nn.ModuleList([EmbeddingBag("t", 2), EmbeddingBag("t", 2, include_last_offset=True)])
    job.optimizer(model)
    job.table("t").write([1, 2], [[1, 1], [3, 5]])
    expected = [[2, 3], [0, 0], [3, 5]]
    assert model[0]([[1, 2], [], [2]]).tolist() == expected
    assert model[0](np.array([1, 2, 2]), [0, 2, 2]).tolist() == expected
    assert model[1](torch.tensor([1, 2, 2]), torch.tensor([0, 2, 2, 3])).tolist() == expected
    assert model[0]([[1, 2], [downpour.PADDING] * 2, [2, downpour.PADDING]]).tolist() == expected


def test_modules_of_one_table_share_rows_and_add_their_gradients(job):
    model = nn.ModuleDict(
        {"one": Embedding("t", DIM, init=INIT), "bag": EmbeddingBag("t", DIM, init=INIT)}
    )

    def loop(model, optimizer):
        for ids in torch.arange(36).view(3, 4, 3) % 7:
            optimizer.zero_grad()
            scores = model["one"](ids + 2) * model["bag"](ids)[:, None]
            (scores.mean() + model["one"](ids[0, 0]).sum()).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

    assert_follows(job, loop, model)


def test_empty_batches_train_nothing(job):
    model = nn.ModuleList([Embedding("t", 2), EmbeddingBag("t", 2)])
    optimizer, none = job.optimizer(model), torch.empty(0, dtype=torch.long)
    outputs = [model[0](none), model[1](none, none), model[1](none.view(0, 3)), model[1]([])]
    assert [output.shape for output in outputs] == [(0, 2)] * 4
    sum(output.sum() for output in outputs).backward()
    optimizer.step()
    assert stored(job) == []


def test_more_than_32768_keys_as_int64_or_uint64_with_the_same_bits(job):
    """Keys may be above 2**63, may come from PyTorch or NumPy, and are handed out as int64."""
    module, optimizer = attached(job, Embedding("t", 1, init=downpour.init.Constant(1)))
    keys = np.random.default_rng(0).integers(0, 2**64, 33_000, dtype=np.uint64)
    keys[:4] = [0, 2**63 - 1, 2**63, 2**64 - 1]
    module(torch.from_numpy(np.concatenate([keys, keys[:4]]))).sum().backward()
    optimizer.step()
    found, rows = job.table("t").to_numpy()
    assert found.dtype == np.int64
    assert np.array_equal(found, np.sort(keys.view(np.int64)))
    assert (rows == 0).sum() == len(keys) - 4
    signed = keys[:5].view(np.int64)
    for ids in (keys[:5], signed, torch.from_numpy(signed), keys[:5].tolist(), signed.tolist()):
        assert module(ids).flatten().tolist() == [-1, -1, -1, -1, 0]


def test_arrays_of_any_memory_layout_name_the_same_rows(job):
    module, _ = attached(job, Embedding("t", 1))
    records = np.array([(0, 1), (0, 2), (0, 3)], dtype=[("flag", "u1"), ("id", "i8")])
    job.table("t").write(records["id"], [[1], [2], [3]])
    unaligned = np.frombuffer(b"\0" + np.array([1, 2, 3]).tobytes(), np.int64, offset=1)
    for ids in (records["id"], unaligned, np.array([3, 2, 1])[::-1], np.array([1, 2, 3], ">i8")):
        assert module(ids).flatten().tolist() == [1, 2, 3]


def test_strings_are_hashed_as_by_a_schema(job):
    module, optimizer = attached(job, Embedding("item", 2))
    # The value is from docs/reference/schema.md.
    assert downpour.hash_ids("item", [42, "42", b"42"]).tolist() == [0x05B85A6024CB5EC5] * 3
    words = [["42", "größe"], ["", None]]
    output = module(words)
    assert torch.equal(output, module(downpour.hash_ids("item", words)))
    assert torch.equal(output[0], module(np.array(words[0])))
    assert output[0].all() and not output[1].any()
    output.sum().backward()
    optimizer.step()
    assert stored(job, "item") == sorted(downpour.hash_ids("item", words[0]).tolist())


def test_predictions_create_no_rows(job):
    module, optimizer = attached(job, Embedding("t", 2))
    module.eval()([1])
    output = module.train()([2])
    with torch.no_grad():
        module([3])
    with torch.inference_mode():
        module([4])
    output.sum().backward()
    optimizer.step()
    assert stored(job) == [2]


def test_a_repeated_forward_pass_sees_the_same_rows(cluster, job):
    """Rows are pulled once per step, even if another worker changes them in between."""
    module, optimizer = attached(job, Embedding("t", 1, init=downpour.init.Constant(1)))
    assert module([5]).item() == 1
    with cluster.job(job.name, worker=1) as other:
        other.table("t").write([5], [[10]])
    output = module([5])
    assert output.item() == 1
    output.backward(torch.ones(1, 1))
    optimizer.step()
    assert module([5]).item() == 9


@pytest.mark.parametrize("dense", [SGD(0.1), torch.optim.RAdam], ids=["servers", "workers"])
def test_a_table_can_be_frozen_and_unfrozen(job, dense):
    model = nn.ModuleList([Embedding("t", 2), Embedding("frozen", 2, _freeze=True)])
    optimizer = job.optimizer(model, dense=dense)
    for key in (1, 2):
        (model[0]([key]) * model[1]([key])).sum().backward()
        optimizer.step()
        model[0].requires_grad_(False)
        model[1].requires_grad_(True)
    assert (stored(job), stored(job, "frozen")) == ([1], [2])


def test_scale_grad_by_freq_and_dtype(job):
    zeros = downpour.init.Constant()
    module = Embedding("t", 1, scale_grad_by_freq=True, dtype=torch.bfloat16, init=zeros)
    optimizer = job.optimizer(module, SGD(1.0))
    output = module([1, 1, 2])
    assert output.dtype == torch.bfloat16
    output.sum().backward()
    optimizer.step()
    assert job.table("t").read([1, 2]).tolist() == [[-1], [-1]]


def test_initializers(job):
    inits = {"normal": downpour.init.Normal(1, 2), "uniform": downpour.init.Uniform(2, 3)}
    job.optimizer(nn.ModuleList(Embedding(name, 8, init=init) for name, init in inits.items()))
    normal, uniform = (job.table(name).read(np.arange(500)) for name in inits)
    assert (normal.mean(), normal.std()) == pytest.approx((1, 2), abs=0.1)
    assert (uniform.min(), uniform.max()) == pytest.approx((2, 3), abs=0.01)


@pytest.mark.parametrize(
    "clone", [copy.deepcopy, lambda module: pickle.loads(pickle.dumps(module))]
)
def test_a_copy_leaves_the_connection_behind(job, clone):
    model, [batch] = Net(), batches(1)
    optimizer = job.optimizer(model)
    loss_of(model, batch).backward()
    copied = clone(model)
    optimizer.step()
    with pytest.raises(downpour.UsageError, match="not attached"):
        loss_of(copied, batch)
    expected = loss_of(model, batch)
    job.attach(copied)
    assert loss_of(copied, batch) == expected


def test_the_rows_of_an_existing_model_are_uploaded_or_refused(job):
    """Taking over a table never replaces its rows by random ones in silence."""
    model = Net()
    optimizer = job.optimizer(model)
    plain = twin(job, model)
    nn.init.normal_(plain.bag.weight)
    with pytest.raises(RuntimeError, match=r"bag\.weight cannot be loaded"):
        Net().load_state_dict(plain.state_dict(), strict=False)
    with pytest.raises(ValueError, match="_weight"):
        EmbeddingBag("t", DIM, _weight=plain.bag.weight)
    job.table("t").write(range(IDS), plain.bag.weight)
    [batch] = batches(1)
    assert loss_of(model, batch).item() == pytest.approx(loss_of(plain, batch).item())
    train(model, optimizer)
    Net().load_state_dict(model.state_dict())


def test_typed_ids_and_other_spellings_have_the_keys_of_a_schema(job):
    module, _ = attached(job, Embedding("item", 2, padding_idx="False"))
    zone = datetime.timezone(datetime.timedelta(hours=1))
    identifier = "a9e26254-e651-465c-89ff-715d5733e97c"
    for text, values in {
        "42": [42.0, np.float32(42), decimal.Decimal("42.000"), "42.0"],
        "true": [True, np.True_, "True"],
        identifier: [uuid.UUID(identifier), identifier.upper()],
        "2026-01-01": [
            datetime.date(2026, 1, 1),
            datetime.datetime(2026, 1, 1, 1, tzinfo=zone),
            np.datetime64("2026-01-01T00", "ns"),
        ],
        "08:30:00.5": [datetime.time(8, 30, 0, 500_000)],
        "": [float("nan"), np.datetime64("NaT", "s"), "NaN"],
    }.items():
        key = downpour.hash_ids("item", [text])
        for value in values:
            assert downpour.hash_ids("item", [value]) == key, value
            assert downpour.hash_ids("item", np.array([value])) == key, value
            if isinstance(value, str):
                assert torch.equal(module([value]), module(key))
    assert not module(["false"]).any()
    for value in (1.5, 2.0**53, np.float32(2**24), "1.2345678901234568e+18"):
        with pytest.raises(ValueError, match=r"ids.*(not an integer|lost digits)"):
            downpour.hash_ids("item", [value])


@pytest.mark.parametrize("module", [Embedding, EmbeddingBag])
def test_padding_that_pytorch_has_rounded_is_refused(job, module):
    embedding, _ = attached(job, module("t", DIM))
    lists = [torch.tensor([1, 2]), torch.tensor([3])]
    padded = nn.utils.rnn.pad_sequence(lists, batch_first=True, padding_value=downpour.PADDING)
    for ids in (padded, nn.functional.pad(lists[0][None], (0, 1), value=downpour.PADDING)):
        with pytest.raises(ValueError, match="PADDING rounded to a float"):
            embedding(ids)
    exact = padded.masked_fill(torch.tensor([[False, False], [False, True]]), downpour.PADDING)
    assert torch.equal(
        embedding(exact)[1].view(-1, DIM).sum(0), embedding(lists[1][None]).view(DIM)
    )
