"""Generated logs, and what `prepare` must make of them, counted in plain Python."""

from collections import defaultdict

import numpy as np
import pandas as pd
import pyarrow.parquet as pq


def generated_log(seed, rows=800, times=30):
    """The log has ties, repeats, duplicates, and users with one event. It is not sorted."""
    random = np.random.default_rng(seed)
    time = random.integers(times, size=rows)
    item = random.integers(30, size=rows) + time
    return pd.DataFrame({"user": random.geometric(0.1, rows), "item": item, "time": time})


def records(path):
    return pq.read_table(path).to_pylist()


def rows(path):
    return [tuple(row.values()) for row in records(path)]


def parts(data):
    return [rows(path) for path in (data.train, data.validation, data.test)]


def without_copies(log, ordered):
    log = log.sort_values("time", kind="stable").reset_index(drop=True)
    if not ordered:
        return log.drop_duplicates()
    others = log.drop(columns="user")
    return log[others.ne(others.groupby(log["user"]).shift()).any(axis=1)]


def events_of(log, keep_repeats=False, ordered=False):
    """Returns the events in order. Each has its `moment`, and all those `before` it."""
    log = without_copies(log, ordered)
    log = log.astype(object).where(log.notna(), None)
    seen = defaultdict(list)
    events = []
    for line, event in enumerate(log.to_dict("records")):
        event["moment"] = line if ordered else event["time"]
        before = [other for other in seen[event["user"]] if other["moment"] < event["moment"]]
        if keep_repeats or all(other["item"] != event["item"] for other in before):
            events.append(event | {"before": before})
            seen[event["user"]].append(event)
    return events


def expected_parts(log, split_at=None, history=4, **options):
    events = events_of(log, **options)
    moments = defaultdict(set)
    for event in events:
        moments[event["user"]].add(event["moment"])
    expected = [[], [], []]
    for event in events:
        own = moments[event["user"]]
        if split_at:
            part = sum(event["time"] >= start for start in split_at)
        else:
            later = sum(moment > event["moment"] for moment in own)
            part = max(0, 2 - later) if len(own) > 2 else 0
        items = [other["item"] for other in event["before"][-history:]]
        expected[part].append((event["user"], event["item"], event["time"], items))
    return expected
