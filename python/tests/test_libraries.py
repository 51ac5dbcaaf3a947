"""Models of other libraries, converted as in docs/guides/model-libraries.md.

Each `fit_*` function trains a model through its library's loop, on `job` or else in plain PyTorch.
It returns the library's predictions and the columns of the export.
"""

import importlib
import inspect
import re
from unittest.mock import patch

import numpy as np
import pytest
import torch
from pages import DOCS, blocks, run
from test_export_models import served
from test_serve import serve

import downpour

pytestmark = [pytest.mark.full, pytest.mark.trainers]

IDS = 30
LENGTH = 4
EPOCHS = 3
BATCHES = [slice(start, start + 64) for start in range(0, 256, 64)]
# From an accumulator of 0, the first step would be a whole one even if the gradient is only a
# rounding error, as for a bias before BatchNorm.
ADAGRAD = {"lr": 0.05, "initial_accumulator_value": 1e-3}
RULE = downpour.optim.Adagrad(**ADAGRAD)


@pytest.fixture(autouse=True)
def _without_version_check():
    importlib.import_module("requests")
    # DeepCTR-Torch starts a thread that asks PyPI for its newest version.
    with patch("threading.Thread.start"):
        importlib.import_module("deepctr_torch")


def new_data():
    torch.manual_seed(0)
    user, item = torch.randint(1, IDS, (2, 256))
    length = torch.randint(1, LENGTH + 1, (256,))
    history = torch.randint(1, IDS, (256, LENGTH)) * (torch.arange(LENGTH) < length[:, None])
    data = {"user": user, "item": item, "price": torch.rand(256), "hist_item": history}
    return data | {"length": length}, (item % 2 + torch.randn(256) / 2 > 0.5).float()


def part(data, rows):
    return {name: values[rows] for name, values in data.items()}


def optimizer_for(model, job):
    if job is None:
        return torch.optim.Adagrad(model.parameters(), **ADAGRAD)
    return job.optimizer(downpour.convert(model), RULE, RULE)


def construct(kind, **arguments):
    """Creates a model with those of the arguments that its class takes."""
    parameters = inspect.signature(kind).parameters
    return kind(**{name: value for name, value in arguments.items() if name in parameters})


def fit_deepctr(name, job, data, clicks):
    from deepctr_torch import models
    from deepctr_torch.inputs import DenseFeat, SparseFeat, VarLenSparseFeat

    history = SparseFeat("hist_item", IDS, embedding_name="item")
    features = [SparseFeat("user", IDS), SparseFeat("item", IDS), DenseFeat("price")]
    features.append(VarLenSparseFeat(history, LENGTH, length_name="length"))
    model = construct(
        getattr(models, name),
        linear_feature_columns=features,
        dnn_feature_columns=features,
        history_feature_list=["item"],
        dnn_hidden_units=[16],
        l2_reg_linear=0,
        l2_reg_embedding=0,
    )
    model.compile(optimizer_for(model, job), "binary_crossentropy")
    arrays = {name: values.numpy() for name, values in data.items()}
    model.fit(arrays, clicks.numpy(), 64, EPOCHS, verbose=0)
    matrix = torch.column_stack([data[name] for name in model.feature_index])
    if job:
        job.export("model", matrix[:4])
    return model.predict(arrays), {"X": matrix}


def fit_rechub(name, job, data, clicks):
    from torch_rechub.basic.features import DenseFeature, SequenceFeature, SparseFeature
    from torch_rechub.models import ranking
    from torch_rechub.trainers import CTRTrainer

    user = SparseFeature("user", IDS, 8)
    item = SparseFeature("item", IDS, 8)
    model = construct(
        getattr(ranking, name),
        features=[user],
        target_features=[item],
        history_features=[SequenceFeature("hist_item", IDS, 8, "concat", "item")],
        fm_features=[user, item],
        deep_features=[DenseFeature("price"), SequenceFeature("hist_item", IDS, 8, "mean", "item")],
        mlp_params={"dims": [16]},
        attention_mlp_params={"dims": [8]},
    )
    trainer = CTRTrainer(model, lambda _: optimizer_for(model, job), {}, n_epoch=EPOCHS)
    batches = [(part(data, rows), clicks[rows]) for rows in BATCHES]
    trainer.fit(batches, batches)
    if job:
        job.export("model", part(data, slice(4)))
    return trainer.predict(model, batches), data


def fit_fuxictr(name, job, data, clicks):
    from fuxictr.features import FeatureMap
    from model_zoo import LongCTR

    features = FeatureMap("", ".")
    features.labels = ["click"]
    features.default_emb_dim = 10
    features.features["price"] = {"type": "numeric", "source": "user"}
    for source in ("user", "item"):
        table = {"type": "categorical", "vocab_size": IDS, "padding_idx": 0}
        features.features[source] = {"source": source, **table}
    options = {"dnn_hidden_units": [16], "parallel_dnn_hidden_units": [16], "verbose": 0}
    options |= {"optimizer": "Adagrad", "loss": "binary_crossentropy", "metrics": ["AUC"]}
    # The lowest AUC counts as the best, so that `fit` ends by loading an earlier epoch.
    model = getattr(LongCTR, name)(features, model_root=".", monitor_mode="min", **options)
    model.optimizer = optimizer_for(model, job)
    context = {"user": data["user"], "price": data["price"], "click": clicks}
    items = torch.column_stack([data["hist_item"].flip(1), data["item"]])
    mask = (items[:, :-1] > 0).float()
    batches = [
        (part(context, rows), {"item": items[rows].flatten()}, mask[rows]) for rows in BATCHES
    ]
    model.fit(batches, EPOCHS, batches)
    if job:
        job.export("model", batches[0], predict=lambda user, item, mask: model((user, item, mask)))
    return model.predict(batches), context | {"item": items, "mask": mask}


@pytest.mark.parametrize(
    ("fit", "name"),
    [
        (fit_deepctr, "DeepFM"),
        (fit_deepctr, "DIN"),
        (fit_rechub, "DeepFM"),
        (fit_rechub, "DIN"),
        (fit_fuxictr, "DCNv2"),
        (fit_fuxictr, "DIN"),
    ],
)
def test_model_follows_its_twin_and_is_served(cluster, tmp_path, monkeypatch, fit, name):
    monkeypatch.chdir(tmp_path)
    data, clicks = new_data()
    expected = np.ravel(fit(name, None, data, clicks)[0])
    with cluster.job(f"{fit.__name__}-{name}", shards=2, checkpoints="checkpoints") as job:
        scores, columns = fit(name, job, *new_data())
    cluster.delete_job(job.name)
    rows = {column.name: columns[column.name].tolist() for column in downpour.load("model").inputs}
    with serve(tmp_path / "log", "--model=model") as [address]:
        found = served(address, job, rows).numpy()
    twin_gap, serving_gap = (abs(np.ravel(scores) - other).max() for other in (expected, found))
    print(f"{job.name}: {twin_gap:.1e} from its twin, {serving_gap:.1e} from the server")
    assert twin_gap < 1e-4
    assert serving_gap < 1e-5
    assert downpour.metrics.auc(found, clicks) > 0.7


@pytest.mark.parametrize("penalty", ["embedding_l1", "embedding_l2", "dense_l2"])
def test_a_penalty_of_rechub_is_applied_or_refused(cluster, tmp_path, monkeypatch, penalty):
    from torch_rechub.basic.features import SparseFeature
    from torch_rechub.models.ranking import DCN
    from torch_rechub.trainers import CTRTrainer

    def fit(job):
        torch.manual_seed(0)
        model = DCN([SparseFeature("user", IDS, 4)], 1, {"dims": [4]})
        batches = [({"user": torch.arange(8)}, torch.arange(8.0) % 2)] * 3
        options = {"regularization_params": {penalty: 0.5}, "n_epoch": 1}
        trainer = CTRTrainer(model, lambda _: optimizer_for(model, job), {}, **options)
        trainer.fit(batches)
        return np.ravel(trainer.predict(model, batches))

    monkeypatch.chdir(tmp_path)
    with cluster.job(penalty, shards=1, checkpoints="checkpoints") as job:
        if penalty == "dense_l2":
            np.testing.assert_allclose(fit(job), fit(None), atol=1e-4)
        else:
            with pytest.raises(downpour.UsageError, match="weight_decay of the sparse rule"):
                fit(job)
            assert np.isfinite(fit(None)).all()
    cluster.delete_job(penalty)


def test_guide_runs_with_five_changed_lines_per_library(tmp_path):
    page = "guides/model-libraries.md"
    diffs = re.findall(r"```diff(.*?)```", (DOCS / page).read_text(), re.DOTALL)
    assert [diff.count("\n+") for diff in diffs] == [5, 4, 4]
    run(blocks(page, "+"), tmp_path)
