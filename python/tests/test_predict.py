"""Tests `downpour.load` and `psctl predict` on tiny-model, from crates/predict/src/testing.rs.

Its prediction is `sigmoid(user + mean(tags) + price / 10)`, where unseen keys count as 0.
"""

import datetime
import decimal
import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import downpour
from downpour._programs import LAUNCHER
from downpour.data import _frames

MODEL = Path(__file__).parent / "tiny-model"
BIG = 2**53 + 1
ROWS = {
    "user": ["ada", str(BIG), None, "new"],
    "tags": [["a", "b"], [], None, ["a", None]],
    "price": [10.0, None, float("nan"), -5.0],
}
LOGITS = [2.375, 2, 0, 0]


@pytest.fixture(scope="module")
def model():
    return downpour.load(MODEL)


def assert_logits(result, logits):
    scores = np.asarray(result["click"])
    assert scores.dtype == np.float32
    np.testing.assert_allclose(scores, 1 / (1 + np.exp(-np.array(logits))), atol=1e-6)


def only(size=2, **columns):
    return dict.fromkeys(ROWS, [None] * size) | columns


def test_model_describes_itself(model):
    assert [entry[:2] for entry in model.inputs] == [
        ("user", "key"),
        ("tags", "key"),
        ("price", "number"),
    ]
    assert model.outputs == (("click", 1, False),)
    assert model.version in repr(model)


@pytest.mark.parametrize("kind", [dict, pa.table, pa.record_batch])
def test_result_has_the_kind_of_the_frame(model, kind):
    frame = kind(ROWS)
    assert type(model.predict(frame)) is type(frame)
    assert_logits(model.predict(frame), LOGITS)
    assert_logits(model.predict(kind({name: [] for name in ROWS})), [])


def test_sliced_and_chunked_tables_keep_their_order(model):
    table = pa.table({name: values * 700 for name, values in ROWS.items()})
    table = table.set_column(0, "user", table["user"].dictionary_encode())
    assert_logits(model.predict(pa.concat_tables([table, table]).slice(1)), (LOGITS * 1400)[1:])


@pytest.mark.parametrize(
    ("columns", "logits"),
    [
        ({"user": [BIG, float("nan")]}, [2, 0]),
        ({"user": [BIG, "ada"]}, [2, 1]),
        ({"user": [BIG, 2**80]}, [2, 0]),
        ({"user": [np.uint64(BIG), -1.0]}, [2, 0]),
        ({"user": np.ma.array([BIG, BIG], mask=[False, True])}, [2, 0]),
        ({"user": np.array(["ada", "alan"])}, [1, -1]),
        ({"user": [b"ada", uuid.uuid4()]}, [1, 0]),
        ({"tags": [("a", 7), "b"]}, [0.25, 0.25]),
        ({"tags": np.array([["a", "a"], ["a", "b"]])}, [0.5, 0.375]),
        ({"tags": [{"a": 3, "b": 1.0}, None]}, [0.4375, 0]),
        ({"price": [True, decimal.Decimal("2.5")]}, [0.1, 0.25]),
        ({"price": [datetime.date(1970, 1, 1), 10]}, [0, 1]),
    ],
)
def test_python_values_are_read_exactly(model, columns, logits):
    assert_logits(model.predict(only(unused=object(), **columns)), logits)


def test_fields_of_dictionaries_are_selected():
    frame = {"user": [{"id": 2**70, "events": [{"item": 1}, {}]}, None]}
    table = _frames.select(frame, ["user.id", "user.events.item"])
    assert table.to_pydict() == {
        "user.id": [str(2**70).encode(), None],
        "user.events.item": [[1, None], None],
    }
    with pytest.raises(downpour.DataError, match="no row has the field 'name'"):
        _frames.select(frame, ["user.name"])


@pytest.mark.parametrize(
    ("frame", "problem"),
    [
        (only(user=np.array([1, float(BIG)])), 'row 2, column "user".*digits'),
        (only(user=["ada", float(BIG)]), 'row 2, column "user".*digits'),
        (only(3000, price=[1] * 2999 + ["free"]), 'row 3000, column "price"'),
        (only(user="ab"), "a value per row"),
        (only(user=[object(), 1]), "'user'.*not supported"),
        (only(user=["ada"]), "same length"),
        ({"user": []}, "no column 'tags'"),
        (pa.table([[1]] * 4, [*ROWS, "user"]), "more than once"),
    ],
)
def test_invalid_frames_are_refused(model, frame, problem):
    with pytest.raises(downpour.DataError, match=problem):
        model.predict(frame)


def test_drift_counts_unseen_keys(model):
    report = model.drift(ROWS)
    assert (report["rows"], report["features"][0]["unseen_keys"], report["alerts"]) == (4, 1, [])


def test_threads_share_a_model(model):
    with ThreadPoolExecutor(4) as pool:
        for result in pool.map(model.predict, [ROWS] * 16):
            assert_logits(result, LOGITS)


def test_forked_process_reads_rows_from_disk(model, monkeypatch):
    code = """if True:
        import os, sys, downpour
        model = downpour.load(sys.argv[1])
        model.predict({"user": ["ada"], "tags": [[]], "price": [0]})
        if os.fork() == 0:
            print(model.predict({"user": ["alan"], "tags": [["a"]], "price": [0]}), flush=True)
            os._exit(0)
        os.wait()
    """
    monkeypatch.setenv("DOWNPOUR_ROW_MEMORY", "0")
    printed = subprocess.check_output([sys.executable, "-c", code, MODEL], text=True, timeout=60)
    assert printed.strip() == str(model.predict({"user": ["alan"], "tags": [["a"]], "price": [0]}))


def test_invalid_row_memory_is_refused_by_name(monkeypatch):
    monkeypatch.setenv("DOWNPOUR_ROW_MEMORY", "plenty")
    with pytest.raises(downpour.DownpourError, match=r"DOWNPOUR_ROW_MEMORY.*number of bytes"):
        downpour.load(MODEL)


def test_pickle_names_one_version(tmp_path):
    path = shutil.copytree(MODEL, tmp_path / "model")
    model = downpour.load(path)
    assert_logits(pickle.loads(pickle.dumps(model)).predict(ROWS), LOGITS)
    model.version = "older"
    with pytest.raises(downpour.ModelError, match="version older was pickled"):
        pickle.loads(pickle.dumps(model))
    with pytest.raises(downpour.ModelError):
        downpour.load(tmp_path)


def test_scoring_needs_no_torch_and_survives_a_fork():
    code = """if True:
        import inspect, os, sys
        sys.modules["torch"] = None
        import downpour
        model, rows = downpour.load(sys.argv[1]), {"user": ["ada"], "tags": [[]], "price": [0]}
        before = model.predict(rows)
        if os.fork() == 0:
            os._exit(model.predict(rows) != before)
        assert os.wait()[1] == 0 and "onnxruntime" not in sys.modules
        assert "load" in dict(inspect.getmembers(downpour))
        downpour.connect
    """
    env = {name: value for name, value in os.environ.items() if name != "ORT_DYLIB_PATH"}
    done = subprocess.run([sys.executable, "-c", code, MODEL], env=env, capture_output=True)
    assert done.stderr.endswith(b"downpour.connect needs PyTorch; run `pip install torch`\n")


@pytest.mark.parametrize(
    "command",
    [
        [sys.executable, "-c", "import downpour, onnxruntime"],
        [sys.executable, "-c", f"import downpour; downpour.load({str(MODEL)!r})"],
        [*LAUNCHER, "psctl", "predict", f"--model={MODEL}", "--data=in.csv", "--to=out.csv"],
    ],
    ids=["onnxruntime", "load", "psctl"],
)
def test_onnx_runtime_stores_no_telemetry(tmp_path, command):
    home = tmp_path / "home"
    home.mkdir()
    (tmp_path / "in.csv").write_text("user,tags,price\nada,,\n")
    # This process has turned telemetry off too, and so do the variables of CI systems.
    environment = {"HOME": home, "ORT_DYLIB_PATH": os.environ["ORT_DYLIB_PATH"]}
    subprocess.run(command, env=environment, cwd=tmp_path, check=True)
    assert list(home.rglob("*")) == []


def test_signal_interrupts_a_prediction(model):
    table = pa.concat_tables(
        [pa.table({name: values * 5000 for name, values in ROWS.items()})] * 10**5
    )
    previous = signal.signal(signal.SIGVTALRM, signal.default_int_handler)
    signal.setitimer(signal.ITIMER_VIRTUAL, 0.5)
    with pytest.raises(KeyboardInterrupt):
        model.drift(table)
    signal.signal(signal.SIGVTALRM, previous)


@pytest.mark.full
def test_pandas_frames_keep_their_index(model):
    import pandas as pd

    frame = pd.DataFrame(ROWS, index=[7, 7, 3, 1])
    for variant in (frame, frame.convert_dtypes(), pa.table(frame).to_pandas()):
        assert_logits(model.predict(variant), LOGITS)
        assert list(model.predict(variant).index) == [7, 7, 3, 1]
    for dtype in ("Int64", "UInt64", "object", "category", "string", "int64[pyarrow]"):
        user = pd.Series([BIG, pd.NA], dtype=object).astype(dtype)
        assert_logits(model.predict(pd.DataFrame(only(user=user))), [2, 0])
    assert_logits(model.predict(pd.DataFrame(only(user=pd.Categorical([BIG, "ada"])))), [2, 1])
    assert_logits(model.predict(frame.iloc[:0]), [])
    with pytest.raises(downpour.DataError, match="digits"):
        model.predict(pd.DataFrame(only(user=[BIG, None])))


@pytest.mark.full
def test_polars_frames_are_scored(model):
    import polars as pl

    frame = pl.DataFrame(ROWS)
    assert isinstance(model.predict(frame), pl.DataFrame)
    assert_logits(model.predict(pl.concat([frame, frame])[1:]), (LOGITS * 2)[1:])
    categories = {"user": pl.Categorical, "tags": pl.List(pl.Enum(["b", "a"]))}
    assert_logits(model.predict(frame.cast(categories)), LOGITS)
    for dtype in (pl.Int128, pl.UInt64):
        wide = pl.DataFrame(only(user=pl.Series([BIG, None], dtype=dtype), tags=[[], []]))
        assert_logits(model.predict(wide), [2, 0])


def predict(*arguments):
    command = [*LAUNCHER, "psctl", "predict", "-o", "json", "--model", MODEL, *arguments]
    return json.loads(subprocess.check_output(command))


def test_psctl_keeps_columns_unchanged(tmp_path):
    kept = {
        "id": pa.array([2**64 - 1, BIG, None, 0], pa.uint64()),
        "text": pa.array(["007", "", None, "?"], pa.large_string()),
        "view": pa.array(["007", "", None, "?"], pa.string_view()),
        "cost": pa.array([decimal.Decimal("1.10"), None, 0, 1], pa.decimal128(30, 2)),
        "at": pa.array([1000, None, 0, 4000], pa.timestamp("ns", "America/New_York")),
        "second": pa.array([1, None, 3, 4], pa.timestamp("s", "+05:30")),
        "day": pa.array([0, None, 86_400_000, 0], pa.date64()),
        "flag": pa.array([True, None, False, True]).dictionary_encode(),
        "took": pa.array([1, None, 3, 4], pa.duration("ms")),
        "site": pa.array(["b", "a", None, "b"], pa.dictionary(pa.int8(), pa.string())),
        "pair": pa.array([[1, 2], [0, 0], [None, 3], [4, 5]], pa.list_(pa.float32(), 2)),
        "event": pa.array([{"a": 1, "b": ["x"]}, None, {"a": None}, {"b": []}]),
        "map": pa.array([[("a", 1)], None, [], []], pa.map_(pa.string(), pa.int32())),
        "uuid": pa.array([uuid.uuid4().bytes, None, None, None], pa.uuid()),
        "nothing": pa.nulls(4),
    }
    source, output = tmp_path / "in.parquet", tmp_path / "out.parquet"
    pq.write_table(pa.table(ROWS | kept), source, row_group_size=3)
    names = [*kept, "tags"]
    assert predict("--data", source, "--keep", ",".join(names), "--to", output)["rows"] == 4
    expected, result = pq.read_table(source, columns=names), pq.read_table(output)
    assert result.select(names).schema == expected.schema
    assert result.select(names).to_pylist() == expected.to_pylist()
    assert_logits(result, LOGITS)


def test_psctl_reads_utf_8_whatever_the_training_files_had(tmp_path):
    model = shutil.copytree(MODEL, tmp_path / "model")
    features = json.loads((model / "features.json").read_text())
    features["schema"]["file"] = {"encoding": "windows-1252"}
    (model / "features.json").write_text(json.dumps(features))
    source, output = tmp_path / "in.csv", tmp_path / "out.parquet"
    command = [*LAUNCHER, "psctl", "predict", "--model", model, "--data", source, "--to", output]
    for encoding, flags in (("utf-8", []), ("cp1252", ["--encoding=cp1252"])):
        source.write_text("user,tags,price\nZoë,a,1\n", encoding)
        subprocess.run([*command, "--keep=user", "--force", *flags], check=True)
        assert pq.read_table(output)["user"].to_pylist() == ["Zoë"]
    refused = subprocess.run([*command, "--force"], capture_output=True, text=True)
    assert refused.returncode and "encoding" in refused.stderr


@pytest.mark.full
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_psctl_leaves_nothing_after_a_signal(tmp_path, number):
    source = tmp_path / "in.csv"
    source.write_text("click,user,tags,price\n" + "1,ada,a,1\n" * 3_000_000)
    arguments = ["--model", MODEL, "--data", source, "--keep", "click", "--to", "out.parquet"]
    command = [*LAUNCHER, "psctl", "predict", *arguments]
    with subprocess.Popen(command, cwd=tmp_path, stderr=subprocess.PIPE) as process:
        assert b"click_prediction" in process.stderr.readline()
        process.send_signal(number)
    assert process.returncode == -number
    assert list(tmp_path.iterdir()) == [source]
