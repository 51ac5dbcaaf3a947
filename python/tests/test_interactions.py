"""Compares the splits, histories and negatives of a log with a count in plain Python."""

from collections import Counter, defaultdict
from datetime import date
from itertools import pairwise

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest
from pages import DOCS
from support import start_spark

import downpour
from downpour.interactions import Prepared, prepare

random = np.random.default_rng(0)
#: The log has ties, repeats, duplicates, and users with one event.
LOG = pd.DataFrame(
    {
        "user": random.geometric(0.1, 800),
        "item": random.integers(60, size=800),
        "time": random.integers(30, size=800),
    }
)


def rows(path):
    return [tuple(row.values()) for row in pq.read_table(path).to_pylist()]


def parts(data):
    return [rows(path) for path in (data.train, data.validation, data.test)]


def expected_parts(split_at=None, keep_repeats=False):
    log = LOG.sort_values("time", kind="stable")
    log = log.drop_duplicates(None if keep_repeats else ["user", "item"])
    totals = Counter(log.user)
    seen = defaultdict(list)
    expected = [[], [], []]
    for user, item, time in log.itertuples(index=False):
        if split_at:
            part = sum(time >= start for start in split_at)
        else:
            part = {1: 2, 2: 1}.get(totals[user] - len(seen[user]), 0) if totals[user] > 2 else 0
        expected[part].append((user, item, time, seen[user][-4:]))
        seen[user].append(item)
    return expected


@pytest.mark.parametrize("keep_repeats", [False, True])
@pytest.mark.parametrize("split_at", [None, (20, 25.5)])
def test_pairs_have_only_earlier_items(tmp_path, monkeypatch, split_at, keep_repeats):
    monkeypatch.setattr("downpour.interactions._GROUP_EVENTS", 300)
    data = prepare(LOG, tmp_path / "data", history=4, split_at=split_at, keep_repeats=keep_repeats)
    train, _, test = expected = expected_parts(split_at, keep_repeats)
    assert parts(data) == expected
    assert Counter(dict(rows(data.items))) == Counter(row[1] for row in train)
    assert data.counts["duplicates"] == LOG.duplicated().sum() > 0
    assert data.counts["repeats"] == LOG.drop_duplicates().duplicated(["user", "item"]).sum()
    assert data.counts["untested_users"] == len(set(LOG.user) - {row[0] for row in test}) > 0


@pytest.mark.parametrize("split_at", [None, (20, 25.5)])
def test_untested_users_are_normal_in_a_split_by_time(tmp_path, caplog, split_at):
    data = prepare(LOG, tmp_path / "data", split_at=split_at)
    assert data.counts["untested_users"] > 0
    assert ("users have no test event" in caplog.text) == (split_at is None)


@pytest.mark.parametrize("task", ["pairs", "sequences", "clicks"])
def test_parallel_columns_have_only_earlier_events(tmp_path, task):
    lines = pd.Series(range(len(LOG)))
    log = LOG.assign(action=lines.map(str).where(lines % 5 > 0), price=lines / 2, liked=lines % 2)
    parallel = {"time": "time", "action": "key", "price": "number", "liked": "label"}
    data = prepare(log, tmp_path / "data", task, history=4, parallel=parallel, keep_repeats=True)
    events = log.sort_values("time", kind="stable").drop_duplicates(["user", "item", "time"])
    events = events.astype(object).where(events.notna(), None)
    earlier = {}
    seen = defaultdict(list)
    for event in events.to_dict("records"):
        earlier[event["user"], event["item"], event["time"]] = seen[event["user"]][-4:]
        seen[event["user"]].append(event)
    for path in (data.train, data.validation, data.test):
        samples = pq.read_table(path).to_pylist()
        assert {"action", "price", "liked"}.isdisjoint(samples[0])
        for sample in (sample for sample in samples if sample.get("click", 1)):
            expected = earlier[sample["user"], sample["item"], sample["time"]]
            assert sample["history"] == [event["item"] for event in expected]
            for name in parallel:
                assert sample[f"history_{name}"] == [event[name] for event in expected]
        [batch] = downpour.Dataset(path, data.schema, 10_000)
        assert (batch["history_time"] <= batch["time"][:, None]).all()


def test_timestamps_of_a_history_are_microseconds(tmp_path):
    times = pd.date_range("2026-01-01", periods=4, freq="1500us", tz="Europe/Paris")
    log = pd.DataFrame({"user": 1, "item": range(4), "at": times})
    data = prepare(log, tmp_path / "data", time="at", history=2, parallel={"at": "time"})
    [batch] = downpour.Dataset(data.test, data.schema)
    assert batch["time"].tolist() == [times[3].value // 1000]
    assert (batch["time"] - batch["history_time"]).tolist() == [[3000, 1500]]


def test_parallel_columns_that_cannot_work_are_refused(tmp_path):
    with pytest.raises(ValueError, match="needs a history"):
        prepare(LOG, tmp_path / "data", history=0, parallel={"time": "time"})
    for parallel in ({"time": "number"}, {"other": "time"}, {"item": "key"}):
        with pytest.raises(ValueError, match="parallel: "):
            prepare(LOG, tmp_path / "data", history=2, parallel=parallel)
    fractions = LOG.assign(time=LOG.time / 4)
    with pytest.raises(downpour.errors.DataError, match="must be exact"):
        prepare(fractions, tmp_path / "data", history=2, parallel={"time": "time"})


def test_sequences_train_each_transition_once(tmp_path):
    train, *held_out = parts(prepare(LOG, tmp_path / "data", "sequences", history=4))
    events, *expected = expected_parts()
    assert held_out == expected
    trained = [(user, *pair) for user, item, _, seen in train for pair in pairwise([*seen, item])]
    assert sorted(trained) == sorted(
        (user, seen[-1], item) for user, item, _, seen in events if seen
    )


def test_negatives_are_unseen_and_independent_of_later_events(tmp_path):
    def clicks(log, name, seed=0):
        return parts(
            prepare(log, tmp_path / name, "clicks", history=4, split_at=(20, 25), seed=seed)
        )

    found = clicks(LOG, "data")
    seen = set()
    for samples, events in zip(found, expected_parts((20, 25)), strict=True):
        assert [row[:4] for row in samples if row[4]] == events
        seen |= {row[:2] for row in events}
        negatives = [row[:2] for row in samples if not row[4]]
        assert 2 * len(events) < len(negatives) <= 4 * len(events)
        assert seen.isdisjoint(negatives)
    other_future = LOG.assign(item=LOG["item"].where(LOG.time < 20, LOG["item"] + 30))
    assert clicks(other_future, "future")[0] == found[0] != clicks(LOG, "seed", 1)[0]


def test_text_keeps_its_ids_and_missing_values_are_counted(tmp_path, caplog):
    (tmp_path / "log.csv").write_text(
        "who,item,time\n1,007,2026-01-03\n1,7,2026-01-01\n1,8,2026-01-02\n"
        '1,9,\n,9,2026-01-01\n1,"",2026-01-01\n'
    )
    (tmp_path / "_SUCCESS").touch()
    data = prepare(
        tmp_path, tmp_path / "data", user="who", split_at=("2026-01-02", date(2026, 1, 3))
    )
    assert rows(data.test) == [("1", "007", pd.Timestamp("2026-01-03", tz="UTC"), ["7", "8"])]
    assert [data.counts[f"missing_{role}"] for role in ("user", "item", "time")] == [1, 1, 1]
    assert "1 rows without a time" in caplog.text


@pytest.mark.parametrize(("suffix", "delimiter"), [("csv", ","), ("tsv", "\t")])
def test_text_is_read_without_guesses(tmp_path, suffix, delimiter):
    path = tmp_path / "user=other" / f"a[1].{suffix}"
    path.parent.mkdir()
    path.with_stem("a1").touch()
    text = "user,item,time\n#x,'Til Dawn,9\n#x,b,10\n#x,Rockin',11\n"
    path.write_text(text.replace(",", delimiter))
    found = parts(prepare(path, tmp_path / "data", history=0))
    assert found == [[("#x", "'Til Dawn", 9)], [("#x", "b", 10)], [("#x", "Rockin'", 11)]]


@pytest.mark.parametrize("zone", [None, "UTC"])
def test_split_respects_time_zones(tmp_path, zone):
    times = pd.date_range("2026-01-01", periods=12, freq="h", tz=zone, unit="ns")
    log = pd.DataFrame({"user": 1, "item": range(12), "time": times})
    split_at = ("2026-01-01 06:00:00+02:00", pd.Timestamp("2026-01-01 09:00+01:00"))
    assert list(map(len, parts(prepare(log, tmp_path / "data", split_at=split_at)))) == [4, 4, 4]


def test_text_has_whole_floats_and_nanoseconds(tmp_path):
    events = [("7.0", 3), ("7", 1), ("7.0", 2)]
    lines = [f"{user},{item},2026-01-01 00:00:00.00000000{item}" for user, item in events]
    (tmp_path / "log.csv").write_text("\n".join(["user,item,time", *lines]))
    found = parts(prepare(tmp_path / "log.csv", tmp_path / "data", history=0))
    assert [row[:2] for [row] in found] == [("7", "1"), ("7", "2"), ("7", "3")]
    with pytest.raises(downpour.DataError, match="several formats"):
        prepare([tmp_path / "log.csv", tmp_path / "data/test.parquet"], tmp_path / "mixed")


def test_signed_and_unsigned_files_keep_large_ids(tmp_path):
    for kind, times in (("int64", [0]), ("uint64", [1, 2])):
        log = pd.DataFrame({"user": 1, "item": np.array(times, kind) + 2**60, "time": times})
        log.to_parquet(tmp_path / f"{kind}.parquet")
    assert rows(prepare(tmp_path, tmp_path / "data", history=0).test) == [(1, str(2**60 + 2), 2)]


def test_files_with_different_types_keep_their_times(tmp_path):
    pd.DataFrame({"user": [1], "item": [1], "time": [0]}).to_parquet(tmp_path / "a.parquet")
    later = pd.DataFrame({"user": 1, "item": [3, 2], "time": [1.4, 1.2]})
    later.to_parquet(tmp_path / "b.parquet")
    assert rows(prepare(tmp_path, tmp_path / "data", history=0).test) == [(1, 3, 1.4)]


@pytest.mark.parametrize(
    ("log", "options", "message"),
    [
        (LOG, {"time": "when"}, "'when'"),
        (LOG.assign(time="01/02/26"), {}, "'time' has text"),
        (LOG, {"split_at": ("2026-01-01", "2026-01-02")}, "pass numbers"),
        (LOG.assign(item=2.0**60), {}, "rounded its IDs"),
        (LOG.assign(time=np.nan), {}, "no row with a user, an item and a time"),
        (LOG.drop_duplicates("user"), {}, "no user has three events"),
        (LOG, {"split_at": (25, 20)}, "validation part is empty.*from 0 to 29"),
        (LOG[:3].assign(user=1, item=range(3)), {"task": "sequences"}, "two training events"),
        ("absent.parquet", {}, "no file at .*absent.parquet"),
    ],
)
def test_bad_log_leaves_nothing_behind(tmp_path, log, options, message):
    with pytest.raises(downpour.DataError, match=message):
        prepare(log, tmp_path / "data", **options)
    assert list(tmp_path.iterdir()) == []


def test_other_directory_is_neither_replaced_nor_opened(tmp_path):
    with pytest.raises(downpour.UsageError, match="exists"):
        prepare(LOG, tmp_path)
    with pytest.raises(downpour.NotFoundError, match="no prepared log"):
        Prepared(tmp_path)


@pytest.mark.parametrize(
    ("task", "build"),
    [
        ("pairs", lambda schema: downpour.models.TwoTower(schema, "item")),
        ("sequences", downpour.models.SASRec),
        ("clicks", downpour.models.DeepFM),
    ],
)
def test_ready_models_take_the_result(job, tmp_path, task, build):
    data = prepare(LOG, tmp_path / "data", task, history=4)
    job.fit(build(data.schema), data.train, progress=False)
    report = job.evaluate(data.test, k=10, progress=False)
    assert report["coverage"]["recall@10"]["covered"] == data.counts["test"]


def test_histories_that_grow_are_not_reported_as_drift(job, tmp_path):
    # The first of two periods of the drift check has no history, and the second has only full ones.
    times = np.arange(2**15 + 2)
    log = {"user": times % 2**14, "item": times % 61, "time": times}
    data = prepare(log, tmp_path / "data", split_at=(2**15, 2**15 + 1))
    model = downpour.models.TwoTower(data.schema, "item")
    job.fit(model, data.train, batch_size=512, progress=False)
    assert not [warning for warning in job.warnings if "history" in warning]


@pytest.mark.full
def test_spark_sql_of_the_guide_gives_the_same_samples(tmp_path, monkeypatch):
    expected = parts(prepare(LOG, tmp_path / "data", history=50))
    LOG.assign(line=LOG.index).to_parquet(tmp_path / "log.parquet")
    code = (DOCS / "guides/interaction-logs.md").read_text().split("```sql")[1].split("```")[0]
    with start_spark(monkeypatch) as spark:
        spark.read.parquet(str(tmp_path / "log.parquet")).createOrReplaceTempView("log")
        for statement in code.split(";")[:-1]:
            spark.sql(statement)
        events = spark.table("events").orderBy("part", "time", "line").collect()
        negatives = spark.table("negatives").collect()
    found = [(row.part, row.user, row.item, row.time, row.history) for row in events]
    assert found == [(part, *row) for part, own in enumerate(expected) for row in own]
    assert 2 * len(expected[0]) < len(negatives) < 4 * len(expected[0])
    assert {(row.user, row.item) for row in negatives}.isdisjoint(row[:2] for row in expected[0])
