"""The way from Spark through MLflow to a server, and the agreement of all ways to score."""

import io
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from clusters import wait_until
from support import rust_programs, start_spark, train_builtin, write_parquet
from test_serve import call, clients, serve  # noqa: F401
from torch import nn

import downpour
from downpour.optim import Adagrad, Adam

pytestmark = pytest.mark.full

ROOT = Path(__file__).parents[2]
EXACT_INTEGERS = "spark.sql.execution.pythonUDF.pandas.preferIntExtensionDtype"
SCHEMA = """dim = 4
[[key]]
columns = ["user", "city"]
[[key]]
column = "tags"
pool = "mean"
[[number]]
column = "price"
[[bucket]]
column = "price"
boundaries = [0.3, 0.7]
[[cross]]
columns = ["city", "price_bucket"]
[[label]]
column = "click"
"""
#: Prints the scores of a JSON object of columns over each protocol.
TRITON = """
import json, sys, numpy as np, tritonclient.grpc, tritonclient.http
from tritonclient.utils import np_to_triton_dtype
arrays = {name: np.array(data, dtype) for name, (dtype, data) in json.load(sys.stdin).items()}
scores = {}
for protocol, module in (("HTTP", tritonclient.http), ("gRPC", tritonclient.grpc)):
    inputs = [
        module.InferInput(name, array.shape, np_to_triton_dtype(array.dtype))
        .set_data_from_numpy(array)
        for name, array in arrays.items()
    ]
    with module.InferenceServerClient(sys.argv[1]) as client:
        scores[protocol] = client.infer("ctr", inputs).as_numpy("click").ravel().tolist()
json.dump(scores, sys.stdout)
"""


@pytest.fixture(scope="module")
def spark(mlflow_url):
    with pytest.MonkeyPatch.context() as patch:
        session = start_spark(patch)
        yield session
        session.stop()


class ClickModel(nn.Module):
    def __init__(self):
        super().__init__()
        small = downpour.init.Normal(std=0.01)
        self.user = downpour.nn.EmbeddingBag("user", 8, mode="sum", init=small)
        self.item = downpour.nn.EmbeddingBag("item", 8, mode="sum", init=small)
        self.mlp = nn.Sequential(nn.Linear(17, 16), nn.ReLU(), nn.Linear(16, 1))

    def forward(self, batch):
        inputs = [self.user(*batch.bags("user")), self.item(*batch.bags("item")), batch.numbers]
        return self.mlp(torch.cat(inputs, 1)).squeeze(1)


def write_days(spark, path):
    """Writes three days. Users click on every fourth item, and those from 40 appear on day 3."""
    impressions = spark.range(12_000, numPartitions=2).selectExpr(
        "1 + id % 3 AS day",
        "CAST(rand(1) * 200 AS long) AS user",
        "CAST(rand(2) * IF(id % 3 = 2, 48, 40) AS long) AS item",
        "rand(3) AS price",
    )
    clicks = impressions.selectExpr("*", "CAST(rand(4) < IF(item % 4 = 0, 0.9, 0.1) AS int) click")
    clicks.write.partitionBy("day").parquet(str(path))


def test_spark_data_reaches_the_registry_and_a_server(spark, experiment, tmp_path):
    import mlflow
    from pyspark.sql import functions as sql

    clicks, checkpoints = tmp_path / "clicks", tmp_path / "checkpoints"
    write_days(spark, clicks)
    schema = {
        "dim": 8,
        "key": [{"columns": ["user", "item"]}],
        "number": [{"column": "price"}],
        "label": [{"column": "click"}],
    }
    uri = "models:/clicks@champion"
    torch.manual_seed(0)
    model = ClickModel()

    def train(day):
        for batch in job.loader(f"{clicks} where day = {day}", schema, batch_size=128):
            loss = nn.functional.binary_cross_entropy_with_logits(model(batch), batch.labels)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step(loss=loss)

    def score_new_item(address):
        body = json.dumps({"instances": [{"user": 7, "item": 44, "price": 0.5}]}).encode()
        [score] = json.loads(call(address, "/v1/models/clicks:predict", body))["predictions"]
        return score

    with downpour.connect() as cluster:
        job = cluster.job("clicks", shards=4, checkpoints=checkpoints, checkpoint_every="2s")
        optimizer = job.optimizer(model, sparse=Adagrad(lr=0.1), dense=Adam(lr=0.01))
        train(day=1)
        report = job.evaluate(f"{clicks} where day = 2")
        job.export(tmp_path / "export", register="clicks", alias="champion")

        udf = mlflow.pyfunc.spark_udf(spark, uri, env_manager="local")
        day_2 = spark.read.parquet(str(clicks)).where("day = 2")
        scored = day_2.withColumn("score", udf(sql.struct("user", "item", "price")))
        means = dict(scored.groupBy("click").avg("score").collect())
        assert means[1] > means[0] + 0.3

        champion = mlflow.artifacts.download_artifacts(uri, dst_path=str(tmp_path / "champion"))
        flags = [f"--model={champion}/export", f"--follow={checkpoints}"]
        with serve(tmp_path / "log", *flags) as [address]:
            assert score_new_item(address) < 0.6
            train(day=3)
            wait_until(lambda: score_new_item(address) >= 0.7, 120)

    tracked = experiment.run()
    assert tracked.info.status == "FINISHED"
    assert tracked.data.metrics["final/auc"] == report["auc"] > 0.75
    version = experiment.client.get_model_version_by_alias("clicks", "champion")
    assert version.run_id == tracked.info.run_id


def write_rows(path, rows, ids, seed):
    """Writes rows whose users are neighbors above 2^53. A tenth of each input is null."""
    random = np.random.default_rng(seed)
    users = random.integers(0, ids, rows)

    def with_nulls(values):
        return [None if random.random() < 0.1 else value for value in values]

    return write_parquet(
        path,
        user=pa.array(with_nulls((2**53 + users).tolist()), pa.int64()),
        city=with_nulls(f"city {city}" for city in random.integers(0, ids, rows)),
        tags=with_nulls([f"é{tag}" for tag in random.integers(0, ids, n % 4)] for n in range(rows)),
        price=with_nulls(random.random(rows).tolist()),
        click=(random.random(rows) < 0.1 + 0.8 * (users % 2)).astype(int),
        id=np.arange(rows),
    )


def test_all_ways_to_score_agree(spark, experiment, clients, tmp_path):  # noqa: F811
    import mlflow
    import pandas as pd
    import polars as pl
    from pyspark.sql import functions as sql

    def output(*command, **options):
        return subprocess.check_output(command, text=True, **options)

    train_builtin(
        tmp_path, SCHEMA, write_rows(tmp_path / "train.parquet", 2000, 20, 0), "--epochs=2"
    )
    # A third of the keys are unseen.
    data, export = write_rows(tmp_path / "test.parquet", 300, 30, 1), tmp_path / "export"
    table, checkpoints = pq.read_table(data), f"file://{tmp_path}/checkpoints"
    evaluate = ["evaluate", f"--checkpoint={checkpoints}", f"--data={data}"]
    local = [rust_programs() / "psctl", "local", "--coordinators=1", "--servers=1", "--"]
    output(*local, *evaluate, f"--scores={tmp_path}/logits")
    expected = 1 / (1 + np.exp(-np.loadtxt(tmp_path / "logits")))
    assert expected.std() > 0.1

    flags = [f"--from={checkpoints}", f"--to={export}", "--register=agreement", "-o", "json"]
    uri = json.loads(output("psctl", "export", "ctr", *flags))["registered"]["uri"]
    out = tmp_path / "scores.parquet"
    output("psctl", "predict", f"--model={export}", f"--data={data}", "--keep=id", f"--to={out}")
    model, pyfunc = downpour.load(export), mlflow.pyfunc.load_model(uri)
    frame = table.to_pandas(types_mapper={pa.int64(): pd.Int64Dtype()}.get)
    printed = output(sys.executable, ROOT / "python/tests/score.py", "--predictions", export, data)
    scores = {
        "psctl predict": pq.read_table(out).sort_by("id")["click"],
        "load, Arrow": model.predict(table)["click"],
        "load, pandas": model.predict(frame)["click"],
        "load, Polars": model.predict(pl.read_parquet(data))["click"],
        "pyfunc": pyfunc.predict(frame)["click"],
        "score.py": np.loadtxt(io.StringIO(printed)),
    }
    with pytest.raises(downpour.DataError, match=r"user.*Int64"):
        pyfunc.predict(table.to_pandas())

    # The protocol has no null, so a missing key is the empty string.
    rows = table.to_pydict()
    columns = {
        "user": ("object", [str(user or "") for user in rows["user"]]),
        "city": ("object", [city or "" for city in rows["city"]]),
        "tags": ("object", [[*(tags or []), "", "", ""][:3] for tags in rows["tags"]]),
        "price": ("float64", rows["price"]),
    }
    with serve(tmp_path / "log", "--model", export) as [address]:
        scores |= json.loads(output(clients, "-c", TRITON, address, input=json.dumps(columns)))

    def in_spark(rows):
        scored = rows.select("id", udf(sql.struct(*columns)).alias("score")).collect()
        return [row.score for row in sorted(scored)]

    udf, rows = mlflow.pyfunc.spark_udf(spark, uri), spark.read.parquet(str(data))
    # Depending on its version and settings, Spark rounds the IDs of a batch that has a null.
    for prefers_integers in ("false", "true"):
        spark.conf.set(EXACT_INTEGERS, prefers_integers)
        try:
            scores[f"Spark, {prefers_integers=}"] = in_spark(rows)
        except Exception as error:
            assert prefers_integers == "false" and EXACT_INTEGERS in str(error)
    scores["Spark, strings"] = in_spark(rows.withColumn("user", rows.user.cast("string")))

    gaps = {
        way: float(np.abs(np.asarray(values) - expected).max()) for way, values in scores.items()
    }
    print(f"largest difference from training: {max(gaps.values()):.1e}; {gaps}")
    assert all(gap < 1e-5 for gap in gaps.values()), gaps
