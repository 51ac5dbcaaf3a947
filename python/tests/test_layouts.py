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


PAIMON_FILE = "day=1/bucket-0/data-d1e370ad-28f5-49d4-adc8-296191f58cfd-0.parquet"


@pytest.mark.parametrize(
    ("name", "mark", "file"),
    [
        ("DuckLake", None, "ducklake-0197.parquet"),
        ("Paimon", "schema/schema-0", "bucket-0/renamed.parquet"),
        # A table can keep its data files far from its metadata.
        ("Paimon", None, PAIMON_FILE),
        ("Hudi", ".hoodie/hoodie.properties", "day=1/a.parquet"),
        ("Iceberg", "metadata/v1.metadata.json", "data/a.parquet"),
    ],
)
def test_the_files_of_a_table_are_refused(tmp_path, name, mark, file):
    table = tmp_path / "table"
    (table / file).parent.mkdir(parents=True)
    FRAME.to_parquet(table / file)
    if mark:
        (table / mark).parent.mkdir()
        (table / mark).write_text("{}")
    for path in (table / file, (table / file).parent, table / "**/*.parquet"):
        with pytest.raises(downpour.DataError, match=name):
            count(path)
        with pytest.raises(downpour.DataError, match=name):
            downpour.interactions.prepare(path, tmp_path / "prepared")


def test_names_that_only_resemble_a_table_are_read(tmp_path):
    for folder in ("schema", "bucket-0"):
        (tmp_path / folder).mkdir()
    (tmp_path / "schema/schema-1.json").write_text("{}")
    FRAME.to_parquet(tmp_path / "bucket-0/data-1.parquet")
    assert count(tmp_path / "**/*.parquet") == 10


def test_a_typed_header_decides_the_starting_schema(tmp_path):
    values = np.random.default_rng(0).integers(900, size=5000)
    columns = {"who:token": values, "timestamp:float": 880_000_000 + values, "click": values % 2}
    pd.DataFrame(columns).to_csv(tmp_path / "log.csv", index=False)
    command = ["psctl", "data", "inspect", "log.csv", "--write-schema=schema.toml"]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert not downpour.Schema(tmp_path / "schema.toml").numbers
