"""`downpour.metrics`, compared with scikit-learn."""

import math

import numpy as np
import pytest
import torch
from sklearn import metrics as reference

from downpour import metrics


@pytest.mark.parametrize("weighted", [False, True])
def test_metrics_match_scikit_learn(weighted):
    random = np.random.default_rng(0)
    labels = random.integers(0, 2, 2000)
    logits = (random.normal(labels - 0.5) * 4).round() / 4 + 0.125
    weights = random.random(2000) if weighted else None
    probabilities = 1 / (1 + np.exp(-logits))
    for ours, theirs, scores in (
        (metrics.auc, reference.roc_auc_score, logits),
        (metrics.average_precision, reference.average_precision_score, logits),
        (metrics.log_loss, reference.log_loss, probabilities),
        (metrics.accuracy, reference.accuracy_score, logits > 0),
        (metrics.rmse, reference.root_mean_squared_error, logits),
    ):
        expected = theirs(labels, scores, sample_weight=weights)
        column = torch.tensor(logits, requires_grad=True)[:, None]
        assert ours(column, labels.tolist(), weights) == pytest.approx(expected, rel=1e-6)


def test_auc_ranks_raw_logits_counts_ties_as_half_and_needs_two_classes():
    assert metrics.auc([50, 60], [0, 1]) == 1, "a sigmoid would make these equal"
    assert metrics.auc([1, 1], [0, 1]) == metrics.auc([1, 1], [1, 0]) == 0.5
    assert metrics.auc([1, 2, 0], [0, 1, math.nan]) == 1
    assert metrics.auc([1, 2, 4, 3], [0, 1, 0, 1], users=["a", "a", "b", "b"]) == 0.5
    for logits, labels, cause in (([1, 2], [1, 1], "one class"), ([], [], "no samples")):
        with pytest.warns(RuntimeWarning, match=cause):
            assert math.isnan(metrics.auc(logits, labels))


def test_counts_are_relevant_above_zero():
    assert metrics.recall([[4, 3, 2, 1]], [[3, -1, 0, 0.5]], k=2) == 0.5


def test_ndcg_takes_grades_as_scikit_learn_does():
    random = np.random.default_rng(0)
    grades = random.integers(0, 6, (200, 12))
    scores = random.normal(grades, 2)
    for k in (1, 5, 20):
        expected = reference.ndcg_score(grades, scores, k=k)
        assert metrics.ndcg(scores, grades, k) == pytest.approx(expected, abs=1e-6)


def test_ties_put_the_lower_grade_first():
    backward = metrics.ndcg([[3, 2, 1]], [[0, 1, 5]])
    assert metrics.ndcg([[0, -0.0, 0]], [[5, 0, 1]]) == backward < 1


def test_ranking_metrics_match_ranx():
    """The values are those of `ranx.evaluate` 0.3.21 for the same labels and scores."""
    cells = np.arange(600).reshape(30, 20)
    scores = np.sin(cells)
    labels = (cells * 7 % 11 < 3) * (1 + cells % 3)
    for metric, expected in (
        (metrics.mrr, 0.6305555556),
        (metrics.mean_average_precision, 0.1585185185),
        (metrics.ndcg, 0.2651788880),
    ):
        assert metric(scores, labels, 5) == pytest.approx(expected, abs=1e-9)
    weights = 1 + cells // 20 % 4
    expected = reference.ndcg_score(labels, scores, k=5, sample_weight=weights[:, 0])
    assert metrics.ndcg(scores, labels, 5, weights=weights) == pytest.approx(expected)
    assert metrics.catalog_coverage([[3, np.nan, 1, 0], [np.nan, np.nan, 1, np.nan]], 2) == 0.5
