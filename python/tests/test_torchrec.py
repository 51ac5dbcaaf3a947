"""Compares the SDK with TorchRec itself.

FBGEMM imports only on one version of PyTorch, so these tests run in an environment of their own,
which the first run installs into `.cache/torchrec`. There, pytest runs the `check_` functions.
"""

import copy
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from test_guides import assert_diff_learns

import downpour

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[2]
ENVIRONMENT = ROOT / ".cache" / "torchrec"
INSTALLS = [
    "torch==2.14.1 fbgemm-gpu-cpu==1.9.0 numpy==2.4.6 tqdm==4.70.2 tensordict==0.16.1 "
    "torchmetrics==1.0.3 pyre-extensions==0.0.32 iopath==0.1.10 setuptools==80.9.0 "
    "pandas==3.1.2 pyarrow==27.0.0 pytest==9.2.0 pytest-timeout==2.4.0",
    # TorchRec depends on the CUDA build of FBGEMM.
    "--no-deps torchrec==1.9.2",
]


def install() -> Path:
    """Returns the Python of the environment, after creating it if it is missing or outdated."""
    python, stamp = ENVIRONMENT / "bin" / "python", ENVIRONMENT / "stamp"
    wanted = "\n".join(INSTALLS)
    ENVIRONMENT.parent.mkdir(exist_ok=True)
    with open(ENVIRONMENT.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (python.exists() and stamp.exists() and stamp.read_text() == wanted):
            # uv shares PyTorch's gigabytes with the other environments of the tests.
            create = ["uv", "venv", "--clear", f"--python={sys.executable}", ENVIRONMENT]
            subprocess.run(create, check=True)
            pip = ["uv", "pip", "install", "--quiet", f"--python={python}"]
            for packages in INSTALLS:
                subprocess.run([*pip, *packages.split()], check=True)
            stamp.write_text(wanted)
    return python


@pytest.mark.timeout(1800)
def test_sdk_agrees_with_torchrec(tmp_path):
    # Only this package is taken from the current environment, not its PyTorch.
    (tmp_path / "downpour").symlink_to(Path(downpour.__file__).parent)
    command = [install(), "-m", "pytest", __file__, "-o", "python_functions=check_"]
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "PYTEST_ADDOPTS": ""}
    subprocess.run([*command, "-p", "no:cacheprovider"], env=environment, check=True)


def collections(job, weighted, rule):
    """Returns TorchRec's collection and ours, with the same rows, and our optimizer."""
    from torchrec import EmbeddingBagCollection, EmbeddingBagConfig, PoolingType

    def config(name, dim, features, pooling):
        return EmbeddingBagConfig(
            name=name, embedding_dim=dim, num_embeddings=20, feature_names=features, pooling=pooling
        )

    configs = [
        config("item", 4, ["item", "seen"], PoolingType.SUM),
        config("tag", 8, ["tags"], PoolingType.SUM if weighted else PoolingType.MEAN),
        config("wide", 4, ["seen"], PoolingType.SUM),
    ]
    theirs = EmbeddingBagCollection(configs, is_weighted=weighted)
    ours = downpour.nn.EmbeddingBagCollection(configs, weighted, torch.device("meta"))
    optimizer = job.optimizer(ours, sparse=rule)
    for name, bag in theirs.embedding_bags.items():
        job.table(name).write(torch.arange(20), bag.weight)
    return theirs, ours, optimizer


def features(form, weighted):
    from torchrec import KeyedJaggedTensor

    keys, lengths = ["tags", "unused", "seen", "item"], torch.randint(4, (4 * 6,))
    values = torch.randint(20, (int(lengths.sum()),))
    weights = torch.randn(len(values)) if weighted else None
    if form == "offsets":
        offsets = torch.cat([lengths.new_zeros(1), lengths.cumsum(0)])
        return KeyedJaggedTensor(keys, values, weights, offsets=offsets)
    if form == "int32":
        values, lengths = values.int(), lengths.int()
    jagged = KeyedJaggedTensor(keys, values, weights, lengths=lengths)
    if form == "split":
        return KeyedJaggedTensor.concat([jagged, jagged]).permute([1, 0, 2, 3]).split([1, 3])[1]
    return jagged.permute([3, 0, 2]) if form == "permuted" else jagged


def contents(jagged):
    # The accessors cache lengths and offsets, which must not spare the module any work.
    jagged = copy.deepcopy(jagged)
    parts = [jagged.values(), jagged.weights_or_none(), jagged.lengths(), jagged.offsets()]
    return list(jagged.keys()), [None if part is None else part.tolist() for part in parts]


@pytest.mark.parametrize("weighted", [False, True])
@pytest.mark.parametrize("form", ["lengths", "offsets", "permuted", "split", "int32"])
def check_training_matches(job, form, weighted):
    theirs, ours, optimizer = collections(job, weighted, downpour.optim.Adagrad(lr=0.1))
    reference = torch.optim.Adagrad(theirs.parameters(), lr=0.1)
    for _ in range(3):
        jagged = features(form, weighted)
        before = contents(jagged)
        actual = ours(jagged)
        target = torch.randn_like(actual.values())
        optimizer.zero_grad()
        (actual.values() - target).square().sum().backward()
        optimizer.step()
        assert contents(jagged) == before

        expected = theirs(jagged)
        reference.zero_grad()
        (expected.values() - target).square().sum().backward()
        reference.step()
        assert actual.keys() == expected.keys()
        assert actual.length_per_key() == expected.length_per_key()
        torch.testing.assert_close(actual.values(), expected.values())
        torch.testing.assert_close(actual.to_dict(), expected.to_dict())
        for name, bag in theirs.embedding_bags.items():
            rows = torch.from_numpy(job.table(name).read(torch.arange(20)))
            torch.testing.assert_close(rows, bag.weight)


@pytest.mark.parametrize("bounds", [{}, {"weight_init_min": 1.0, "weight_init_max": 3.0}])
def check_rows_start_in_torchrecs_range(job, bounds):
    from torchrec import EmbeddingBagConfig

    config = EmbeddingBagConfig(name="item", embedding_dim=8, num_embeddings=400, **bounds)
    job.optimizer(downpour.nn.EmbeddingBagCollection([config]))
    rows = job.table("item").read(torch.arange(400))
    low, high = config.get_weight_init_min(), config.get_weight_init_max()
    assert (rows.min(), rows.max()) == pytest.approx((low, high), abs=(high - low) / 100)


def check_weighted_mean_is_refused():
    from torchrec import EmbeddingBagConfig, PoolingType

    config = EmbeddingBagConfig(20, 4, "item", pooling=PoolingType.MEAN)
    with pytest.raises(ValueError, match="weighted mean"):
        downpour.nn.EmbeddingBagCollection([config], is_weighted=True)


def check_variable_batch_sizes_are_refused(job):
    from torchrec import KeyedJaggedTensor

    _, ours, _ = collections(job, False, downpour.optim.SGD())
    ones = torch.ones(6, dtype=torch.int64)
    jagged = KeyedJaggedTensor(
        ["item", "seen", "tags"], ones, lengths=ones, stride_per_key_per_rank=[[1], [2], [3]]
    )
    with pytest.raises(ValueError, match="same batch size"):
        ours(jagged)


@pytest.mark.parametrize("side", "-+")
def check_diff_learns(side, tmp_path):
    assert_diff_learns("from-torchrec.md", side, tmp_path)
