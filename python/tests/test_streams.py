"""Training on data that grows. A folder stands for any source; see test_stream_sources.py."""

import itertools
import json
import os
import shutil
import subprocess
import sys
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import exactly_once
import numpy as np
import pages
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Counter,
    Follower,
    counts,
    current,
    doomed,
    listed,
    new_address,
    run_psctl,
    wait_until,
)
from exactly_once import SCHEMA
from sklearn.metrics import log_loss, roc_auc_score
from support import in_two_workers, psctl, rust_programs

import downpour
from downpour.errors import DataError, DownpourError, UsageError

CLICKS = SCHEMA | {"label": [{"column": "click", "objective": "binary"}]}


class Folder:
    """A folder in which whole files appear."""

    def __init__(self, path):
        self.path = path
        self._numbers = itertools.count()
        self._starts = []
        path.mkdir()

    def add(self, age_s=0, **columns):
        rows = given = pd.DataFrame(columns)
        # A stream refuses a file that starts like an earlier one, so it gets another first row.
        for first in range(1, min(len(given), 32)):
            if not any(rows.head(256).equals(start) for start in self._starts):
                break
            order = [first, *range(first), *range(first + 1, len(given))]
            rows = given.iloc[order].reset_index(drop=True)
        self._starts.append(rows.head(256))
        rows.to_parquet(self.path / "_new")
        os.utime(self.path / "_new", 2 * (time.time() - age_s,))
        (self.path / "_new").rename(self.path / f"{next(self._numbers)}.parquet")

    def add_clicks(self, inverted=False, rows=1024):
        """Adds records of which the odd keys are mostly clicked."""
        keys = np.resize(KEYS, rows)
        is_noise = np.random.default_rng(0).random(rows) < 0.1
        self.add(key=keys, click=keys % 2 ^ is_noise ^ inverted)

    def new(self, **options):
        return downpour.Stream(self.path, follow=False, **options)


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "events")


class Clicks(torch.nn.Module):
    """Has one logit for each key."""

    def __init__(self, job, finish=torch.clone, undo=torch.clone):
        super().__init__()
        self.table = downpour.nn.Embedding("t", 2, init=downpour.init.Constant(0.0))
        self.finish = finish
        self.undo = undo
        self.optimizer = job.optimizer(self, sparse=downpour.optim.SGD(lr=8.0))

    def forward(self, batch):
        return self.finish(self.table(batch["key"]).mean(1))

    def step(self, batch, before_step=lambda logits: None):
        logits = self.undo(self(batch))
        before_step(logits)
        self.optimizer.zero_grad()
        F.binary_cross_entropy_with_logits(logits, batch.labels).backward()
        self.optimizer.step()
        return logits.detach()


def count(job, counter, data, steps=None, batch_size=4):
    with closing(iter(job.loader(data, SCHEMA, batch_size))) as batches:
        for batch in itertools.islice(batches, steps):
            counter.push(batch["key"])


def status(cluster, job):
    return json.loads(psctl(cluster, "job", "describe", job.name, "-o", "json"))["stream"]


def test_daily_runs_train_only_what_is_new(job, folder):
    counter = Counter(job)
    folder.add(key=KEYS[:10])
    count(job, counter, folder.new(), steps=1)
    count(job, counter, folder.new())
    count(job, counter, folder.new())
    # Other data in between must not make the job forget its position.
    count(job, counter, {"key": [99]})
    folder.add(key=KEYS[10:])
    count(job, counter, folder.new())
    assert counts(job) == [1] * 16


def test_a_daily_program_trains_its_replaced_file_before_a_stream(cluster, job, folder, tmp_path):
    orders = tmp_path / "orders.csv"

    def night(keys, steps=None):
        with cluster.job(job.name, worker=1, fresh=False) as worker:
            counter = Counter(worker)
            count(worker, counter, orders)
            folder.add(key=keys)
            count(worker, counter, folder.new(), batch_size=1, steps=steps)

    for order, keys in [(KEYS[0], KEYS[1:4]), (KEYS[4], KEYS[5:8])]:
        orders.write_text(f"key\n{order}\n")
        night(keys)
    night(KEYS[8:12], steps=1)
    orders.write_text(f"key\n{KEYS[12]}\n")
    with pytest.raises(UsageError, match="stream"):
        night([])
    orders.unlink()
    night(KEYS[13:])
    assert counts(job) == [1] * 12 + [0] + [1] * 3


def test_restarted_program_skips_history_and_follows_on(cluster, job, folder):
    def run(job, arriving):
        counter = Counter(job)
        count(job, counter, {"key": list(KEYS[:4])})
        folder.add(key=arriving[:3])
        stream = downpour.Stream(folder.path, max_delay="20ms")
        with closing(iter(job.loader(stream, SCHEMA))) as batches:
            counter.push(next(batches)["key"])
            folder.add(key=arriving[3:])
            counter.push(next(batches)["key"])
        return counts(job)

    run(job, KEYS[4:10])
    with cluster.job(job.name, worker=1) as restarted:
        assert run(restarted, KEYS[10:]) == [1] * 16
        with pytest.raises(UsageError, match="follows a stream"):
            list(restarted.loader({"key": [99]}, SCHEMA))


def test_each_day_returns_to_both_streams(cluster, job, folder, tmp_path):
    folders = [folder, Folder(tmp_path / "other")]
    for day in (1, 2):
        with cluster.job(job.name, worker=day) as restarted:
            counter = Counter(restarted)
            for source, keys in zip(folders, (KEYS[:8], KEYS[8:]), strict=True):
                source.add(key=keys)
                count(restarted, counter, source.new())
            assert counts(restarted) == [day] * 16


def test_bad_data_that_is_learned_in_a_window_is_caught(tmp_path, folder):
    location = tmp_path / "checkpoints"
    history = Folder(tmp_path / "history")
    history.add_clicks()
    folder.add_clicks(inverted=True, rows=4096)
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Clicks(job)
        for batch in job.loader(history.path, CLICKS, 128):
            model.step(batch)
        good = counts(job)
        for steps in (16, None):
            with closing(iter(job.loader(folder.new(min_auc=0.7), CLICKS, 128))) as batches:
                for batch in itertools.islice(batches, steps):
                    model.step(batch)
        job.save()
        stream = cluster.describe()["stream"]
        [window] = stream["windows"]
        assert window["samples"] == 4096 and window["auc"] > 0.7
        assert "in a row" in stream["breach"]
        cluster.leave()
        cluster.psctl("checkpoint", "restore", location, JOB, "--replace", "-y")
        cluster.psctl("stream", "seek", JOB, "now")
        job = cluster.job(location)
        Clicks(job)
        assert not list(job.loader(folder.new(), CLICKS))
        assert counts(job) == good


def test_two_workers_share_a_stream(cluster, job, folder):
    folder.add(key=np.resize(KEYS, 48_000))

    def work(job, barrier):
        counter = Counter(job)
        barrier.wait()
        for batch in job.loader(folder.new(), SCHEMA, 256):
            counter.push(batch["key"])

    in_two_workers(cluster, job, work)
    assert counts(job) == [3000] * 16


@pytest.mark.parametrize("is_stream", [False, True])
def test_replayed_steps_are_applied_once(tmp_path, folder, is_stream):
    folder.add(key=np.resize(KEYS, 48))
    data = folder.new() if is_stream else folder.path
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path, servers=2) as cluster:
        faults = [
            lambda _: cluster.evict_workers(),
            lambda name: cluster.restore(location, name),
            lambda _: cluster.lose_shards(cluster.servers[:1]),
        ]
        for index, fault in enumerate(faults):
            job = cluster.job(location, replicas=1)
            counter = Counter(job)
            with doomed(job.loader(data, SCHEMA, 4, pipeline_depth=1)) as batches:
                # The loader leaves out the repeats that all shards would drop.
                while sum(counts(job)) < 4 * (1 + 3 * index):
                    counter.push(next(batches)["key"])
                name = job.save()
                counter.push(next(batches)["key"])
                assert sum(counts(job)) == 4 * (2 + 3 * index)
                fault(name)
            cluster.leave()
        job = cluster.job(location)
        count(job, Counter(job), data)
        assert counts(job) == [3] * 16


def test_restore_within_a_task_repeats_nothing(tmp_path, folder):
    before = pd.Timestamp.now("UTC") - pd.Timedelta("1min")
    folder.add(key=KEYS)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        counter = Counter(job)
        with closing(iter(job.loader(folder.new(), SCHEMA, 4))) as batches:
            counter.push(next(batches)["key"])
            name = job.save()
        folder.add(key=KEYS)

        def resume(batch_size, time=None):
            cluster.leave()
            restore = ["checkpoint", "restore", location, JOB, f"--checkpoint={name}"]
            cluster.psctl(*restore, "--replace", "-y")
            if time:
                assert "--repeat" in cluster.psctl("stream", "seek", JOB, time, check=False).stderr
                cluster.psctl("stream", "seek", JOB, time, "--repeat")
            job = cluster.job(location, keep_checkpoints=100)
            count(job, Counter(job), folder.new(), batch_size=batch_size)
            return sorted(counts(job))

        assert resume(3) == resume(7) == [2] * 16
        # A seek to before a task cuts it anew, so it repeats the first step and loses nothing.
        assert resume(4, f"{before:%FT%TZ}") == [2] * 12 + [3] * 4
        cluster.psctl("job", "pause", JOB)
        cluster.restore(location, name)
        assert cluster.describe()["paused"]


def test_start_at_the_end_is_saved_even_if_the_first_worker_fails(tmp_path, folder):
    folder.add(key=KEYS[:4], age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        counter = Counter(job)
        count(job, counter, {"key": [99]})
        job.save()
        location.rename(tmp_path / "away")
        location.touch()
        with pytest.raises(DownpourError):
            count(job, counter, folder.new(start="latest"))
        assert cluster.describe()["stream"]
        location.unlink()
        (tmp_path / "away").rename(location)
        folder.add(key=KEYS[4:], age_s=60)
        with doomed(job.loader(folder.new(start="latest"), SCHEMA, 4)) as batches:
            counter.push(next(batches)["key"])
            cluster.restore(location, current(location))
        cluster.leave()
        job = cluster.job(location)
        count(job, Counter(job), folder.new(start="latest"))
        assert counts(job) == [0] * 4 + [1] * 12


@pytest.mark.parametrize(("is_warm", "min_auc"), [(False, None), (False, 0.6), (True, 0.6)])
def test_a_new_job_saves_its_start_at_the_end(tmp_path, folder, is_warm, min_auc):
    folder.add(key=KEYS[:4], age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        with cluster.connection.job("earlier", shards=2) as earlier:
            Counter(earlier).push([99])
        job = cluster.job(location, warm_start="earlier" if is_warm else None)
        count(job, Counter(job), folder.new(start="latest", min_auc=min_auc))
        # No window has vouched for this model, so model servers must not get it.
        assert not cluster.describe()["stream"].get("approved")
        if min_auc:
            restore = ["checkpoint", "restore", location, JOB, "--replace"]
            assert "no checkpoint has passed" in cluster.psctl(*restore, check=False).stderr
        folder.add(key=KEYS[4:], age_s=60)
        cluster.restore(location, current(location))
        job = cluster.job(location)
        count(job, Counter(job), folder.new(start="latest"))
        assert counts(job) == [0] * 4 + [1] * 12


def test_start_at_the_end_is_saved_where_the_operator_says(tmp_path, folder):
    folder.add(key=KEYS[:4], age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job()
        counter = Counter(job)
        count(job, counter, {"key": [99]})
        cluster.psctl("checkpoint", "schedule", JOB, "--to", location, "--every=1h")
        wait_until(lambda: location.exists() and listed(location))
        count(job, counter, folder.new(start="latest"))
        folder.add(key=KEYS[4:], age_s=60)
        cluster.restore(location, current(location))
        job = cluster.job()
        count(job, Counter(job), folder.new(start="latest"))
        assert counts(job) == [0] * 4 + [1] * 12


def test_later_workers_do_not_save_the_start_again(tmp_path, folder):
    folder.add(key=KEYS, age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        for worker in range(3):
            job = cluster.job(location, worker=worker, keep_checkpoints=9)
            count(job, Counter(job), folder.new(start="latest"))
            if worker == 0:
                first = listed(location)
            folder.add(key=KEYS, age_s=60)
        assert counts(job) == [2] * len(KEYS)
        assert listed(location) == first


def test_start_at_the_end_is_saved_after_a_worker_without_a_location(tmp_path, folder):
    folder.add(key=KEYS[:4], age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        early = cluster.job(worker=1)
        counter = Counter(early)
        count(early, counter, folder.new(start="latest"))
        folder.add(key=KEYS[4:8], age_s=60)
        count(early, counter, folder.new(start="latest"))
        job = cluster.job(location)
        count(job, Counter(job), folder.new(start="latest"))
        folder.add(key=KEYS[8:], age_s=60)
        cluster.restore(location, current(location))
        job = cluster.job(location)
        count(job, Counter(job), folder.new(start="latest"))
        assert counts(job) == [0] * 4 + [1] * 12


def test_a_restore_to_before_the_stream_warns_of_its_new_end(tmp_path, folder, caplog):
    folder.add(key=KEYS, age_s=9)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        Counter(job).push()
        job.save()
        cluster.restore(location, current(location))
        job = cluster.job(location)
        count(job, Counter(job), folder.new(start="latest"))
    assert "starts at its present end" in caplog.text


@pytest.mark.parametrize(("copies", "min_auc"), [(0, 0.6), (2500, None)])
def test_start_at_the_end_survives_an_early_failure(tmp_path, folder, copies, min_auc):
    folder.add(key=KEYS[:4], age_s=9)
    for number in range(copies):
        shutil.copy2(folder.path / "0.parquet", folder.path / f"old-{number}.parquet")
    stream = downpour.Stream(folder.path, start="latest", max_delay="20ms", min_auc=min_auc)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster, ThreadPoolExecutor() as pool:

        def arrive():
            wait_until(lambda: cluster.describe().get("stream"))
            folder.add(key=KEYS[4:], age_s=60)

        job = cluster.job(location)
        counter = Counter(job)
        for _ in range(2):
            count(job, counter, {"key": [99]})
        job.save()
        pool.submit(arrive)
        with doomed(job.loader(stream, SCHEMA)) as batches:
            counter.push(next(batches)["key"])
            name = cluster.describe()["stream"]["approved"] if min_auc else current(location)
            cluster.restore(location, name)
        cluster.leave()
        job = cluster.job(location)
        counter = Counter(job)
        for _ in range(2):
            count(job, counter, {"key": [99]})
        count(job, counter, folder.new(start="latest"))
        assert counts(job, [99]) == [2]
        assert counts(job) == [0] * 4 + [1] * 12


def test_skipping_a_rewrite_still_knows_the_trained_files(tmp_path, folder):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        folder.add(key=KEYS[:8], age_s=9)
        count(job, Counter(job), folder.new())
        job.save()
        folder.add(key=KEYS, age_s=5)
        cluster.leave()
        cluster.psctl("stream", "seek", JOB, "now")
        job = cluster.job(location)
        counter = Counter(job)
        count(job, counter, folder.new())
        (folder.path / "0.parquet").rename(folder.path / "renamed.parquet")
        count(job, counter, folder.new())
        assert counts(job) == [1] * 8 + [0] * 8


def test_accumulation_leaves_out_the_applied_batches(tmp_path, folder):
    folder.add(key=KEYS)
    with Cluster(tmp_path) as cluster:
        job = cluster.job()
        counter = Counter(job)
        with doomed(job.loader(folder.new(), SCHEMA, 4)) as batches:
            counter.push(next(batches)["key"])
            counts(job)
            cluster.evict_workers()
        cluster.leave()
        job = cluster.job()
        counter = Counter(job)
        for index, batch in enumerate(job.loader(folder.new(), SCHEMA, 4)):
            (-counter.table(batch["key"]).sum()).backward()
            if index % 2:
                counter.optimizer.step()
                counter.optimizer.zero_grad()
        counter.optimizer.step()
        assert counts(job) == [1] * 16


@pytest.mark.parametrize("result", ["logits", "probabilities", "other"])
def test_windows_have_the_scores_from_before_training(cluster, job, folder, result):
    endings = {"probabilities": (torch.sigmoid, torch.logit), "other": (torch.unbind, torch.stack)}
    model = Clicks(job, *endings.get(result, ()))
    folder.add_clicks(rows=2048)
    loader = job.loader(folder.new(), CLICKS, 64)
    seen = []
    for batch in loader:

        def score(logits, batch=batch):
            if result == "other":
                loader.score(batch, logits)

        seen.append((batch.labels, model.step(batch, score).sigmoid()))
    labels, predictions = map(np.concatenate, zip(*seen, strict=True))
    [window] = status(cluster, job)["windows"]
    assert window["samples"] == 2048
    assert window["log_loss"] == pytest.approx(log_loss(labels, predictions), abs=1e-5)
    assert window["auc"] == pytest.approx(roc_auc_score(labels, predictions), abs=0.003)
    assert window["calibration"] == pytest.approx(predictions.mean() / labels.mean(), abs=1e-5)


def test_a_folder_that_loses_trained_files_warns_of_rewrites(job, folder, caplog):
    model = Counter(job)
    for is_rewritten in (False, True):
        if is_rewritten:
            (folder.path / "0.parquet").unlink()
        folder.add(key=KEYS[::-1] if is_rewritten else KEYS, click=0)
        for batch in job.loader(folder.new(), SCHEMA):
            model.push(batch["key"])
        assert ("sorted or compacted" in caplog.text) == is_rewritten


def test_malformed_records_are_skipped_up_to_a_share(cluster, job, folder, caplog):
    model = Clicks(job)

    def train(**options):
        return sum(len(model.step(batch)) for batch in job.loader(folder.new(**options), CLICKS))

    folder.add(key=KEYS, click=[7] + [0, 1, 0] * 5)
    assert train() == 15
    assert "skipped a malformed record" in caplog.text
    folder.add(key=KEYS, click=[7] * 14 + [0, 1])
    for _ in range(2):
        with pytest.raises(DataError, match=r"14 of the last 16 .* `max_malformed`"):
            train()
    assert train(max_malformed=1) == 2
    assert status(cluster, job)["malformed"] == 15


def test_misspelled_column_of_json_is_an_error(job, folder):
    Clicks(job)
    records = pd.DataFrame({"Key": np.resize(KEYS, 20_000), "click": [0, 1] * 10_000})
    records.to_json(folder.path / "0.jsonl", orient="records", lines=True)
    with pytest.raises(DataError, match='did you mean "Key"'):
        list(job.loader(folder.new(), CLICKS))


def test_options_that_need_an_end_are_refused(job, folder):
    Clicks(job)
    folder.add_clicks()
    with pytest.raises(UsageError, match="trained once"):
        list(job.loader(folder.new(), CLICKS, epochs=2))
    with pytest.raises(UsageError, match="quality limit instead"):
        list(job.loader(folder.new(), CLICKS, validation=downpour.Validation(dict, patience=1)))
    with pytest.raises(ValueError, match="only be trained"):
        job.evaluate(folder.new(), CLICKS)
    with pytest.raises(ValueError, match="quiet stream"):
        job.loader(folder.new(), CLICKS, drop_last=True)
    with pytest.raises(ValueError, match="window must be a time"):
        list(job.loader(folder.new(window="soon"), CLICKS))
    with pytest.raises(UsageError, match="get no scores"):
        list(job.loader(folder.new(min_auc=0.6), CLICKS, 3))


def get(address, path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    return opener.open(f"http://{address}/{path}").read().decode()


@pytest.mark.parametrize("remedy", ["accept", "skip"])
def test_bad_window_is_not_served(tmp_path, folder, remedy):
    location = tmp_path / "checkpoints"
    metrics, dashboard = new_address(), new_address()
    flags = [f"--http={metrics}", f"--dashboard={dashboard}"]
    with Cluster(tmp_path, coordinator_flags=flags) as cluster, ExitStack() as stack:
        job = cluster.job(location, keep_checkpoints=1)
        model = Clicks(job)
        folder.add_clicks()
        for batch in job.loader(folder.new(), CLICKS, 128):
            model.step(batch)
        job.export(tmp_path / "model", outputs="values")
        follower = Follower(tmp_path, location)
        stack.callback(follower.kill)
        stream = downpour.Stream(folder.path, min_auc=0.7, window="1ms", max_delay="20ms")

        def train_a_window(**options):
            for _ in range(2):
                folder.add_clicks(rows=512, **options)
                model.step(next(batches))
                wait_until(lambda: cluster.describe()["stream"]["lag_records"] == 0)
            job.save()
            return pytest.approx(counts(job))

        def served():
            wait_until(follower.counts)
            follower.catch_up()
            return follower.counts()

        batches = iter(job.loader(stream, CLICKS))
        good = train_a_window()
        train_a_window()
        assert served() == good
        train_a_window(inverted=True)
        latest = train_a_window()
        assert served() == good
        follower.kill()
        follower.start()
        assert served() == good
        assert "withheld" in cluster.psctl("job", "describe", JOB).stdout
        wait_until(lambda: 'stream_withheld{job="ctr"} 1' in get(metrics, "metrics"))
        wait_until(lambda: "Calibration" in get(dashboard, "job?name=ctr"))

        if remedy == "accept":
            cluster.psctl("checkpoint", "accept", JOB)
            wait_until(lambda: served() == latest)
        else:
            batches.close()
            cluster.leave()
            with cluster.connection.open(JOB, checkpoint=location) as opened:
                assert counts(opened) == good
            cluster.psctl("checkpoint", "restore", location, JOB, "--replace", "-y")
            assert "twice" in cluster.psctl("stream", "seek", JOB, "1d", check=False).stderr
            cluster.psctl("stream", "seek", JOB, "now")
            job = cluster.job(location, keep_checkpoints=1)
            model = Clicks(job)
            assert counts(job) == good == served()
            # A file's time has the resolution of the kernel's tick.
            time.sleep(0.05)
            batches = iter(job.loader(stream, CLICKS))
        recovered = train_a_window()
        train_a_window()
        assert served() == recovered
        batches.close()

        # Only a later checkpoint records that the served one is approved.
        cluster.leave()
        job = cluster.job(location, fresh=True)
        Counter(job).push()
        job.save()
        before = served()
        run_psctl("checkpoint", "delete", location, JOB, "--keep=1", "--yes")
        follower.kill()
        follower.start()
        assert served() == before


def test_rust_worker_catches_up_and_scores(cluster, tmp_path, folder):
    schema = tmp_path / "schema.toml"
    schema.write_text('dim = 2\n[[key]]\ncolumn = "key"\n[[label]]\ncolumn = "click"\n')
    command = [rust_programs() / "downpour-worker", "train", "--job=rust-stream", "--model=lr"]
    command += [f"--coordinators={cluster.address}", f"--schema={schema}", "--set=job.shards=2"]
    command += [f"--train={folder.path}", "--set=stream.follow=false", "--batch-size=128"]
    for _ in range(2):
        folder.add_clicks()
        subprocess.run(command, check=True)
    with cluster.open("rust-stream") as job:
        windows = status(cluster, job)["windows"]
    assert [window["samples"] for window in windows] == [1024, 1024]
    assert windows[1]["auc"] > 0.8


@pytest.mark.full
def test_windows_reach_mlflow(cluster, folder, experiment):
    import mlflow

    folder.add_clicks()
    with cluster.job("tracked-stream", shards=2) as job:
        model = Clicks(job)
        for batch in job.loader(folder.new(), CLICKS, 128):
            model.step(batch)
        [window] = status(cluster, job)["windows"]
    runs = mlflow.search_runs(experiment_names=[os.environ["MLFLOW_EXPERIMENT_NAME"]])
    assert runs["metrics.stream/auc"].dropna().tolist() == [pytest.approx(window["auc"])]
    assert runs["metrics.stream/lag_records"].dropna().tolist() == [0]


@pytest.mark.full
def test_guide_changes_the_recommendation(tmp_path, broker, monkeypatch):
    broker.create_topic("clicks")
    monkeypatch.setenv("BROKER", broker.address)
    assert pages.run(pages.blocks("guides/online-learning.md"), tmp_path)["before"] == "tea"
    # The restarted worker gets past the history, and goes on with the topic.
    location = tmp_path / "project/checkpoints"
    before = current(location)
    producer = broker.producer()
    with subprocess.Popen([sys.executable, "online.py"], cwd=location.parent) as worker:

        def has_saved():
            assert worker.poll() is None
            producer.produce("clicks", b'{"user":1,"item":"tea","click":0}')
            producer.flush()
            return current(location) != before

        try:
            wait_until(has_saved)
        finally:
            worker.terminate()


@pytest.mark.full
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("source", ["parquet", "kafka"])
def test_two_million_records_survive_every_fault(tmp_path, folder, source, request):
    records = 2_000_000
    broker = None
    if source == "kafka":
        broker = request.getfixturevalue("broker")
        data = exactly_once.produce(broker, records)
    else:
        for keys in np.array_split(np.arange(1, records + 1), 20):
            folder.add(key=keys)
        data = str(folder.path)
    faults = exactly_once.count_faults(tmp_path, data, records, broker)
    assert faults == {"lost": 0, "repeated": 0}
