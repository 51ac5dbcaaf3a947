"""Training data whose inputs change: statistics warn, and only forms and declared limits stop."""

import itertools
from contextlib import closing

import numpy as np
import pandas as pd
import pytest
from clusters import KEYS, Cluster, Counter, counts, new_address, wait_until
from exactly_once import SCHEMA
from test_online import mixed_keys, stream_command, train, write_json
from test_streams import Folder, get

import downpour
from downpour.errors import DataError

LIMIT = {"name": "key", "max_missing": 0.1}
LIMITED = SCHEMA | {"column": [LIMIT]}
ALIASED = SCHEMA | {"column": [LIMIT | {"aliases": ["sku"]}]}
TAGGED = SCHEMA | {"key": [{"columns": ["key", "tag"], "table": "t", "raw": True}]}
BROKEN_LIMIT = r'column "key": \d+ of \d+ rows have no value.*`max_missing = 0.1`'


@pytest.fixture
def folder(tmp_path):
    return Folder(tmp_path / "events")


def tags(rows, share=1.0):
    """Returns IDs that are not among `KEYS`, for this share of the rows."""
    rng = np.random.default_rng(rows)
    values = pd.Series(rng.integers(100, 300, rows), dtype="Int64")
    return values.where(rng.random(rows) < share)


@pytest.mark.parametrize("is_stream", [False, True])
@pytest.mark.parametrize(
    ("pause", "words"),
    [
        pytest.param(pd.NA, "of its values are missing (", id="night"),
        pytest.param(99, "of its keys fall into one bin", id="newsletter"),
    ],
)
def test_a_pause_in_sound_data_is_trained_with_one_warning(job, folder, is_stream, pause, words):
    rows = 17_000
    usual = tags(rows, share=0.6)
    parts = [(30, usual), (20, pd.array([pause] * rows, "Int64")), (10, usual)]
    counter = Counter(job)
    if not is_stream:
        # Files are compared only with earlier data.
        first = {"key": mixed_keys(rows), "tag": parts.pop(0)[1]}
        train(job, counter, pd.DataFrame(first), TAGGED, batch_size=8192)
    for age_s, tag in parts:
        folder.add(age_s=age_s, key=mixed_keys(rows), tag=tag)
    for batch in job.loader(folder.new() if is_stream else folder.path, TAGGED, 8192):
        counter.push(batch["key"])
    assert sum(counts(job)) == 3 * rows
    [warning] = job.warnings
    assert 'feature "tag" has drifted' in warning and words in warning


@pytest.mark.parametrize("is_stream", [False, True])
def test_another_worker_compares_later_data_with_the_stored_profile(tmp_path, folder, is_stream):
    schema = TAGGED | {"number": [{"column": "price"}], "label": [{"column": "click"}]}
    keys = np.array(mixed_keys(2100))
    first = {"key": keys, "tag": tags(len(keys)), "price": keys / 2, "click": keys % 2}
    folder.add(**first | {"tag": first["tag"] + 1000, "price": keys * 50, "click": keys // 16})
    metrics = new_address()
    with Cluster(tmp_path, coordinator_flags=[f"--http={metrics}"]) as cluster:
        job = cluster.job()
        train(job, Counter(job), pd.DataFrame(first), schema)
        assert not job.warnings
        wait_until(lambda: 'input_changes{job="ctr"} 0' in get(metrics, "metrics"))
        other = cluster.job(worker=1)
        train(other, Counter(other), folder.new() if is_stream else folder.path, schema)
        assert [warning.split('"')[1] for warning in other.warnings] == ["tag", "price", "click"]
        wait_until(lambda: 'input_changes{job="ctr"} 3' in get(metrics, "metrics"))


def test_the_first_files_do_not_drift_from_themselves(job):
    rows = 20_000
    log = pd.DataFrame({"key": mixed_keys(rows), "tag": 100 + np.arange(rows) // 2000})
    counter = Counter(job)
    for epochs in (1, 2):
        train(job, counter, log, TAGGED, batch_size=8192, epochs=epochs)
    assert sum(counts(job)) >= 2 * rows and not job.warnings


def test_a_stream_reads_files_from_a_spreadsheet(job, folder):
    lines = ["Prices", "KEY; Price", *(f"{key}; {key},5" for key in KEYS)]
    (folder.path / "0.csv").write_text("\r".join(lines))
    schema = SCHEMA | {"number": [{"column": "price"}]}
    counter = Counter(job)
    prices = []
    for batch in job.loader(folder.new(), schema):
        counter.push(batch["key"])
        prices += batch.numbers[:, 0].tolist()
    assert sorted(prices) == [key + 0.5 for key in sorted(KEYS)]


def test_later_files_must_have_the_forms_of_the_first(job):
    counter = Counter(job)
    train(job, counter, {"key": KEYS, "tag": [100] * len(KEYS)}, TAGGED)
    later = {"key": KEYS, "tag": [[100]] * len(KEYS)}
    with pytest.raises(DataError, match='"tag" has lists'):
        train(job, counter, later, TAGGED)
    train(job, counter, later, TAGGED | {"column": [{"name": "tag", "check": False}]})
    assert counts(job) == [2] * len(KEYS)


def test_a_limit_stops_every_start_of_a_stream_until_there_is_an_alias(cluster, job, folder):
    counter = Counter(job)
    keys = mixed_keys(3000)
    write_json(folder.path / "0.jsonl", [{"key": {"long": 1}}, *({"key": key} for key in keys)])
    # The limit is added later, which must not make the job another model.
    train(job, counter, folder.new())
    assert stream_command(cluster, job, "show")["malformed"] == 1
    write_json(folder.path / "1.jsonl", [{"key": 99}, *({"sku": str(key)} for key in keys)])
    for _ in range(2):
        with pytest.raises(DataError, match=BROKEN_LIMIT):
            train(job, counter, folder.new(), LIMITED)
    train(job, counter, folder.new(), ALIASED)
    assert counts(job, [*KEYS, 99]) == [2 * keys.count(key) for key in KEYS] + [1]


@pytest.mark.parametrize("shuffle", [False, True])
def test_a_limit_stops_every_start_on_files_until_there_is_an_alias(job, folder, tmp_path, shuffle):
    keys = mixed_keys(1500)
    nulls = pd.array([None] * len(keys), "Int64")
    for day in range(6):
        columns = {"key": keys, "sku": nulls} if day < 5 else {"key": nulls, "sku": keys}
        pd.DataFrame(columns).to_parquet(folder.path / f"day-{day}.parquet")
    path = tmp_path / "schema.toml"
    path.write_text(
        "dim = 2\nkey = [{column = 'key', table = 't', raw = true}]\n"
        "[[column]]\nname = 'key'\nmax_missing = 0.1"
    )
    counter = Counter(job)

    def read(schema):
        for batch in job.loader(folder.path, schema, shuffle=shuffle):
            counter.push(batch["key"])

    for _ in range(2):
        with pytest.raises(DataError, match=f"day-5.parquet: {BROKEN_LIMIT}"):
            read(downpour.Schema(path))
    read(ALIASED)
    assert counts(job) == [6 * keys.count(key) for key in KEYS]


def test_a_list_whose_only_key_is_the_target_is_not_missing(job):
    history = {"column": "history", "table": "t", "raw": True}
    schema = SCHEMA | {
        "key": [history, SCHEMA["key"][0] | {"last_of": "history"}],
        "column": [{"name": "history", "max_missing": 0.1}],
    }
    counter = Counter(job)
    train(job, counter, {"history": [[key] for key in KEYS] * 4}, schema)
    assert counts(job) == [4] * len(KEYS)
    with pytest.raises(DataError, match='"history": 64 of 65 rows have no value'):
        train(job, counter, {"history": [[1, 2]] + [[]] * 64}, schema)


def test_a_raised_limit_lets_the_job_go_on(job, folder):
    keys = pd.Series(mixed_keys(2000), dtype="Int64")
    folder.add(key=keys.where(keys.index % 5 > 0))
    counter = Counter(job)
    with pytest.raises(DataError, match=BROKEN_LIMIT):
        train(job, counter, folder.new(), LIMITED)
    train(job, counter, folder.new(), SCHEMA | {"column": [LIMIT | {"max_missing": 0.25}]})
    assert sum(counts(job)) == 1600


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_limit_stops_both_workers(tmp_path, folder, is_stream):
    keys = pd.Series(mixed_keys(10_000), dtype="Int64")
    for day in range(16):
        folder.add(age_s=100 - day, key=keys if day < 8 else keys.where(keys < 0))
    for path in folder.path.iterdir():
        path.rename(path.with_name(path.name.zfill(12)))
    data = folder.new() if is_stream else folder.path

    def finish(counter, batches):
        for batch in batches:
            assert downpour.PADDING not in batch["key"]
            counter.push([1])

    with Cluster(tmp_path) as cluster:
        jobs = [cluster.job(worker=index) for index in range(2)]
        counters = [Counter(job) for job in jobs]
        batch_size = 500 if is_stream else 2000
        slow, fast = (job.loader(data, LIMITED, batch_size, shuffle=False) for job in jobs)
        with closing(iter(slow)) as batches:
            finish(counters[0], itertools.islice(batches, 1))
            for counter, rest in [(counters[1], fast), (counters[0], batches)]:
                with pytest.raises(DataError, match=BROKEN_LIMIT):
                    finish(counter, rest)
