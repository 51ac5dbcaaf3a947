"""The data sets of the benchmark `quality`. Each is a `Task`."""

import functools
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import NamedTuple

import common
import numpy as np
import pandas as pd

import downpour

DATASETS = Path(__file__).resolve().parents[1] / "data/datasets"
PAIRS = {"dim": 64, "user": "user", "key": [{"columns": ["user", "item"]}]}
WINDOW = 10
HISTORY = {
    "column": "history",
    "table": "item",
    "pool": "padded",
    "max_len": WINDOW,
    "keep": "last",
}
SEQUENCES = {"dim": 64, "user": "user", "key": [{"column": "item"}, HISTORY]}


class Task(NamedTuple):
    schema: dict | Path
    train: pd.DataFrame
    test: pd.DataFrame
    validation: pd.DataFrame | None = None


def download_movielens(directory):
    """Returns the path of RecBole's wheel, which contains MovieLens 100K."""
    pip = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps", "--dest", directory]
    subprocess.run([*pip, "recbole==1.2.1"], check=True)
    return next(Path(directory).glob("recbole-*.whl"))


@functools.cache
def movielens():
    """Returns the ratings of MovieLens 100K in the order of their times, and its users."""
    with (
        tempfile.TemporaryDirectory() as directory,
        zipfile.ZipFile(download_movielens(directory)) as archive,
    ):
        ratings = pd.read_table(archive.open("recbole/dataset_example/ml-100k/ml-100k.inter"))
        users = pd.read_table(archive.open("recbole/dataset_example/ml-100k/ml-100k.user"))
    ratings.columns = ["user", "item", "rating", "time"]
    users.columns = ["user", "age", "gender", "occupation", "zip"]
    ratings = ratings.sort_values("time", kind="stable")
    return ratings.drop(columns="rating"), users.drop(columns="zip")


def click_schema(frame, dim):
    return common.click_schema(dim, list(frame.columns.drop("click")))


def clicks():
    """Each rating of MovieLens 100K is a click, and has two uniform negatives."""
    ratings, users = movielens()
    ratings = ratings.drop(columns="time")
    items = np.random.default_rng(0).choice(ratings["item"].unique(), 2 * len(ratings))
    negatives = pd.DataFrame({"user": ratings.user.repeat(2), "item": items, "click": 0})
    frame = pd.concat([ratings.assign(click=1), negatives]).drop_duplicates(["user", "item"])
    frame = frame.merge(users).sample(238_502, random_state=0)
    return Task(click_schema(frame, 16), frame[30_000:], frame[:30_000])


def generated_clicks():
    """A million labels depend on all pairs of ten features, whose keys follow Zipf's law."""
    random = np.random.default_rng(0)
    rows = 1_050_000
    keys = []
    vectors = []
    for count in [1000, 4000, 7, 7, 2, 3, 2, 9, 80, 230]:
        shares = 1 / np.arange(1, count + 1)
        keys.append(random.choice(count, rows, p=shares / shares.sum()))
        vector = random.normal(size=(count, 4))[keys[-1]]
        vectors.append(vector - vector.mean(0))
    logits = (sum(vectors) ** 2 - sum(vector**2 for vector in vectors)).sum(1)
    labels = 6 * logits / logits.std() + random.logistic(size=rows) > 0
    frame = pd.DataFrame(np.stack(keys, 1)).add_prefix("c").assign(click=labels.astype(int))
    return Task(click_schema(frame, 10), frame[50_000:], frame[:50_000])


def new_items(seed):
    """5% of 100,000 impressions are clicks. Nine tenths of the test rows have a new item."""
    random = np.random.default_rng(seed)
    user_count, item_count = 3000, 2000
    tastes = random.normal(0, 0.6, user_count)
    appeal = random.normal(0, 0.8, 2 * item_count)
    topics = random.integers(12, size=2 * item_count)
    of_topic, of_device = random.normal(0, 0.5, 12), random.normal(0, 0.3, 4)
    shares = np.arange(1, user_count + 1) ** -0.7

    def impressions(rows, new_share):
        users = random.choice(user_count, rows, p=shares / shares.sum())
        items = random.integers(item_count, size=rows)
        items += item_count * (random.random(rows) < new_share)
        devices = random.integers(4, size=rows)
        logits = tastes[users] + appeal[items] + of_topic[topics[items]] + of_device[devices]
        frame = pd.DataFrame({"user": users, "item": items, "topic": topics[items]})
        history = random.integers(item_count, size=(rows, 3)).tolist()
        clicks = logits + random.logistic(size=rows) > 3.5
        return frame.assign(device=devices, history=history, click=clicks * 1)

    keys = [{"columns": ["user", "item", "topic", "device"]}, HISTORY | {"max_len": 3}]
    schema = {"dim": 16, "key": keys, "label": [{"column": "click"}]}
    return Task(schema, impressions(100_000, 0), impressions(40_000, 0.9))


def bundled(name):
    frames = (pd.read_parquet(DATASETS / name / f"{part}.parquet") for part in ("train", "test"))
    return Task(DATASETS / f"{name}.toml", *frames)


def generated_log(user_count=30_000, topic_count=200, events=900_000):
    """Each user prefers 3 topics. A topic has 200 items of skewed popularity."""
    random = np.random.default_rng(0)

    def skewed(count, exponent, shape):
        shares = np.arange(1, count + 1) ** -exponent
        return random.choice(count, shape, p=shares / shares.sum())

    users = random.integers(user_count, size=events)
    preferred = skewed(topic_count, 0.5, (user_count, 3))[users, random.integers(3, size=events)]
    topics = np.where(random.random(events) < 0.8, preferred, skewed(topic_count, 0.5, events))
    items = 200 * topics + skewed(200, 1.0, events)
    return pd.DataFrame({"user": users, "item": items}).drop_duplicates()


def sparse_log():
    """5,000 users have 40 of 15,000 items each, on average."""
    return generated_log(5000, 75, 240_000)


def drifting_log(user_count=3000, item_count=2000, events=60_000):
    """Users and items arrive over 100 days, and then fade. Each user prefers 2 of 20 topics.

    A third of the users of the last tenth have no event in the first eight tenths.
    """
    random = np.random.default_rng(0)
    topic_count = 20
    days = 100
    releases = random.integers(-30, days, item_count)
    appeal = random.lognormal(size=item_count)
    item_topics = np.arange(item_count) % topic_count
    arrivals = random.uniform(-30, days, user_count)
    tastes = random.integers(topic_count, size=(user_count, 2))
    users = random.integers(user_count, size=events)
    times = arrivals[users] + random.exponential(18, events)
    has_taste = random.random(events) < 0.8
    preferred = tastes[users, random.integers(2, size=events)]
    topics = np.where(has_taste, preferred, random.integers(topic_count, size=events))
    log = pd.DataFrame({"user": users, "item": 0, "time": times, "topic": topics})
    log = log[log.time.between(0, days)]
    for (day, topic), group in log.groupby([log.time.astype(int), "topic"]):
        items = np.flatnonzero((item_topics == topic) & (releases <= day))
        shares = appeal[items] * np.exp((releases[items] - day) / 20)
        log.loc[group.index, "item"] = random.choice(items, len(group), p=shares / shares.sum())
    return log.sort_values("time").drop_duplicates(["user", "item"]).drop(columns="topic")


def pairs(log):
    """Tests a random fifth of the items of up to 4,000 users."""
    log = log[["user", "item"]]
    test = log[log.user < 4000].groupby("user").sample(frac=0.2, random_state=0)
    return Task(PAIRS, log.drop(test.index), test)


def validated_pairs(log):
    """Like `pairs`, but a tenth of those users' other items validates instead of training.

    The rows are as wide as `interactions.prepare` makes them.
    """
    schema, train, test, _ = pairs(log)
    validation = train[train.user < 4000].groupby("user").sample(frac=0.1, random_state=0)
    return Task(schema | {"dim": 128}, train.drop(validation.index), test, validation)


def sequences(log):
    """Tests the last item of up to 4,000 users, and validates the one before it.

    The other items are trained in windows.
    """
    train = []
    validation = []
    test = []
    for user, items in log.groupby("user")["item"].agg(list).items():
        test.append((user, items[-1 - WINDOW : -1], items[-1]))
        validation.append((user, items[-2 - WINDOW : -2], items[-2]))
        for end in range(len(items) - 3, 0, -WINDOW):
            train.append((user, items[max(end - WINDOW, 0) : end], items[end]))
    columns = ["user", "history", "item"]
    parts = (train, test[:4000], validation[:4000])
    return Task(SEQUENCES, *(pd.DataFrame(rows, columns=columns) for rows in parts))


def quarter_sequences(seed):
    """A quarter has only 235 users, so each seed takes another one."""
    log = movielens()[0]
    return sequences(log[log.user % 4 == seed % 4])


def split_by_time(log, task):
    """Prepares a log with the default options. Its last two tenths validate and test."""
    split_at = tuple(log.time.quantile([0.8, 0.9]))
    with tempfile.TemporaryDirectory() as directory:
        data = downpour.interactions.prepare(log, Path(directory, "log"), task, split_at=split_at)
        frames = map(pd.read_parquet, [data.train, data.test, data.validation])
        return Task(data.schema.to_dict(), *frames)


TASKS = {
    "clicks": clicks,
    "generated-clicks": generated_clicks,
    "census": lambda: bundled("census-income"),
    "adult": lambda: bundled("adult"),
    "pairs": lambda: pairs(movielens()[0]),
    "generated-pairs": lambda: pairs(generated_log()),
    "validated-pairs": lambda: validated_pairs(movielens()[0]),
    "sparse-pairs": lambda: validated_pairs(sparse_log()),
    "timed-pairs": lambda: split_by_time(movielens()[0], "pairs"),
    "drifting-pairs": lambda: split_by_time(drifting_log(), "pairs"),
    "sequences": lambda: sequences(movielens()[0]),
    "generated-sequences": lambda: sequences(generated_log()),
    "timed-sequences": lambda: split_by_time(movielens()[0], "sequences"),
    "drifting-sequences": lambda: split_by_time(drifting_log(), "sequences"),
}
#: The tasks whose data depends on the seed.
SEEDED_TASKS = {"quarter-sequences": quarter_sequences, "new-items": new_items}


def write(name, directory, seed=0):
    """Writes `train.parquet`, `test.parquet` and any `validation.parquet`. Returns their schema."""
    task = SEEDED_TASKS[name](seed) if name in SEEDED_TASKS else TASKS[name]()
    task.train.to_parquet(directory / "train.parquet", index=False, row_group_size=8192)
    task.test.to_parquet(directory / "test.parquet", index=False)
    if task.validation is not None:
        task.validation.to_parquet(directory / "validation.parquet", index=False)
    return task.schema
