"""The results of `job.evaluate` and `job.fit` as tables, DataFrames and web pages."""

import json
import pickle

import pytest

import downpour

SLICES = [
    {
        "column": "country",
        "value": value,
        "samples": samples,
        "metrics": {"logloss": 0.5, "auc": auc},
        "intervals": {} if auc is None else {"auc": [auc - margin, auc + margin]},
    }
    for value, samples, auc, margin in [
        ("de", 9000, 0.8, 0.01),
        ("<b>$x$ & $", 90, 0.7, 0.1),
        (None, 2, None, 0),
    ]
]


def test_report_prints_as_a_table_and_stays_a_dictionary():
    fields = {"samples": 9092, "logloss": 0.3, "normalized_entropy": 0.5, "auc": 0.75, "rmse": None}
    fields |= {"version": "step-1", "slices": SLICES, "warnings": ["<odd> data; check it"]}
    report = downpour.Report(fields)
    assert report == fields == json.loads(json.dumps(report))
    expected = """\
9,092 samples, model step-1
metric               model  constant
auc                 0.7500    0.5000
logloss             0.3000    0.6000
normalized_entropy  0.5000    1.0000

column   value       samples                      auc  logloss
country  de            9,000  0.8000 [0.7900, 0.8100]   0.5000
country  <b>$x$ & $       90  0.7000 [0.6000, 0.8000]   0.5000
country  None              2                            0.5000
warning: <odd> data; check it"""
    assert str(report) == repr(pickle.loads(pickle.dumps(report))) == expected
    html = report._repr_html_()
    assert html.count("<table>") == 2 and "&lt;odd&gt;" in html and "<b>" not in html
    assert report.to_pandas().loc["logloss"].to_dict() == {"model": 0.3, "constant": 0.6}
    slices = report.to_pandas("slices")
    assert list(slices) == ["column", "value", "samples", "auc", "auc_low", "auc_high", "logloss"]
    assert slices["auc_low"].dropna().tolist() == pytest.approx([0.79, 0.6])


def test_report_has_a_column_for_each_label_or_baseline():
    ranked = {"ndcg@100": 0.3, "ndcg@20": 0.2}
    retrieval = downpour.Report(samples=5, items=9, popularity={"ndcg@20": 0.1}, **ranked)
    frame = retrieval.to_pandas()
    assert (list(frame), list(frame.index)) == (["model", "popularity"], ["ndcg@20", "ndcg@100"])
    labels = {"buy": {"auc": None, "rmse": 2.0}, "click": {"auc": 0.7, "rmse": 0.4}}
    frame = downpour.Report(samples=5, labels=labels, **labels["click"], **ranked).to_pandas()
    assert frame["buy"].dropna().to_dict() == {"rmse": 2.0}
    assert frame["click"].to_dict() == labels["click"] | ranked
