"""95% confidence intervals for the metrics of a slice (docs/reference/evaluation.md#slices)."""

import math
from collections.abc import Callable, Sequence

#: The lower and the upper end.
Interval = list[float]

#: The 97.5% quantile of the normal distribution.
_Z = 1.959964
_BISECTIONS = 40


def effective_count(total: float, squares: float) -> float:
    """Returns the number of equal weights that give a mean the same variance (Kish, 1965)."""
    return total**2 / squares


def of_share(share: float, count: float) -> Interval:
    """Returns Wilson's interval for a mean of values from 0 to 1.

    No such values vary more than zeros and ones do, so for others it is on the wide side.
    """
    return _plausible(share, lambda truth: truth * (1 - truth) / count)


def of_auc(auc: float, positives: float, negatives: float) -> Interval:
    """Returns method 5 of Newcombe (2006), which unlike DeLong's has a width at an AUC of 1."""
    others = (positives + negatives) / 2 - 1

    def variance(truth: float) -> float:
        shared = (1 - truth) / (2 - truth) + truth / (1 + truth)
        return truth * (1 - truth) * (1 + others * shared) / (positives * negatives)

    return _plausible(auc, variance)


def of_loss(
    moments: Sequence[float], total: float, squares: float, variance_min: float = 0.0
) -> Interval | None:
    """Returns Student's interval for a mean loss, or `None` for too few samples.

    Args:
        moments: The sums of w·x, w²·x and w²·x², for the losses x and the weights w.
        total, squares: The sums of w and w².
    """
    freedom = effective_count(total, squares) - 1
    if freedom < 1:
        return None
    mean = moments[0] / total
    spread = (moments[2] - 2 * mean * moments[1] + mean**2 * squares) / total**2
    variance = spread * (freedom + 1) / freedom
    margin = _student_quantile(freedom) * math.sqrt(max(variance, variance_min))
    return [max(mean - margin, 0.0), mean + margin]


def _student_quantile(freedom: float) -> float:
    """Returns the 97.5% quantile, by formula 26.7.5 of Abramowitz and Stegun."""
    return _Z + 2.3723 / freedom + 2.8225 / freedom**2 + 2.5558 / freedom**3 + 1.5895 / freedom**4


def _plausible(estimate: float, variance: Callable[[float], float]) -> Interval:
    """Returns the true values from 0 to 1 under which `estimate` would be no surprise."""
    ends = []
    for outside in (0.0, 1.0):
        inside = min(estimate, 1.0)
        for _ in range(_BISECTIONS):
            middle = (inside + outside) / 2
            if (estimate - middle) ** 2 <= _Z**2 * variance(middle):
                inside = middle
            else:
                outside = middle
        ends.append(inside)
    return ends
