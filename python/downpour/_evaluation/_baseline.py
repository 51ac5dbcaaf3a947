"""Compares a report with the constant prediction of each label's mean."""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

#: A calibration beyond this factor is far off, if chance cannot explain it.
_CALIBRATION_FACTOR = 1.5
#: Chance explains this many standard errors.
_STANDARD_ERRORS = 3
#: A log loss this much above that of the constant loses to it. An untrained model is just above.
_ENTROPY_MAX = 1.01
#: With fewer samples of the rarer label, the normal approximation of chance does not hold.
_RARE_MIN = 10


def _mean_label(section: Mapping[str, Any]) -> float | None:
    """Only labels of 0 and 1 have an accuracy, and only their mean tells their variance."""
    points = section.get("calibration_curve")
    if not (points and isinstance(section.get("accuracy"), float)):
        return None
    total: float = sum(point["weight"] for point in points)
    positives: float = sum(point["weight"] * point["label"] for point in points)
    return min(positives / total, 1.0)


def constant(section: Mapping[str, Any]) -> dict[str, float]:
    """Returns the metrics of always predicting the mean label of the evaluated data."""
    own = {name: value for name, value in section.items() if isinstance(value, float)}
    known = {"auc": 0.5, "user_auc": 0.5, "normalized_entropy": 1.0, "calibration": 1.0}
    if own.get("normalized_entropy") and "logloss" in own:
        known["logloss"] = own["logloss"] / own["normalized_entropy"]
    if (mean := _mean_label(section)) is not None:
        known["accuracy"] = max(mean, 1 - mean)
        known["average_precision"] = mean
        known["rmse"] = math.sqrt(mean * (1 - mean))
    return {name: value for name, value in known.items() if name in own}


def findings(report: Mapping[str, Any], labels: Sequence[str]) -> Iterator[str]:
    """Says for each label whether the model loses to a constant, or is far from calibrated."""
    sections = report.get("labels") or dict.fromkeys(labels[:1], report)
    for label, section in sections.items():
        entropy, ratio = section.get("normalized_entropy"), section.get("calibration")
        counted = section.get("coverage", {}).get("logloss", {})
        rows = counted.get("covered", report["samples"])
        mean = _mean_label(section)
        if mean is None and entropy and section.get("logloss"):
            # An entropy of H bits needs a share of at least H**2 / 4 for the rarer label.
            mean = min(section["logloss"] / entropy / math.log(2), 1.0) ** 2 / 4
        rare = rows if mean is None else rows * min(mean, 1 - mean)
        if rare < _RARE_MIN:
            continue
        # The share by which chance changes a count of this size.
        noise = _STANDARD_ERRORS / math.sqrt(rare)
        problems = []
        if entropy is not None and entropy > max(_ENTROPY_MAX, 1 + noise / _STANDARD_ERRORS):
            problems.append(f"its log loss is {entropy:.3g} times that of a constant")
        if ratio and abs(math.log(ratio)) > max(math.log(_CALIBRATION_FACTOR), noise):
            problems.append(f"it predicts {ratio:.3g} times the positives that the data has")
        if problems:
            yield (
                f"the model is poor for label {label!r}: {', and '.join(problems)}. Train it on "
                "more recent data, or stop earlier; to see whether new IDs are the cause, pass "
                "`unseen` to job.evaluate"
            )
