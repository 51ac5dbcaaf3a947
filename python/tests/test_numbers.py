"""Tests the flags of missing numbers, and `NumberEncoder` in the ready models."""

import numpy as np
import pandas as pd
import pytest
import torch
from support import DEVICE, in_two_workers, write_parquet

import downpour
from downpour._training.dense._mirror import Mirror
from downpour.models import DLRM, DCNv2, DeepFM, TwoTower
from downpour.nn import NumberEncoder

RANKERS = [
    DCNv2,
    pytest.param(DeepFM, marks=pytest.mark.full),
    pytest.param(DLRM, marks=pytest.mark.full),
]
#: A schema without statistics.
SCHEMA = {
    "dim": 4,
    "key": [{"column": "item"}],
    "number": [{"columns": ["year", "price"]}],
    "label": [{"column": "click"}],
}


def sales(rows, first_year=1990, seed=0):
    """The rows are sorted by year, and a fifth of the prices are missing."""
    random = np.random.default_rng(seed)
    years = np.sort(random.integers(first_year, first_year + 35, rows))
    prices = random.lognormal(3, 1, rows)
    is_missing = random.random(rows) < 0.2
    logits = (years - first_year - 17) / 10 + np.where(is_missing, -2, 3 - np.log(prices))
    columns = {"item": random.integers(20, size=rows), "year": years.astype(float)}
    columns["price"] = np.where(is_missing, np.nan, prices)
    return pd.DataFrame(columns | {"click": (logits + random.logistic(size=rows) > 0) * 1})


def encoded(encoder, frame):
    [batch] = downpour.Dataset(frame, encoder.schema, len(pd.DataFrame(frame)))
    return encoder(batch)


def year_range(model):
    """Returns the years between which the pieces change."""
    years = np.arange(1900.0, 2200.0)
    frame = {"item": [0] * len(years), "year": years, "price": years, "click": years % 2}
    pieces = encoded(model.eval().numbers, frame)[:, 4:12]
    changes = np.flatnonzero(pieces.diff(dim=0).any(1))
    return years[changes[0]], years[changes[-1] + 1]


def test_batch_marks_missing_numbers_and_keeps_the_default():
    schema = {"number": [{"column": "x", "default": 7.0}, {"column": "list", "length": 2}]}
    frame = {"x": [7.0, None, 0.0], "list": [[1.0, None], [0.0, 0.0], None]}
    [batch] = downpour.Dataset(frame, schema)
    assert batch.numbers.tolist() == [[7, 1, 0], [7, 0, 0], [0, 0, 0]]
    assert batch.missing_numbers.tolist() == [[0, 0, 1], [1, 0, 0], [0, 1, 1]]
    assert np.array_equal(np.isnan(batch.host_numbers()), batch.missing_numbers)


def test_pieces_are_linear_between_quantiles():
    values = np.random.default_rng(0).lognormal(size=800)
    encoder = NumberEncoder({"number": [{"column": "x"}]})
    pieces = encoded(encoder, {"x": values})[:, 2:].numpy()
    ascending = np.sort(values)
    edges = [ascending[1], *np.quantile(values, np.arange(1, 8) / 8), ascending[-2]]
    for piece, start, end in zip(pieces.T, edges, edges[1:], strict=False):
        expected = np.interp(values, [start, end], [0, 1])
        np.testing.assert_allclose(piece, expected - expected.mean(), atol=0.1)
    np.testing.assert_allclose(pieces.mean(0), 0, atol=1e-5)


def test_a_frequent_value_takes_only_one_piece():
    values = np.concatenate([np.zeros(9200), np.arange(1.0, 801)])
    pieces = encoded(NumberEncoder({"number": [{"column": "x"}]}), {"x": values})[:, 2:]
    assert len(pieces.unique(dim=1).T) == 8


@pytest.mark.parametrize(
    "values", [[None] * 3, [5.0], [5.0] * 300, [0.0, 1e-44] * 150, [-3e38, 3e38] * 150], ids=len
)
def test_any_sample_gives_bounded_inputs(values):
    encoder = NumberEncoder({"number": [{"column": "x"}]})
    encoder.fit(np.array(values, float)[:, None])
    inputs = encoded(encoder, {"x": [-3e38, 0.0, 1e-44, 5.0, 6.0, 1e30, 3e38, None]})
    assert inputs.abs().max() <= 6
    assert inputs[-1].tolist() == [0, 1] + [0] * 8


def test_lists_have_no_pieces_and_names_select_columns():
    schema = {"number": [{"column": "list", "length": 3}, {"columns": ["x", "y"]}]}
    frame = {"list": [[1.0, 2.0, 3.0], None, [0.0, 1.0, 5.0]], "x": [1, 2, 4], "y": [None, 1, 2]}
    whole = encoded(NumberEncoder(schema), frame)
    assert whole.shape == (3, 5 + 5 + 16)
    assert encoded(NumberEncoder(schema, ["y"]), frame).equal(whole[:, [4, 9, *range(18, 26)]])
    with pytest.raises(ValueError, match=r"names has \['z'\]"):
        NumberEncoder(schema, ["z"])


def test_small_batches_without_a_loader_add_up():
    encoder = NumberEncoder({"number": [{"column": "x"}]})
    for batch in downpour.Dataset({"x": np.arange(1000.0)}, encoder.schema, 64):
        encoder(batch)
    expected = NumberEncoder(encoder.schema)
    expected.fit(np.arange(256.0)[:, None])
    assert encoder.statistics.equal(expected.statistics)


def test_only_the_statistics_count_as_set_once():
    encoder = NumberEncoder(SCHEMA)
    encoder.register_buffer("counter", torch.zeros(1))
    mirror = Mirror(None)
    mirror.add_tensors(encoder, excluded=(), stored=set(), rules={})
    found = {buffer.path: buffer.is_set_once for buffer in mirror.merged_buffers}
    assert found == {"statistics": True, "counter": False}


@pytest.mark.device
@pytest.mark.parametrize("through_data", [False, True])
def test_statistics_that_are_written_late_reach_the_job(cluster, job, tmp_path, through_data):
    model = DCNv2(SCHEMA).to(DEVICE)
    optimizer = job.optimizer(model)
    for step, batch in enumerate(job.loader(sales(640), SCHEMA, 64, device=DEVICE)):
        if step == 5:
            statistics = model.numbers.statistics
            (statistics.data if through_data else statistics).add_(1)
            expected = statistics.cpu().clone()
        optimizer.zero_grad()
        model(batch).mean().backward()
        optimizer.step()
    job.save(tmp_path)
    with cluster.job(job.name) as other:
        other.attach(copy := DCNv2(SCHEMA))
        assert copy.numbers.statistics.equal(expected)


def test_a_missing_number_does_not_look_average(job):
    rows = 40_000
    random = np.random.default_rng(0)
    days = random.normal(60, 15, rows).round()
    is_new = random.random(rows) < 0.2
    items = random.integers(50, size=rows)
    logits = np.where(is_new, -2.5, (60 - days) / 50) + 0.3 * random.normal(size=50)[items]
    frame = pd.DataFrame({"item": items, "days": np.where(is_new, np.nan, days)})
    frame["click"] = (logits + random.logistic(size=rows) > 0) * 1
    train = frame[:25_000]
    job.fit(DCNv2(downpour.Schema.infer(train, "click")), train, epochs=3, batch_size=1024)
    assert job.evaluate(frame[30_000:])["auc"] >= 0.705


@pytest.mark.parametrize("infers", [False, pytest.param(True, marks=pytest.mark.full)])
@pytest.mark.parametrize("kind", RANKERS)
def test_an_outlier_and_a_raw_year_cost_little(cluster, job, kind, infers):
    def auc(job, train, test):
        schema = downpour.Schema.infer(train, "click", dim=4) if infers else SCHEMA
        torch.manual_seed(0)
        job.fit(kind(schema), train, epochs=3, batch_size=128)
        return job.evaluate(test)["auc"]

    frames = [sales(4000, seed=seed) for seed in (0, 1)]
    with cluster.job(f"{job.name}-tidy", shards=2) as other:
        tidy = auc(other, *(frame.assign(year=(frame.year - 2007) / 10) for frame in frames))
    cluster.delete_job(other.name)
    for frame in frames:
        frame.loc[5, "year"] = 1e30
        frame.loc[3000, "price"] = -1e30
    spoiled = auc(job, *frames)
    print(f"{kind.__name__}: an AUC of {spoiled:.4f}, and {tidy:.4f} on tidy data")
    assert spoiled >= tidy - 0.005 > 0.8


def test_inference_keeps_the_digits_beside_a_sentinel():
    frame = sales(1000)
    frame.loc[::20, "year"] = 1e30
    [batch] = downpour.Dataset(frame, downpour.Schema.infer(frame, "click"))
    assert batch.numbers[:, 0].unique().numel() == frame.year.nunique()


@pytest.mark.parametrize("consistency", ["async", "sync"])
def test_workers_take_the_same_quantiles_from_sorted_data(cluster, job, tmp_path, consistency):
    def work(job, barrier):
        model = DLRM(SCHEMA, hidden=[4])
        job.optimizer(model)
        barrier.wait()
        job.fit(model, data, batch_size=100, shuffle=False)
        barrier.wait()
        job.refresh()
        return model

    data = write_parquet(tmp_path / "sales.parquet", **sales(2000))
    job.consistency = consistency
    first, second = in_two_workers(cluster, job, work)
    assert first.numbers.statistics.equal(second.numbers.statistics)
    assert year_range(first) == (1990, 2024)


def test_a_warm_start_in_another_unit_warns_or_takes_new_statistics(cluster, job):
    def warnings_of(job, schema, frame):
        job.fit(DLRM(schema, hidden=[4]), frame, batch_size=100, epochs=2)
        return [warning for warning in job.warnings if "far outside the range" in warning]

    assert not warnings_of(job, SCHEMA, sales(100))
    with cluster.job(f"{job.name}-old", warm_start=f"job:{job.name}") as warm:
        [warning] = warnings_of(warm, SCHEMA, sales(100, first_year=0))
    assert warning.startswith("number 'year'")
    options = {"warm_start": f"job:{job.name}", "warm_start_variables": ["!*.statistics"]}
    with cluster.job(f"{job.name}-new", **options) as warm:
        assert not warnings_of(warm, SCHEMA, sales(100, first_year=0))
    centered = SCHEMA | {"number": [{"column": "year", "mean": 2000}, {"column": "price"}]}
    with cluster.job(f"{job.name}-declared", warm_start=f"job:{job.name}") as warm:
        assert not warnings_of(warm, centered, sales(100))


def test_later_runs_keep_the_quantiles_of_their_weights(cluster, job, tmp_path):
    def fit(job, first_year):
        model = DLRM(SCHEMA, hidden=[4])
        job.fit(model, sales(100, first_year), batch_size=100)
        return model.numbers.statistics

    name = f"{job.name}-resumed"
    with cluster.job(name, shards=2, checkpoints=tmp_path / "saved") as first:
        expected = fit(first, 1990)
        first.export(tmp_path / "model")
    cluster.delete_job(name)
    with cluster.job(name, shards=2, checkpoints=tmp_path / "saved") as resumed:
        assert fit(resumed, 2050).equal(expected)
    cluster.delete_job(name)
    with cluster.job(name, shards=2, warm_start=tmp_path / "model") as warm:
        assert fit(warm, 2100).equal(expected)
    cluster.delete_job(name)
    assert not fit(job, 2100).equal(expected)


def test_a_stream_that_starts_small_gets_quantiles_later(job, tmp_path):
    model = DLRM(SCHEMA, hidden=[4])
    stream = downpour.Stream(tmp_path, follow=False)
    write_parquet(tmp_path / "0.parquet", **sales(10, 2100))
    job.fit(model, stream, batch_size=100)
    assert year_range(model)[0] >= 2100 and not model.numbers.is_fitted()
    write_parquet(tmp_path / "1.parquet", **sales(600))
    job.fit(model, stream, batch_size=100)
    assert year_range(model)[0] < 2000 and model.numbers.is_fitted()


def test_an_export_equals_the_model_for_nulls_and_outliers(job, tmp_path):
    model = DeepFM(SCHEMA, hidden=[4])
    # The example of the export has no missing year.
    job.fit(model, sales(500), batch_size=50)
    job.export(tmp_path / "model")
    rows = sales(8, seed=1).assign(year=[None, 0, 1e30, -1e30, 1990, 2000.5, 2024, 2030])
    [batch] = downpour.Dataset(rows, SCHEMA)
    expected = model.eval()(batch).detach().sigmoid()
    scores = downpour.load(tmp_path / "model").predict(rows)["click"]
    np.testing.assert_allclose(scores, expected, atol=1e-5)


def test_the_item_set_keeps_a_number_missing(job):
    frame = pd.DataFrame({"user": [1, 2, 3], "item": [1, 2, 3], "price": [None, 7.0, 1.0]})
    numbers = [{"column": "price", "default": 7.0}]
    schema = {"dim": 4, "key": [{"columns": ["user", "item"]}], "number": numbers}
    model = TwoTower(schema, ["item", "price"])
    job.fit(model, frame, epochs=2)
    drawn, _ = model.item_set.sample(3)
    found = torch.cat([drawn.numbers, drawn.missing_numbers], 1).tolist()
    assert sorted(found) == [[1, 0], [7, 0], [7, 1]]


def test_large_numbers_that_are_encoded_get_no_warning(job):
    frame = sales(2000).assign(user=np.arange(2000) % 50)
    schema = SCHEMA | {"key": [{"columns": ["user", "item"]}]}
    job.fit(TwoTower(schema, ["item", "price"]), frame, batch_size=200)
    assert not [warning for warning in job.warnings if "too large" in warning]


def test_a_warning_names_only_the_numbers_that_are_raw(job):
    class HalfEncoded(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.items = downpour.nn.Embedding("item", 4)
            self.year = NumberEncoder(SCHEMA, ["year"])
            self.linear = torch.nn.Linear(self.year.output_dim + 1, 1)

        def forward(self, batch):
            inputs = torch.cat([self.year(batch), batch.numbers[:, 1:]], 1)
            return self.linear(inputs)[:, 0] + self.items(batch["item"]).sum(1)

    torch.manual_seed(0)
    frame = sales(200).assign(price=9e5 + np.arange(200))
    job.fit(HalfEncoded(), frame, SCHEMA, batch_size=50)
    for warnings in (job.warnings, job.evaluate(frame)["warnings"]):
        [warning] = [warning for warning in warnings if "too large" in warning]
        assert '"price"' in warning and '"year"' not in warning


@pytest.mark.parametrize(("sentinel", "share"), [(-99999, 0.3), (99999, 0.9), (0, 0.05)])
def test_a_frequent_sentinel_does_not_flatten_the_real_values(sentinel, share):
    random = np.random.default_rng(0)
    real = random.normal(2000, 10, 2000)
    values = np.where(random.random(2000) < share, sentinel, real)
    inputs = encoded(NumberEncoder({"number": [{"column": "x"}]}), {"x": values}).numpy()
    is_real = values != sentinel
    assert inputs[is_real, 0].std() == pytest.approx(1, abs=0.05)
    assert (np.abs(inputs[~is_real, 0]) == 6).all()
    assert (np.ptp(inputs[is_real, 2:], axis=0) > 0.99).sum() == 7


@pytest.mark.parametrize("tiers", [[0, 1, 30, 90, 365], [1, 2, 15, 20], [*range(12), 365, 730]])
def test_distant_tiers_stay_apart(tiers):
    inputs = encoded(NumberEncoder({"number": [{"column": "x"}]}), {"x": tiers * 100})
    assert (torch.pdist(inputs[: len(tiers)]) > 0.2).all()


@pytest.mark.parametrize("source", ["files", "stream", "dataset"])
def test_a_constant_gets_its_statistics_once_it_varies(job, tmp_path, source):
    model = DLRM(SCHEMA, hidden=[4])
    optimizer = job.optimizer(model)

    def train(day, frame):
        path = write_parquet(tmp_path / f"{day}.parquet", **frame)
        if source != "dataset":
            data = path if source == "files" else downpour.Stream(tmp_path, follow=False)
            return job.fit(model, data, batch_size=100)
        for batch in downpour.Dataset(path, SCHEMA, 100):
            optimizer.zero_grad()
            model.train()(batch).mean().backward()
            optimizer.step()

    train(0, sales(400).assign(year=0.0))
    prices = model.numbers.statistics[1].clone()
    train(1, sales(300).assign(year=1.0))
    assert model.numbers.statistics[0, 1] == 0
    train(2, sales(1000).sample(frac=1, random_state=0))
    assert year_range(model)[1] == 2024 and model.numbers.statistics[1].equal(prices)
    years = model.numbers.statistics.clone()
    train(3, sales(400, 2100))
    assert model.numbers.statistics.equal(years)


def test_quantiles_come_from_all_of_a_sorted_compressed_file(job, tmp_path):
    sales(100_000).to_csv(path := tmp_path / "sales.csv.gz", index=False)
    job.optimizer(model := DLRM(SCHEMA, hidden=[4]))
    next(iter(job.loader(path, SCHEMA, 10, shuffle=False)))
    assert year_range(model) == (1990, 2024)
