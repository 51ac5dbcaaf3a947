"""Tests the columns of text and bytes that pass through a loader."""

import json

import numpy as np
import pandas as pd
import pytest
import torch
from support import write_parquet

import downpour

SCHEMA = {
    "dim": 2,
    "missing": ["?"],
    "key": [{"column": "row", "raw": True}],
    "passthrough": [{"column": "title"}, {"column": "image.bytes", "type": "bytes"}],
    "label": [{"column": "click"}],
}
#: The rules for keys would change or drop each of these.
TITLES = ["42.0", "TRUE", "NaN", "?", ' é, "quoted"\nline ', "2026-01-31T09:30:00+01:00"]
ROWS = 300


def title(row):
    return [*TITLES, "", None][row] if row < len(TITLES) + 2 else "long " * (row % 2) + str(row)


def image(row):
    return None if row % 7 == 0 else b"\xff\0" * (row % 5) + row.to_bytes(2, "big")


def columns():
    rows = list(range(ROWS))
    images = [{"bytes": image(row)} for row in rows]
    return {"row": rows, "title": list(map(title, rows)), "image": images, "click": [0, 1] * 150}


class Reader(torch.nn.Module):
    """Predicts from the length of a title, and checks that each belongs to its row."""

    def __init__(self):
        super().__init__()
        self.table = downpour.nn.Embedding("row", 2)
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.seen = []

    def forward(self, batch):
        titles = batch.passthrough("title")
        rows = batch["row"].tolist()
        assert titles == list(map(title, rows))
        assert batch.passthrough("image.bytes") == list(map(image, rows))
        self.seen += rows
        lengths = torch.tensor([len(text or "") - 5.0 for text in titles])
        return self.table(batch["row"]).sum(1) + self.weight * lengths.to(self.weight.device)


@pytest.mark.parametrize("kind", ["frame", "parquet", "stream"])
def test_values_stay_with_their_rows(job, tmp_path, kind):
    path = write_parquet(tmp_path / "rows.parquet", 40, **columns())
    stream = downpour.Stream(tmp_path, follow=False)
    data = {"frame": pd.DataFrame(columns()), "parquet": path, "stream": stream}[kind]
    model = Reader()
    job.optimizer(model)
    rows = []
    for batch in job.loader(data, SCHEMA, 32):
        model(batch.to("cpu"))
        rows += batch["row"].tolist()
    assert sorted(rows) == list(range(ROWS))
    assert kind == "stream" or rows != sorted(rows)


def test_fit_and_evaluate_pass_them_but_an_export_refuses(job, tmp_path):
    model = Reader()
    with pytest.warns(RuntimeWarning, match="cannot read the passthrough column 'title'"):
        job.fit(model, columns(), SCHEMA, batch_size=32, compile="eager")
    assert job.evaluate(columns())["auc"] > 0.95
    with pytest.raises(downpour.UsageError, match="reads the passthrough column 'title'"):
        job.export(tmp_path / "model")
    job.export(tmp_path / "weights", weights_only=True)


def test_an_export_needs_no_column_that_only_the_loss_reads(job, tmp_path):
    def loss(batch):
        factors = torch.tensor([len(text or "") for text in batch.passthrough("title")])
        return (factors * (model(batch) - batch.labels).square()).mean()

    model = downpour.models.DeepFM(SCHEMA, hidden=[2])
    job.fit(model, columns(), batch_size=100, loss=loss)
    job.export(tmp_path / "model")
    assert len(downpour.load(tmp_path / "model").predict({"row": [1, 2]})["click"]) == 2


def test_text_files_keep_their_text(tmp_path):
    pd.DataFrame({"row": range(len(TITLES)), "title": TITLES}).to_csv(tmp_path / "rows.csv")
    lines = [json.dumps({"title": text}) for text in [*TITLES, "", None]]
    (tmp_path / "rows.jsonl").write_text("\n".join(lines))
    schema = {"missing": ["?"], "passthrough": [{"column": "title"}]}
    for name, expected in (("rows.csv", TITLES), ("rows.jsonl", [*TITLES, "", None])):
        [batch] = downpour.Dataset(tmp_path / name, schema)
        assert batch.passthrough("title") == expected
    with pytest.raises(KeyError, match="no passthrough column 'row'"):
        batch.passthrough("row")


def test_a_skipped_record_takes_its_values_along():
    rows = np.arange(2000)
    titles = [b"\xff" if row == 700 else str(row).encode() for row in rows]
    frame = {"row": rows, "title": titles, "click": np.where(rows == 30, np.nan, rows % 2)}
    schema = SCHEMA | {"passthrough": [{"column": "title"}]}
    batches = list(downpour.Dataset(frame, schema, 500, shuffle=True, skip_malformed=True))
    assert sum(map(len, batches)) == 1998
    for batch in batches:
        assert batch.passthrough("title") == list(map(str, batch["row"].tolist()))


@pytest.mark.parametrize(
    ("values", "texts"),
    [
        ([-1, None, 7], ["-1", None, "7"]),
        ([True, False], ["true", "false"]),
        (np.array([0.7, 2, np.nan, -0.0], np.float32), ["0.7", "2", None, "0"]),
        (np.array(["2026-01-31"], "datetime64[D]"), ["2026-01-31"]),
    ],
)
def test_values_of_other_types_become_text(values, texts):
    schema = {"missing": ["-1"], "passthrough": [{"column": "title"}]}
    [batch] = downpour.Dataset({"title": values}, schema)
    assert batch.passthrough("title") == texts


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ([b"\xff"], 'not UTF-8 text; set `type = "bytes"`'),
        ([["a"]], "one value per row"),
    ],
)
def test_other_values_are_refused(values, message):
    with pytest.raises(downpour.DataError, match=message):
        list(downpour.Dataset({"title": values}, {"passthrough": [{"column": "title"}]}))
