"""Models on a GPU."""

import pytest
import torch
from support import SCHEMA, Net, assert_follows, batches, loss_of, stored, train, write_clicks

import downpour

pytestmark = pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no CUDA device")


def test_training_with_grad_scaler_follows_pytorch(job):
    def loop(model, optimizer):
        model.cuda()
        scaler = torch.amp.GradScaler("cuda", init_scale=256)
        for index, batch in enumerate(batches(6)):
            with torch.autocast("cuda"):
                loss = loss_of(model, [tensor.cuda() for tensor in batch])
            scaler.scale(loss).backward()
            if index % 2:
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()

    assert_follows(job, loop, Net(norm=True), tolerance=5e-3)


def test_rows_follow_the_device_of_the_ids(job, tmp_path):
    collection = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA)
    module = downpour.nn.Embedding("words", 2)
    job.optimizer(torch.nn.ModuleList([collection, module]))
    [batch] = downpour.Dataset(write_clicks(tmp_path / "clicks.parquet"), SCHEMA)
    assert collection(batch.pin_memory().to("cuda").sparse).values().is_cuda
    assert module(downpour.hash_ids("words", ["a"]).cuda()).is_cuda
    assert not module(["a"]).is_cuda and module.cuda()(["a"]).is_cuda


def test_a_loader_trains_a_model_on_the_gpu(job, tmp_path):
    model, path = Net().cuda(), write_clicks(tmp_path / "clicks.parquet")
    train(model, job.optimizer(model), (batch.to("cuda") for batch in job.loader(path, SCHEMA)))
    assert stored(job) and job.evaluate(path, predict=lambda batch: model(batch.to("cuda")))["auc"]
    with pytest.raises(ValueError, match="offsets"):
        model(torch.tensor([1]).cuda(), torch.tensor([0]))
