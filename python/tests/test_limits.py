"""Exceeds each limit of docs/reference/limits.md, and checks the memory below them."""

import http.client
import json
import re
import select
import socket
import time
import urllib.error
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from test_serve import call, eventually, serve

import downpour
from downpour.errors import DataError, UsageError

SCHEMA = {"dim": 2, "key": [{"column": "item"}], "label": [{"column": "click"}]}
HISTORY = {"column": "history", "table": "item", "pool": "padded", "max_len": 200, "keep": "last"}
LONG = {"dim": 64, "key": [{"columns": ["user", "item"]}, HISTORY], "label": [{"column": "click"}]}


def status(process, field):
    """Returns a size from the status of a process, in MiB."""
    return (
        int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{process}/status").read_text())[1]) >> 10
    )


@contextmanager
def capped(mebibytes=400, process="self"):
    """Fails if a process grows by more, or if this one needs far more CPU time than a refusal."""
    Path(f"/proc/{process}/clear_refs").write_text("5")
    before, start = status(process, "VmRSS"), time.process_time()
    yield
    assert status(process, "VmHWM") - before < mebibytes
    assert time.process_time() - start < 60


def classes(count):
    names = [str(index) for index in range(count)]
    return {"label": [{"column": "click", "objective": "multiclass", "classes": names}]}


@pytest.mark.parametrize(
    ("change", "limit"),
    [
        ({"dim": 65_537}, "65536"),
        (classes(1025), "1024"),
        ({"number": [{"column": "x", "length": 16_385}]}, "16384"),
        ({"key": [{"columns": "C1..C100000000"}]}, "100000"),
        ({"key": [HISTORY | {"max_len": 65_537}, {"column": "x", "along": "history"}]}, "65536"),
        ({"key": [HISTORY | {"max_len": 4_000_000_000}]}, "1048576"),
        ({"where": "(" * 10_000 + "click = 1" + ")" * 10_000}, "32"),
    ],
)
def test_a_schema_beyond_a_limit_is_refused(change, limit):
    with capped(), pytest.raises((DataError, UsageError, ValueError)) as error:
        downpour.Schema(SCHEMA | change)
    assert limit in str(error.value).replace(",", "")


@pytest.mark.parametrize(
    ("name", "text", "words"),
    [
        ("line.csv", lambda: f"item,click\npen,1\n{'x' * (17 << 20)},0\n", r"byte \d+ .*16 MiB"),
        (
            "deep.jsonl",
            lambda: f'{{"click":1,"item":{"[" * 10_000}{"]" * 10_000}}}\n',
            "row 1.*64 levels",
        ),
    ],
)
def test_a_record_beyond_a_limit_is_named(tmp_path, name, text, words):
    (tmp_path / name).write_text(text())
    with capped(), pytest.raises(DataError, match=words):
        list(downpour.Dataset(tmp_path / name, SCHEMA))


@pytest.mark.parametrize("kind", ["list", "text"])
def test_a_list_beyond_its_limit_needs_a_max_len(kind):
    keys = pa.ListArray.from_arrays([0, 1, 400_001], np.arange(400_001))
    rows = pa.table({"item": keys if kind == "list" else ["a", "b|" * 400_000], "click": [0, 1]})
    key = {"column": "item"} | ({} if kind == "list" else {"separator": "|"})
    with capped(), pytest.raises(DataError, match=r"row 2.*item.*100000 keys.*max_len"):
        list(downpour.Dataset(rows, SCHEMA | {"key": [key]}))
    [batch] = downpour.Dataset(rows, SCHEMA | {"key": [key | {"max_len": 150_000}]})
    assert len(batch.bags("item")[0]) == 150_001


def test_a_job_beyond_a_limit_is_refused(cluster, job):
    with capped(), pytest.raises((UsageError, ValueError), match=r"65,?536"):
        cluster.job("many-shards", shards=65_537)
    with capped(), pytest.raises((UsageError, ValueError), match=r"4,?096"):
        job.optimizer(torch.nn.ModuleList(downpour.nn.Embedding(f"t{n}", 1) for n in range(4097)))


def rows_of(count, **columns):
    index = np.arange(count)
    return pd.DataFrame({"item": index % 7, "click": index % 2, "user": index // 10, **columns})


def evaluate(job, rows, schema, width=1, **options):
    def predict(batch):
        return torch.randn(len(batch), width).squeeze(1)

    return job.evaluate(rows, schema, predict, outputs="logits", progress=False, **options)


def test_an_evaluation_beyond_a_limit_is_refused(job):
    job.optimizer(downpour.nn.Embedding("item", 2))
    rows = rows_of(5000, day=np.arange(5000) % 66)
    with capped(), pytest.raises(UsageError, match="more than 1,000 values"):
        evaluate(job, rows.assign(day=rows.index), SCHEMA, slices="day")
    with capped(), pytest.raises(UsageError, match="1000 outputs exceed the limit of 65536"):
        evaluate(job, rows, SCHEMA | classes(1000), 1000, slices="day", batch_size=100)
    assert evaluate(job, rows, SCHEMA | {"group": "user"}, k=10)["recall@10"] == 1


def test_a_retrievers_evaluation_beyond_its_limit_is_refused(job, monkeypatch):
    schema = {"dim": 4, "user": "user", "key": [{"columns": ["user", "item"]}]}
    job.fit(downpour.models.TwoTower(schema, "item"), rows_of(64), epochs=1)
    monkeypatch.setattr("downpour._evaluation._retrieval.BYTES_MAX", 1 << 12)
    with capped(), pytest.raises(UsageError, match="first 100 evaluated rows exceed the limit"):
        job.evaluate(rows_of(1000), batch_size=100)


def test_slices_beyond_their_exact_range_stay_close(job):
    job.optimizer(downpour.nn.Embedding("item", 2))
    random = np.random.default_rng(0)
    count = 300_000
    scores = random.normal(0, 1.5, count).astype(np.float32)
    index = np.arange(count)
    rows = rows_of(count, x=scores, day=np.where(index < 1000, index, 0))
    rows["click"] = (random.logistic(size=count) < 2 * scores - 5) * 1
    schema = SCHEMA | {"number": [{"column": "x"}]}
    report = job.evaluate(rows, schema, lambda batch: batch.numbers[:, 0], slices="day")
    found = report["slices"][0]["metrics"]
    own = rows[rows.day == 0]
    assert found["auc"] == pytest.approx(downpour.metrics.auc(own.x, own.click), abs=1e-4)
    expected = downpour.metrics.average_precision(own.x, own.click)
    assert found["average_precision"] == pytest.approx(expected, abs=1e-4)


@pytest.fixture(scope="module")
def din(cluster, tmp_path_factory):
    """The export of a model that needs half a megabyte for each row."""
    path = tmp_path_factory.mktemp("din") / "model"
    with cluster.job("din", shards=1) as job:
        rows = rows_of(64, history=[[1, 2]] * 64)
        job.fit(downpour.models.DIN(LONG, hidden=[8]), rows, epochs=1)
        with capped(700):
            job.evaluate(rows_of(3000, history=[[1, 2]] * 3000))
        job.export(path)
    cluster.delete_job("din")
    return path


def request(output=None, **columns):
    inputs = [
        {
            "name": name,
            "datatype": "INT64",
            "shape": np.shape(data),
            "data": np.ravel(data).tolist(),
        }
        for name, data in columns.items()
    ]
    wanted = [{"name": output, "parameters": {"binary_data": True}}] if output else []
    return json.dumps({"inputs": inputs, "outputs": wanted}).encode()


def server_of(path):
    """Returns the process that serves an export."""
    commands = Path("/proc").glob("[0-9]*/cmdline")
    [found] = [own for own in commands if own.exists() and bytes(path) in own.read_bytes()]
    return found.parent.name


def test_scores_do_not_depend_on_how_rows_are_cut(din, tmp_path):
    history = np.arange(200) % 9
    items = np.arange(1500) % 11
    rows = pd.DataFrame({"user": 3, "item": items, "history": [history] * len(items)})
    model = downpour.load(din)
    alone = np.concatenate([model.predict(rows[at : at + 1])["click"] for at in range(11)])
    with capped(200):
        np.testing.assert_allclose(model.predict(rows)["click"], alone[items], atol=1e-6)
    with serve(tmp_path / "log", "--model", din) as addresses:
        for histories in (history[None], np.tile(history, (len(items), 1))):
            body = request(user=np.full(len(histories), 3), item=items, history=histories)
            with capped(200, server_of(din)):
                reply = json.loads(call(addresses[-1], "/v2/models/din/infer", body))
            np.testing.assert_allclose(reply["outputs"][0]["data"], alone[items], atol=1e-6)
        drift = json.loads(call(addresses[-1], "/v2/models/din/drift"))
        assert drift["rows"] == 2 * len(items)


def test_short_requests_go_on_during_long_ones(din, tmp_path):
    route = "/v2/models/din/infer"
    history = np.arange(200)[None] % 9
    short, long = (request(user=[3], item=np.arange(n) % 11, history=history) for n in (1, 6000))
    with serve(tmp_path / "log", "--model", din) as addresses, ExitStack() as stack:
        # Each of the server's two threads gets one.
        waiting = [http.client.HTTPConnection(addresses[-1], timeout=120) for _ in range(2)]
        for client in waiting:
            stack.callback(client.close)
            client.request("POST", route, long)
        replies = [json.loads(call(addresses[-1], route, short)) for _ in range(3)]
        assert not select.select([client.sock for client in waiting], [], [], 0)[0]
        replies += [json.load(client.getresponse()) for client in waiting]
    scores = [reply["outputs"][0]["data"] for reply in replies]
    assert list(map(len, scores)) == [1, 1, 1, 6000, 6000]
    assert [own[0] for own in scores] == pytest.approx([scores[0][0]] * 5, abs=1e-6)


@pytest.fixture(scope="module")
def towers(cluster, tmp_path_factory):
    """A server of a retriever with long vectors, as its address and its process."""
    directory = tmp_path_factory.mktemp("towers")
    schema = {"dim": 2048, "user": "user", "key": [{"columns": ["user", "item"]}]}
    with cluster.job("towers", shards=1) as job:
        job.fit(downpour.models.TwoTower(schema, "item"), rows_of(64), epochs=1)
        job.export(directory / "model")
    cluster.delete_job("towers")
    rows_of(7)[["item"]].to_parquet(directory / "items.parquet")
    flags = ["--model", directory / "model", "--catalog", directory / "items.parquet"]
    flags += [f"--queue-bytes={8 << 20}", "--read-timeout-ms=8000"]
    with serve(directory / "log", *flags) as addresses:
        yield addresses[-1], server_of(directory / "model")


@pytest.mark.parametrize(
    ("route", "body", "words"),
    [
        ("infer", lambda: b" " * (9 << 20), "8388608 bytes"),
        ("infer", lambda: request(user=[1], item=np.arange(10_001)), "limit of 10000"),
        ("infer", lambda: request("item", item=np.arange(4100)), "8388608 values"),
        ("infer", lambda: request(user=[1], item=np.arange(9000)), "33554432 values"),
        ("infer", lambda: b'{"other": %s%s}' % (b"[" * 10_000, b"]" * 10_000), "32 levels"),
        ("infer", lambda: request(user=np.ones((1, 999), int), item=np.arange(8000)), "64 MiB"),
        ("recommend", lambda: b'{"user": {"user": 1}, "k": 10001}', "10000"),
        (
            "recommend",
            lambda: json.dumps({"user": {"user": 1}, "candidates": [*range(10_001)]}).encode(),
            "10000",
        ),
        ("recommend", lambda: json.dumps([{"user": {"user": 1}}] * 257).encode(), "256 requests"),
        (
            "recommend",
            lambda: json.dumps([{"user": {"user": 1}, "k": 10_000}] * 26).encode(),
            "256000 items",
        ),
    ],
)
def test_a_request_beyond_a_limit_is_refused(towers, route, body, words):
    address, process = towers
    with capped(100, process), pytest.raises(urllib.error.HTTPError) as error:
        call(address, f"/v2/models/towers/{route}", body())
    assert error.value.code in (400, 413)
    assert words in error.value.read().decode().replace(",", "")


def test_only_the_wanted_outputs_count_for_the_reply(towers):
    body = request(user=[1], item=np.arange(2100))
    reply = json.loads(call(towers[0], "/v2/models/towers/infer", body))
    assert len(reply["outputs"][0]["data"]) == 2100


def test_headers_beyond_their_limit_are_refused(towers):
    with capped(100, towers[1]), pytest.raises(OSError, match=r"431|reset|pipe"):
        call(towers[0], "/v2/health/live", Padding="x" * (129 << 10))


def test_unread_replies_are_limited_and_dropped(towers):
    address, _ = towers

    def vectors(items):
        return request("item", item=np.arange(items) % 7)

    def ask(body):
        host, port = address.split(":")
        client = clients.enter_context(socket.socket())
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        client.connect((host, int(port)))
        head = b"POST /v2/models/towers/infer HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
        client.sendall(head % len(body) + body)
        return client, int(client.recv(12, socket.MSG_WAITALL)[9:])

    with ExitStack() as clients:
        # Each reply has 3 MiB, and must leave as much free.
        stalled, code = ask(vectors(384))
        assert (code, ask(vectors(384))[1]) == (200, 429)
        assert ask(vectors(20))[1] == ask(vectors(1))[1] == 200
        eventually(lambda: time.sleep(1) or ask(vectors(384))[1] == 200)
        received = 0
        with suppress(ConnectionResetError):
            while part := stalled.recv(1 << 16):
                received += len(part)
        assert received < 1 << 20
