"""Labels with many classes, from the schema to the model server."""

import json
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from clusters import JOB, Cluster, Follower, wait_until
from sklearn import metrics as reference
from support import psctl
from test_lifecycle import Undeclared
from test_serve import call, is_ready, serve

import downpour
from downpour import metrics
from downpour.errors import DataError, UsageError

CLASSES = ["skip", "view", "buy"]
ACTION = {"column": "action", "classes": CLASSES}
SCHEMA = {
    "dim": 4,
    "user": "user",
    "key": [{"column": "item"}],
    "number": [{"column": "x"}],
    "label": [ACTION],
}
#: The numbers of `scored` are the model's results.
SCORED = SCHEMA | {"number": [{"columns": "z0..z3"}], "label": [{"column": "click"}, ACTION]}


def events(rows=2048, seed=0):
    """The item decides the action in nine of ten rows."""
    random = np.random.default_rng(seed)
    item = random.integers(12, size=rows)
    index = np.where(random.random(rows) < 0.9, item % 3, random.integers(3, size=rows))
    columns = {"user": random.integers(40, size=rows), "item": item, "x": random.random(rows)}
    return pd.DataFrame(columns | {"action": np.array(CLASSES)[index], "click": item % 2})


def indices(frame):
    return frame.action.map(CLASSES.index).to_numpy()


def scored(rows):
    frame = events(rows)
    random = np.random.default_rng(1)
    means = np.column_stack([frame.click, np.eye(3)[indices(frame)]])
    frame[["z0", "z1", "z2", "z3"]] = random.normal(means).astype(np.float32)
    return frame.assign(w=random.random(rows).astype(np.float32))


def expected_metrics(logits, labels, weights=None):
    probabilities = torch.tensor(np.array(logits)).double().softmax(1).numpy()
    best = probabilities.argmax(1)
    options = {"sample_weight": None if weights is None else np.array(weights, np.float64)}
    shares = np.bincount(labels, options["sample_weight"])
    constant = np.broadcast_to(shares / shares.sum(), probabilities.shape)
    loss = reference.log_loss(labels, probabilities, **options)
    return {
        "accuracy": reference.accuracy_score(labels, best, **options),
        "macro_f1": reference.f1_score(labels, best, average="macro", **options),
        "auc": reference.roc_auc_score(labels, probabilities, multi_class="ovr", **options),
        "average_precision": reference.average_precision_score(labels, probabilities, **options),
        "logloss": loss,
        "normalized_entropy": loss / reference.log_loss(labels, constant, **options),
    }


def assert_metrics(report, expected):
    assert {name: report[name] for name in expected} == pytest.approx(expected, abs=1e-6)


class Table(torch.nn.Module):
    """Has the logits of each item."""

    def __init__(self, finish=torch.clone, width=3):
        super().__init__()
        self.table = downpour.nn.Embedding("item", width, init=downpour.init.Normal(0, 0.5))
        self.finish = finish

    def forward(self, batch):
        return self.finish(self.table(batch["item"]))


def results(job, model, frame, schema):
    with torch.no_grad():
        return torch.cat([model.eval()(batch) for batch in job.loader(frame, schema, train=False)])


@pytest.mark.parametrize("weighted", [False, True])
def test_functions_match_scikit_learn(weighted):
    frame = scored(3000)
    arguments = (frame[["z1", "z2", "z3"]].to_numpy(), indices(frame))
    arguments += (frame.w.to_numpy(),) if weighted else ()
    for name, expected in expected_metrics(*arguments).items():
        function = getattr(metrics, name.replace("logloss", "log_loss"))
        assert function(*arguments) == pytest.approx(expected, abs=1e-6), name
    with pytest.raises(ValueError, match="from 0 to 2"):
        metrics.accuracy([[0, 1, 2]], [3])
    with pytest.raises(ValueError, match="samples, classes"):
        metrics.macro_f1([0.5, 1], [0, 1])


@pytest.mark.parametrize("kind", ["logits", "probabilities"])
def test_report_matches_scikit_learn_beside_a_binary_label(job, kind):
    def predict(batch):
        click, action = batch.numbers.split([1, 3], 1)
        squashed = torch.cat([click.sigmoid(), action.softmax(1)], 1)
        return batch.numbers if kind == "logits" else squashed

    frame = scored(3000)
    frame.loc[:99, "action"] = None
    job.optimizer(Table())
    report = job.evaluate(frame, SCORED | {"weight": "w"}, predict, outputs=kind)["labels"]
    known = frame[100:]
    expected = expected_metrics(known[["z1", "z2", "z3"]], indices(known), known.w)
    assert_metrics(report["action"], expected)
    assert report["action"]["coverage"]["macro_f1"]["reasons"] == {"missing_label": 100}
    assert report["action"]["rmse"] is None and report["click"]["macro_f1"] is None
    precision = reference.average_precision_score(frame.click, frame.z0, sample_weight=frame.w)
    assert_metrics(report["click"], {"average_precision": precision})


@pytest.mark.full
def test_three_workers_match_scikit_learn(cluster, job, tmp_path):
    frame = scored(100_000)
    frame["user"] = np.arange(len(frame)) // 100
    frame["click"] = frame.click * (1 + frame.user % 2 * (frame.item % 4))
    frame.to_parquet(tmp_path / "data.parquet", row_group_size=5000)
    labels = [{"column": "click", "objective": "regression"}, ACTION]
    schema = SCORED | {"label": labels}
    binary = SCORED | {"label": [{"column": "click", "threshold": 0}, ACTION]}
    barrier = threading.Barrier(3, timeout=120)

    def work(index):
        sizes = []

        def predict(batch):
            sizes.append(len(batch))
            if len(sizes) == 2:
                barrier.wait()
            return batch.numbers

        with cluster.job(job.name, worker=index) as own:
            own.optimizer(Table())
            barrier.wait()
            options = {"outputs": "logits", "shared": "numbers"}
            report = own.evaluate(tmp_path / "data.parquet", binary, predict, **options)
            rows = sum(sizes)
            ranked = own.evaluate(tmp_path / "data.parquet", schema, predict, k=5, **options)
            return report, rows, ranked

    with ThreadPoolExecutor(3) as pool:
        reports, rows, rankings = zip(*pool.map(work, (1, 2, 3)), strict=True)
    assert sum(rows) == len(frame) and min(rows) > 0
    expected = expected_metrics(frame[["z1", "z2", "z3"]], indices(frame))
    precision = reference.average_precision_score(frame.click > 0, frame.z0)
    lists = [frame[column].to_numpy().reshape(-1, 100) for column in ("click", "z0")]
    for report, ranked in zip(reports, rankings, strict=True):
        assert_metrics(report["labels"]["action"], expected)
        assert_metrics(report, {"average_precision": precision})
        assert_metrics(ranked, {"ndcg@5": reference.ndcg_score(*lists, k=5)})


def test_values_become_indices_or_an_error():
    def labels(values, classes):
        label = {"column": "y", "classes": classes, "optional": True}
        [batch] = downpour.Dataset({"y": values}, {"label": [label]})
        return batch.labels.nan_to_num(-1).tolist()

    assert labels(["buy", None, "skip"], CLASSES) == [2, -1, 0]
    assert labels([30, 10], [10, 20, 30]) == labels(["30", "10"], [10, 20, 30]) == [2, 0]
    assert labels([4.5, 5.0, np.nan], [4, "4.5", 5]) == [1, 2, -1]
    with pytest.raises(DataError, match=r'row 2.*"Buy" is not among'):
        labels(["buy", "Buy"], CLASSES)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"classes": ["one"]}, "from 2 to 1024"),
        ({"classes": [1, "1.0"]}, "the same value"),
        ({"classes": [], "objective": "multiclass"}, "list them in `classes`"),
        ({"objective": "regression"}, "`objective` does not suit"),
        ({"positive_weight": 2}, "`weight` column"),
    ],
)
def test_invalid_settings_are_refused(settings, message):
    with pytest.raises(UsageError, match=message):
        downpour.Schema({"label": [ACTION | settings]})


def test_infer_lists_the_classes_of_words():
    schema = downpour.Schema.infer(events(300), label="action")
    assert schema.classes == {"action": ("buy", "skip", "view")}
    assert schema.objectives == {"action": "multiclass"}


FINISHES = {
    "logits": torch.clone,
    "log-probabilities": lambda logits: logits.log_softmax(1),
    "probabilities": lambda logits: logits.softmax(1),
}


@pytest.mark.parametrize("kind", FINISHES)
def test_loss_and_export_follow_the_kind_of_results(job, tmp_path, kind):
    frame = events(256)
    frame.loc[:9, "action"] = None
    schema = SCHEMA | {"label": [ACTION | {"optional": True, "loss_weight": 0.5}]}
    model = Table(FINISHES[kind])
    job.optimizer(model)
    logits = results(job, model, frame, schema)
    logits = logits.log() if kind == "probabilities" else logits
    expected = 0.5 * F.cross_entropy(logits[10:], torch.tensor(indices(frame[10:])))
    [epoch] = job.fit(model, frame, schema, epochs=1, batch_size=256)["train"]
    assert epoch["loss"] == pytest.approx(float(expected), abs=1e-5)
    assert job.signature.objectives == {"action": "multiclass"}

    job.export(tmp_path / "model")
    expected = results(job, model, frame, schema)
    expected = expected if kind == "probabilities" else expected.softmax(1)
    predicted = np.stack(downpour.load(tmp_path / "model").predict(frame).action)
    np.testing.assert_allclose(predicted, expected, atol=1e-6)


def test_results_that_are_no_distribution_are_refused(job):
    model = Table(torch.sigmoid)
    with pytest.raises(UsageError, match="do not sum to 1"):
        job.fit(model, events(64), SCHEMA)
    model.finish = lambda logits: logits[:, 0]
    with pytest.raises(UsageError, match="a column for each class"):
        job.fit(model, events(64), SCHEMA)
    model.finish = torch.clone
    with pytest.raises(ValueError, match="multiclass label"):
        job.evaluate(events(64), SCHEMA, outputs="values")
    with pytest.raises(UsageError, match="one score per row"):
        job.evaluate(events(64), SCHEMA, k=5)
    with pytest.raises(UsageError, match="has `classes`"):
        downpour.models.TwoTower(SCHEMA, "item")


def test_the_order_of_the_classes_belongs_to_the_model(job):
    model = Table()
    job.fit(model, events(64), SCHEMA, epochs=1)
    with pytest.raises(UsageError, match="classes"):
        job.evaluate(events(64), SCHEMA | {"label": [ACTION | {"classes": CLASSES[::-1]}]})


HISTORY = {"column": "user", "name": "seen", "table": "item", "pool": "padded", "max_len": 1}


RANKERS = [pytest.param(name, marks=pytest.mark.full) for name in ("DCNv2", "DLRM", "DIN", "MMoE")]


@pytest.mark.parametrize("name", ["DeepFM", *RANKERS])
def test_ready_models_learn_and_stop_on_classes(cluster, tmp_path, caplog, name):
    labels = [ACTION] if name == "DeepFM" else [{"column": "click"}, ACTION]
    schema = SCHEMA | {"key": [{"column": "item"}, HISTORY], "label": labels}
    monitor = "macro_f1" if name == "DeepFM" else "action.macro_f1"
    validation = downpour.Validation(events(512, seed=1), monitor=monitor, keep_best=True)
    torch.manual_seed(0)
    with cluster.job(f"classes-{name}", shards=1, checkpoints=tmp_path) as job:
        model = getattr(downpour.models, name)(schema)
        # DLRM sees the item only in dot products.
        epochs = 5 if name == "DLRM" else 2
        history = job.fit(model, events(), epochs=epochs, batch_size=32, validation=validation)
    cluster.delete_job(job.name)
    assert history["best"]["value"] > 0.85
    assert "constant prediction" not in caplog.text


def test_a_model_that_learns_nothing_gets_a_warning(job, caplog):
    model = Table(lambda logits: 0 * logits + torch.tensor([1.0, 0.0, -1.0]))
    job.fit(model, events(), SCHEMA, epochs=1, batch_size=64, outputs="logits")
    assert "no better than that of a constant prediction (1.09" in caplog.text


def test_served_probabilities_equal_those_of_the_model(job, tmp_path):
    schema = SCHEMA | {
        "key": [{"columns": ["user", "item"]}],
        "label": [ACTION, {"column": "click"}],
    }
    model = downpour.models.DCNv2(schema, hidden=[8])
    job.fit(model, events(), epochs=1, batch_size=128)
    job.export(tmp_path / "model")
    frame = events(20, seed=1)
    logits = results(job, model, frame, schema)
    expected = torch.cat([logits[:, :3].softmax(1), logits[:, 3:].sigmoid()], 1)

    def check(*columns):
        np.testing.assert_allclose(np.column_stack(columns), expected, atol=1e-6)

    loaded = downpour.load(tmp_path / "model")
    assert loaded.classes == {"action": tuple(CLASSES)}
    predicted = loaded.predict(frame)
    check(np.stack(predicted.action), predicted.click)

    frame.to_csv(tmp_path / "rows.csv", index=False)
    flags = ["--model=model", "--data=rows.csv", "--to=scores.csv"]
    subprocess.run(["psctl", "predict", *flags], cwd=tmp_path, check=True)
    written = pd.read_csv(tmp_path / "scores.csv")
    assert list(written) == ["action_skip", "action_view", "action_buy", "click"]
    check(written)

    inputs = [
        {"name": name, "datatype": datatype, "shape": [20], "data": frame[name].tolist()}
        for name, datatype in [("user", "INT64"), ("item", "INT64"), ("x", "FP64")]
    ]
    with serve(tmp_path / "log", f"--model={tmp_path}/model") as addresses:
        path = f"/v2/models/{job.name}"
        metadata = json.loads(call(addresses[-1], path))
        body = json.dumps({"inputs": inputs}).encode()
        action, click = json.loads(call(addresses[-1], f"{path}/infer", body))["outputs"]
    assert metadata["outputs"][0]["classes"] == CLASSES
    check(np.reshape(action["data"], action["shape"]), click["data"])


@pytest.mark.full
def test_a_follower_serves_the_classes_of_each_version(tmp_path):
    location = tmp_path / "saved"
    frame = events(20, seed=1)
    inputs = [
        {"name": name, "datatype": datatype, "shape": [20], "data": frame[name].tolist()}
        for name, datatype in [("item", "INT64"), ("x", "FP64")]
    ]

    def fit(job, model, seed):
        # A stream stores the network, which a follower needs.
        job.fit(model, stream(tmp_path / "events", events(512, seed)), batch_size=64)
        job.save()
        return results(job, model, frame, model.schema).softmax(1)

    def check(expected, classes):
        follower.catch_up()
        path = f"/v2/models/{JOB}"
        assert json.loads(call(follower.address, path))["outputs"][0]["classes"] == classes
        body = json.dumps({"inputs": inputs}).encode()
        [served] = json.loads(call(follower.address, f"{path}/infer", body))["outputs"]
        np.testing.assert_allclose(np.reshape(served["data"], (20, 3)), expected, atol=1e-5)

    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = downpour.models.DeepFM(SCHEMA, hidden=[4])
        expected = fit(job, model, 0)
        follower = Follower(tmp_path, location)
        cluster.callback(follower.kill)
        wait_until(lambda: is_ready(follower.address))
        check(expected, CLASSES)
        expected = fit(job, model, 2)
        check(expected, CLASSES)

        cluster.leave()
        job = cluster.job(location, fresh=True, warm_start=location / JOB)
        model = downpour.models.DeepFM(SCHEMA, hidden=[4])
        job.optimizer(model)
        torch.testing.assert_close(results(job, model, frame, SCHEMA).softmax(1), expected)
        job.save()

        cluster.leave()
        job = cluster.job(
            location, fresh=True, warm_start=location / JOB, warm_start_variables=["*"]
        )
        schema = SCHEMA | {"label": [ACTION | {"classes": CLASSES[::-1]}]}
        reordered = fit(job, downpour.models.DeepFM(schema, hidden=[4]), 3)
        check(expected, CLASSES)
        follower.obey("promote")
        check(reordered, CLASSES[::-1])


@pytest.mark.parametrize("source", ["job", "checkpoint", "export"])
def test_classes_are_checked_through_a_job_without_a_schema(cluster, job, tmp_path, source):
    def train(source, classes, **options):
        schema = SCHEMA | {"label": [ACTION | {"classes": classes}]}
        with cluster.job("last", shards=1, warm_start=source, fresh=True, **options) as last:
            last.fit(Undeclared(schema, hidden=[4]), events(64), batch_size=32)

    job.fit(Undeclared(SCHEMA, hidden=[4]), events(64), batch_size=32)
    with cluster.job("middle", shards=1, warm_start=job.name, fresh=True) as middle:
        middle.optimizer(Undeclared(SCHEMA, hidden=[4]))
        assert middle.schema is None
        middle.save(tmp_path / "checkpoint")
        middle.export(tmp_path / "export", weights_only=True)
    source = "middle" if source == "job" else tmp_path / source
    with pytest.raises(UsageError, match=r"label `action`.*classes.*warm_start_variables"):
        train(source, CLASSES[::-1])
    train(source, CLASSES)
    train(source, CLASSES[::-1], warm_start_variables=["item"])
    for name in ("middle", "last"):
        cluster.delete_job(name)


def stream(folder, frame, **options):
    folder.mkdir(exist_ok=True)
    frame.to_parquet(folder / f"{len(list(folder.iterdir()))}.parquet")
    return downpour.Stream(folder, follow=False, **options)


def stream_status(cluster, job):
    return json.loads(psctl(cluster, "job", "describe", job.name, "-o", "json"))["stream"]


@pytest.mark.parametrize("kind", ["logits", "probabilities"])
def test_windows_have_the_scores_from_before_training(cluster, job, tmp_path, kind):
    model = Table(FINISHES[kind])
    optimizer = job.optimizer(model)
    seen = []
    for batch in job.loader(stream(tmp_path / "events", events()), SCHEMA, 64):
        logits = model(batch).log() if kind == "probabilities" else model(batch)
        seen.append((batch.labels.long(), logits.detach().softmax(1)))
        optimizer.zero_grad()
        F.cross_entropy(logits, batch.labels.long()).backward()
        optimizer.step()
    labels, probabilities = map(np.concatenate, zip(*seen, strict=True))
    [window] = stream_status(cluster, job)["windows"]
    auc = reference.roc_auc_score(labels, probabilities, multi_class="ovr", average="micro")
    assert window["log_loss"] == pytest.approx(reference.log_loss(labels, probabilities), abs=1e-5)
    assert window["auc"] == pytest.approx(auc, abs=0.003)
    assert (window["samples"], window["calibration"]) == (2048, None)


@pytest.mark.parametrize("fault", ["log loss", "were equal"])
def test_bad_labels_break_the_limit_of_a_stream(cluster, tmp_path, fault):
    frame = events()
    bad = frame.assign(action="skip" if fault == "were equal" else frame.action[::-1].to_numpy())
    name = f"limited-{fault.split()[-1]}"
    with cluster.job(name, shards=1, checkpoints=tmp_path / "saved") as job:
        model = Table()
        job.optimizer(model, sparse=downpour.optim.SGD(lr=8.0))

        def train(data):
            source = stream(tmp_path / "events", data, max_log_loss=0.8)
            job.fit(model, source, SCHEMA, batch_size=64)
            return stream_status(cluster, job)["breach"]

        assert train(frame) is None
        assert fault in train(bad)
    cluster.delete_job(job.name)


@pytest.mark.full
def test_a_compiled_step_has_the_same_loss(cluster):
    losses = []
    for backend in (False, "aot_eager"):
        torch.manual_seed(0)
        with cluster.job("compiled-classes", shards=1) as job:
            model = downpour.models.DeepFM(SCHEMA, hidden=[4])
            history = job.fit(model, events(512), epochs=1, batch_size=64, compile=backend)
        cluster.delete_job(job.name)
        losses.append(history["train"][0]["loss"])
    assert losses[1] == pytest.approx(losses[0], abs=1e-5)


@pytest.mark.full
def test_a_registered_model_returns_the_probabilities(cluster, experiment, tmp_path):
    import mlflow

    frame = events(64)
    with cluster.job("registered-classes", shards=1) as job:
        model = Table()
        job.fit(model, frame, SCHEMA, epochs=1)
        job.export(tmp_path / "model", register=job.name)
        expected = results(job, model, frame, SCHEMA).softmax(1)
    predicted = mlflow.pyfunc.load_model(f"models:/{job.name}/1").predict(frame)
    np.testing.assert_allclose(np.stack(predicted.action), expected, atol=1e-6)
