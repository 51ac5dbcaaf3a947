"""Separate embedding modules share a round trip, in a loop without a loader."""

import copy
import re
import urllib.request

import pytest
import torch
from support import server
from torch import nn

import downpour

TABLES = 4
IDS = 50


class Model(nn.Module):
    def __init__(self, take):
        super().__init__()
        self.tables = nn.ModuleList(nn.Embedding(IDS, 3, padding_idx=0) for _ in range(TABLES))
        self.take = take

    def forward(self, inputs):
        # The first table is read twice, and the columns are not read from left to right.
        order = [2, 0, 1, 3, 0]
        rows = [self.tables[at](self.take(inputs, at)).sum(-1) for at in order]
        return sum(own.reshape(len(own), -1).sum(1) for own in rows).square().mean()


def as_dictionary(ids):
    return {at: ids[:, at].clone() for at in range(TABLES)}


#: How a batch is passed, how a module's IDs are taken from that, and the round trips of a pass.
FORMS = {
    "columns": (lambda ids: ids, lambda ids, at: ids[:, at], 1),
    "dictionary": (as_dictionary, lambda ids, at: ids[at], 1),
    "floats": (lambda ids: ids.float(), lambda ids, at: ids[:, 2 * at : 2 * at + 2].long(), 1),
    "hidden": (lambda ids: lambda: ids, lambda ids, at: ids()[:, at], 1),
    "computed": (lambda ids: ids, lambda ids, at: (ids[:, at] + 1) % IDS, TABLES),
}


@pytest.fixture
def pulls(cluster):
    _, args = server(cluster)
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def count():
        with opener.open(f"http://{args[args.index('--http') + 1]}/metrics") as response:
            return int(re.search(rb"downpour_ps_pull_seconds_count (\d+)", response.read())[1])

    return count


@pytest.mark.parametrize("form", FORMS)
def test_a_pass_needs_one_round_trip_and_equals_pytorch(cluster, pulls, form):
    give, take, round_trips = FORMS[form]
    torch.manual_seed(0)
    data = torch.randint(IDS, (7, 16, 2 * TABLES))
    twin = Model(take)
    model = downpour.convert(copy.deepcopy(twin))
    theirs = torch.optim.SGD(twin.parameters(), 0.01)
    with cluster.job("next-lookups", shards=1, fresh=True) as job:
        ours = job.optimizer(model, sparse=downpour.optim.SGD(0.01))
        for step, ids in enumerate(data):
            if step == 5:
                # The prediction is then wrong, and the batch has another size.
                model.take = twin.take = lambda ids, at: take(ids, TABLES - 1 - at)
                ids = ids[:9]
            before = pulls()
            losses = [own(give(ids)) for own in (model, twin)]
            if 0 < step < 5:
                assert pulls() - before == round_trips
            assert losses[0].item() == pytest.approx(losses[1].item(), rel=1e-5)
            for loss, optimizer in zip(losses, (ours, theirs), strict=True):
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
    cluster.delete_job("next-lookups")


def test_a_wrong_prediction_creates_no_row(cluster):
    tables = nn.ModuleList(downpour.nn.Embedding(name, 2) for name in "ab")
    with cluster.job("wrong-prediction", fresh=True) as job:
        optimizer = job.optimizer(tables)
        for step, ids in enumerate(torch.arange(24).view(4, 2, 3)):
            (tables[0](ids[:, 0]) + tables[1](ids[:, 1 if step < 2 else 2])).sum().backward()
            optimizer.step()
        assert job.table("b").to_numpy()[0].tolist() == [1, 4, 7, 10, 14, 17, 20, 23]
    cluster.delete_job("wrong-prediction")


def test_other_arguments_are_left_as_they_are(cluster):
    class Tolerant(Model):
        def forward(self, ids, *others):
            return super().forward(ids)

    model = downpour.convert(Tolerant(lambda ids, at: ids[:, at]))
    buffer = torch.zeros(4)
    # A copy of this mask would take 128 GiB.
    mask = torch.zeros(1).expand(4, 1 << 16, 1 << 16)
    cycle = {}
    cycle["self"] = cycle
    with cluster.job("other-arguments", fresh=True) as job:
        optimizer = job.optimizer(model)
        for size in (4, 400, 40_000):
            model(torch.randint(IDS, (4, TABLES)), buffer.resize_(size), mask, cycle).backward()
            optimizer.step()
        assert len(buffer) == 40_000
    cluster.delete_job("other-arguments")
