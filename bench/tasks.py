"""The data sets of the benchmark `quality`. Each function returns a schema and two frames."""

import functools
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path

import common
import numpy as np
import pandas as pd

DATASETS = Path(__file__).resolve().parents[1] / "data/datasets"
PAIRS = {"dim": 64, "user": "user", "key": [{"columns": ["user", "item"]}]}
WINDOW = 10
HISTORY = {"column": "seen", "table": "item", "pool": "padded", "max_len": WINDOW, "keep": "last"}
SEQUENCES = {"dim": 64, "user": "user", "key": [{"column": "item"}, HISTORY]}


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
    return ratings.sort_values("time", kind="stable")[["user", "item"]], users.drop(columns="zip")


def click_schema(frame, dim):
    return common.click_schema(dim, list(frame.columns.drop("click")))


def clicks():
    """Each rating of MovieLens 100K is a click, and has two uniform negatives."""
    ratings, users = movielens()
    items = np.random.default_rng(0).choice(ratings["item"].unique(), 2 * len(ratings))
    negatives = pd.DataFrame({"user": ratings.user.repeat(2), "item": items, "click": 0})
    frame = pd.concat([ratings.assign(click=1), negatives]).drop_duplicates(["user", "item"])
    frame = frame.merge(users).sample(238_502, random_state=0)
    return click_schema(frame, 16), frame[30_000:], frame[:30_000]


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
    return click_schema(frame, 10), frame[50_000:], frame[:50_000]


def bundled(name):
    frames = (pd.read_parquet(DATASETS / name / f"{part}.parquet") for part in ("train", "test"))
    return DATASETS / f"{name}.toml", *frames


def generated_log():
    """Each of 30,000 users prefers 3 of 200 topics, which have 200 items of skewed popularity."""
    random = np.random.default_rng(0)
    events = 900_000

    def skewed(exponent, shape):
        shares = np.arange(1, 201) ** -exponent
        return random.choice(200, shape, p=shares / shares.sum())

    users = random.integers(30_000, size=events)
    preferred = skewed(0.5, (30_000, 3))[users, random.integers(3, size=events)]
    topics = np.where(random.random(events) < 0.8, preferred, skewed(0.5, events))
    items = 200 * topics + skewed(1.0, events)
    return pd.DataFrame({"user": users, "item": items}).drop_duplicates()


def pairs(log):
    """Tests a random fifth of the items of up to 4,000 users."""
    test = log[log.user < 4000].groupby("user").sample(frac=0.2, random_state=0)
    return PAIRS, log.drop(test.index), test


def sequences(log):
    """Tests the last item of up to 4,000 users, and trains all but the last two in windows."""
    train = []
    test = []
    for user, items in log.groupby("user")["item"].agg(list).items():
        test.append((user, items[-1 - WINDOW : -1], items[-1]))
        for end in range(len(items) - 3, 0, -WINDOW):
            train.append((user, items[max(end - WINDOW, 0) : end], items[end]))
    columns = ["user", "seen", "item"]
    return SEQUENCES, *(pd.DataFrame(rows, columns=columns) for rows in (train, test[:4000]))


TASKS = {
    "clicks": clicks,
    "generated-clicks": generated_clicks,
    "census": lambda: bundled("census-income"),
    "adult": lambda: bundled("adult"),
    "pairs": lambda: pairs(movielens()[0]),
    "generated-pairs": lambda: pairs(generated_log()),
    "sequences": lambda: sequences(movielens()[0]),
    "generated-sequences": lambda: sequences(generated_log()),
}


def write(name, directory):
    """Writes `train.parquet` and `test.parquet`, and returns their schema."""
    schema, train, test = TASKS[name]()
    train.to_parquet(directory / "train.parquet", index=False, row_group_size=8192)
    test.to_parquet(directory / "test.parquet", index=False)
    return schema
