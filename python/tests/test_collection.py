"""`EmbeddingBagCollection`, with stand-ins for TorchRec's input and configuration."""

import re
import sys
import urllib.request
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from support import IDS, INIT, server, stored

import downpour
from downpour.nn import EmbeddingBagCollection, EmbeddingBagConfig
from downpour.optim import SGD

CONFIGS = [
    EmbeddingBagConfig("a", 2, ["x", "y"], "sum", INIT),
    EmbeddingBagConfig("b", 3, ["z"], "mean", INIT),
    EmbeddingBagConfig("c", 2, ["x"], "sqrtn", INIT),
]


def jagged(keys, values, lengths, weights=None):
    """Returns an object with the accessors of a `KeyedJaggedTensor`."""
    return SimpleNamespace(
        keys=lambda: keys,
        values=lambda: values,
        lengths=lambda: lengths,
        weights_or_none=lambda: weights,
    )


def pool(rows, weights, pooling):
    divisor = {"sum": 1, "mean": weights.sum(), "sqrtn": weights.norm()}[pooling]
    return weights @ rows / (divisor if len(rows) else 1)


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize("lengths", [(0, 4), (1, 2), (0, 2), (0, 1)], ids=str)
def test_jagged_input_is_read_key_major_and_never_written(job, weighted, lengths):
    """Also checks the gradients, and that a weighted mean divides by the sum of the weights."""
    module = EmbeddingBagCollection(CONFIGS, is_weighted=weighted)
    optimizer = job.optimizer(module, SGD(1.0))
    keys, size = ["z", "unused", "y", "x"], 5
    lengths = torch.randint(*lengths, (len(keys) * size,), dtype=torch.int32)
    values = torch.randint(IDS, (int(lengths.sum()),))
    weights = torch.rand(len(values)) + 0.5 if weighted else torch.ones(len(values))
    inputs = [values, lengths, weights]
    originals = [tensor.clone() for tensor in inputs]
    bags = list(zip(values.split(lengths.tolist()), weights.split(lengths.tolist()), strict=True))
    tables = {
        config.name: torch.tensor(job.table(config.name).read(range(IDS))) for config in CONFIGS
    }
    parts = []
    for config in CONFIGS:
        table = tables[config.name].requires_grad_()
        for feature in config.feature_names:
            own = bags[keys.index(feature) * size :][:size]
            parts.append(
                torch.stack([pool(table[ids], weights, config.pooling) for ids, weights in own])
            )

    output = module(jagged(keys, values, lengths, weights if weighted else None))
    assert output.keys() == ["x@a", "y", "z", "x@c"]
    torch.testing.assert_close(list(output.to_dict().values()), parts)
    torch.testing.assert_close(output["z"], parts[2])
    for result in (output.values(), torch.cat(parts, 1)):
        result.sin().sum().backward()
    optimizer.step()
    for name, table in tables.items():
        rows = torch.from_numpy(job.table(name).read(range(IDS)))
        torch.testing.assert_close(rows, table - table.grad)
    torch.testing.assert_close(inputs, originals)


def test_weights_are_never_dropped_and_their_mean_is_not_torchrecs(job):
    ones = downpour.init.Constant(1)
    config = EmbeddingBagConfig("t", 1, pooling="mean", init=ones)
    model = torch.nn.ModuleList(
        EmbeddingBagCollection([config], is_weighted) for is_weighted in (True, False)
    )
    job.optimizer(model)
    features = jagged(["t"], torch.tensor([1, 2]), torch.tensor([2]), torch.tensor([2.0, 6.0]))
    assert model[0](features).values().item() == 1
    with pytest.raises(ValueError, match="is_weighted"):
        model[1](features)
    theirs = SimpleNamespace(name="t", embedding_dim=1, feature_names=[], pooling="MEAN")
    with pytest.raises(ValueError, match="number of IDs"):
        EmbeddingBagCollection([theirs], is_weighted=True)


def test_a_torchrec_config_keeps_its_initial_range_without_importing_torchrec(job):
    imported = "torchrec" in sys.modules
    config = SimpleNamespace(name="t", embedding_dim=8, feature_names=["f"], num_embeddings=100)
    module = EmbeddingBagCollection([config], device="meta")
    job.optimizer(module)
    rows = module(jagged(["f"], torch.arange(200), torch.ones(200, dtype=torch.int32)))["f"]
    assert 0.099 < rows.abs().max() <= 0.1
    assert ("torchrec" in sys.modules) == imported


def test_strings_and_empty_batches(job):
    module = EmbeddingBagCollection(CONFIGS)
    optimizer = job.optimizer(module)
    empty = module(jagged(["x", "y", "z"], *[torch.empty(0, dtype=torch.long)] * 2))
    assert empty.values().shape == (0, module.output_dim)
    output = module(jagged(["x", "y", "z"], ["red", "green", "blue", None, ""], [1, 1, 3]))
    # Padding does not count toward a mean, as in `EmbeddingBag`.
    np.testing.assert_allclose(output["z"].detach(), job.table("b").read(["blue"]))
    output.values().sum().backward()
    optimizer.step()
    assert stored(job, "c") == downpour.hash_ids("c", ["red"]).tolist()


def test_all_tables_are_pulled_in_one_round_trip(cluster):
    _, args = server(cluster)

    def pulls():
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://{args[args.index('--http') + 1]}/metrics") as response:
            return int(re.search(rb"downpour_ps_pull_seconds_count (\d+)", response.read())[1])

    # With more shards, a round trip has one request on each connection to a server that is idle.
    with cluster.job("one-round-trip", shards=1) as job:
        model = EmbeddingBagCollection(CONFIGS)
        optimizer = job.optimizer(model)
        features = jagged(["x", "y", "z"], torch.arange(60), torch.full((30,), 2))
        # The start of a loop also reads the job's progress.
        model(features).values().sum().backward()
        optimizer.step()
        before = pulls()
        model(features)
        assert pulls() - before == 1
    cluster.delete_job("one-round-trip")
