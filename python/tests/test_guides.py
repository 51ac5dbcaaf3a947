"""Runs the code of the Python guides. test_torchrec.py runs the diff with the real TorchRec."""

import logging
import re
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import downpour

ROOT = Path(__file__).parents[2]


def blocks(page, side="+"):
    """Yields the Python blocks of a page, and one side of its diffs, at their own line numbers."""
    path = ROOT / "docs/guides" / page
    text = path.read_text()
    for match in re.finditer(r"^```(python|diff)\n(.*?)^```", text, re.M | re.S):
        lines = match[2].splitlines()
        if match[1] == "diff":
            assert all(line[:1] in " +-" for line in lines)
            lines = [line[1:] if line[:1] in (" ", side) else "" for line in lines]
        if match[1] == "diff" or side == "+":
            yield "\n" * text.count("\n", 0, match.start(2)) + "\n".join(lines)


def run(page, sources):
    """Runs the blocks as one program, closes its connections and returns its variables."""
    connect, clusters, scope = downpour.connect, [], {"__name__": "__main__"}
    torch.manual_seed(0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(downpour, "connect", lambda: clusters.append(connect()) or clusters[-1])
        try:
            for source in sources:
                exec(compile(source, ROOT / "docs/guides" / page, "exec"), scope)
        finally:
            for cluster in clusters:
                cluster.close()
    return scope


def assert_diff_learns(page, side):
    # A model that has learned nothing has a loss of 0.69.
    assert run(page, blocks(page, side))["loss"] < 0.5


@pytest.mark.parametrize("side", "-+")
def test_pytorch_diff_learns(side):
    assert_diff_learns("from-pytorch.md", side)


def test_new_side_of_torchrec_diff_learns(monkeypatch):
    classes = dict.fromkeys(["EmbeddingBagConfig", "KeyedJaggedTensor"], SimpleNamespace)
    monkeypatch.setitem(sys.modules, "torchrec", SimpleNamespace(**classes))
    assert_diff_learns("from-torchrec.md", "+")


def test_sdk_guide_runs(tmp_path, monkeypatch, request):
    # The environment of test_torchrec.py imports this file too, and has no PyArrow.
    from pyarrow import parquet

    sources = [it.replace("/tmp/", f"{tmp_path}/") for it in blocks("python-sdk.md")]
    # The test build reads and trains slowly, so the guide gets the start of each file.
    data = tmp_path / "data/datasets/adult"
    data.mkdir(parents=True)
    shutil.copy(ROOT / "data/datasets/adult.toml", data.parent)
    for name in ("train.parquet", "test.parquet"):
        table = parquet.read_table(ROOT / "data/datasets/adult" / name)
        parquet.write_table(table.slice(0, 2000), data / name)
    monkeypatch.chdir(tmp_path)
    launcher = {"RANK": "0", "WORLD_SIZE": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "0"}
    for name, value in launcher.items():
        monkeypatch.setenv(name, value)
    logger = logging.getLogger("downpour")
    request.addfinalizer(lambda level=logger.level: logger.setLevel(level))
    scope = run("python-sdk.md", sources)
    labels = [batch.labels for batch in downpour.Dataset(scope["TEST"], scope["schema"])]
    assert downpour.metrics.auc(scope["scores"], torch.cat(labels)) > 0.8
    assert (tmp_path / "downpour-sdk/shop/dense.onnx").exists()
