"""Layouts of other tools that would be misread without a rule of their own."""

import subprocess

import numpy as np
import pandas as pd
import pytest

import downpour

SCHEMA = {"dim": 1, "key": [{"column": "item"}]}
FRAME = pd.DataFrame({"item": range(10)})


def count(data):
    return sum(map(len, downpour.Dataset(data, SCHEMA)))


def test_a_path_must_not_mix_splits(tmp_path):
    for split in ("train", "test"):
        FRAME.to_parquet(tmp_path / f"{split}-00000-of-00001.parquet")
    with pytest.raises(downpour.DataError, match=r"test-00000.* different splits"):
        count(tmp_path)
    assert count(tmp_path / "train-*") == 10
    assert count([tmp_path / "train-*", tmp_path / "test-*"]) == 20


def test_the_files_of_ducklake_are_refused(tmp_path):
    FRAME.to_parquet(tmp_path / "ducklake-0197.parquet")
    with pytest.raises(downpour.DataError, match="DuckLake"):
        count(tmp_path)


def test_a_typed_header_decides_the_starting_schema(tmp_path):
    values = np.random.default_rng(0).integers(900, size=5000)
    columns = {"who:token": values, "timestamp:float": 880_000_000 + values, "click": values % 2}
    pd.DataFrame(columns).to_csv(tmp_path / "log.csv", index=False)
    command = ["psctl", "data", "inspect", "log.csv", "--write-schema=schema.toml"]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert not downpour.Schema(tmp_path / "schema.toml").numbers
