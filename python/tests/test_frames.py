"""Frames as data: they give the same batches as files, and their values identify them."""

import datetime
import decimal
import gc
import os
import pickle
import signal
import subprocess
import sys
import uuid

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from support import SCHEMA, Net, in_two_workers, samples, train

import downpour
from downpour.data._source import Source

TYPES = pa.table(
    {
        "id": [1, 2, 3, 2**62 + 1],
        "text": ["a", None, "", "é"],
        "category": pa.array(["x", "y", None, "x"]).dictionary_encode(),
        "gaps": [7, None, 8, 9],
        "flag": [True, False, None, True],
        "day": [datetime.date(2026, 1, day) for day in range(1, 5)],
        "time": [
            datetime.datetime(2026, 1, 1, hour, tzinfo=datetime.timezone.utc) for hour in range(4)
        ],
        "tags": [["a", "b"], [], None, ["c"]],
        "shop": [{"city": "Oslo"}, None, {"city": None}, {"city": "Rome"}],
        "price": [0.5, None, 2.0, 3.0],
        "cost": [decimal.Decimal("1.50")] * 4,
        "vector": pa.array([[1.0, 2.0]] * 4, pa.list_(pa.float32(), 2)),
        "click": [0, 1, 1, 0],
    }
)
TYPES_SCHEMA = {
    "dim": 2,
    "key": [{"columns": [*TYPES.column_names[:8], "shop.city"]}],
    "number": [{"columns": ["price", "cost"]}, {"column": "vector"}],
    "label": [{"column": "click"}],
}
KINDS = ["arrow", "batch", "pandas", "pandas-arrow", "dict"]
KINDS.append(pytest.param("polars", marks=pytest.mark.full))


def as_kind(table, kind):
    return {
        "arrow": lambda: table,
        "batch": lambda: table.to_batches()[0],
        "pandas": table.to_pandas,
        "pandas-arrow": lambda: table.to_pandas(types_mapper=pd.ArrowDtype),
        "dict": table.to_pydict,
        "polars": lambda: pytest.importorskip("polars").from_arrow(table),
    }[kind]()


def clicks(rows=640):
    row = np.arange(rows)
    return pd.DataFrame({"t": row % 40, "click": row % 2, "row": row})


def rows_of(batches):
    return [int(row) for batch in batches for row in batch.numbers[:, 0]]


def identity(frame):
    return Source("data", frame).paths


@pytest.mark.parametrize("kind", KINDS)
def test_a_frame_has_the_keys_of_its_file(kind, tmp_path):
    pq.write_table(TYPES, tmp_path / "rows.parquet")
    assert samples(as_kind(TYPES, kind), TYPES_SCHEMA) == samples(tmp_path, TYPES_SCHEMA)


@pytest.mark.parametrize(
    "column",
    [
        pa.array([[("a", 2.0)], None, []], pa.map_(pa.string(), pa.float32())),
        pa.array([uuid.UUID(int=number).bytes for number in range(3)], pa.uuid()),
        pa.array(["a", None, "a text that is not stored inline"], pa.string_view()),
        pa.array([2**64 - 1, 0, None], pa.uint64()),
        pa.nulls(3),
    ],
    ids=lambda column: str(column.type),
)
def test_rare_arrow_types_have_the_keys_of_their_file(column, tmp_path):
    table = pa.table({"t": pa.chunked_array([column, column])}).slice(1)
    schema = {"dim": 2, "key": [{"column": "t"}]}
    pq.write_table(table, tmp_path / "rows.parquet")
    assert samples(table, schema) == samples(tmp_path, schema)
    assert identity(table.slice(0, 2)) == identity(table.slice(3))


@pytest.mark.parametrize("kind", KINDS)
def test_identity_does_not_depend_on_the_library(kind):
    table = TYPES.select(["id", "text", "category", "flag", "day", "tags", "price"])
    assert identity(as_kind(table, kind)) == identity(table)


@pytest.mark.full
def test_the_arrow_stream_of_polars_has_the_same_keys():
    streamed = pa.table(as_kind(TYPES, "polars"))
    assert samples(streamed, TYPES_SCHEMA) == samples(TYPES, TYPES_SCHEMA)


def test_identity_covers_every_value_and_not_the_chunks():
    pieces = pa.concat_tables([TYPES, TYPES.slice(0, 1), TYPES.slice(1)]).slice(4)
    assert identity(pieces) == identity(TYPES)
    frame = clicks(150_000)
    changed = frame.copy()
    changed.loc[[70_000, 70_001], "click"] = [1, 0]
    frames = [frame, changed, frame[::-1], frame[:-1], frame.rename(columns={"t": "u"})]
    columns = [["ab", "c"], ["a", "bc"], [[1], [2, 3]], [[1, 2], [3]], [1, None], [None, 1]]
    frames += [{"t": column} for column in [*columns, [0.5], [0.25]]]
    assert len(set(map(identity, frames))) == len(frames)


def test_a_dataframe_trains_evaluates_and_exports(job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    frame = clicks().assign(unused=object())
    loader = job.loader(frame, SCHEMA, 64)
    frame["row"] = 0
    seen = []
    for batch in loader:
        train(model, optimizer, [batch])
        seen += rows_of([batch])
    assert sorted(seen) == list(range(640))
    del loader
    clicks().to_parquet(tmp_path / "clicks.parquet")
    assert job.evaluate(clicks()) == job.evaluate(tmp_path / "clicks.parquet")
    assert job.export(tmp_path / "all")["profile_rows"] == 640
    summary = job.export(tmp_path / "some", data=clicks(50).drop(columns="click"), min_count=2)
    assert (summary["profile_rows"], summary["rows"]) == (50, 10)


def test_workers_with_equal_frames_share_the_rows(cluster, job):
    def work(worker, barrier):
        model = Net()
        optimizer = worker.optimizer(model)
        frame = clicks(6000) if worker.is_chief else pa.table(clicks(6000))
        seen = []
        for batch in worker.loader(frame, SCHEMA, 50, pipeline_depth=1):
            if not seen:
                barrier.wait()
            train(model, optimizer, [batch])
            seen += rows_of([batch])
        return seen

    first, second = in_two_workers(cluster, job, work)
    assert first and second and sorted(first + second) == list(range(6000))


KILLED = """
import os, signal, sys
import downpour
from test_frames import SCHEMA, Net, clicks, rows_of, train

job = downpour.connect(sys.argv[1]).job("killed-frame", shards=2)
model = Net()
optimizer = job.optimizer(model)
for step, batch in enumerate(job.loader(clicks(6000), SCHEMA, 64)):
    train(model, optimizer, [batch])
    print(*rows_of([batch]), flush=True)
    if step == 60:
        break
job.close()
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.full
def test_a_new_process_resumes_only_on_an_equal_frame(cluster, tmp_path):
    environment = os.environ | {"TMPDIR": str(tmp_path), "PYTHONPATH": os.pathsep.join(sys.path)}
    command = [sys.executable, "-c", KILLED, cluster.address]
    first = subprocess.run(command, env=environment, cwd=tmp_path, stdout=subprocess.PIPE)
    assert first.returncode == -signal.SIGKILL
    assert not [path for path in tmp_path.rglob("*") if path.is_file()]
    other = clicks(6000)
    other.loc[300, "t"] = 1
    with cluster.job("killed-frame") as job:
        job.optimizer(Net())
        with pytest.raises(downpour.UsageError, match="different data set"):
            list(job.loader(other, SCHEMA, 64))
        rest = rows_of(job.loader(clicks(6000), SCHEMA, 64))
        assert sorted([*map(int, first.stdout.split()), *rest]) == list(range(6000))
        assert len(rows_of(job.loader(other, SCHEMA, 64))) == 6000


@pytest.mark.parametrize("start", ["fork", pytest.param("spawn", marks=pytest.mark.full)])
def test_dataloader_workers_read_each_row_once(start):
    dataset = downpour.Dataset(clicks(3000), SCHEMA, 500, shuffle=True)
    loader = torch.utils.data.DataLoader(
        dataset, None, num_workers=2, multiprocessing_context=start
    )
    assert sorted(rows_of(loader)) == sorted(rows_of(dataset)) == list(range(3000))


def test_the_copy_is_freed_with_its_owner_and_can_be_pickled():
    dataset = downpour.Dataset(clicks(7), SCHEMA)
    paths = dataset._source.paths
    pickled = pickle.dumps(dataset)
    del dataset
    gc.collect()
    with pytest.raises(downpour.DataError, match="does not have the data frame"):
        list(downpour.Dataset(paths, SCHEMA))
    assert rows_of(pickle.loads(pickled)) == list(range(7))


def test_errors_speak_of_the_frame(job):
    for frame, message in [
        (clicks().rename(columns={"t": "u"}), "no column 't'. The frame has: u, click, row"),
        (clicks(0), "the frame has no rows"),
        (clicks(2).assign(row=["1", "x"]), r'<frame \w+>: row 2, column "row"'),
        (clicks(2).assign(t=object()), "data: column 't'"),
    ]:
        with pytest.raises(downpour.DataError, match=message):
            list(downpour.Dataset(frame, SCHEMA))
    with pytest.raises(TypeError, match="one data frame"):
        downpour.Dataset([clicks(), clicks()], SCHEMA)
    job.optimizer(Net())
    with pytest.raises(downpour.DataError, match="no column 'w'"):
        job.loader(clicks(), SCHEMA | {"weight": "w"})
    assert job.evaluate(clicks(), SCHEMA | {"weight": "w"})["samples"] == 640


@pytest.mark.parametrize("kind", KINDS)
def test_infer_gives_the_schema_of_psctl(kind, tmp_path):
    # pandas would turn integers with gaps into floats.
    table = pa.concat_tables([TYPES.drop_columns("gaps")] * 30).combine_chunks()
    file = tmp_path / "rows.parquet"
    pq.write_table(table, file)
    command = ["psctl", "data", "inspect", file, "--label=click", "--write-schema=schema.toml"]
    subprocess.run(command, check=True, cwd=tmp_path)
    expected = downpour.Schema(tmp_path / "schema.toml").to_dict()
    assert downpour.Schema.infer(file, "click").to_dict() == expected
    assert downpour.Schema.infer(as_kind(table, kind), label=["click"]).to_dict() == expected
    assert samples(as_kind(table, kind), expected) == samples(file, expected)


def test_infer_reports_its_guesses_and_omissions(caplog):
    schema = downpour.Schema.infer(clicks().assign(odd=object()), dim=3)
    assert (schema.labels, schema.features[0].dim) == (("click",), 3)
    assert "`label` names another" in caplog.text and "left out 'odd'" in caplog.text
    with pytest.raises(downpour.UsageError, match="clik"):
        downpour.Schema.infer(clicks(), label="clik")
