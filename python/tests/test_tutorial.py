"""Runs the tutorial notebook in a Jupyter kernel."""

from pathlib import Path

import pytest

pytestmark = [pytest.mark.full, pytest.mark.trainers]

EXAMPLES = Path(__file__).resolve().parents[1] / "examples"
CHECKS = """
from sklearn.metrics import roc_auc_score

assert list(curves["epoch"][:3]) == [1, 2, 3]
assert report["auc"] > 0.9
assert abs(roc_auc_score(scored["income"], scored["probability"]) - report["auc"]) < 1e-4
assert abs(scored["probability"].sum() / scored["income"].sum() - report["calibration"]) < 1e-4
assert (points["probability"] - points["income"]).abs().max() < 0.06
assert predictor.predict(new)["income"].between(0, 1).all()
"""


def test_tutorial_plots_and_predicts(tmp_path, monkeypatch):
    import nbclient
    import nbformat

    for name in ("XDG_STATE_HOME", "IPYTHONDIR", "JUPYTER_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path))
    monkeypatch.delenv("MPLBACKEND", raising=False)
    notebook = nbformat.read(EXAMPLES / "tutorial.ipynb", as_version=4)
    # Readers run the training cell again.
    [index] = [index for index, cell in enumerate(notebook.cells) if "job.fit(" in cell.source]
    notebook.cells.insert(index, nbformat.v4.new_code_cell(notebook.cells[index].source))
    notebook.cells.append(nbformat.v4.new_code_cell(CHECKS))
    nbclient.execute(notebook, cwd=str(EXAMPLES))
    nbformat.write(notebook, tmp_path / "executed.ipynb")
    outputs = [output for cell in notebook.cells for output in cell.get("outputs", [])]
    assert sum("image/png" in output.get("data", {}) for output in outputs) == 2
