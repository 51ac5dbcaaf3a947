"""One clipped step of two synchronous workers under a trainer. test_trainers.py runs it."""

import json
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import downpour

#: The gradient of each row is minus a quarter of its gain, so the whole one has a norm of 3.25.
GAINS = [0.0, 3.0, 4.0, 12.0]
MAX_NORM = 1.0
ROWS = [{"item": item, "gain": gain} for item, gain in enumerate(GAINS)]


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = downpour.nn.Embedding("item", 1, init=downpour.init.Constant())

    def forward(self, item, gain):
        return {"loss": -(self.item(item)[:, 0] * gain).mean()}


def under_lightning(job, net, folder):
    import lightning
    from lightning.pytorch.plugins import MixedPrecision

    from downpour.lightning import Strategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def on_before_optimizer_step(self, optimizer):
            with pytest.raises(downpour.UsageError, match="clip by the norm"):
                self.trainer.precision_plugin.clip_gradients(optimizer, MAX_NORM, "value")

        def configure_optimizers(self):
            return job.optimizer(self, downpour.optim.SGD(1.0))

    trainer = lightning.Trainer(
        strategy=Strategy(job),
        devices=2,
        max_epochs=1,
        gradient_clip_val=MAX_NORM,
        plugins=[MixedPrecision("16-mixed", "cpu", torch.amp.GradScaler("cpu", init_scale=4))],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(ROWS, 2))


def under_accelerate(job, net, folder):
    from downpour.accelerate import Accelerator

    accelerator = Accelerator(job, cpu=True)
    optimizer = job.optimizer(net, downpour.optim.SGD(1.0))
    net, optimizer, data = accelerator.prepare(net, optimizer, DataLoader(ROWS, 2))
    for batch in data:
        accelerator.backward(net(**batch)["loss"])
        with pytest.raises(downpour.UsageError, match="clip by the norm"):
            accelerator.clip_grad_value_(net.parameters(), MAX_NORM)
        assert accelerator.clip_grad_norm_(net.parameters(), MAX_NORM) == 3.25
        optimizer.step()
    accelerator.wait_for_everyone()


def under_transformers(job, net, folder):
    import transformers

    from downpour.transformers import Trainer

    args = transformers.TrainingArguments(
        folder,
        max_steps=1,
        per_device_train_batch_size=2,
        max_grad_norm=MAX_NORM,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    optimizers = (job.optimizer(net, downpour.optim.SGD(1.0)), None)
    Trainer(job, model=net, args=args, train_dataset=ROWS, optimizers=optimizers).train()


if __name__ == "__main__":
    trainer, folder = sys.argv[1:]
    with downpour.connect() as cluster:
        job = cluster.job("clipping", shards=2, consistency="sync")
        globals()[f"under_{trainer}"](job, Net(), folder)
        rows = job.table("item").read(range(len(GAINS))).flatten().tolist()
        Path(folder, f"rows-{job.worker}.json").write_text(json.dumps(rows))
