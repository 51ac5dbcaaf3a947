"""Ranking and retrieval models that are built from a schema (docs/guides/models.md).

Each is a `torch.nn.Module` that takes a `Batch`. Train it with `Job.fit` or with your own loop.
A ranking model returns logits for binary labels and predictions for regressions. A retrieval model
returns the vectors `user` and `item`, whose dot product is the score.
"""

from downpour.models._dcn import DCNv2
from downpour.models._deepfm import DeepFM
from downpour.models._din import DIN
from downpour.models._dlrm import DLRM
from downpour.models._mmoe import MMoE
from downpour.models._sasrec import SASRec
from downpour.models._two_tower import TwoTower

__all__ = ["DIN", "DLRM", "DCNv2", "DeepFM", "MMoE", "SASRec", "TwoTower"]
