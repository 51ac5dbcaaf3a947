"""A callback ends `job.fit` on all workers."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pandas as pd
import pytest
from clusters import Counter, counts
from exactly_once import SCHEMA as KEYS
from pages import blocks, run
from support import SCHEMA, Net, write_clicks

import downpour
from downpour.callbacks import Callback, Event


class Stopper(Callback):
    """Stops at the `count`th event of a kind."""

    def __init__(self, kind, count=1):
        self.kind = kind
        self.left = count
        self.validations = []

    def on_metrics(self, event):
        if event.validation is not None:
            self.validations.append(event.validation)
        self.left -= event.kind == self.kind
        if self.left == 0:
            event.stop()


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet")


@pytest.mark.parametrize(
    ("workers", "consistency"),
    [(1, "async"), (3, "async"), pytest.param(2, "sync", marks=pytest.mark.full)],
)
def test_all_workers_end_on_the_best_model(cluster, job, clicks, tmp_path, workers, consistency):
    job.consistency = consistency
    job.close()
    barrier = threading.Barrier(workers, timeout=60)
    scored = []

    def work(index):
        def evaluate():
            scored.append(own.evaluate(clicks)["logloss"])
            # The second model is the best.
            return {"score": -abs(len(scored) - 2.0)}

        validation = downpour.Validation(evaluate, monitor="score:max", keep_best=True)
        options = {"epochs": 500, "batch_size": 100, "validation": validation}
        with cluster.job(job.name, worker=index, workers=workers, checkpoints=tmp_path) as own:
            model = Net()
            own.optimizer(model)
            barrier.wait()
            history = own.fit(
                model, clicks, SCHEMA, callbacks=[Stopper("validation", 3)], **options
            )
            return (
                history["stopped_early"],
                history["best"]["epoch"],
                own.evaluate(clicks)["logloss"],
            )

    with ThreadPoolExecutor(workers) as pool:
        results = list(pool.map(work, range(workers)))
    assert results == [(True, 2, pytest.approx(scored[1], abs=1e-7))] * workers
    assert 3 <= len(scored) <= 4 and scored[2] != scored[1]
    with cluster.job(job.name, checkpoints=tmp_path, fresh=False) as again:
        assert not again.fit(Net(), clicks, SCHEMA, epochs=500, batch_size=100)["train"]


def test_a_stop_between_validations_scores_the_last_model(job, clicks):
    stopper = Stopper("train")
    validation = downpour.Validation(clicks, keep_best=True)
    options = {"batch_size": 10, "log_every": "3steps", "validation": validation, "epochs": 9}
    history = job.fit(Net(), clicks, SCHEMA, callbacks=[stopper], **options)
    [last] = stopper.validations
    assert (last.stops, last.is_best, last.epoch, history["stopped_early"]) == (True, True, 0, True)
    assert job.evaluate(clicks)["auc"] == pytest.approx(history["best"]["value"])


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_stop_without_validation_keeps_each_trained_row(job, tmp_path, is_stream):
    keys = list(range(1, 4001))
    pd.DataFrame({"key": keys}).to_parquet(tmp_path / "0.parquet")
    counter = Counter(job)
    seen = []

    def loss(batch):
        seen.extend(batch["key"].tolist())
        return -counter.table(batch["key"]).sum() * 8 / len(batch)

    data = downpour.Stream(tmp_path) if is_stream else tmp_path
    options = {"batch_size": 8, "log_every": "3steps", "callbacks": [Stopper("train")]}
    history = job.fit(counter, data, KEYS, loss=loss, **options)
    assert history["stopped_early"] and "stopped early" in repr(history)
    assert 24 <= len(seen) < 400
    trained = set(seen)
    assert counts(job, keys) == pytest.approx([int(key in trained) for key in keys])


def test_a_stop_after_the_end_does_not_stop_the_next_fit(job, clicks):
    model = Net()
    options = {"epochs": 1, "batch_size": 100, "validation": clicks}
    history = job.fit(model, clicks, SCHEMA, callbacks=[Stopper("validation")], **options)
    assert not history["stopped_early"]
    assert job.fit(model, clicks, **options)["train"][0]["samples"] == 800
    with pytest.raises(downpour.UsageError, match="only an event that"):
        Event("train", 1, {}).stop()


@pytest.mark.full
def test_optuna_prunes_a_trial_and_no_job_is_left(cluster, tmp_path, monkeypatch):
    pytest.importorskip("optuna", reason="only the full tier installs Optuna")
    scope = run(blocks("guides/hyperparameters.md"), tmp_path)
    optuna = scope["optuna"]
    study = optuna.create_study(pruner=optuna.pruners.ThresholdPruner(lower=2))
    scope["cluster"] = cluster
    monkeypatch.chdir(tmp_path / "project")
    study.optimize(scope["objective"], n_trials=1)
    [trial] = study.trials
    assert trial.state == optuna.trial.TrialState.PRUNED and len(trial.intermediate_values) == 1
    assert not [name for name in cluster.jobs() if name.startswith("search/")]
