"""Exports of models that call `len` on a batch."""

import pytest
import torch
from test_export import assert_close, score
from test_export_models import columns, new_model

import downpour
from downpour._export._lengths import PLACEHOLDER

IDS = torch.arange(21).view(7, 3)
USES = {
    "multiple": lambda rows: rows.view(len(rows) * 3, 4).softmax(1).view(len(rows), -1),
    "quotient": lambda rows: rows.view(-1, len(rows.flatten()) // len(rows)),
    "offset": lambda rows: rows[torch.arange(1, len(rows) + 1) - 1, 0],
    "slice": lambda rows: torch.cat([rows, -rows])[len(rows) :],
    "keyword": lambda rows: torch.ones(size=(len(rows), 1, 1)) + rows,
    "size": lambda rows: rows.reshape(torch.Size([len(rows), 12])),
    "equal": lambda rows: rows if len(rows) == len(-rows) > 0 else -rows,
    "fixed": lambda rows: rows * len(rows.transpose(0, 1)),
    "constant": lambda rows: rows * (5 * PLACEHOLDER) / 1e6,
}


def test_len_follows_the_batch_size(job, tmp_path):
    def forward(self, ids):
        rows = self.item(ids)
        return {name: use(rows) for name, use in USES.items()}

    job.optimizer(model := new_model(forward))
    job.export(tmp_path / "model", IDS[:3])
    for name, expected in model(IDS).items():
        assert_close(score(tmp_path / "model", columns(IDS), name), expected)


MISUSES = {
    "branch": lambda rows: rows if len(rows) > 4 else -rows,
    "loop": lambda rows: torch.stack([rows[index] for index in range(len(rows))]),
    "repetition": lambda rows: rows + torch.stack([torch.ones(3, 4) for _ in range(len(rows))]),
    "list": lambda rows: rows + torch.stack([torch.ones(3, 4)] * len(rows)),
    "float": lambda rows: rows * len(rows) ** 0.5,
    "comparison": lambda rows: rows if len(rows) == rows.shape[0] else -rows,
}


@pytest.mark.full
@pytest.mark.parametrize("case", MISUSES)
def test_other_uses_of_len_are_refused_with_their_line(job, tmp_path, case):
    job.optimizer(new_model(lambda self, ids: MISUSES[case](self.item(ids))))
    with pytest.raises(downpour.UsageError, match=rf'(?s)write `x.shape\[0\]`.*"{case}": lambda'):
        job.export(tmp_path / "model", IDS)
