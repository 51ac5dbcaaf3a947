"""The losses that compare the rows of a list (docs/reference/schema.md#ranking-objectives)."""

from itertools import islice

import torch
import torch.nn.functional as F
from torch import Tensor

from downpour._training._loader import Loader
from downpour._training._model import AttachedModel
from downpour.data._batch import Batch
from downpour.data._dataset import Dataset
from downpour.data._source import Source

#: The number of rows from which the mean length of a list is estimated.
_SAMPLE_ROWS = 65_536


class ListLosses:
    """Gives each list the same weight, however many others share its batch."""

    def __init__(self, model: AttachedModel, loader: Loader) -> None:
        self._model = model
        self._loader = loader
        #: The job's mean number of rows per list.
        self._length: float | None = None

    def of_batch(self, objective: str, batch: Batch, scores: Tensor, labels: Tensor) -> Tensor:
        """Returns `[batch]` losses, whose mean over the labeled rows is the batch's loss.

        That is the sum over its lists, divided by its rows over the job's mean list length.
        """
        if self._length is None:
            job = self._model.native
            self._length = job.list_length(None) or job.list_length(self._estimate_length(batch))
            assert self._length is not None
        factor = _count(batch) * self._length / len(batch)
        return factor * _mean_over_lists(objective, batch, scores, labels)

    def _estimate_length(self, first: Batch) -> float:
        rows, lists = len(first), _count(first)
        source, schema = self._loader.source, self._loader.schema
        if isinstance(source, Source):
            batches = Dataset(
                source.paths,
                schema,
                max(self._loader.batch_size, _SAMPLE_ROWS),
                shard=False,
                skip_malformed=1.0,
            )
            for sample in islice(batches, 1):
                rows, lists = len(sample), _count(sample)
        return rows / lists


def _count(batch: Batch) -> int:
    assert batch.groups is not None, "a schema with this objective has a group"
    return len(batch.groups.unique_consecutive())


def _mean_over_lists(objective: str, batch: Batch, scores: Tensor, labels: Tensor) -> Tensor:
    assert batch.groups is not None, "a schema with this objective has a group"
    is_labeled = ~labels.isnan()
    is_known = is_labeled
    if batch.weights is not None:
        is_known = is_labeled & (batch.weights.to(labels.device) > 0)
    losses = row_losses(objective, scores, labels.nan_to_num(), is_known, batch.groups)
    return losses * is_labeled.sum()


def row_losses(
    objective: str, scores: Tensor, grades: Tensor, is_known: Tensor, groups: Tensor
) -> Tensor:
    """Returns each row's part of the mean loss of the lists, so that the parts add up to it.

    The loss of a comparison goes to its more relevant row. A sample weight thus weights a list if
    all of its rows have the same one, and corrects for position bias if it is an inverse
    propensity (Joachims et al., 2017, "Unbiased Learning-to-Rank with Biased Feedback").

    Args:
        objective: "pairwise" or "listwise".
        scores: The model's results, with shape `[rows]`.
        grades: The finite, non-negative relevance of each row.
        is_known: False for the rows that take no part in their list.
        groups: The ID of each row's list. The rows of a list are adjacent.
    """
    _, lists, lengths = groups.unique_consecutive(return_inverse=True, return_counts=True)
    # Row i of these matrices is list i, padded to the longest one.
    starts = lengths.cumsum(0) - lengths
    positions = torch.arange(int(lengths.max()), device=groups.device)
    members = (starts[:, None] + positions).clamp(max=len(groups) - 1).to(scores.device)
    is_member = (positions < lengths[:, None]).to(scores.device) & is_known[members]
    loss_of = _pairwise if objective == "pairwise" else _listwise
    losses = loss_of(scores, grades, lists.to(scores.device), members, is_member, is_known)
    return losses / len(lengths)


def _listwise(
    scores: Tensor,
    grades: Tensor,
    lists: Tensor,
    members: Tensor,
    is_member: Tensor,
    is_known: Tensor,
) -> Tensor:
    """The cross-entropy between a list's shares of its grades and the softmax of its scores.

    See Bruch et al., 2019, "An Analysis of the Softmax Cross Entropy Loss for Learning-to-Rank
    with Binary Relevance".
    """
    # Minus infinity would give NaN for a list without a known row.
    normalizers = scores[members].where(is_member, torch.finfo(scores.dtype).min).logsumexp(1)
    totals = grades[members].where(is_member, 0).sum(1)
    shares = grades.where(is_known, 0) / totals.where(totals > 0, 1)[lists]
    return shares * (normalizers[lists] - scores).where(is_known, 0)


def _pairwise(
    scores: Tensor,
    grades: Tensor,
    lists: Tensor,
    members: Tensor,
    is_member: Tensor,
    is_known: Tensor,
) -> Tensor:
    """The mean logistic loss of a list's pairs with different grades.

    See Burges et al., 2005, "Learning to Rank using Gradient Descent".
    """
    rivals = members[lists]
    is_pair = is_member[lists] & is_known[:, None] & (grades[:, None] > grades[rivals])
    losses = F.softplus(scores[rivals] - scores[:, None]).where(is_pair, 0).sum(1)
    pairs = is_pair.sum(1)[members].where(is_member, 0).sum(1)
    return losses / pairs.clamp(min=1)[lists]
