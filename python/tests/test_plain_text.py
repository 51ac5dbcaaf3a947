"""Tests that users' text stays text in a spreadsheet, a printed command and a path."""

import csv
import re
import shlex

import pandas as pd
import pytest
from clusters import run_psctl

import downpour

CELLS = ["pen", "=1+1", "@ada", "+a", "-5", "-1e3", "a=b"]


def test_a_spreadsheet_computes_no_cell_of_the_scores(job, tmp_path):
    frame = pd.DataFrame({"query": CELLS * 5, "click": [0, 1, 0, 1, 0] * 7})
    frame.to_parquet(data := tmp_path / "rows.parquet")
    schema = {"dim": 2, "key": [{"column": "query"}], "label": [{"column": "click"}]}
    job.fit(downpour.models.MMoE(schema, experts=1), frame, progress=False)
    job.export(tmp_path / "model")

    def written(*flags):
        scores = tmp_path / "scores.csv"
        command = ["predict", "--model", tmp_path / "model", "--data", data, "--keep=query"]
        stderr = run_psctl(*command, "--to", scores, "--force", *flags).stderr
        return [row["query"] for row in csv.DictReader(scores.read_text().splitlines())][:7], stderr

    cells, stderr = written()
    assert cells == ["pen", "'=1+1", "'@ada", "'+a", "-5", "-1e3", "a=b"]
    assert "15 cells" in stderr and "--raw-text" in stderr
    cells, stderr = written("--raw-text")
    assert cells == CELLS and "apostrophe" not in stderr


@pytest.mark.parametrize("command", [("describe", "typo"), ("list", "--job=typo")])
def test_a_printed_command_has_its_path_as_one_word(tmp_path, command):
    (location := tmp_path / "it's $HOME now").mkdir()
    stderr = run_psctl("checkpoint", command[0], location, command[1], check=False).stderr
    [printed] = re.findall(r"`(psctl [^`]*)`", stderr)
    assert shlex.split(printed)[3].endswith(str(location))
