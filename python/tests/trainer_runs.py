"""One training run under each trainer, for test_trainers.py. It is also a program."""

import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.nn.functional as F
from support import INIT
from torch import nn
from torch.utils.data import DataLoader

import downpour

EPOCHS = 4
BATCH = 16
#: The first epoch is the best, because the validation data has the opposite labels.
ITEMS = torch.arange(128) * 7 % 32
LABELS = {"train": (ITEMS % 2).float(), "validation": 1 - (ITEMS % 2).float()}
SCHEMA = {"dim": 4, "key": [{"column": "item", "raw": True}], "label": [{"column": "labels"}]}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.item = downpour.nn.Embedding("item", 4, init=INIT)
        self.top = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))

    def forward(self, item=None, labels=None, batch=None):
        logits = self.top(self.item(item if batch is None else batch["item"]))[:, 0]
        return {"loss": F.binary_cross_entropy_with_logits(logits, labels), "logits": logits}


def loss_of(net, batch):
    labels = batch.labels if isinstance(batch, downpour.Batch) else batch["labels"]
    return net(batch["item"], labels)["loss"]


class Run:
    def __init__(self, job, folder, source, kill_at=None):
        torch.manual_seed(0)
        self.job = job
        self.folder = Path(folder)
        self.source = source
        self.kill_at = kill_at
        self.net = Net()
        #: The validation loss of each epoch, and the logits after the last one.
        self.losses = []
        self.last = None
        self.steps = 0
        self.net.register_forward_hook(self.count_step)

    def count_step(self, net, *_):
        self.steps += net.training
        if self.steps == self.kill_at:
            os.kill(os.getpid(), signal.SIGKILL)

    def dataset(self, name):
        if self.source == "job.loader":
            path = self.folder.parent / f"{name}.parquet"
            return self.job.loader(path, SCHEMA, BATCH, train=name == "train")
        pairs = zip(ITEMS, LABELS[name], strict=True)
        return [{"item": item, "labels": label} for item, label in pairs]

    def data(self, name):
        dataset = self.dataset(name)
        return DataLoader(dataset, BATCH) if isinstance(dataset, list) else dataset

    @torch.no_grad()
    def score(self):
        was_training = self.net.training
        result = self.net.eval()(ITEMS, LABELS["validation"])
        self.net.train(was_training)
        return result

    def record(self, loss):
        self.losses.append(float(loss))
        self.folder.mkdir(exist_ok=True)
        if self.job.is_chief and not (first := self.folder / "first-loss").exists():
            first.write_text(str(float(loss)))
        self.last = self.score()["logits"].tolist()

    def under(self, trainer):
        """Trains or resumes, and loads the best epoch."""
        globals()[f"under_{trainer}"](self)
        best = self.score()["loss"].item()
        return {"losses": self.losses, "last": self.last, "best": best, "steps": self.steps}


def under_lightning(run):
    import lightning

    from downpour.lightning import Strategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = run.net

        def training_step(self, batch):
            return loss_of(self.net, batch)

        def validation_step(self, batch):
            self.log("loss", loss_of(self.net, batch), batch_size=BATCH, sync_dist=True)

        def on_train_epoch_end(self):
            run.record(self.trainer.callback_metrics["loss"])

        def configure_optimizers(self):
            optimizer = run.job.optimizer(self)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)]

    checkpoint = lightning.pytorch.callbacks.ModelCheckpoint
    trainer = lightning.Trainer(
        strategy=Strategy(run.job),
        devices=downpour.worker_count(),
        max_epochs=EPOCHS,
        callbacks=[checkpoint(run.folder, "best", "loss"), checkpoint(run.folder, "{epoch}")],
        logger=False,
        enable_progress_bar=False,
    )
    module = Module()
    last = max(run.folder.glob("epoch=*.ckpt"), default=None)
    trainer.fit(module, run.data("train"), run.data("validation"), ckpt_path=last)
    trainer.validate(module, run.data("validation"), ckpt_path="best", verbose=False)


def under_accelerate(run):
    from downpour.accelerate import Accelerator

    accelerator = Accelerator(run.job, cpu=True)
    optimizer = run.job.optimizer(run.net)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
    net, optimizer, data = accelerator.prepare(run.net, optimizer, run.data("train"))
    accelerator.register_for_checkpointing(scheduler)
    if (run.folder / "last").exists():
        accelerator.load_state(run.folder / "last")
    for epoch in range(scheduler.last_epoch, EPOCHS):
        data.set_epoch(epoch)
        for batch in data:
            optimizer.zero_grad()
            accelerator.backward(loss_of(net, batch))
            optimizer.step()
        scheduler.step()
        accelerator.wait_for_everyone()
        run.record(run.score()["loss"])
        accelerator.save_state(run.folder / "last")
        if epoch == 0:
            accelerator.save_state(run.folder / "best")
    accelerator.load_state(run.folder / "best")


def under_transformers(run):
    import transformers

    from downpour.transformers import Trainer

    class Record(transformers.TrainerCallback):
        def on_evaluate(self, *args, metrics, **kwargs):
            run.record(metrics["eval_loss"])

    args = transformers.TrainingArguments(
        run.folder,
        max_steps=EPOCHS * len(ITEMS) // BATCH // downpour.worker_count(),
        per_device_train_batch_size=BATCH,
        eval_strategy="epoch",
        save_strategy="epoch",
        save_total_limit=2,
        load_best_model_at_end=True,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(
        run.job,
        model=run.net,
        args=args,
        train_dataset=run.dataset("train"),
        eval_dataset=run.dataset("validation"),
        optimizers=(run.job.optimizer(run.net), None),
        callbacks=[Record()],
    )
    trainer.train(resume_from_checkpoint=any(run.folder.glob("checkpoint-*")))


if __name__ == "__main__":
    trainer, folder, source, kill_at = sys.argv[1:]
    with downpour.connect() as cluster:
        job = cluster.job("trainer", shards=2)
        result = Run(job, folder, source, int(kill_at)).under(trainer)
        Path(folder, f"result-{job.worker}.json").write_text(json.dumps(result))
