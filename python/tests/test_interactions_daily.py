"""A prepared log in production: later days, present histories, labels and features."""

import json
import subprocess
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from interaction_logs import events_of, generated_log, records, rows

import downpour
from downpour.interactions import Prepared, Table, prepare

LOG = generated_log(1)
ALL = {"shares": (1, 0, 0)}
ACTIONS = LOG.assign(action=np.random.default_rng(0).choice(["shown", "view", "buy"], len(LOG)))
LABELS = {"action": "action", "labels": {"buy": ["buy"], "click": ["view", "buy"]}}
PARALLEL = {"time": "time", "action": "key"}
ITEMS = pd.DataFrame({"item": range(70), "genre": [["a", "b"], ["c"]] * 35, "size": range(70)})
#: Each user's level changes every ten days.
LEVELS = pd.DataFrame(
    [(user, at, user + at) for user in range(1, 20) for at in (0, 10, 20)],
    columns=["who", "at", "level"],
)
TABLES = {
    "items": Table(ITEMS, {"genre": "key", "size": "number"}),
    "users": Table(LEVELS, {"level": "number"}, id="who", time="at"),
}


def files(folder):
    return {path: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}


@pytest.mark.parametrize(
    ("task", "options", "days"),
    [
        pytest.param("pairs", {"parallel": PARALLEL}, 30, marks=pytest.mark.full),
        ("pairs", {"parallel": PARALLEL}, 3),
        ("clicks", {"history": 3}, 30),
        ("pairs", {"ordered": True, "keep_repeats": True, "columns": {"action": "key"}}, 3),
        ("clicks", {"history": 3, "negatives": 2, "offered_for": 4, **LABELS, **TABLES}, 3),
    ],
)
def test_days_one_by_one_give_the_whole_log(tmp_path, task, options, days):
    whole = prepare(ACTIONS, tmp_path / "whole", task, **ALL, **options)
    first, *later = (day for _, day in ACTIONS.groupby(ACTIONS.time * days // 30))
    data = prepare(first, tmp_path / "days", task, **ALL, **options)
    for day in later:
        old = {path: path.stat().st_mtime_ns for path in data.train.iterdir()}
        new = data.append(day, **{name: options[name] for name in TABLES if name in options})
        assert {path: path.stat().st_mtime_ns for path in old} == old
        assert {*data.train.iterdir()} == {*old, new}
    for name in ("train", "items", "users"):
        assert records(getattr(data, name)) == records(getattr(whole, name))
    assert data.counts == Prepared(tmp_path / "days").counts == whole.counts


def test_a_day_takes_the_types_of_the_earlier_ones(tmp_path):
    first = {"user": [1], "item": ["a"], "time": pd.to_datetime(["2026-01-01 10:00"])}
    data = prepare(first, tmp_path / "data", **ALL)
    (tmp_path / "day.csv").write_text("user,item,time\n")
    assert not rows(data.append(tmp_path / "day.csv"))
    (tmp_path / "day.csv").write_text("user,item,time\n1.0,7,2026-01-02T01:00:00+01:00\n")
    assert rows(data.append(tmp_path / "day.csv")) == [(1, "7", pd.Timestamp("2026-01-02"), ["a"])]
    assert sum(len(batch) for batch in downpour.Dataset(data.train, data.schema)) == 2


@pytest.mark.parametrize(
    ("day", "message"),
    [
        ({"user": [1, 1], "item": [1, 2], "time": [29, 30]}, "up to 29, and 1 of these"),
        ({"user": ["007"], "item": [1], "time": [30]}, "value 007.*type BIGINT"),
        ({"user": [1], "item": [1], "time": [30.5]}, "value 30.5.*type BIGINT"),
        ({"user": [1], "item": [1], "time": ["2026-01-01"]}, "type BIGINT"),
    ],
)
def test_a_bad_day_changes_nothing(tmp_path, day, message):
    data = prepare(LOG, tmp_path / "data", **ALL)
    before = files(tmp_path)
    with pytest.raises(downpour.DataError, match=message):
        data.append(day)
    assert files(tmp_path) == before


def test_a_day_needs_a_folder_that_trains_all_and_its_tables(tmp_path):
    day = LOG.assign(time=30)
    with pytest.raises(downpour.UsageError, match=r"shares=\(1, 0, 0\)"):
        prepare(LOG, tmp_path / "split").append(day)
    with pytest.raises(ValueError, match="users must be as in the earlier days"):
        prepare(LOG, tmp_path / "all", **ALL, **TABLES).append(day)


@pytest.mark.parametrize("is_opened", [False, True])
def test_a_day_that_was_interrupted_is_completed(tmp_path, monkeypatch, is_opened):
    whole = prepare(LOG, tmp_path / "whole", **ALL)
    data = prepare(LOG[LOG.time < 10], tmp_path / "days", **ALL)
    replace, moves = Path.replace, iter(range(2))
    with monkeypatch.context() as patch, pytest.raises(StopIteration):
        patch.setattr(Path, "replace", lambda *paths: (next(moves), replace(*paths)))
        data.append(LOG[LOG.time.between(10, 19)])
    if is_opened:
        data = Prepared(tmp_path / "days")
        assert len(rows(data.train)) == data.counts["train"] == len(events_of(LOG[LOG.time < 20]))
    data.append(LOG[LOG.time >= 20])
    assert (rows(data.train), rows(data.users)) == (rows(whole.train), rows(whole.users))
    assert data.counts == whole.counts


def test_times_in_different_units_are_refused(tmp_path):
    def log(*times):
        return {"user": [1] * len(times), "item": times, "time": times}

    now = 1_767_225_600
    units = r"in milliseconds \(\d+\) and in seconds|in seconds \(\d+\) and in milliseconds"
    prices = Table({"item": [0], "at": [now + 9], "price": [1]}, {"price": "number"}, time="at")
    for call in (
        lambda: prepare(log(now, 1000 * now), tmp_path / "mixed", **ALL),
        lambda: prepare(log(1000 * now), tmp_path / "table", **ALL, items=prices),
        lambda: prepare(log(now), tmp_path / "days", **ALL).append(log(1000 * now)),
    ):
        with pytest.raises(downpour.DataError, match=units):
            call()
    assert len(rows(Prepared(tmp_path / "days").append(log(now + 1)))) == 1


@pytest.mark.parametrize(
    ("ids", "times", "message"),
    [([7, 8], [0, None], "item 8 has no 'at'"), (["7", "A9"], [0, 0], "cannot have the item A9")],
)
def test_no_row_of_the_items_is_dropped(tmp_path, ids, times, message):
    items = Table({"item": ids, "at": times, "price": [1, 2]}, {"price": "number"}, time="at")
    with pytest.raises(downpour.DataError, match=message):
        prepare(LOG, tmp_path / "data", **ALL, items=items)


def test_names_that_would_be_ignored_or_misread_are_refused(tmp_path):
    with pytest.raises(ValueError, match="no column 'user' is read"):
        prepare(LOG.rename(columns={"user": "id"}), tmp_path / "a", user="id", missing={"user": []})
    with pytest.raises(ValueError, match="range of columns"):
        prepare(LOG.assign(**{"c1..c3": 1}), tmp_path / "b", columns={"c1..c3": "key"})


def test_an_ordered_log_may_return_to_an_item(tmp_path):
    log = {"user": [1] * 4, "item": list("abba"), "time": [1] * 4}
    data = prepare(log, tmp_path / "data", **ALL, ordered=True, keep_repeats=True)
    assert [row["item"] for row in records(data.train)] == list("aba")
    assert data.counts["duplicates"] == 1


def test_decimal_commas_give_the_ids_and_labels_of_a_clean_file(tmp_path):
    log = pd.DataFrame({"user": 1, "item": [7, 8, 9, None], "time": 1, "stars": [5, 4.5, 1, 5]})
    schema = {"dim": 1, "key": [{"column": "item"}]}
    stars = {"column": "stars"}
    labels = [stars | {"positive": ["4.5", "5"]}], [stars | {"classes": ["1", "4.5", "5"]}]
    results = []
    for name, options in (("clean", {}), ("commas", {"sep": ";", "decimal": ","})):
        log.to_csv(path := tmp_path / f"{name}.csv", index=False, **options)
        clicks = {"action": "stars", "labels": {"click": [4.5, 5]}}
        own = [rows(prepare(path, tmp_path / name, "clicks", **ALL, **clicks).train)]
        for label in labels:
            [batch] = downpour.Dataset(path, schema | {"label": label})
            own += [batch["item"].tolist(), batch.labels.tolist()]
        results.append(own)
    assert results[0] == results[1]
    assert [row[-1] for row in results[0][0]] == [1, 1, 0]


def test_users_have_their_history_after_each_part(tmp_path):
    data = prepare(LOG, tmp_path / "data", history=4, split_at=(20, 25))
    names = ("users-after-train.parquet", "users-after-validation.parquet", "users.parquet")
    for name, end in zip(names, (20, 25, 30), strict=True):
        events = pd.DataFrame(events_of(LOG[LOG.time < end]))
        expected = [(user, list(own["item"][-4:]), end - 1) for user, own in events.groupby("user")]
        assert rows(data.users.with_name(name)) == expected


def test_labels_follow_the_action_and_shown_items_enter_no_history(tmp_path):
    data = prepare(ACTIONS, tmp_path / "data", "clicks", history=4, **ALL, **LABELS)
    expected = []
    for event in events_of(ACTIONS, keep_repeats=True):
        history = [own["item"] for own in event["before"] if own["action"] != "shown"][-4:]
        labels = (int(event["action"] != "shown"), int(event["action"] == "buy"))
        expected.append((event["user"], event["item"], event["time"], history, *labels))
    assert rows(data.train) == expected
    assert data.schema.labels == ("click", "buy")


def test_negatives_have_the_context_of_their_event_and_no_label(tmp_path, caplog):
    log = LOG.assign(seq=LOG.user % 3, own=LOG.user / 2, rating=5, action=2.0)
    columns = {"seq": "key", "own": "number", "rating": "label"}
    labels = {"action": "action", "labels": {"buy": [2], "share": ["shared"]}}
    data = prepare(log, tmp_path / "data", "clicks", columns=columns, **labels)
    train = pd.read_parquet(data.train)
    assert train.time.is_monotonic_increasing
    assert (train.seq == train.user % 3).all() and (train.own == train.user / 2).all()
    assert (train.rating.notna() == train.click).all() and (train.buy == train.click).all()
    assert data.schema.objectives["rating"] == "regression"
    assert "no event has an action of the label 'share'" in caplog.text
    assert all(row["own"] == row["user"] / 2 for row in records(data.users))


def test_samples_get_the_features_from_before_their_time(tmp_path, caplog):
    data = prepare(LOG, tmp_path / "data", "clicks", split_at=(20, 25), **TABLES)
    for row in records(data.train) + records(data.test):
        is_known = row["user"] < 20 and row["time"] > 0
        assert row["level"] == (row["user"] + (row["time"] - 1) // 10 * 10 if is_known else None)
        assert (row["genre"], row["size"]) == (ITEMS.genre[row["item"]], row["item"])
    assert sorted(row["size"] for row in records(data.items)) == list(range(70))
    assert all(row["level"] == row["user"] + 20 for row in records(data.users)[:19])
    assert f"{LOG.user[LOG.user >= 20].nunique()} users of the log have no row" in caplog.text


def test_the_catalog_of_a_test_has_the_features_from_before_it(tmp_path):
    prices = pd.DataFrame({"item": "7", "at": [5, 24, 25], "price": [1, 2, 3]})
    items = Table(prices, {"price": "number"}, time="at")
    for name, options, price in (("split", {"split_at": (20, 25)}, 2), ("all", ALL, 3)):
        data = prepare(LOG, tmp_path / name, items=items, **options)
        assert pd.read_parquet(data.items).set_index("item").price[7] == price
    with pytest.raises(downpour.DataError, match="item 7 has rows that differ"):
        prepare(LOG, tmp_path / "unversioned", items=Table(prices, {"price": "number"}))


def test_a_ranker_takes_the_features_and_labels(job, tmp_path):
    data = prepare(ACTIONS, tmp_path / "data", "clicks", history=4, **LABELS, **TABLES)
    job.fit(downpour.models.MMoE(data.schema), data.train, progress=False)
    assert set(job.evaluate(data.test, progress=False)["labels"]) == {"click", "buy"}


def test_psctl_recommends_from_the_present_history(job, tmp_path):
    data = prepare(LOG, tmp_path / "data", history=2, split_at=(20, 25), **TABLES)
    job.fit(downpour.models.TwoTower(data.schema, data.item_inputs), data.train, progress=False)
    job.export(tmp_path / "model")
    recommender = downpour.Recommender(downpour.load(tmp_path / "model"), data.items)
    command = ["psctl", "recommend", "--model", tmp_path / "model", "-k", "3"]

    def recommend(*paths):
        top = tmp_path / "top.parquet"
        top.unlink(missing_ok=True)
        done = subprocess.run([*command, "--to", top, "--data", *paths], capture_output=True)
        if done.returncode:
            return done.stderr.decode()
        return pd.read_parquet(top).groupby("user")["item"].agg(list).to_dict()

    for paths, end in (([data.train], 20), ([data.test, data.validation, data.train], 30)):
        expected = {}
        for user, own in pd.DataFrame(events_of(LOG[LOG.time < end])).groupby("user"):
            items = own["item"].tolist()
            level = user + end - 10 if user < 20 else None
            request = {"user": user, "history": items[-2:], "level": level}
            found = recommender.recommend(request, k=3, exclude=items)["items"]
            expected[user] = [item["id"] for item in found]
        assert recommend(*paths) == expected
    assert recommend(tmp_path / "data") == expected

    description = json.loads((tmp_path / "data/prepared.json").read_text())
    del description["settings"]
    (tmp_path / "data/prepared.json").write_text(json.dumps(description | {"format": 3}))
    for path in (tmp_path / "data").glob("users*"):
        path.unlink()
    assert Prepared(tmp_path / "data").users is None
    assert "prepare it again" in recommend(data.train)
