"""The defaults of `Job.fit` for small data, the stop rule, and the warning about memorized IDs."""

import json
from contextlib import suppress
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
from support import SCHEMA, Net, in_two_workers, loss_of, write_clicks

import downpour
from downpour.models import DeepFM, TwoTower

IDS = {"dim": 16, "key": [{"columns": ["user", "item", "slot"]}], "label": [{"column": "click"}]}


class Interrupted(BaseException):
    pass


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", 200)


def long_tail(rows, ids):
    """Returns clicks whose users and items follow a power law."""
    random = np.random.default_rng(0)
    shares = 1 / np.arange(10, ids + 10) ** 0.8
    user, item = random.choice(ids, size=(2, rows), p=shares / shares.sum())
    slot = random.integers(20, size=rows)
    logit = 0.5 * random.normal(size=ids)[user] + 0.5 * random.normal(size=ids)[item]
    logit += random.normal(size=20)[slot] + random.logistic(size=rows)
    return pd.DataFrame({"user": user, "item": item, "slot": slot, "click": logit > 1})


def batch_sizes(job, data, schema=SCHEMA, steps=None, **options):
    """Returns the sizes of the batches of `fit`, which is interrupted after `steps`."""
    model = Net()
    sizes = []

    def loss(batch):
        if len(sizes) == steps:
            raise Interrupted
        sizes.append(len(batch))
        return loss_of(model, batch)

    with suppress(Interrupted):
        job.fit(model, data, schema, loss=loss, **options)
    return sizes


def numbered(rows):
    row = np.arange(rows)
    return pd.DataFrame({"t": row % 7, "row": row, "click": row % 2, "request": row // 100})


@pytest.mark.parametrize(
    ("rows", "settings", "options", "size"),
    [
        (200, {}, {}, 32),
        (10_000, {}, {}, 256),
        (35_000, {}, {}, 1024),
        (35_000, {"where": "t = 0"}, {}, 128),
        (2000, {}, {"batch_size": 1024}, 1024),
        (2000, {"group": "request"}, {}, 1000),
    ],
)
def test_default_batch_size_suits_the_data(job, rows, settings, options, size):
    assert batch_sizes(job, numbered(rows), SCHEMA | settings, steps=1, **options) == [size]


def test_a_stream_keeps_the_large_batches(job, tmp_path):
    numbered(500).to_parquet(tmp_path / "first.parquet")
    assert batch_sizes(job, downpour.Stream(tmp_path, follow=False)) == [500]


def test_resumed_run_keeps_its_batch_size_as_files_arrive(cluster, job, tmp_path):
    numbered(640).to_csv(tmp_path / "first.csv", index=False)
    first = batch_sizes(job, tmp_path, steps=3)
    job.close()
    numbered(20_000).to_csv(tmp_path / "second.csv", index=False)
    with cluster.job(job.name) as resumed:
        assert first + batch_sizes(resumed, tmp_path) == [32] * 20


def test_workers_choose_the_same_batch_size(cluster, job):
    def work(job, barrier):
        barrier.wait()
        return batch_sizes(job, numbered(4096))

    first, second = in_two_workers(cluster, job, work)
    assert first + second == [128] * 32


def fit_with_scores(job, clicks, scores, interrupted_at=None):
    """Trains epochs of 10 steps, and returns the history. `scores` has the AUC of each epoch."""

    def evaluate():
        epoch = job.progress // 200
        if epoch == interrupted_at:
            raise Interrupted
        return {"auc": scores[epoch - 1]}

    validation = downpour.Validation(evaluate, patience=2, patience_steps=40, min_gain=0.1)
    return job.fit(Net(), clicks, SCHEMA, batch_size=20, validation=validation)


#: The third epoch has the last gain, and the sixth the best score.
SCORES = [0.6, 0.5, 0.8, 0.7, 0.801, 0.802, 0.7]


def assert_stopped_after_the_last_score(histories):
    assert sum(len(history["validation"]) for history in histories) == len(SCORES)
    for history in histories:
        assert history["stopped_early"]
        assert (history["best"]["epoch"], history["best"]["value"]) == (6, 0.802)


def test_stop_counts_the_steps_of_all_workers(cluster, job, clicks):
    def work(job, barrier):
        barrier.wait()
        return fit_with_scores(job, clicks, SCORES)

    assert_stopped_after_the_last_score(in_two_workers(cluster, job, work))


def test_stop_rule_survives_a_restore(cluster, job, clicks, tmp_path):
    job.close()
    options = {"checkpoints": tmp_path / "checkpoints", "shards": 2}
    with cluster.job(job.name, **options) as first:
        with pytest.raises(Interrupted):
            fit_with_scores(first, clicks, SCORES, interrupted_at=6)
        first.save()
    cluster.delete_job(job.name)
    with cluster.job(job.name, **options) as resumed:
        history = fit_with_scores(resumed, clicks, SCORES)
    assert [entry["auc"] for entry in history["validation"]] == SCORES[5:]
    assert history["stopped_early"]


def test_stop_on_a_small_improvement_keeps_that_model(job, clicks):
    scores = [0.6, 0.8, 0.801, 0.802, 0.803, 0.804]
    history = fit_with_scores(job, clicks, scores)
    assert history["stopped_early"]
    assert (history["best"]["epoch"], job.progress) == (6, 6 * 200)


@pytest.mark.parametrize("options", [{"patience_steps": 5}, {"min_gain": 0.1}])
def test_options_of_the_stop_rule_need_a_patience(job, clicks, options):
    with pytest.raises(downpour.UsageError, match="require `patience`"):
        job.fit(Net(), clicks, SCHEMA, validation=downpour.Validation(clicks, **options))


def test_run_that_may_stop_early_shows_no_time_left(job, clicks, tmp_path, capsys):
    validation = downpour.Validation(lambda: {"auc": 0.5}, patience=1)
    job.fit(Net(), clicks, SCHEMA, validation=validation, progress=True, log_dir=tmp_path)
    bars = [line for line in capsys.readouterr().err.splitlines() if "samples/s" in line]
    assert bars
    assert not any("%|" in line or "<" in line for line in bars), bars
    last = json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])
    assert last.get("planned_samples") is None


def memorizing(job):
    return [warning for warning in job.warnings if "memorizing rare IDs" in warning]


def test_memorizing_rare_ids_warns_from_the_second_epoch(job):
    frame = long_tail(50_000, 30_000)
    train = frame[:35_000]
    test = frame[35_000:]
    torch.manual_seed(0)
    model = DeepFM(IDS)
    job.fit(model, train)
    first = job.evaluate(test)["auc"]
    assert not memorizing(job)
    job.fit(model, train)
    [warning] = memorizing(job)
    assert 'feature "user"' in warning or 'feature "item"' in warning
    assert job.evaluate(test)["auc"] < first - 0.02


def test_one_of_two_workers_notices_the_memorizing(cluster, job):
    def work(job, barrier):
        barrier.wait()
        job.fit(DeepFM(IDS), long_tail(8000, 5000), epochs=3)
        return memorizing(job)

    assert any(in_two_workers(cluster, job, work))


@pytest.mark.parametrize("kind", ["frequent keys", "retriever"])
def test_sound_runs_get_no_warning_of_memorizing(job, kind):
    torch.manual_seed(0)
    if kind == "retriever":
        job.fit(TwoTower(IDS, "item"), long_tail(4000, 2000), epochs=3, batch_size=256)
    else:
        job.fit(DeepFM(IDS), long_tail(8000, 50), epochs=3, batch_size=256)
    assert not memorizing(job)


@pytest.mark.parametrize("is_function", [False, True])
def test_a_best_score_belongs_to_its_validation_data(cluster, tmp_path, is_function):
    good = {"item": [0, 1] * 8, "click": [0, 1] * 8}
    bad = good | {"click": [1, 0] * 8}
    schema = {"dim": 1, "key": [{"column": "item"}], "label": [{"column": "click"}]}
    model = DeepFM(schema, hidden=[2])
    bests = []
    with cluster.job(f"revalidated-{is_function}", shards=1, checkpoints=tmp_path) as job:
        for epochs, data in ((3, good), (4, bad), (5, bad)):
            subject = partial(job.evaluate, data) if is_function else data
            validation = downpour.Validation(subject, "1epoch", keep_best=True)
            bests.append(job.fit(model, good, epochs=epochs, validation=validation)["best"])
    cluster.delete_job(job.name)
    assert [best["value"] for best in bests] == [1, 0, 0]
    assert [best["epoch"] for best in bests[1:]] == [4, 4]
