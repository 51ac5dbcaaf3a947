"""Models on a GPU."""

import pytest
import torch
from support import SCHEMA, Net, assert_follows, batches, loss_of, stored, train, write_clicks

import downpour

pytestmark = pytest.mark.cuda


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


def test_a_pinned_batch_can_be_looked_up_on_the_gpu(job, tmp_path):
    collection = downpour.nn.EmbeddingBagCollection.from_schema(SCHEMA).cuda()
    job.optimizer(collection)
    [batch] = downpour.Dataset(write_clicks(tmp_path / "clicks.parquet"), SCHEMA)
    assert collection(batch.pin_memory().to("cuda").sparse).values().is_cuda


def test_a_loader_trains_a_model_on_the_gpu(job, tmp_path):
    model, path = Net().cuda(), write_clicks(tmp_path / "clicks.parquet")
    train(model, job.optimizer(model), (batch.to("cuda") for batch in job.loader(path, SCHEMA)))
    assert stored(job) and job.evaluate(path)["auc"]
