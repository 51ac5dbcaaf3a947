#!/usr/bin/env bash
# Lightning 2.6.6: a stateful loader is not restored from a checkpoint at the end of an epoch.
#
# The checkpoint has the loader's `state_dict()`, but `fit(ckpt_path=...)` calls `load_state_dict`
# only if the run is limited by `max_steps` or stopped within an epoch. A loader that counts its
# epochs starts again at the first. Downpour therefore keeps that count in the model's state dict.
#
# Output seen:
#   max_epochs: saved [{'passes': 1}], loaded []
#   max_steps: saved [{'passes': 1}], loaded [{'passes': 1}]
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action=ignore --no-compile \
    --target "$dir" lightning==2.6.6 torch==2.11.0 numpy==2.4.6

cd "$dir"
python3 - <<'PYTHON'
import lightning
import torch


class Loader:
    def __init__(self):
        self.passes = 0
        self.loaded = []

    def __iter__(self):
        yield from torch.ones(3, 1)
        self.passes += 1

    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.loaded.append(state)


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        return self.layer(batch).sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters())


def fit(path=None, **limit):
    loader = Loader()
    trainer = lightning.Trainer(
        logger=False, enable_progress_bar=False, enable_model_summary=False, **limit
    )
    trainer.fit(Module(), loader, ckpt_path=path)
    return trainer.checkpoint_callback.best_model_path, loader.loaded


path, _ = fit(max_epochs=1)
saved = torch.load(path)["loops"]["fit_loop"]["state_dict"]["combined_loader"]
assert saved == [{"passes": 1}]
for name, limit, expected in [("max_epochs", 2, []), ("max_steps", 6, saved)]:
    _, loaded = fit(path, **{name: limit})
    print(f"{name}: saved {saved}, loaded {loaded}")
    assert loaded == expected, "the behavior has changed"
PYTHON
