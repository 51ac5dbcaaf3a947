"""Runs the README's example as a reader would."""

import re
import subprocess
import sys
from pathlib import Path

import pyarrow.parquet as pq
import pytest

ROOT = Path(__file__).parents[2]
QUICKSTART = ROOT / "python" / "examples" / "quickstart.py"


@pytest.mark.parametrize("page", ["README.md", "docs/index.md"])
def test_first_example_is_the_quickstart(page: str) -> None:
    example = re.search(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert example and example[1] == QUICKSTART.read_text()


def test_example_learns_with_the_portable_fallbacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """test_wheel.py checks the AUC on all of the data, with an optimized build for Linux."""
    monkeypatch.setenv("DOWNPOUR_PORTABLE", "1")
    data = Path("data/datasets/census-income")
    (tmp_path / data).mkdir(parents=True)
    (tmp_path / data).with_suffix(".toml").symlink_to((ROOT / data).with_suffix(".toml"))
    for name, rows in (("train.parquet", 30_000), ("test.parquet", 5_000)):
        pq.write_table(pq.read_table(ROOT / data / name).slice(0, rows), tmp_path / data / name)
    output = subprocess.check_output([sys.executable, QUICKSTART], cwd=tmp_path, text=True)
    assert float(output.removeprefix("Test AUC: ")) > 0.9
