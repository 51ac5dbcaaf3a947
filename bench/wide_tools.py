"""The cases of wide.py for the tools around a model. They are outside its geometric mean."""

import json
from collections.abc import Callable
from operator import eq
from typing import Any

import duckdb
import numpy as np
import pandas as pd
import torch
from wide_cases import LOG, Pair, World, near, program, score
from wide_twins import KEYS, NUMBERS

import downpour as dp


def export_metrics(world: World, kind: str) -> Pair:
    """Computes the metrics of an export. The peer is that of `job.evaluate`."""
    peer = score(world, "evaluate").peer
    model = dp.load("DeepFM")
    command = program("psctl", "evaluate", "--model=DeepFM", f"--data={LOG}", "--output=json")
    product = {
        "python": lambda: model.evaluate(LOG),
        "psctl": lambda: json.loads(command().stdout),
    }[kind]
    return Pair(product, peer, lambda report, own: near(1e-3)(report["auc"], own[0]))


def compare(world: World) -> Pair:
    """The peer evaluates twice, and has no intervals."""
    peer = score(world, "evaluate").peer
    model, baseline = dp.load("DeepFM"), dp.load("DeepFM")
    return Pair(
        lambda: model.compare(baseline, LOG)["baseline"]["auc"],
        lambda: [peer(), peer()][0][0],
        near(1e-3),
    )


def single_rows(world: World, kind: str) -> Pair:
    """Scores or explains 100 rows, one at a time."""
    _, twin = world.trained("DeepFM")
    model = dp.load("DeepFM")
    rows = [*world.flat[:100].drop("click").iter_slices(1)]
    # An explanation scores a copy of the row for each input.
    copies = [0] * (1 if kind == "predict" else 1 + len(KEYS + NUMBERS))
    # The twin's encoder is made for whole frames, so the peer's time is only that of its model.
    encoded = [twin.encode(row[copies]) for row in world.flat[:100].iter_slices(1)]

    @torch.inference_mode()
    def peer() -> list[float]:
        return [twin.model(batch)[0].sigmoid().item() for batch in encoded]

    product = {
        "predict": lambda: [model.predict(row)["click"][0] for row in rows],
        "explain": lambda: [model.explain(row)["score"] for row in rows],
    }[kind]
    return Pair(product, peer, near(1e-4))


def erase(world: World, kind: str) -> Pair:
    """Inspects or deletes a tenth of a table's rows. The peer has a pandas frame."""
    keys = world.random.integers(2**32, 2**63, 2 * world.rows)
    rows = world.random.random((len(keys), 32), "f")
    job = world.cluster.job("case", fresh=True)
    job.optimizer(dp.nn.Embedding("t", 32))
    (table := job.table("t")).write(keys, rows)
    frame = pd.DataFrame(rows, keys)
    tenths = keys.reshape(10, -1)
    if kind == "inspect":
        return Pair(
            lambda: [info.norm for info in table.inspect(tenths[0])],
            lambda: np.linalg.norm(frame.loc[tenths[0]], axis=1).tolist(),
            near(1e-4),
        )
    unused = iter(tenths)
    return Pair(
        lambda: table.delete(next(unused)), lambda: len(frame) - len(frame.drop(tenths[0])), eq
    )


def hash_ids(world: World, column: str) -> Pair:
    ids = world.frame[column].to_numpy()

    def agree(*keys: Any) -> bool:
        return len({len(np.unique(own)) for own in keys}) == 1

    return Pair(lambda: dp.hash_ids(column, ids), lambda: pd.util.hash_array(ids), agree)


def infer(world: World) -> Pair:
    world.flat.write_parquet("flat.parquet")

    def peer() -> object:
        with duckdb.connect(config={"threads": 1}) as database:
            return database.execute('summarize "flat.parquet"').fetchall()

    return Pair(lambda: dp.Schema.infer("flat.parquet", "click"), peer)


TOOL_CASES: dict[str, Callable[[World], Pair]] = {
    "tools/evaluate/python": lambda world: export_metrics(world, "python"),
    "tools/evaluate/psctl": lambda world: export_metrics(world, "psctl"),
    "tools/compare": compare,
    "tools/row/predict": lambda world: single_rows(world, "predict"),
    "tools/row/explain": lambda world: single_rows(world, "explain"),
    "tools/table/inspect": lambda world: erase(world, "inspect"),
    "tools/table/delete": lambda world: erase(world, "delete"),
    "tools/hash/integers": lambda world: hash_ids(world, "item"),
    "tools/hash/text": lambda world: hash_ids(world, "user"),
    "tools/infer": infer,
}
