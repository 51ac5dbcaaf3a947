"""Half precision: the option of `Job.fit`, the caller's autocast, and models that are cast."""

import numpy as np
import pytest
import torch
from support import DEVICE, SCHEMA, Net, difference, loss_of, twin, write_clicks
from test_models import MODELS, data  # noqa: F401
from torch import nn

import downpour
from downpour.optim import SGD, Adagrad, Adam

pytestmark = pytest.mark.device

HALVES = [torch.bfloat16, torch.float16]


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", 200)


def dense_of(owner, model):
    return SGD(0.5) if owner == "servers" else torch.optim.SGD(model.mlp.parameters(), 0.5)


def train_in_pytorch(reference, path, dtype):
    optimizer = torch.optim.SGD(reference.to(DEVICE).parameters(), 0.5)
    scaler = torch.amp.GradScaler(DEVICE.type, enabled=dtype == torch.float16)
    for batch in downpour.Dataset(path, SCHEMA, batch_size=20, shuffle=False):
        optimizer.zero_grad()
        with torch.autocast(DEVICE.type, dtype):
            loss = loss_of(reference, batch.to(DEVICE))
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
    reference.cpu()


@pytest.mark.parametrize("owner", ["servers", "workers"])
@pytest.mark.parametrize("is_enclosed", [False, True], ids=["option", "autocast"])
@pytest.mark.parametrize("dtype", HALVES, ids=str)
def test_fit_equals_mixed_precision_in_pytorch(job, clicks, dtype, is_enclosed, owner):
    model = Net()
    job.optimizer(model, SGD(0.5), dense_of(owner, model))
    reference = twin(job, model)
    passes = set()
    model.register_forward_hook(lambda own, _, result: passes.add((own.training, result.dtype)))
    options = {"batch_size": 20, "shuffle": False, "epochs": 1, "pipeline_depth": 1}
    with torch.autocast(DEVICE.type, dtype, enabled=is_enclosed):
        precision = None if is_enclosed else dtype
        job.fit(model, clicks, SCHEMA, validation=clicks, precision=precision, **options)
    assert passes == {(True, dtype), (False, dtype)}
    train_in_pytorch(reference, clicks, dtype)
    assert difference(job, model, reference) < torch.finfo(dtype).eps


def test_float32_overrides_the_autocast_of_the_caller(job, clicks):
    model = Net()
    dtypes = set()
    model.register_forward_hook(lambda _, __, result: dtypes.add(result.dtype))
    with torch.autocast(DEVICE.type, torch.bfloat16):
        job.fit(model, clicks, SCHEMA, epochs=1, validation=clicks, precision="float32")
        assert torch.is_autocast_enabled(DEVICE.type)
    assert dtypes == {torch.float32}


@pytest.mark.parametrize("owner", ["servers", "workers"])
@pytest.mark.parametrize("has_loader", [False, True])
def test_a_loop_in_one_autocast_block_sees_new_weights(job, clicks, owner, has_loader):
    model = Net()
    optimizer = job.optimizer(model, SGD(0.5), dense_of(owner, model))
    reference = twin(job, model)
    batches = downpour.Dataset(clicks, SCHEMA, batch_size=20, shuffle=False)
    if has_loader:
        batches = job.loader(clicks, SCHEMA, 20, shuffle=False, pipeline_depth=1)
    with torch.autocast(DEVICE.type, torch.bfloat16):
        for step, batch in enumerate(batches):
            if step == 5:
                # The copies of a pass without gradients must not serve the next step.
                job.evaluate(clicks, SCHEMA)
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            optimizer.step()
        inside = job.evaluate(clicks, SCHEMA)["logloss"]
    with torch.autocast(DEVICE.type, torch.bfloat16):
        assert job.evaluate(clicks, SCHEMA)["logloss"] == inside
    train_in_pytorch(reference, clicks, torch.bfloat16)
    assert difference(job, model, reference) < torch.finfo(torch.bfloat16).eps


def test_probabilities_are_trained_under_autocast(job, clicks):
    model = Net()
    model.mlp.append(nn.Sigmoid())
    assert job.fit(model, clicks, SCHEMA, precision="bfloat16")["train"][0]["loss"] < 1


@pytest.mark.full
def test_a_stream_stores_its_network_under_autocast(job, clicks, tmp_path, caplog):
    stream = downpour.Stream(clicks.parent, follow=False)
    with torch.autocast(DEVICE.type, torch.float16):
        history = job.fit(Net(), stream, SCHEMA, batch_size=20)
    assert history["train"][0]["samples"] > 100
    assert "no network" not in caplog.text and "no scores" not in caplog.text
    job.export(tmp_path / "model")


def test_loss_scaling_keeps_small_gradients(job, clicks):
    model = Net()
    job.optimizer(model, SGD(1e6), SGD(0.0))
    before = job.table("t").read(np.arange(4))
    job.fit(
        model, clicks, SCHEMA, loss=lambda batch: 1e-7 * loss_of(model, batch), precision="float16"
    )
    assert (job.table("t").read(np.arange(4)) != before).any()


def test_overflows_are_skipped_until_the_scale_fits(job, clicks):
    model = Net()

    def fit(batch_size):
        def loss(batch):
            return 1000 * loss_of(model, batch)

        return job.fit(model, clicks, SCHEMA, loss=loss, batch_size=batch_size, precision="float16")

    assert fit(200)["train"] == []
    assert "has trained nothing" in job.warnings[-1]
    assert 0 < fit(10)["train"][0]["samples"] < 200


def test_float16_fails_if_no_scale_can_help(job, clicks):
    model = Net()

    def fit(loss):
        job.fit(model, clicks, SCHEMA, loss=loss, batch_size=2, precision="float16")

    with pytest.raises(downpour.NonFiniteError, match=r"the loss is .* in float16"):
        fit(lambda batch: (model(batch) * 1e3 * 1e3 * 1e3).square().mean())
    with pytest.raises(downpour.NonFiniteError, match="50 steps in a row"):
        fit(lambda batch: (0 * model(batch)).sqrt().mean())


def test_invalid_precisions_are_refused(job, clicks):
    with pytest.raises(ValueError, match="precision must be one of 'float32'"):
        job.fit(Net(), clicks, SCHEMA, precision="fp16")
    with pytest.raises(downpour.UsageError, match="leave the model in float32"):
        job.fit(Net().half(), clicks, SCHEMA, precision="float16")


@pytest.mark.parametrize("name", MODELS)
def test_ready_models_train_after_a_cast_to_bfloat16(job, data, name):  # noqa: F811
    model = MODELS[name]().to(DEVICE, torch.bfloat16)
    assert job.fit(model, data, epochs=1, validation=data)["best"]["value"] > 0


@pytest.mark.full
@pytest.mark.parametrize("name", MODELS)
def test_ready_models_learn_as_well_in_half_precision(cluster, data, name):  # noqa: F811
    def score(dtype, precision):
        torch.manual_seed(0)
        model = MODELS[name]().to(DEVICE, dtype)
        with cluster.job(f"half-precision-{name}", shards=2, fresh=True) as job:
            job.optimizer(model, Adagrad(0.2), Adam(0.01))
            job.fit(model, data, batch_size=50, epochs=12, pipeline_depth=1, precision=precision)
            report = job.evaluate(data)
        return report.get("auc") or report["ndcg@10"]

    scores = [score(dtype, None) for dtype in HALVES]
    scores += [score(torch.float32, dtype) for dtype in HALVES]
    assert min(scores) > score(torch.float32, None) - 0.05
