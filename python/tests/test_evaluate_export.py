"""Evaluates, compares and explains exports, in Python and with psctl."""

import json
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pandas as pd
import pytest
import torch
from sklearn import metrics

import downpour

SCHEMA = {
    "dim": 4,
    "user": "user",
    "weight": "weight",
    "where": "kind = 'view'",
    "key": [{"columns": ["user", "item"]}, {"column": "tags", "separator": "|"}],
    "bucket": [{"column": "price", "boundaries": [3, 10]}],
    "cross": [{"columns": ["user", "item"]}],
    "number": [{"column": "price", "transform": "log", "mean": 2, "std": 0.5, "default": 1}],
    "label": [
        {"column": "click"},
        {"column": "seconds", "objective": "regression"},
        {"column": "action", "classes": ["skip", "view", "buy"]},
    ],
}
CLICK = {"dim": 4, "key": [{"column": "item"}], "label": [{"column": "click"}]}


def make_frame(seed, rows=1000, users=60):
    random = np.random.default_rng(seed)
    frame = pd.DataFrame({"request": np.arange(rows) // 5, "item": random.integers(20, size=rows)})
    frame["user"] = random.integers(users, size=rows // 5).repeat(5)
    frame["tags"] = random.choice(["a", "a|b", "b|c", None], rows)
    frame["price"] = random.uniform(0.5, 40, rows).round(2)
    frame.loc[::7, "price"] = np.nan
    logits = 4 * (frame["user"] % 2 - 0.5) + (frame["item"] % 2 - 0.5)
    frame["click"] = (logits + random.logistic(size=rows) > 0).astype(int)
    frame["seconds"] = (frame["item"] % 3 + random.normal(size=rows)).where(frame["click"] == 1)
    frame["action"] = np.array(["skip", "view", "buy"])[frame["item"] % 3]
    frame["weight"] = random.choice([0, 0.5, 1, 3], rows)
    frame["kind"] = random.choice(["view", "test"], rows, p=[0.9, 0.1])
    frame["country"] = np.array(["de", "fr", "<b>\x1b", None])[frame["user"] % 4]
    return frame


TRAIN = make_frame(0, users=50)
TEST = make_frame(1)


class Sum(torch.nn.Module):
    def __init__(self, schema, scale=1.0, last=lambda logits: logits):
        super().__init__()
        self.schema = downpour.Schema(schema)
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(self.schema)
        width = 4 * len(self.schema.features) + 2 * len(self.schema.numbers)
        self.linear = torch.nn.Linear(width, sum(self.schema.output_widths))
        self.scale = scale
        self.last = last

    def forward(self, batch):
        inputs = [self.tables(batch.sparse).values()]
        if self.schema.numbers:
            inputs += [batch.numbers, batch.missing_numbers.float()]
        scale = 1.0 if self.training else self.scale
        return self.last(scale * self.linear(torch.cat(inputs, 1)).squeeze(1))


def fit(job, model, path, **options):
    rules = {"sparse": downpour.optim.Adagrad(lr=0.3), "dense": downpour.optim.Adam(lr=0.03)}
    job.optimizer(model, **rules)
    job.fit(model, TRAIN, batch_size=125, epochs=3, progress=False, **options)
    job.export(path, **options)
    return downpour.load(path)


@pytest.fixture(scope="module")
def shop(cluster, tmp_path_factory):
    """A model of all columns with its job, and a baseline that knows only the item."""
    torch.manual_seed(0)
    folder = tmp_path_factory.mktemp("exports")
    TEST.to_parquet(folder / "test.parquet", row_group_size=300)
    TEST.to_csv(folder / "test.csv", index=False)
    with cluster.job("items-only", shards=1) as job:
        baseline = fit(job, Sum(CLICK), folder / "baseline")
    with cluster.job("all-columns", shards=1) as job:
        model = fit(job, Sum(SCHEMA), folder / "model")
        yield SimpleNamespace(folder=folder, job=job, model=model, baseline=baseline)
    for name in ("items-only", "all-columns"):
        cluster.delete_job(name)


def flat(value, path=""):
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {
            key: own for name, item in items for key, own in flat(item, f"{path}/{name}").items()
        }
    return {path: value}


def assert_equal_reports(report, expected):
    # The warnings name the data, and the versions count steps or name a checkpoint.
    found, wanted = (flat(dict(own, version=None, warnings=[])) for own in (report, expected))
    assert found == pytest.approx(wanted, abs=1e-5)


def psctl(*args, status=0):
    result = subprocess.run(["psctl", *map(str, args)], capture_output=True, text=True)
    assert result.returncode == status, result.stderr
    return result.stderr if status else result.stdout


@pytest.mark.parametrize(
    "options",
    [
        {"slices": ["country", "click"], "unseen": ["user", "item"]},
        {"k": [1, 5], "slices": "country"},
    ],
)
def test_an_export_has_the_report_of_its_job(shop, options):
    expected = shop.job.evaluate(TEST, **options)
    assert expected["auc"] > 0.8 and expected["labels"]["seconds"]["rmse"] > 0
    for data in (TEST, shop.folder / "test.parquet", shop.folder / "test.csv"):
        assert_equal_reports(shop.model.evaluate(data, **options), expected)
    flags = [f"--{name}={','.join(map(str, np.ravel(own)))}" for name, own in options.items()]
    flags += ["--model", shop.model.path, "--data", shop.folder / "test.csv"]
    assert_equal_reports(json.loads(psctl("evaluate", *flags, "-o", "json")), expected)
    printed = psctl("evaluate", *flags)
    assert f"{expected['auc']:.4f}" in printed and "(missing)" in printed and "\x1b" not in printed


@pytest.mark.parametrize(
    ("settings", "build", "fitting", "options"),
    [
        # The probabilities of these logits are rounded to 0 and 1.
        ({}, {"scale": 300.0}, {"outputs": "logits"}, {}),
        (
            {
                "group": "request",
                "weight": "weight",
                "label": [{"column": "click", "objective": "listwise"}],
            },
            {},
            {},
            {"slices": "country"},
        ),
        pytest.param(
            {}, {"last": torch.sigmoid}, {"outputs": "probabilities"}, {}, marks=pytest.mark.full
        ),
        pytest.param(
            {"label": [{"column": "click", "negative_sampling_rate": 0.2}]},
            {},
            {},
            {"sampled": True},
            marks=pytest.mark.full,
        ),
    ],
)
def test_each_kind_of_output_has_the_report_of_its_job(
    job, tmp_path, settings, build, fitting, options
):
    model = fit(job, Sum(CLICK | settings, **build), tmp_path / "model", **fitting)
    report = model.evaluate(TEST, **options)
    expected = job.evaluate(TEST, **options)
    assert report["logloss"] is None or report["logloss"] == pytest.approx(
        expected["logloss"], rel=1e-6
    )
    assert_equal_reports(report, expected)
    if "group" in settings:
        with pytest.raises(downpour.DataError, match="more than 4 rows"):
            model.evaluate(TEST, batch_size=4)


def test_lists_count_with_their_weights(job):
    schema = CLICK | {"group": "request", "weight": "weight", "number": [{"column": "score"}]}
    frame = TEST.assign(weight=TEST["request"] % 3 + 0.5, score=np.sin(np.arange(len(TEST))))
    job.optimizer(downpour.nn.Embedding("item", 4))
    report = job.evaluate(
        frame, schema, lambda batch: batch.numbers[:, 0], outputs="logits", k=[3, 5]
    )
    grades, scores, weights = (
        frame[name].to_numpy().reshape(-1, 5) for name in ("click", "score", "weight")
    )
    counts = grades.any(1)
    arguments = (grades[counts], scores[counts])
    weighted = {"sample_weight": weights[counts, 0]}
    assert report["ndcg@3"] == pytest.approx(metrics.ndcg_score(*arguments, k=3, **weighted))
    assert report["ndcg@3"] != pytest.approx(metrics.ndcg_score(*arguments, k=3), abs=1e-4)
    expected = metrics.label_ranking_average_precision_score(*arguments, **weighted)
    assert report["map@5"] == pytest.approx(expected)
    assert report["mrr@3"] == pytest.approx(
        downpour.metrics.mrr(scores, grades, 3, weights=weights)
    )
    assert report["coverage"]["ndcg@3"]["weighting"] == "sample_weights"


def test_a_comparison_has_both_reports_and_their_differences(shop):
    comparison = shop.model.compare(shop.baseline, TEST, slices="country", k=3)
    assert (comparison["by"], comparison["samples"]) == ("user", (TEST["kind"] == "view").sum())
    rows = TEST[(TEST["kind"] == "view")]
    for side, model in (("model", shop.model), ("baseline", shop.baseline)):
        scores = model.predict(rows)["click"]
        expected = metrics.roc_auc_score(rows["click"], scores, sample_weight=rows["weight"])
        assert comparison[side]["auc"] == comparison["differences"]["auc"][side]
        assert comparison[side]["auc"] == pytest.approx(expected, abs=1e-6)
    table = comparison.to_pandas()
    assert {"user_auc", "ndcg@3", "map@3", "calibration"} < set(table.index)
    assert (table["low"] <= table["difference"]).all() and (
        table["difference"] <= table["high"]
    ).all()
    assert table["verdict"][["auc", "logloss"]].tolist() == ["better", "better"]
    assert shop.baseline.compare(shop.model, TEST)["differences"]["logloss"]["verdict"] == "worse"
    [french] = (one for one in comparison["slices"] if one["value"] == "fr")
    alone = shop.model.compare(shop.baseline, TEST[TEST["country"] == "fr"], k=3)
    assert flat(french["differences"]) == pytest.approx(flat(alone["differences"]))
    assert len(comparison.to_pandas("slices")) == sum(
        len(one["differences"]) for one in comparison["slices"]
    )

    flags = [
        "--model",
        shop.model.path,
        "--baseline",
        shop.baseline.path,
        "-k3",
        "--slices=country",
    ]
    flags += ["--data", shop.folder / "test.csv"]
    printed = json.loads(psctl("compare", *flags, "-o", "json"))
    assert flat(printed["differences"]) == pytest.approx(flat(comparison["differences"]))
    low = f"[{comparison['differences']['auc']['interval'][0]:.4f}, "
    assert low in psctl("compare", *flags) and low in repr(comparison)


def test_a_spreadsheets_file_gives_the_same_comparison(shop, tmp_path):
    lines = TEST.astype({"user": float}).to_csv(index=False).splitlines()
    lines.insert(9, "," * (TEST.shape[1] - 1))
    (tmp_path / "saved.csv").write_text("\r\n".join(lines))
    found, expected = (
        flat(shop.model.compare(shop.baseline, data)["differences"])
        for data in (tmp_path / "saved.csv", TEST)
    )
    assert found == pytest.approx(expected)


def test_an_interval_is_as_wide_as_that_of_the_users_losses(shop):
    frame = make_frame(2, rows=4000).assign(kind="view", weight=1.0)
    losses = []
    for model in (shop.model, shop.baseline):
        chances = model.predict(frame)["click"].astype(float)
        losses.append(-np.log(chances.where(frame["click"] == 1, 1 - chances)))
    changes = losses[0] - losses[1]
    for by, units in ((None, frame["user"]), ("request", frame["request"])):
        error = np.linalg.norm((changes - changes.mean()).groupby(units).sum()) / len(frame)
        found = shop.model.compare(shop.baseline, frame, by=by)["differences"]
        assert np.ptp(found["logloss"]["interval"]) == pytest.approx(2 * 1.96 * error, rel=0.35)
        assert (found["user_auc"]["interval"] is None) == (by is not None)
    same = shop.baseline.compare(shop.baseline, frame)
    assert (same["by"], same["differences"]["auc"]["interval"]) == (None, [0, 0])
    few = shop.model.compare(shop.baseline, frame[frame["user"] < 3])
    assert few["differences"]["auc"]["interval"] is None and "too few" in few["warnings"][-1]


def test_a_page_has_the_differences_and_no_markup_of_the_data(shop, tmp_path):
    pytest.importorskip("matplotlib")
    comparison = shop.model.compare(shop.baseline, TEST, slices="country")
    comparison.to_html(tmp_path / "compared.html")
    downpour.History({"train": [], "best": None}).to_html(tmp_path / "run.html", comparison)
    for name in ("compared.html", "run.html"):
        page = (tmp_path / name).read_text()
        assert "Difference in auc" in page and "better" in page and "The baseline" in page
        assert "&lt;b&gt;" in page and "<b>" not in page


def test_what_cannot_be_evaluated_is_refused(shop):
    model = shop.model
    for error, message, data, options in [
        (downpour.DataError, "'item'|\"item\"", TEST.drop(columns="item"), {}),
        (downpour.DataError, "click", TEST.drop(columns="click"), {}),
        (downpour.DataError, "city", TEST, {"slices": "city"}),
        (downpour.DataError, "no row meets", TEST.assign(kind="test"), {}),
        (downpour.UsageError, "unseen names 'city'", TEST, {"unseen": "city"}),
        (downpour.UsageError, "no `negative_sampling_rate`", TEST, {"sampled": True}),
        (downpour.UsageError, r"'item' split \d+ of \d+ users", TEST, {"slices": "item", "k": 3}),
        (ValueError, "k must be", TEST, {"k": 0}),
    ]:
        with pytest.raises(error, match=message):
            model.evaluate(data, **options)
    with pytest.raises(downpour.UsageError, match="5 outputs, exceed the limit of 1024"):
        model.compare(model, TEST.assign(day=TEST.index % 300), slices="day")
    with pytest.raises(TypeError, match="baseline must be a result of downpour"):
        model.compare(shop.baseline.path, TEST)
    flags = ["--model", model.path, "--data", shop.folder / "test.csv"]
    assert "--unseen names 'city'" in psctl("evaluate", *flags, "--unseen=city", status=2)
    assert "the data has 1000 rows" in psctl("explain", *flags, "--row=1001", status=2)
    assert "no weight column" in model.evaluate(TEST.drop(columns="weight"))["warnings"][0]


def test_an_explanation_equals_the_scores_without_each_column(shop):
    row = {"user": 55, "item": 3, "tags": "a|z", "price": 90.0}
    explanation = shop.model.explain(row)
    inputs = {one["name"]: one for one in explanation["inputs"]}

    def score(**changes):
        return shop.model.predict({name: [own] for name, own in (row | changes).items()})["click"][
            0
        ]

    assert (explanation["output"], explanation["score"]) == ("click", pytest.approx(score()))
    for name, value in row.items():
        assert inputs[name]["value"] == value
        assert inputs[name]["change"] == pytest.approx(score(**{name: None}) - score(), abs=1e-6)
    found = {name: (one["found"], one["keys"]) for name, one in inputs.items() if one["keys"]}
    assert found == {
        "user": (0, 1),
        "item": (1, 1),
        "tags": (1, 2),
        "price_bucket": (1, 1),
        "user_x_item": (0, 1),
    }
    prices = TRAIN[TRAIN["kind"] == "view"]["price"]
    assert inputs["price"]["range"] == pytest.approx([prices.min(), prices.max()], abs=0.01)
    changes = explanation.to_pandas()["change"].abs()
    assert inputs["price"]["is_outside"] and changes.is_monotonic_decreasing
    assert "1 of 2 seen" in repr(explanation) and "outside 0.5" in repr(explanation)

    action = shop.model.explain(TEST[8:9], "action")
    chances = shop.model.predict(TEST[8:9])["action"].iloc[0]
    assert (action["class"], action["score"]) == (TEST["action"][8], pytest.approx(chances.max()))
    assert action == shop.model.explain(TEST.iloc[8], "action")
    flags = [
        "--model",
        shop.model.path,
        "--data",
        shop.folder / "test.parquet",
        "--row=9",
        "--score=action",
    ]
    assert flat(json.loads(psctl("explain", *flags, "-o", "json"))) == pytest.approx(
        flat(action), abs=1e-6
    )
    assert f"action = {action['class']}" in psctl("explain", *flags)
    for subject, output, message in (
        (TEST[:2], None, "got 2"),
        (row, "sell", "one of the model's scores"),
        ({}, None, "user"),
    ):
        with pytest.raises(downpour.DataError, match=message):
            shop.model.explain(subject, output)


def test_none_of_this_imports_pytorch(shop):
    program = """
import sys, downpour
model, data = downpour.load(sys.argv[1]), sys.argv[2]
print(model.evaluate(data, slices="country"), model.compare(model, data))
print(model.explain({"user": 1, "item": 1, "tags": None, "price": None}))
assert "torch" not in sys.modules
"""
    arguments = [shop.model.path, shop.folder / "test.parquet"]
    subprocess.run([sys.executable, "-c", program, *arguments], check=True, timeout=120)
