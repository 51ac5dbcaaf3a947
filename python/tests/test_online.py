"""What happens to a job on a stream in the long run: releases, bad input and hung workers."""

import itertools
import json
import shutil
from contextlib import ExitStack, closing

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import (
    JOB,
    KEYS,
    Cluster,
    Counter,
    Follower,
    counts,
    doomed,
    export,
    listed,
    run_psctl,
    save_unevenly,
    wait_until,
)
from exactly_once import SCHEMA
from test_streams import CLICKS, Clicks, Folder, count

import downpour
from downpour.errors import DataError, DownpourError, UsageError


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "events")


def stream_command(cluster, job, command, *flags):
    flags = [*flags, "-o", "json", "--coordinators", cluster.address]
    return json.loads(run_psctl("stream", command, job.name, *flags).stdout)


def write_json(path, records):
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


def mixed_keys(rows):
    return np.random.default_rng(rows).choice(KEYS, rows).tolist()


def train(job, counter, data, schema=SCHEMA, **options):
    for batch in job.loader(data, schema, **options):
        counter.push(batch["key"])


def test_replicas_obey_their_channel_whenever_they_start(tmp_path):
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster, ExitStack() as stack:
        for times in (1, 2):
            cluster.leave()
            job = cluster.job(location, fresh=True, keep_checkpoints=1)
            counter = Counter(job)
            counter.push(times=times)
            name = export(job, tmp_path / f"model-{times}")
        run_psctl("checkpoint", "delete", location, JOB, "--keep=1", "--yes")
        servers = [Follower(tmp_path, location, f"--channel={name}") for name in ("live", "canary")]
        for server in servers:
            stack.callback(server.kill)

        def served(*command):
            if command:
                run_psctl("model", *command, location, JOB)
            for server in servers:
                wait_until(server.counts)
                server.catch_up()
            return [server.counts()[0] for server in servers]

        def exported(channel):
            path = tmp_path / channel
            flags = [f"--from={location}", f"--to={path}", f"--channel={channel}"]
            has_warned = f"--checkpoint {name}" in run_psctl("export", JOB, *flags).stderr
            return downpour.load(path).predict(pd.DataFrame({"key": KEYS})).iloc[0, 0], has_warned

        assert served() == served("promote", "--dry-run") == [1, 1]
        assert served("promote", "--channel=canary") == [1, 2]
        assert [exported("live"), exported("canary")] == [(1, True), (2, False)]
        oldest = f"--checkpoint={listed(location)[0]['checkpoint']}"
        refusal = run_psctl("checkpoint", "delete", location, JOB, oldest, "--yes", check=False)
        assert "needed by the channel live" in refusal.stderr
        assert served("promote") == served("pin") == [2, 2]
        counter.push()
        for _ in range(2):
            cluster.psctl("checkpoint", "create", JOB)
        wait_until(lambda: len(listed(location)) == 3)
        servers[0].kill()
        servers[0].start()
        assert served() == [2, 3]
        status = json.loads(run_psctl("model", "status", location, JOB, "-o", "json").stdout)
        assert [row["version"] for row in status if row["pinned"]] == [name]
        assert served("rollback", "--release") == [1, 3]


@pytest.mark.parametrize("start", ["earliest", "latest"])
def test_a_warm_start_goes_on_in_the_middle_of_a_task(cluster, job, folder, tmp_path, start):
    history = Folder(tmp_path / "history")
    history.add(key=KEYS)
    folder.add(key=np.resize(KEYS, 32))
    counter = Counter(job)
    count(job, counter, history.path, batch_size=16)
    count(job, counter, folder.new(), steps=3)
    job.save(tmp_path / "saved")
    shutil.rmtree(history.path)
    folder.add(key=KEYS)
    with cluster.job(job.name, worker=1) as restarted:
        count(restarted, Counter(restarted), history.path)
    with cluster.job(f"{job.name}-next", shards=1, warm_start=tmp_path / "saved") as warm:
        counter = Counter(warm)
        count(warm, counter, history.path)
        count(warm, counter, folder.new(start=start))
        assert counts(warm) == [4] * 16
    cluster.delete_job(warm.name)


def test_the_lag_has_the_rest_of_a_task_whose_worker_has_stopped(cluster, job, folder):
    folder.add(key=np.resize(KEYS, 32))
    count(job, Counter(job), folder.new(), steps=3)
    untrained = 32 - sum(counts(job))
    assert stream_command(cluster, job, "show")["lag_records"] == untrained > 0
    seek = stream_command(cluster, job, "seek", "2020-01-01T00:00:00Z", "--repeat", "--dry-run")
    assert seek["dropped_records"] == untrained


def train_until_evicted(cluster, job, data, schema=SCHEMA, batch_size=2, steps=3):
    """Trains some steps of a task, of which only the shards know."""
    counter = Counter(job)
    with doomed(job.loader(data, schema, batch_size, pipeline_depth=1)) as batches:
        for batch in itertools.islice(batches, steps):
            counter.push(batch["key"])
        job.save()
        cluster.evict_workers()
    cluster.leave()


@pytest.mark.parametrize("way", ["leave", "warm start"])
def test_the_steps_of_a_killed_worker_count_in_the_next_run(tmp_path, folder, way):
    folder.add(key=KEYS)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        train_until_evicted(cluster, cluster.job(location), folder.new())
        if way == "leave":
            cluster.psctl("stream", "leave", JOB)
        # Each of these runs passes the unfinished task on.
        for seed in range(5 if way == "leave" else 2):
            cluster.leave()
            warm = {} if way == "leave" else {"fresh": True, "warm_start": location / JOB}
            job = cluster.job(location, **warm)
            counter = Counter(job)
            count(job, counter, {"key": range(100 + seed, 132)}, batch_size=32)
            job.save()
        folder.add(key=KEYS)
        count(job, counter, folder.new(), batch_size=2)
        assert counts(job) == [2] * 16


@pytest.mark.full
@pytest.mark.parametrize("way", ["leave", "warm start"])
def test_the_steps_of_a_killed_worker_outlast_many_runs(tmp_path, folder, way):
    folder.add(key=KEYS)
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        train_until_evicted(cluster, cluster.job(location, shards=1), folder.new())
        if way == "leave":
            cluster.psctl("stream", "leave", JOB)
        warm = {} if way == "leave" else {"fresh": True, "warm_start": location / JOB}
        job = cluster.job(location, shards=1, **warm)
        counter = Counter(job)
        # A shard keeps the marks of 64 runs.
        for key in range(100, 166):
            count(job, counter, {"key": [key]})
        count(job, counter, folder.new(), batch_size=2)
        assert counts(job) == [1] * 16


def test_a_warm_start_refuses_shards_that_repeat_steps(tmp_path, folder):
    folder.add(key=KEYS)
    location = tmp_path / "checkpoints"
    warm = {"fresh": True, "warm_start": location / JOB, "shards": 3}
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location, shards=8)
        counter = Counter(job)
        with doomed(job.loader(folder.new(), SCHEMA, 6, pipeline_depth=1)) as batches:
            batch = next(batches)
            save_unevenly(cluster, location, lambda: (counter.push(batch["key"]), counts(job)))
            cluster.evict_workers()
        cluster.leave()
        with pytest.raises(UsageError, match="keep its 8 shards, or resume it"):
            cluster.job(location, **warm)
        job = cluster.job(location, shards=8)
        assert sum(counts(job)) == 6
        count(job, Counter(job), folder.new(), batch_size=2, steps=5)
        job.save()
        cluster.leave()
        job = cluster.job(location, **warm)
        count(job, Counter(job), folder.new(), batch_size=2)
        assert counts(job) == [1] * 16


def test_other_conditions_repeat_and_lose_no_record(tmp_path, folder):
    keys = np.arange(192)
    folder.add(key=keys, kind=keys % 4)
    narrow = SCHEMA | {"where": "kind = 0"}
    wide = SCHEMA | {"where": "kind <= 1"}
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "checkpoints")
        train_until_evicted(cluster, job, folder.new(), narrow, batch_size=8, steps=1)
        job = cluster.job(tmp_path / "checkpoints")
        train_until_evicted(cluster, job, folder.new(), wide, batch_size=8, steps=6)
        job = cluster.job()
        train(job, Counter(job), folder.new(), narrow)
        by_kind = np.reshape(counts(job, keys), (-1, 4)).T
        assert [set(kind) for kind in by_kind] == [{1}, {0, 1}, {0}, {0}]


@pytest.mark.parametrize("is_stream", [False, True])
def test_other_batch_sizes_repeat_and_lose_no_record(tmp_path, folder, is_stream):
    keys = np.arange(99)
    folder.add(key=keys)
    data = folder.new() if is_stream else folder.path
    location = tmp_path / "checkpoints"
    with Cluster(tmp_path) as cluster:
        train_until_evicted(cluster, cluster.job(location), data, batch_size=16, steps=1)
        train_until_evicted(cluster, cluster.job(location), data, batch_size=5, steps=5)
        # The queue of a checkpoint does not say which tasks were begun.
        cluster.psctl("job", "delete", JOB, "--yes")
        job = cluster.job(location)
        counter = Counter(job)
        for batch in job.loader(data, SCHEMA, 13, drop_last=not is_stream):
            assert len(batch) > 1
            counter.push(batch["key"])
        assert set(counts(job, keys)) == {1}


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_running_worker_takes_over_from_another_batch_size(tmp_path, folder, is_stream):
    keys = np.arange(20_000)
    folder.add(key=keys)
    data = folder.new() if is_stream else folder.path
    with Cluster(tmp_path) as cluster:
        job = cluster.job()
        other = cluster.job(worker=1)
        counter = Counter(job)
        other_counter = Counter(other)
        with closing(iter(job.loader(data, SCHEMA, 256))) as batches:
            counter.push(next(batches)["key"])
            assert sum(counts(job, keys)) == 256
            with doomed(other.loader(data, SCHEMA, 100)) as others:
                other_counter.push(next(others)["key"])
                assert sum(counts(other, keys)) > 256
                cluster.evict_workers(only_latest=True)
            for batch in batches:
                counter.push(batch["key"])
        assert set(counts(job, keys)) == {1}


def test_a_rare_condition_still_fills_the_batches_of_a_stream(job, folder):
    folder.add(key=np.arange(4096) % 32)
    Counter(job)
    sizes = [len(batch) for batch in job.loader(folder.new(), SCHEMA | {"where": "key = 0"}, 64)]
    assert (sum(sizes), max(sizes) <= 64, len(sizes) <= 3) == (128, True, True)


def test_files_with_another_condition_are_other_data(cluster, job, folder):
    folder.add(key=KEYS)
    train(job, Counter(job), folder.path, SCHEMA | {"where": "key <= 8"})
    with cluster.job(job.name, worker=1) as later:
        train(later, Counter(later), folder.path, SCHEMA | {"where": "key > 8"})
    assert counts(job) == [1] * 16


def test_an_operator_skips_leaves_and_repeats(cluster, job, folder):
    counter = Counter(job)
    for hours, keys in enumerate((KEYS[:4], KEYS[4:12], KEYS[12:])):
        folder.add(key=keys, age_s=3600 * hours)
    count(job, counter, folder.new(), steps=1, batch_size=2)
    before = counts(job)
    assert stream_command(cluster, job, "seek", "now", "--dry-run")["dry_run"]
    stream_command(cluster, job, "skip", "--from=90m", "--until=30m")
    with pytest.raises(UsageError, match="psctl stream leave"):
        count(job, counter, {"key": [99]})
    stream_command(cluster, job, "leave")
    count(job, counter, {"key": [99]})
    count(job, counter, folder.new(), batch_size=2)
    assert counts(job) == [1] * 4 + before[4:12] + [1] * 4
    assert stream_command(cluster, job, "show")["skipped"] == 8
    stream_command(cluster, job, "seek", "30m", "--repeat")
    count(job, counter, folder.new())
    assert counts(job) == [2] * 4 + before[4:12] + [1] * 4


# One step of the other worker ends within the late batch.
@pytest.mark.parametrize(("options", "rows"), [({}, 16), ({"batch_size": 2, "steps": 1}, 6)])
def test_a_hung_worker_loses_its_task_and_goes_on_later(tmp_path, folder, caplog, options, rows):
    folder.add(key=KEYS)
    with Cluster(tmp_path, coordinator_flags=["--session-timeout-ms=4000"]) as cluster:
        job, other = (cluster.job(worker=index) for index in range(2))
        counter = Counter(job)
        with closing(iter(job.loader(folder.new(), SCHEMA, 4))) as batches:
            counter.push(next(batches)["key"])
            late = next(batches)
            count(other, Counter(other), folder.new(), **options)
            assert sorted(counts(other)) == [0] * (16 - rows) + [1] * rows
            folder.add(key=KEYS)
            counter.push(late["key"])
            for batch in batches:
                counter.push(batch["key"])
        assert counts(job) == [2] * 16
    assert "have taken its tasks" in caplog.text


@pytest.mark.parametrize("is_stream", [False, True])
def test_stray_quotes_do_not_hide_lines_in_one_bad_record(job, folder, is_stream):
    lines = [f"{key},1\n" for key in range(2000)]
    lines[1200], lines[1800] = '0,"1\n', '0,1"\n'
    (folder.path / "rows.csv").write_text("key,price\n" + "".join(lines))
    data = folder.new() if is_stream else folder.path
    # A stream numbers the rows within a range of bytes.
    place = r"rows\.csv.* row \d+" if is_stream else "row 1202"
    with pytest.raises(DataError, match=f"{place}.*stray quotes"):
        train(job, Counter(job), data, SCHEMA | {"number": [{"column": "price"}]})


def test_stray_quotes_are_found_behind_aliases_and_conditions(job, folder):
    lines = [f"{key},,1\n" if key % 2 else f"{key},1,\n" for key in range(2000)]
    lines[1200] = '1,,"1\n'
    lines[1800] = '1,,1"\n'
    (folder.path / "day=1").mkdir()
    (folder.path / "day=1/rows.csv").write_text("key,price,cost\n" + "".join(lines))
    price = {"number": [{"column": "price"}], "column": [{"name": "price", "aliases": ["cost"]}]}
    with pytest.raises(DataError, match="stray quotes"):
        train(job, Counter(job), folder.path, SCHEMA | price | {"where": "day = 1 AND key > 0"})


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_line_break_in_binary_parquet_is_one_bad_record(job, folder, is_stream):
    prices = [b"1"] * 2000
    prices[1200] = b"1\n2"
    folder.add(key=mixed_keys(2000), price=prices)
    data = folder.new() if is_stream else folder.path
    options = {} if is_stream else {"max_malformed": 0.01}
    train(job, Counter(job), data, SCHEMA | {"number": [{"column": "price"}]}, **options)
    assert sum(counts(job)) == 1999


@pytest.mark.parametrize("kind", ["csv", "parquet", "jsonl"])
def test_training_skips_bad_records_of_a_file_only_if_asked(job, tmp_path, caplog, kind):
    path = tmp_path / f"rows.{kind}"
    keys = np.arange(1200)

    def write(bad):
        data = pd.DataFrame({"key": keys, "price": np.where(np.isin(keys, bad), "none", "1")})
        writers = {"csv": data.to_csv, "parquet": data.to_parquet}
        writers.get(kind, lambda path: data.to_json(path, orient="records", lines=True))(path)

    counter = Counter(job)
    schema = SCHEMA | {"number": [{"column": "price"}]}
    write(keys[::20])
    with pytest.raises(DataError, match=r'column "price".*Over 1% of the nearby'):
        list(job.loader(path, schema, max_malformed=0.01))
    bad = [0, 700, 1199]
    write(bad)
    with pytest.raises(DataError, match=r'column "price".*set max_malformed'):
        train(job, counter, path, schema)
    options = {"check_schema": False, "max_malformed": 0.01}
    if kind != "parquet":
        path.write_text(path.read_text() + "cut off\n")
    with closing(iter(job.loader(path, schema, 256, **options))) as batches:
        counter.push(next(batches)["key"])
    # A schema that accepts these records must not move the others.
    train(job, counter, path, batch_size=256, max_malformed=0.01)
    assert set(counts(job, np.delete(keys, bad))) == {1}
    batches = job.loader(path, schema, 100, epochs=2, seed=1, drop_last=True, **options)
    assert sum(map(len, batches)) == 2 * 1197
    assert sum(map(len, downpour.Dataset(path, schema, skip_malformed=True))) == 1197
    assert f"row {701 + (kind == 'csv')}: column" in caplog.text
    assert f"skipped {3 + (kind != 'parquet')} malformed" in caplog.text


@pytest.mark.parametrize("kind", ["csv", "parquet", "jsonl", "frame"])
def test_the_schema_renames_blanks_and_selects(tmp_path, kind):
    data = pd.DataFrame({"sku": [0, 1, 2, 3], "click": [0, 0, 1, None], "kind": [*"aabc"]})
    writers = {"csv": data.to_csv, "parquet": data.to_parquet}
    path = tmp_path / f"rows.{kind}"
    writers.get(kind, lambda path: data.to_json(path, orient="records", lines=True))(path)
    column = {"name": "key", "aliases": ["id", "sku"], "missing": ["0"]}
    schema = CLICKS | {"column": [column], "where": "kind != 'b' and click is not null"}
    [batch] = downpour.Dataset(data if kind == "frame" else path, schema)
    assert (batch["key"].tolist(), batch.labels.tolist()) == ([downpour.PADDING, 1], [0, 0])


def test_an_export_scores_all_rows_and_notices_another_network(job, tmp_path, caplog):
    column = {"name": "key", "aliases": ["sku"], "missing": ["2"]}
    schema = CLICKS | {"column": [column], "where": "day > 1"}
    rows = pd.DataFrame({"sku": [1, 2, 3, 4], "click": [1, 1, 0, 0], "day": [2, 2, 2, 1]})
    rows.to_parquet(tmp_path / "rows.parquet")
    [epoch] = job.fit(Clicks(job), tmp_path / "rows.parquet", schema, outputs="logits")["train"]
    assert epoch["samples"] == job.evaluate(rows)["samples"] == 3
    job.table("t").write([2], [[5.0, 5.0]])
    job.export(tmp_path / "model")
    scores = downpour.load(tmp_path / "model").predict(
        {"key": ["", "2", "3", "4"], "sku": [1, 1, 1, 1]}
    )["click"]
    assert np.sign(np.asarray(scores) - 0.5).tolist() == [1, 0, -1, 0]
    for finish in (torch.clone, torch.neg):
        job.fit(Clicks(job, finish), rows, schema, outputs="logits")
        assert ("computes something else" in caplog.text) == (finish is torch.neg)
    with pytest.raises(DataError, match="meets the schema's `where`"):
        list(job.loader(rows, schema | {"where": "day > 2"}))
    with pytest.raises(UsageError, match=r"`key\.missing` was"):
        list(job.loader(rows, schema | {"column": [column | {"missing": []}]}))


def test_the_limit_judges_evaluation_mode(cluster, job, folder):
    model = Clicks(job, lambda logits: logits.clone() if model.training else -logits)
    folder.add_clicks(rows=2048)
    for batch in job.loader(folder.new(min_auc=0.7), CLICKS, 256):
        model.step(batch)
    assert "the AUC was" in stream_command(cluster, job, "show")["breach"]


def test_the_limit_allows_for_chance(tmp_path, folder, caplog):
    location = tmp_path / "checkpoints"
    keys = np.resize(KEYS, 64 * len(KEYS))
    rounds = np.arange(len(keys)) // len(KEYS)

    def clicks(wrong):
        """Returns labels for which the model has an AUC of `1 - wrong / 64`."""
        return keys % 2 ^ (rounds < wrong)

    def learn(labels, keys=keys, min_auc=0.7):
        folder.add(key=keys, click=labels)
        for batch in job.loader(folder.new(min_auc=min_auc), CLICKS, len(keys)):
            model.step(batch)
        return job.save()

    def served():
        [live] = json.loads(run_psctl("model", "status", location, JOB, "-o", "json").stdout)
        return live["version"]

    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Clicks(job)
        learn(clicks(6), min_auc=None)
        good = learn(clicks(6))
        learn(clicks(20))
        stream = stream_command(cluster, job, "show")
        assert "the AUC was 0.6875" in stream["doubt"] and not stream["breach"]
        assert served() == good
        job.export(tmp_path / "model", outputs="logits")
        assert f"exporting the last approved checkpoint {good}" in caplog.text
        with pytest.raises(DownpourError, match="withheld"):
            list(job.loader({"key": keys, "click": clicks(6)}, CLICKS))

        # The doubt and its good windows are part of a checkpoint.
        cluster.restore(location, learn(clicks(6)))
        job = cluster.job(location)
        model = Clicks(job)
        assert served() == good
        good = learn(clicks(6))
        assert served() == good

        quiet = np.where(rounds < 2, keys, 2)
        learn(quiet % 2, quiet)
        stream = stream_command(cluster, job, "show")
        assert "16 of the 100 positives" in stream["shortage"] and stream["shortage"] in caplog.text
        assert not stream["doubt"] and not stream["breach"]
        assert served() == good
        assert learn(clicks(6)) == served()
        window = stream_command(cluster, job, "show")["windows"][-1]
        assert (window["samples"], window["positives"]) == (2048, 528)


def test_fit_skips_a_failing_record_but_not_a_failing_model(cluster, job, folder, caplog):
    counter = Counter(job)

    def fit(poison):
        def loss(batch):
            rows = counter.table(batch["key"])
            assert batch["key"].item() not in poison
            return -rows.sum()

        job.fit(counter, folder.new(), SCHEMA, loss=loss, batch_size=1, shuffle=False)

    folder.add(key=KEYS)
    with pytest.raises(AssertionError):
        fit(poison=KEYS[4:])
    fit(poison=[9])
    assert counts(job) == [int(key != 9) for key in KEYS]
    assert "0.parquet row 9" in caplog.text
    assert stream_command(cluster, job, "show")["malformed"] == 1


def test_a_repaired_record_does_not_move_the_others_in_their_task(job, folder):
    counter = Counter(job)
    write_json(
        folder.path / "0.jsonl",
        [{"key": 99, "price": "none"}, *({"key": key, "price": 1} for key in KEYS)],
    )
    schema = SCHEMA | {"number": [{"column": "price"}]}
    with closing(iter(job.loader(folder.new(), schema, 8, check_schema=False))) as batches:
        counter.push(next(batches)["key"])
    count(job, counter, folder.new())
    assert counts(job) == [1] * 16


def test_a_condition_on_a_vanished_field_stops_the_stream(job, folder):
    counter = Counter(job)
    write_json(
        folder.path / "0.jsonl",
        [{"key": 99, "kind": "view"}, *({"key": key, "type": "view"} for key in KEYS)],
    )
    schema = SCHEMA | {"where": "kind = 'view'"}
    with pytest.raises(DataError, match='"kind": `where` needs a value'):
        train(job, counter, folder.new(), schema)
    train(job, counter, folder.new(), schema | {"column": [{"name": "kind", "aliases": ["type"]}]})
    assert counts(job) == [1] * 16
