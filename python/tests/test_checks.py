"""The checks of the data and of the loss."""

import logging

import pytest
import torch
from support import SCHEMA, Net, train
from torch.utils.data import DataLoader

import downpour


def write(path, rows, header="t,row,click"):
    path.write_text("\n".join([header, *rows, ""]))
    return path


def test_data_without_a_positive_row_is_refused(job, tmp_path):
    data = write(tmp_path / "a.csv", ["1,1,no", "2,2,Yes"])
    schema = SCHEMA | {"label": [{"column": "click", "positive": ["yes"]}]}
    model = Net()
    optimizer = job.optimizer(model)
    with pytest.raises(downpour.DataError, match=r'"Yes", "no".*use allow_unlearnable=True$'):
        list(job.loader(data, schema))
    train(model, optimizer, job.loader(data, schema, allow_unlearnable=True))
    assert ["only one class" in warning for warning in job.warnings] == [True]


def test_each_warning_is_logged_once(job, tmp_path, caplog):
    write(tmp_path / "a.csv", ["1,,0,2", "2,,1,3"], "t,row,click,w")
    (tmp_path / "notes.docx").write_text("not data")
    (tmp_path / "_test").mkdir()
    test = write(tmp_path / "_test/b.csv", ["1,1,0", "2,2,1"])
    model = Net()
    optimizer = job.optimizer(model)
    loader = job.loader(tmp_path, SCHEMA | {"weight": "w"})
    for _ in range(2):
        train(model, optimizer, loader)
        assert 'number "row" is empty' in job.evaluate(tmp_path)["warnings"][0]
        assert job.evaluate(test)["samples"] == 2
    logged = [record.message for record in caplog.records if record.levelno >= logging.WARNING]
    for expected in ("notes.docx", '"row" is empty', "no weight column"):
        assert sum(expected in message for message in logged) == 1, logged


def test_large_values_are_named_without_a_reported_loss(job, tmp_path):
    class Linear(Net):
        def __init__(self):
            super().__init__()
            self.linear = torch.nn.Linear(1, 1)

        def forward(self, batch):
            return super().forward(batch) + self.linear(batch.numbers)[:, 0]

    data = write(tmp_path / "a.csv", [f"1,{900000 - i},{i % 2}" for i in range(32)])
    model = Linear()
    train(model, job.optimizer(model), job.loader(data, SCHEMA, 8))
    assert ['"row" (from 899969 to 900000)' in warning for warning in job.warnings] == [True]
    assert "far above that of a constant prediction" in job.evaluate(data)["warnings"][0]


@pytest.mark.parametrize(
    ("is_learnable", "has_own_loss", "warns"),
    [(True, False, False), (False, False, True), (True, True, False), (False, True, True)],
)
def test_fit_warns_if_it_ends_no_better_than_a_constant(
    job, tmp_path, is_learnable, has_own_loss, warns
):
    rows = [f"{i % 2 if is_learnable else 0},{i % 3},{i % 2}" for i in range(480)]
    model = Net()

    def own_loss(batch):
        return 1 + (model(batch) - batch.labels).square().mean()

    data = write(tmp_path / "a.csv", rows)
    job.fit(model, data, SCHEMA, batch_size=16, loss=own_loss if has_own_loss else None)
    assert any("no better than that of a constant" in text for text in job.warnings) == warns


def test_dataset_warns_once_for_all_processes_and_epochs(tmp_path):
    dataset = downpour.Dataset(write(tmp_path / "a.csv", ["1,,0", "2,,1"]), SCHEMA)
    handler = logging.FileHandler(tmp_path / "log")
    logging.getLogger("downpour").addHandler(handler)
    try:
        loader = DataLoader(dataset, batch_size=None, num_workers=2, multiprocessing_context="fork")
        assert [len(batch) for _ in range(2) for batch in loader] == [2, 2]
    finally:
        logging.getLogger("downpour").removeHandler(handler)
        handler.close()
    assert (tmp_path / "log").read_text().count('"row" is empty') == 1


@pytest.mark.parametrize("is_frame", [False, True])
def test_lists_that_were_written_as_text_are_refused(job, tmp_path, is_frame):
    rows = {"t": [str([row, row + 1, 7]) for row in range(8)], "click": [0, 1] * 4}
    lines = [f'"{items}",{click}' for items, click in zip(*rows.values(), strict=True)]
    data = rows if is_frame else write(tmp_path / "a.csv", lines, "t,click")
    schema = {"dim": 2, "key": [{"column": "t"}], "label": [{"column": "click"}]}
    job.optimizer(downpour.nn.Embedding("t", 2))
    for trains in (True, False):
        with pytest.raises(downpour.DataError, match=r"written as text, such as .\[0, 1, 7\]"):
            list(job.loader(data, schema, train=trains))
    unchecked = schema | {"column": [{"name": "t", "check": False}]}
    assert sum(map(len, job.loader(data, unchecked))) == 8
