"""The results of `job.evaluate` and `job.fit` as tables, DataFrames and web pages."""

import json
import logging
import pickle

import numpy as np
import pytest
import torch
from browsers import needs
from support import SCHEMA, Net, in_two_workers, write_clicks

import downpour
from downpour._evaluation import _page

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
country  (missing)         2                            0.5000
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
    labels = {"buy": {"auc": None, "rmse": 2.0}, "click": {"auc": 0.7, "rmse": 0.4, **ranked}}
    report = downpour.Report(samples=5, labels=labels, slices=SLICES, **labels["click"])
    frame = report.to_pandas()
    assert frame["buy"].dropna().to_dict() == {"rmse": 2.0}
    assert frame["click"].to_dict() == labels["click"]
    assert str(report).endswith("Metrics that name no label are those of click.")


def test_report_prints_the_largest_slices_of_each_column():
    cities = [SLICES[0] | {"column": "city", "value": str(n), "samples": n} for n in range(1, 31)]
    pages = [SLICES[0] | {"value": value} for value in ("a\nb", f"/{'shop/' * 20}cart")]
    lines = str(downpour.Report(samples=465, slices=cities + pages)).splitlines()
    values = [line.split()[1] for line in lines if line.startswith(("city", "country"))]
    assert values == [*map(str, range(11, 31)), r"a\nb", "/shop/shop/shop/sh...hop/shop/shop/cart"]
    assert lines[-1].endswith('to_pandas("slices") has all 32.')


@pytest.mark.full
@pytest.mark.filterwarnings("error::UserWarning")
def test_page_has_values_in_any_script(tmp_path):
    slices = [SLICES[0] | {"value": value} for value in ("日本", "भारत")]
    downpour.Report(samples=9, slices=slices).to_html(tmp_path / "page.html")
    assert "日本</text>" in (tmp_path / "page.html").read_text("utf-8")


@pytest.mark.parametrize(
    ("kept", "rest"),
    [
        ('skipped a malformed record: a.csv: row 7, column "age"', ': "ann@mail" is not a number'),
        ("skipped a malformed record: a.csv: row 7", ': text follows the quote of "ann@mail"'),
        ('column "tags" has lists that were written as text', ', such as "[ann@mail, bob]"'),
        ("training has failed on a batch, and tries again: KeyError", "('ann@mail')"),
    ],
)
def test_page_quotes_no_values_of_the_data(kept, rest):
    assert _page.without_values(kept + rest) == f"{kept} (the log has the rest)"
    assert _page.without_values("staleness is high: use 2") == "staleness is high: use 2"


def test_history_has_the_metrics_of_each_label(job, capsys):
    schema = {"dim": 2, "key": [{"column": "id"}], "label": [{"column": "view"}, {"column": "buy"}]}
    ids = np.arange(60) % 6
    rows = {"id": ids, "view": ids % 2, "buy": ids // 3}
    history = job.fit(downpour.models.MMoE(schema), rows, epochs=1, validation=rows)
    assert str(history).split()[3:6] == ["mean.auc", "buy.auc", "view.auc"]
    [validated] = history["validation"]
    for label, metrics in validated["labels"].items():
        assert history.to_pandas()[f"{label}.logloss"][0] == pytest.approx(metrics["logloss"])
    assert "logloss" not in capsys.readouterr().err


@pytest.mark.full
def test_own_metrics_may_have_the_names_of_fields(job, tmp_path):
    clicks = write_clicks(tmp_path / "clicks.parquet", rows=10)
    scores = dict.fromkeys(["coverage", "popularity", "labels", "slices", "items"], 0.5)
    validation = downpour.Validation(lambda: scores, monitor="coverage:max")
    history = job.fit(Net(), clicks, SCHEMA, epochs=1, validation=validation)
    assert history.to_pandas()[list(scores)].iloc[0].to_dict() == scores
    history.to_html(tmp_path / "run.html")
    assert "Validation coverage" in (tmp_path / "run.html").read_text("utf-8")


def test_calibration_curve_and_baseline_match_numpy(job, tmp_path):
    clicks = write_clicks(tmp_path / "clicks.parquet")
    job.fit(Net(), clicks, SCHEMA)
    labels = torch.cat([batch.labels for batch in job.loader(clicks, train=False)]).numpy()
    # The bins are narrower than the distance between these logits, so the tenths are exact.
    report = job.evaluate(clicks, predict=lambda batch: batch.numbers[:, 0] / 25 - 16)
    tenths = (1 / (1 + np.exp(16 - np.arange(800) / 25))).reshape(10, 80)
    curve = report["calibration_curve"]
    assert [point["weight"] for point in curve] == [80] * 10
    assert [point["prediction"] for point in curve] == pytest.approx(tenths.mean(1), rel=1e-5)
    assert [point["label"] for point in curve] == pytest.approx(labels.reshape(10, 80).mean(1))
    mean = labels.mean()
    constant = report.to_pandas()["constant"]
    logloss = -np.log(np.where(labels == 1, mean, 1 - mean)).mean()
    expected = [logloss, labels.std(), max(mean, 1 - mean)]
    assert constant[["logloss", "rmse", "accuracy"]].tolist() == pytest.approx(expected, rel=1e-5)


def test_chief_prints_the_validations_of_all_workers(cluster, job, tmp_path, capsys):
    clicks = write_clicks(tmp_path / "clicks.parquet")
    options = {"epochs": 3, "batch_size": 100, "validation": clicks}

    def work(job, barrier):
        # With callbacks, the other worker cannot begin before the chief.
        return job.fit(Net(), clicks, SCHEMA, callbacks=[downpour.callbacks.Callback()], **options)

    history, other = in_two_workers(cluster, job, work)
    validations = sorted(history["validation"] + other["validation"], key=lambda one: one["epoch"])
    table = history.to_pandas()
    assert table[["epoch", "step"]].values.tolist() == [[1, 8], [2, 16], [3, 24]]
    assert sorted(table["auc"]) == pytest.approx(sorted(one["auc"] for one in validations))
    lines = [line for line in capsys.readouterr().err.splitlines() if ": validation " in line]
    for line, row in zip(lines, table.itertuples(), strict=True):
        start = f"{job.name}: validation {row.epoch}, epoch {row.epoch}, step {row.step}"
        assert line.startswith(f"{start}: auc {row.auc:.4f}, logloss {row.logloss:.4f}")
    assert str(history).split()[:5] == ["epoch", "step", "loss", "auc", "logloss"]
    assert json.loads(json.dumps(history)) == history == pickle.loads(pickle.dumps(history))


def test_long_history_prints_its_ends_and_its_best_row(job, tmp_path, capsys):
    clicks = write_clicks(tmp_path / "clicks.parquet", rows=10)
    losses = (abs(epoch - 7.0) for epoch in range(1, 15))
    validation = downpour.Validation(lambda: {"loss": next(losses)}, monitor="loss:min")
    history = job.fit(Net(), clicks, SCHEMA, epochs=14, validation=validation, progress=False)
    assert capsys.readouterr().err == ""
    header, *rows, best = str(history).splitlines()
    assert header.split() == ["epoch", "step", "loss", "validation/loss"]
    assert " ".join(row.split()[0] for row in rows) == "1 2 3 4 ... 7 ... 11 12 13 14"
    assert best == "best loss: 0.0000 at epoch 7"
    trained = [epoch["loss"] for epoch in history["train"]]
    assert history.to_pandas()["loss"].tolist() == pytest.approx(trained)


def test_local_cluster_prints_the_address_of_its_dashboard(capsys):
    with downpour.connect() as cluster:
        assert capsys.readouterr().err == f"dashboard: {cluster.dashboard}\n"


@pytest.mark.full
@needs("chromedriver", "chromium-driver")
def test_page_of_a_run_shows_everything_without_a_network(job, tmp_path, browser):
    clicks = write_clicks(tmp_path / "clicks.parquet")

    def validate():
        logging.getLogger("downpour").warning("<script>the data is odd; check it")
        return job.evaluate(clicks)

    options = {"batch_size": 50, "log_every": "4steps", "validation": downpour.Validation(validate)}
    history = job.fit(Net(), clicks, SCHEMA, epochs=3, **options)
    report = job.evaluate(clicks)
    rows = len(job.table("t").to_numpy()[0])
    job.close()
    report["slices"] = SLICES
    history.to_html(tmp_path / "run.html", report)
    history.to_html(tmp_path / "validation.html")
    report.to_html(tmp_path / "evaluation.html")

    def texts(selector):
        found = f"Array.from(document.querySelectorAll({selector!r}))"
        return browser.evaluate(f"{found}.map(element => element.textContent)")

    for page, headings in {
        "evaluation": "Warnings, Metrics, Calibration, Slices",
        "validation": "Warnings, Curves, Validation 3, Calibration, Tables, Bottleneck",
        "run": "Warnings, Curves, Evaluation, Calibration, Slices, Tables, Bottleneck",
    }.items():
        browser.open((tmp_path / f"{page}.html").as_uri())
        assert ", ".join(texts("h2")) == headings
        assert texts("script, link, img, b") == browser.errors() == []
    assert texts("li").count("<script>the data is odd; check it") == 1
    assert {f"{report['auc']:.4f}", "0.5000", str(rows)} <= set(texts("td"))
    assert {"<b>$x$ & $", "constant", "waiting for servers"} <= set(texts("svg text"))
    assert any("To train faster, " in text for text in texts("p"))
    for width in (1400, 400):
        size = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
        browser.emulate("setDeviceMetricsOverride", **size)
        assert browser.evaluate("document.documentElement.scrollWidth") <= width
        heights = "Array.from(document.querySelectorAll('svg'), svg => svg.clientHeight)"
        assert [height > 80 for height in browser.evaluate(heights)] == [True] * 8
