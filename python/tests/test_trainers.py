"""Saving, resuming and the best epoch under Lightning, Accelerate and the Transformers Trainer."""

import json
import signal
import subprocess
import sys

import pytest
import trainer_clipping
import trainer_runs
from pages import blocks, run
from support import write_parquet
from trainer_runs import ITEMS, LABELS, Run

pytestmark = [pytest.mark.full, pytest.mark.trainers]

TRAINERS = ["lightning", "accelerate", "transformers"]
TORCHRUN = [
    *("-m", "torch.distributed.run", "--nproc-per-node=2", "--rdzv-backend=c10d"),
    *("--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"),
]


@pytest.fixture(autouse=True)
def _files(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    for name, labels in LABELS.items():
        write_parquet(tmp_path / f"{name}.parquet", item=ITEMS.numpy(), labels=labels.numpy())


def launch(*arguments, launcher=()):
    command = [sys.executable, *launcher, trainer_runs.__file__, *map(str, arguments)]
    return subprocess.run(command, check=False).returncode


@pytest.mark.parametrize("source", ["DataLoader", "job.loader"])
@pytest.mark.parametrize("trainer", TRAINERS)
def test_a_killed_run_resumes_exactly(cluster, job, tmp_path, trainer, source):
    whole = Run(job, tmp_path / "whole", source).under(trainer)
    assert whole["steps"] == 32
    assert whole["best"] == pytest.approx(whole["losses"][0], abs=1e-6)
    assert whole["losses"][-1] > whole["best"] + 0.01

    # The process and its cluster die two steps into the third epoch.
    folder = tmp_path / "killed"
    assert launch(trainer, folder, source, 19) == -signal.SIGKILL
    with cluster.job(job.name, fresh=True, shards=2) as empty:
        resumed = Run(empty, folder, source).under(trainer)
    assert resumed["steps"] == 16
    assert resumed["last"] == pytest.approx(whole["last"], abs=1e-6)
    assert resumed["best"] == pytest.approx(whole["best"], abs=1e-6)
    kept = [*folder.glob("*.ckpt"), *folder.glob("*/model.safetensors")]
    assert len(list(folder.rglob("manifest.json"))) == len(kept) < 4


def test_a_checkpoint_can_move(job, tmp_path):
    first = Run(job, tmp_path / "old", "DataLoader").under("accelerate")
    moved = (tmp_path / "old").rename(tmp_path / "new")
    assert Run(job, moved, "DataLoader").under("accelerate")["best"] == first["best"]


@pytest.mark.parametrize(
    ("trainer", "source"),
    [*((trainer, "DataLoader") for trainer in TRAINERS), ("accelerate", "job.loader")],
)
def test_two_workers_resume_and_load_the_best_epoch(tmp_path, trainer, source):
    folder = tmp_path / "run"
    assert launch(trainer, folder, source, 10, launcher=TORCHRUN) != 0
    assert launch(trainer, folder, source, -1, launcher=TORCHRUN) == 0
    chief, other = (json.loads((folder / f"result-{rank}.json").read_text()) for rank in (0, 1))
    epochs = len(chief["losses"])
    assert 0 < epochs < 4 and chief["steps"] + other["steps"] == 8 * epochs
    assert chief["last"] == other["last"]
    first = float((folder / "first-loss").read_text())
    assert chief["best"] == other["best"] == pytest.approx(first, abs=1e-6)
    assert chief["losses"][0] > first


@pytest.mark.parametrize("trainer", TRAINERS)
def test_two_workers_clip_their_averaged_gradient(tmp_path, trainer):
    command = [sys.executable, *TORCHRUN, trainer_clipping.__file__, trainer, tmp_path]
    subprocess.run(command, check=True)
    rows = json.loads((tmp_path / "rows-0.json").read_text())
    assert rows == pytest.approx([gain / 13 for gain in trainer_clipping.GAINS], abs=1e-5)


def test_the_guide_runs(tmp_path):
    run(blocks("guides/trainers.md"), tmp_path)
