"""Compares the splits, histories and negatives of a log with a count in plain Python."""

from collections import Counter
from datetime import date, timedelta
from itertools import pairwise

import numpy as np
import pandas as pd
import pytest
import torch
from interaction_logs import (
    events_of,
    expected_parts,
    generated_log,
    parts,
    records,
    rows,
    without_copies,
)
from pages import DOCS
from support import start_spark

import downpour
from downpour.interactions import Prepared, prepare

LOG = generated_log(0)


@pytest.fixture(autouse=True)
def small_batches(monkeypatch):
    monkeypatch.setattr("downpour.interactions._histories._BATCH_VALUES", 1200)
    monkeypatch.setattr("downpour.interactions._histories._POOL_EVENTS", 250)


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("keep_repeats", [False, True])
@pytest.mark.parametrize("split_at", [None, (20, 25.5)])
def test_pairs_have_only_earlier_items(tmp_path, split_at, keep_repeats, ordered):
    log = generated_log([bool(split_at), keep_repeats, ordered])
    options = {"split_at": split_at, "keep_repeats": keep_repeats, "ordered": ordered}
    data = prepare(log, tmp_path / "data", history=4, **options)
    train, _, test = expected = expected_parts(log, **options)
    assert parts(data) == expected
    assert Counter(dict(rows(data.items))) == Counter(row[1] for row in train)
    distinct = without_copies(log, ordered)
    assert data.counts["duplicates"] == len(log) - len(distinct) > 0
    assert data.counts["repeats"] == distinct.duplicated(["user", "item"]).sum()
    assert data.counts["untested_users"] == len(set(log.user) - {row[0] for row in test}) > 0


@pytest.mark.parametrize("ordered", [False, True])
def test_shares_cut_only_between_times(tmp_path, ordered):
    data = prepare(LOG, tmp_path / "data", shares=(0.7, 0.2, 0.1), ordered=ordered)
    found = [[row[2] for row in part] for part in parts(data)]
    times = [event["time"] for event in events_of(LOG, ordered=ordered)]
    assert [time for part in found for time in part] == times
    for cut, share in ((len(found[0]), 0.7), (len(times) - len(found[2]), 0.9)):
        exact = round(share * len(times))
        assert cut == (exact if ordered else times.index(times[exact]))


@pytest.mark.parametrize("split", [{"shares": (1, 0, 0)}, {"split_at": (30, 31)}])
def test_everything_can_train(tmp_path, caplog, split):
    data = prepare(LOG, tmp_path / "data", history=4, **split)
    assert parts(data) == expected_parts(LOG, (30, 31))
    assert ("leaves the test part empty" in caplog.text) == ("split_at" in split)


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
    events = events_of(log, keep_repeats=True)
    assert sum(data.counts[part] for part in ("train", "validation", "test")) == len(log)
    earlier = {(event["user"], event["time"]): event["before"][-4:] for event in events}
    for path in (data.train, data.validation, data.test):
        samples = records(path)
        assert {"action", "price", "liked"}.isdisjoint(samples[0])
        for sample in samples:
            expected = earlier[sample["user"], sample["time"]]
            assert sample["history"] == [event["item"] for event in expected]
            for name in parallel:
                assert sample[f"history_{name}"] == [event[name] for event in expected]
            assert all(time < sample["time"] for time in sample["history_time"])
        [batch] = downpour.Dataset(path, data.schema, 10_000)
        assert len(batch) == len(samples)


def test_a_purchase_at_the_time_of_its_view_is_an_event(tmp_path):
    log = {"user": [1] * 5, "item": [7, 7, 7, 8, 9], "time": [1, 1, 1, 2, 3]}
    log["action"] = ["view", "buy", "buy", "view", "view"]
    data = prepare(log, tmp_path / "data", parallel={"action": "key"})
    assert records(data.test)[0]["history_action"] == ["view", "buy", "view"]
    assert (data.counts["duplicates"], data.counts["repeats"]) == (1, 0)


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


def test_sequences_without_ties_train_each_transition_once(tmp_path):
    train, *held_out = parts(prepare(LOG, tmp_path / "data", "sequences", history=4, ordered=True))
    events, *expected = expected_parts(LOG, ordered=True)
    assert held_out == expected
    trained = [(user, *pair) for user, item, _, seen in train for pair in pairwise([*seen, item])]
    assert sorted(trained) == sorted(
        (user, seen[-1], item) for user, item, _, seen in events if seen
    )


@pytest.mark.parametrize("seed", range(6))
def test_each_event_with_a_history_is_a_target_once(tmp_path, seed):
    log = generated_log(seed, 400, [4, 30, 300][seed % 3])
    options = {"history": [1, 3, 7, 50][seed % 4], "parallel": {"time": "time"}}
    old = log.time < log.time.max() * 0.6
    data = prepare(log[old], tmp_path / "data", "sequences", shares=(1, 0, 0), **options)
    data.append(log[~old])
    trained = []
    for sample in records(data.train):
        events = list(zip(sample["history"], sample["history_time"], strict=True))
        events.append((sample["item"], sample["time"]))
        for place, lag in enumerate([*sample["target_lag"], 1]):
            if lag:
                assert place >= lag
                trained.append((sample["user"], events[place], events[place - lag]))
    expected = [
        (event["user"], *((own["item"], own["time"]) for own in (event, event["before"][-1])))
        for event in events_of(log)
        if event["before"]
    ]
    assert sorted(trained) == sorted(expected)


@pytest.mark.parametrize("max_len", [7, 3])
def test_sasrec_predicts_each_target_from_earlier_times(job, tmp_path, max_len):
    data = prepare(LOG, tmp_path / "data", "sequences", history=7)
    schema = data.schema.to_dict()
    schema["key"][1]["max_len"] = max_len
    model = downpour.models.SASRec(schema, dropout=0.0)
    job.fit(model, data.train, epochs=1, progress=False)
    queries = []
    model.norm.register_forward_hook(lambda _, __, output: queries.append(output))
    [batch] = downpour.Dataset(data.train, schema, 10_000)
    loss = model.training_loss(batch)
    [gradient] = torch.autograd.grad(loss, queries)
    for sample, is_used in zip(records(data.train), gradient.any(2), strict=True):
        lags = [*sample["target_lag"][-max_len:], 1]
        sources = {place - lag for place, lag in enumerate(lags) if 0 < lag <= place}
        assert set(is_used.nonzero()[:, 0].tolist()) == sources


def test_negatives_are_unseen_and_independent_of_later_events(tmp_path):
    def clicks(log, name, seed=0):
        return parts(
            prepare(log, tmp_path / name, "clicks", history=4, split_at=(20, 25), seed=seed)
        )

    found = clicks(LOG, "data")
    chosen = LOG.groupby(["user", "item"])["time"].min().to_dict()
    for samples, events in zip(found, expected_parts(LOG, (20, 25)), strict=True):
        assert [row[:4] for row in samples if row[4]] == events
        negatives = [row for row in samples if not row[4]]
        assert 2 * len(events) < len(negatives) <= 4 * len(events)
        assert all(chosen.get(row[:2], 99) > row[2] for row in negatives)
    other_future = LOG.assign(item=LOG["item"].where(LOG.time < 10, LOG["item"] + 30))
    early = [row for row in found[0] if row[2] < 10]
    assert clicks(other_future, "future")[0][: len(early)] == early
    assert found[0] != clicks(LOG, "seed", 1)[0]


@pytest.mark.parametrize("span", [None, 3, timedelta(days=3)])
def test_negatives_are_drawn_evenly_from_the_items_on_offer(tmp_path, span):
    log = LOG.assign(user=range(len(LOG)))
    dates = pd.to_datetime(log.time, unit="D") if isinstance(span, timedelta) else log.time
    options = {"shares": (1, 0, 0), "negatives": 40, "offered_for": span}
    data = prepare(log.assign(time=dates), tmp_path / "data", "clicks", **options)
    drawn = pd.read_parquet(data.train).query("click == 0")
    for time, (_, own) in enumerate(drawn.groupby("time")):
        start = 0 if span is None else (time // 3 - 1) * 3
        counts = own["item"].value_counts()
        assert set(counts.index) == set(log["item"][log.time.between(start, time)])
        assert counts.max() < 2.2 * counts.mean()
    assert time == 29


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


def test_files_of_all_formats_make_one_log(tmp_path):
    log = LOG.assign(item=LOG["item"].map('{}" single'.format))
    (tmp_path / "log/kind=a").mkdir(parents=True)
    log[:200].to_csv(tmp_path / "log/kind=a/0.tsv", sep="\t", index=False)
    log[200:400].to_csv(tmp_path / "log/kind=a/1.CSV.gz", index=False)
    log[400:600].to_json(tmp_path / "log/kind=a/2.jsonl", orient="records", lines=True)
    log[600:].to_parquet(tmp_path / "log/kind=a/3.parquet")
    data = prepare(tmp_path / "log", tmp_path / "data", history=4, columns={"kind": "key"})
    expected = expected_parts(log.assign(user=log.user.map(str)))
    assert parts(data) == [[(*row, "a") for row in part] for part in expected]


def test_a_file_from_a_spreadsheet_gives_the_clean_result(tmp_path):
    clean, saved = tmp_path / "clean.csv", tmp_path / "SAVED.CSV"
    text = "user,item,time\nx,Malmö,2026-04-03T20:30\nx,b,2026-01-31\nx,c,2026-03-20"
    clean.write_text(text, "utf-8")
    text = "Log\r\rUser; Item; Time\rx; Malmö; 03/04/2026 8:30 PM\r;;\rx; b; 31 Jan 2026\r"
    saved.write_text(text + "x; c; 2026/03/20", "cp1252")
    file = {"encoding": "windows-1252", "date_order": "dmy"}
    expected = parts(prepare(clean, tmp_path / "clean"))
    assert parts(prepare(saved, tmp_path / "saved", file=file)) == expected
    for setting in file:
        others = {name: value for name, value in file.items() if name != setting}
        with pytest.raises(downpour.DataError, match=f"row 4.*`{setting}`"):
            prepare(saved, tmp_path / setting, file=others)


def test_file_settings_and_missing_values_are_those_of_a_schema(tmp_path):
    (tmp_path / "log.dat").write_text("NA::a::1\nx::NA::2\nx::b::-1.0\nx::c::3\n")
    file = {"format": "csv", "delimiter": "::", "columns": ["user", "item", "time"]}

    def events(name, missing):
        options = {"file": file, "missing": missing, "shares": (1, 0, 0), "history": 0}
        return rows(prepare(tmp_path / "log.dat", tmp_path / name, **options).train)

    assert events("all", ["NA", -1]) == [("x", "c", 3)]
    own = {"user": ["NA"], "item": [], "time": [-1]}
    assert events("own", own) == [("x", "NA", 2), ("x", "c", 3)]
    assert len(events("none", [])) == 4
    with pytest.raises(downpour.DataError, match="'item' has the value NA"):
        events("open", {"user": ["NA"]})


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
        (LOG.assign(time="01/02/26"), {}, 'row 1, column "time"'),
        (LOG, {"split_at": ("2026-01-01", "2026-01-02")}, "pass numbers"),
        (LOG.assign(item=2.0**60), {}, "may have lost digits"),
        (LOG.assign(time=np.nan), {}, "no row with a user, an item and a time"),
        (LOG.drop_duplicates("user"), {}, "no user has three events"),
        (LOG, {"split_at": (25, 20)}, "validation part is empty.*from 0 to 29"),
        (
            LOG[:3].assign(user=1, item=range(3), time=range(3)),
            {"task": "sequences"},
            "two training events",
        ),
        ("absent.parquet", {}, "absent.parquet"),
        (LOG.assign(user="NA"), {}, r"'user' has the value NA.*missing=\['NA'\]"),
        (LOG.assign(item="\\N"), {}, r"'item' has the value \\N"),
        (LOG.assign(time=["2026-01-01", "5"] * 400), {}, "both numbers and dates"),
        (LOG.assign(item=[[1]] * 800), {}, "found a list"),
        (LOG.assign(time=1), {}, "three events at different times.*ordered=True"),
        (LOG.assign(time=1), {"shares": (0.8, 0.1, 0.1)}, "train part is empty"),
        (LOG, {"task": "clicks", "offered_for": timedelta(1)}, "a number in their unit"),
    ],
)
def test_bad_log_leaves_nothing_behind(tmp_path, log, options, message):
    with pytest.raises(downpour.DataError, match=message):
        prepare(log, tmp_path / "data", **options)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"shares": (0.8, 0.1, 0)}, "add up to 1"),
        ({"shares": (1, 0, 0), "split_at": (1, 2)}, "pass one"),
        ({"memory": "1MiB"}, "512MiB"),
        ({"memory": "plenty"}, "512MiB"),
        ({"labels": {"buy": ["buy"]}}, "need each other"),
        ({"action": "a", "labels": {"b": [1]}, "columns": {"a": "key"}}, "give away"),
        ({"action": "a", "labels": {"b": [1]}, "task": "sequences"}, "many targets"),
        ({"columns": {"History": "key"}}, "two columns 'History'"),
        ({"task": "clicks", "negatives": 0}, "only positives"),
        ({"offered_for": 3}, "need task='clicks'"),
    ],
)
def test_options_that_cannot_work_are_refused(tmp_path, options, message):
    with pytest.raises(ValueError, match=message):
        prepare(LOG, tmp_path / "data", **options)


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
    # The events of a user's last time have one history, and so count as one user.
    assert report["coverage"]["recall@10"]["covered"] == len({row[0] for row in rows(data.test)})


def test_histories_that_grow_are_not_reported_as_drift(job, tmp_path, monkeypatch):
    monkeypatch.setattr("downpour.interactions._histories._BATCH_VALUES", 1 << 19)
    monkeypatch.setattr("downpour.interactions._histories._POOL_EVENTS", 1 << 17)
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
    train = pd.DataFrame([row[:3] for row in expected[0]], columns=["user", "item", "time"])
    chosen = train.groupby(["user", "item"])["time"].min().to_dict()
    offered = train.groupby("item")["time"].min().to_dict()
    for row in negatives:
        assert offered[row.item] <= row.time < chosen.get((row.user, row.item), 99)
    assert len({row.item for row in negatives}) > 0.8 * len(offered)


def test_the_limit_on_memory_does_not_change_the_samples(tmp_path):
    small, large = (
        parts(prepare(LOG, tmp_path / memory, "clicks", history=4, memory=memory))
        for memory in ("512MiB", "4GiB")
    )
    assert small == large and all(small)
