"""Writes batch_norm.pt, a module with running statistics that are buffers, not parameters.

pip install torch==2.11.0 && python worker/testdata/batch_norm.py
"""

import pathlib

import torch


class Normalised(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = torch.nn.BatchNorm1d(4)

    def forward(self, features: list[torch.Tensor], dense: torch.Tensor) -> torch.Tensor:
        return self.norm(features[0]).sum(1)


torch.jit.script(Normalised()).save(str(pathlib.Path(__file__).with_suffix(".pt")))
