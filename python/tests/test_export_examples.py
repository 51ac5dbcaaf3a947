"""An export scores raw rows as the model does, whatever was done to the tensors of its example."""

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import Counter, run_psctl
from torch import nn

import downpour
from downpour.errors import UsageError

ROWS = downpour.init.Normal(std=1.0)


class Biased(nn.Module):
    """Looks up the same keys in two tables."""

    def __init__(self, table):
        super().__init__()
        self.rows = downpour.nn.Embedding(table, 2, init=ROWS)
        self.bias = downpour.nn.Embedding(f"{table}_bias", 1, init=ROWS)

    def forward(self, item):
        return self.rows(item).sum(1) + self.bias(item)[:, 0]


def served(path, **columns):
    [scores] = downpour.load(path).predict(columns).values()
    return pytest.approx(np.asarray(scores), abs=1e-5)


def test_the_keys_of_hash_ids_are_hashed_in_the_export(job, tmp_path):
    model = Biased("hashed_here")
    job.optimizer(model)
    keys = downpour.hash_ids("hashed_here", np.arange(20))
    job.export(tmp_path, (keys,))
    assert model.eval()(keys).detach().numpy() == served(tmp_path, item=np.arange(20))


@pytest.mark.parametrize("table", [pytest.param("other", marks=pytest.mark.full), None])
def test_hashes_of_unknown_origin_must_be_declared(job, tmp_path, table):
    model = Biased("hashed_elsewhere")
    job.optimizer(model)
    keys = downpour.hash_ids("other", np.arange(20))
    with pytest.raises(UsageError, match="'item' look like hashes"):
        job.export(tmp_path, (keys,))
    job.export(tmp_path, (keys,), hashed={"item": table})
    requested = keys.numpy() if table is None else np.arange(20)
    assert model.eval()(keys).detach().numpy() == served(tmp_path, item=requested)


class Sequential(nn.Module):
    """Weighs each position differently. Its actions have no `padding_idx`."""

    def __init__(self):
        super().__init__()
        self.item = downpour.nn.Embedding("item", 1, padding_idx=0, init=ROWS)
        self.action = downpour.nn.Embedding("action", 1, init=ROWS)

    def forward(self, history, actions):
        rows = (self.item(history) + self.action(actions))[..., 0]
        return (rows * (history != 0) * torch.arange(1, 4)).sum(1)


def test_lists_are_padded_on_the_side_of_the_example(job, tmp_path):
    model = Sequential()
    job.optimizer(model)
    history = torch.tensor([[0, 0, 7], [0, 8, 7], [5, 8, 7], [0, 0, 9]])
    actions = torch.tensor([[0, 0, 1], [0, 2, 1], [1, 1, 2], [0, 0, 2]])
    job.export(tmp_path, (history, actions))
    lists = {
        "history": [[7], [8, 7], [4, 5, 8, 7], [0, 0, 9]],
        "actions": [[1], [2, 1], [2, 1, 1, 2], [0, 0, 2]],
    }
    assert model.eval()(history, actions).detach().numpy() == served(tmp_path, **lists)


def test_tensors_of_sampled_data_need_their_rate(job, tmp_path):
    label = {"column": "click", "negative_sampling_rate": 0.05}
    schema = {"dim": 1, "key": [{"column": "item", "raw": True}], "label": [label]}
    [batch] = downpour.Dataset(pd.DataFrame({"item": range(4), "click": [0, 1, 0, 1]}), schema)
    model = Biased("item")
    job.optimizer(model)
    with pytest.raises(UsageError, match=r"pass negative_sampling_rate=0\.05"):
        job.export(tmp_path, (batch["item"],), outputs="logits")
    job.export(tmp_path, (batch["item"],), outputs="logits", negative_sampling_rate=0.05)
    corrected = (model.eval()(batch["item"]) + np.log(0.05)).sigmoid()
    assert corrected.detach().numpy() == served(tmp_path, item=np.arange(4))


def test_psctl_asks_which_model_after_a_fresh_start(cluster, tmp_path):
    location = tmp_path / "checkpoints"
    names = []
    for is_second in (False, True):
        with cluster.job("afresh", shards=1, checkpoints=location, fresh=is_second) as job:
            Counter(job).push()
            names.append(job.save())
    cluster.delete_job("afresh")
    command = ["export", "afresh", "--from", location, "--weights-only", "--to", tmp_path / "model"]
    refused = run_psctl(*command, check=False)
    assert refused.returncode == 1 and "--channel live" in refused.stderr
    assert f"--checkpoint {names[1]}" in refused.stderr
    assert names[0] in run_psctl(*command, "--channel=live").stdout
