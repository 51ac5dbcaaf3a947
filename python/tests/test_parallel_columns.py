"""The times, actions, numbers and labels of a history, from the data to the model server."""

import io
import itertools
import json
import math
import urllib.error
import uuid
from contextlib import closing
from datetime import datetime, timezone
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from clusters import JOB, Cluster, Follower, run_psctl, wait_until
from ranks import Ranks, wrap
from support import stored, write_parquet
from test_serve import call, is_ready, serve
from torch import nn

import downpour
from downpour import PADDING
from downpour.errors import DataError, UsageError

LENGTH = 3
#: A 64-bit float cannot tell the times near this one apart.
START = 2**60 + 1
HISTORY = {"column": "history", "table": "item", "pool": "padded", "max_len": LENGTH, "raw": True}
TIMES = {"column": "times", "along": "history", "kind": "time"}


def schema_of(keep="last", **history):
    return {
        "dim": 4,
        "user": "user",
        "key": [
            {"column": "item", "raw": True},
            HISTORY | {"keep": keep} | history,
            {"column": "actions", "along": "history", "raw": True},
        ],
        "parallel": [
            TIMES | {"now": "time"},
            {"column": "prices", "along": "history", "kind": "number"},
            {"column": "liked", "along": "history", "kind": "label"},
        ],
    }


def make_rows(count, seed=0, items=12):
    """Returns histories of 0 to 6 events, in which every column but the times has nulls."""
    random = np.random.default_rng(seed)

    def values(length, limit):
        drawn = random.integers(limit, size=length).tolist()
        return [None if random.random() < 0.2 else value for value in drawn]

    rows = []
    for user in range(count):
        length = int(random.integers(7))
        times = (START + random.integers(1, 9, length + 1).cumsum()).tolist()
        row = {"user": user, "item": int(random.integers(12)), "history": values(length, items)}
        row |= {"actions": values(length, 3), "prices": values(length, 5)}
        rows.append(row | {"liked": values(length, 2), "times": times[:-1], "time": times[-1]})
    return rows


def only(row, positions):
    """Returns a row with some positions of all its lists."""
    lists = {name: value for name, value in row.items() if isinstance(value, list)}
    return row | {name: [value[at] for at in positions] for name, value in lists.items()}


def present(row):
    return [at for at, item in enumerate(row["history"]) if item is not None]


def padded(row, keep="last"):
    positions = present(row)
    row = only(row, positions[-LENGTH:] if keep == "last" else positions[:LENGTH])
    fills = {"history": PADDING, "actions": PADDING, "times": 0, "prices": 0, "liked": -1}
    lists = {name: (row[name] + [None] * LENGTH)[:LENGTH] for name in fills}
    return {
        name: [fills[name] if value is None else value for value in values]
        for name, values in lists.items()
    } | {"time": row["time"]}


def unpack(batches):
    rows = []
    for batch in batches:
        names = ("history", "actions", "times", "prices", "time")
        columns = {name: batch[name].tolist() for name in names}
        columns["liked"] = batch["liked"].nan_to_num(-1).tolist()
        rows += [{name: own[at] for name, own in columns.items()} for at in range(len(batch))]
    return rows


def ordered(rows):
    return sorted(rows, key=lambda row: [row[name] for name in sorted(row)])


class Timed(nn.Module):
    """A retriever whose user depends on the exact value and the position of every input."""

    def __init__(self, schema):
        super().__init__()
        self.schema = downpour.Schema(schema)
        self.item_set = downpour.nn.ItemSet(schema, "item")
        self.items = downpour.nn.Embedding("item", 4, init=downpour.init.Normal(std=1.0))
        self.actions = downpour.nn.Embedding("actions", 4, init=downpour.init.Normal(std=1.0))
        self.positions = nn.Parameter(torch.randn(LENGTH, 4))

    def forward(self, batch):
        rows = self.items(batch["history"])
        is_event = torch.arange(LENGTH) < batch.lengths("history")[:, None]
        ages = ((batch["time"][:, None] - batch["times"]) * is_event).float()
        factors = (ages.cos() + batch["prices"] / 4)[..., None] + self.actions(batch["actions"])
        return {"user": (rows * factors * self.positions).sum(1), "item": self.items(batch["item"])}

    def training_loss(self, batch):
        self.item_set.observe(batch)
        vectors = self(batch)
        scores = (vectors["user"] * vectors["item"]).sum(1)
        return (scores - batch["liked"].nansum(1)).square().mean() / 100


def test_the_loader_gives_the_times_of_a_history(job):
    items = {"column": "items", "pool": "padded", "max_len": 3, "keep": "last"}
    schema = {"dim": 4, "key": [items], "parallel": [TIMES | {"along": "items"}]}
    times = [[START + 1, START + 2, START + 3, START + 4], [START + 7, START + 9]]
    log = pa.table({"items": [[1, 2, 3, 4], [5, 6]], "times": times})
    model = downpour.nn.Embedding("items", 4)
    optimizer = job.optimizer(model)
    found = []
    for batch in job.loader(log, schema, batch_size=2):
        for keys, own in zip(batch["items"], batch["times"], strict=True):
            found.append((own[keys != PADDING] - START).tolist())
        model(batch["items"]).sum().backward()
        optimizer.step()
    assert sorted(found) == [[2, 3, 4], [7, 9]]


@pytest.mark.parametrize("keep", ["first", "last"])
@pytest.mark.parametrize("suffix", ["parquet", "jsonl", "csv"])
def test_all_columns_are_cut_and_padded_with_the_items(tmp_path, keep, suffix):
    rows = make_rows(300)
    path = tmp_path / f"rows.{suffix}"
    schema = schema_of(keep)
    if suffix == "parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, row_group_size=70)
    elif suffix == "jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        schema = schema_of(keep, separator="|")

        def text(value):
            values = value if isinstance(value, list) else [value]
            return "|".join("" if own is None else str(own) for own in values)

        lines = [",".join(rows[0]), *(",".join(map(text, row.values())) for row in rows)]
        path.write_text("\n".join(lines))
    found = unpack(downpour.Dataset(path, schema, 64, shuffle=True))
    assert ordered(found) == ordered([padded(row, keep) for row in rows])


@pytest.mark.parametrize("keep", ["first", "last"])
def test_lists_that_are_newest_first_are_declared_or_refused(keep):
    rows = make_rows(100)
    frame = pa.Table.from_pylist([only(row, range(len(row["times"]))[::-1]) for row in rows])
    found = unpack(downpour.Dataset(frame, schema_of(keep, newest_first=True), 32))
    assert found == [padded(row, keep) for row in rows]
    for length in (1, LENGTH):
        with pytest.raises(DataError, match="the oldest event must come first"):
            list(downpour.Dataset(frame, schema_of(keep, max_len=length)))
    with pytest.raises(DataError, match="remove `newest_first`"):
        list(downpour.Dataset(pa.Table.from_pylist(rows), schema_of(keep, newest_first=True)))
    unchecked = schema_of(keep) | {"column": [{"name": "times", "check": False}]}
    assert len(unpack(downpour.Dataset(frame, unchecked))) == len(rows)


@pytest.mark.parametrize(("keep", "kept"), [("first", [1, 2]), ("last", [2, 3])])
def test_a_list_without_times_can_be_newest_first(keep, kept):
    key = HISTORY | {"max_len": 2, "keep": keep, "newest_first": True}
    [batch] = downpour.Dataset({"history": [[3, 2, 1]]}, {"dim": 4, "key": [key]})
    assert batch["history"].tolist() == [kept]


def test_the_last_item_of_a_list_brings_its_time():
    rows = [row for row in make_rows(100) if present(row)]
    schema = schema_of()
    schema["key"][0]["last_of"] = "history"
    frame = pa.Table.from_pylist(rows).drop_columns(["item", "time"])
    expected = []
    for row in rows:
        *earlier, last = present(row)
        expected.append(padded(only(row, earlier) | {"time": row["times"][last]}))
    assert unpack(downpour.Dataset(frame, schema, 32)) == expected


@pytest.mark.parametrize(
    ("unit", "divisor"), [("s", 10**9), ("ms", 10**6), ("us", 1000), ("ns", 1)]
)
def test_timestamps_are_counted_in_their_unit(unit, divisor):
    nanoseconds = [-1, 1_800_000_000_123_456_789]
    texts = ["1969-12-31T23:59:59.999999999Z", "2027-01-15 09:00:00.123456789+01:00"]
    schema = {"dim": 4, "key": [HISTORY], "parallel": [TIMES | {"unit": unit}]}
    for times in (pa.array([nanoseconds], pa.list_(pa.timestamp("ns", "UTC"))), [texts]):
        [batch] = downpour.Dataset(pa.table({"history": [[1, 2]], "times": times}), schema)
        assert batch["times"].tolist() == [[*(time // divisor for time in nanoseconds), 0]]


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"times": [1, 2, 3]}, '"times": the list has 3 values, but column "history" has 2'),
        ({"actions": [1]}, '"actions": the list has 1 values'),
        ({"prices": None}, '"prices": the list has 0 values'),
        ({"history": []}, 'but column "history" has 0 items'),
        ({"times": [1, None]}, "the time of an item is missing"),
        ({"times": [1.5, 2.0]}, "not an exact time"),
        ({"times": [2.0**60, 2.0**61]}, "not an exact time"),
        ({"times": [datetime(2026, 1, 1, tzinfo=timezone.utc)] * 2}, "has no `unit`"),
        ({"times": [2, 1]}, '"times": the time 2 comes before 1.*`newest_first = true`'),
        ({"times": [4, 6]}, '"time": "times" has an event at 6, which is after this time, 5'),
        ({"time": None}, '"time": the time is missing'),
        ({"prices": [1.0, math.inf]}, "not a finite"),
    ],
)
def test_values_that_do_not_fit_their_items_are_refused(change, message):
    lists = dict.fromkeys(["history", "actions", "times", "prices", "liked"], (1, 0))
    row = {"user": 1, "item": 1, "time": 5, **lists, "times": (5, 5)} | change
    with pytest.raises(DataError, match=message):
        list(downpour.Dataset(pa.Table.from_pylist([row]), schema_of()))


@pytest.mark.parametrize(
    ("key", "parallel", "message"),
    [
        ({}, {"along": "item"}, "must name a"),
        ({}, {"along": "actions"}, "must name a"),
        ({"along": "nothing"}, {}, "must name a"),
        ({"max_len": 5}, {}, "is cut and padded like"),
        ({}, {"kind": "number"}, "need `kind"),
        ({}, {"now": "item"}, "duplicate"),
    ],
)
def test_invalid_settings_are_refused(key, parallel, message):
    schema = schema_of()
    schema["key"][2] |= key
    schema["parallel"][0] |= parallel
    with pytest.raises(UsageError, match=message):
        downpour.Schema(schema)


@pytest.mark.parametrize("name", ["DeepFM", "SASRec"])
def test_ready_models_refuse_columns_that_they_ignore(name):
    keys = [{"column": "item", "raw": True}, HISTORY | {"keep": "last"}]
    schema = {"dim": 4, "key": keys, "parallel": [TIMES], "label": [{"column": "click"}]}
    with pytest.raises(ValueError, match="times"):
        getattr(downpour.models, name)(schema)


def test_a_skipped_record_leaves_the_others_aligned(tmp_path):
    rows = make_rows(1200)
    broken = [row | {"liked": [0] * 9} if row["user"] % 400 == 7 else row for row in rows]
    pq.write_table(pa.Table.from_pylist(broken), tmp_path / "rows.parquet")
    dataset = downpour.Dataset(tmp_path / "rows.parquet", schema_of(), 500, skip_malformed=True)
    assert unpack(dataset) == [padded(row) for row in rows if row["user"] % 400 != 7]


@pytest.mark.full
@pytest.mark.filterwarnings("error:compile")
def test_a_compiled_step_reads_the_columns_of_each_batch(cluster):
    class Ranker(Timed):
        def training_loss(self, batch):
            return (self(batch)["user"].sum(1) - batch["liked"].nansum(1)).square().mean() / 100

    weights = []
    for compiles in (False, "eager"):
        torch.manual_seed(0)
        model = Ranker(schema_of())
        with cluster.job(f"compiled-{compiles}", shards=2, consistency="sync") as job:
            job.fit(model, pa.Table.from_pylist(make_rows(320)), batch_size=32, compile=compiles)
            weights.append(model.positions.detach().clone())
        cluster.delete_job(job.name)
    torch.testing.assert_close(*weights, atol=1e-4, rtol=1e-4)


@pytest.fixture(scope="module")
def trained(cluster, tmp_path_factory):
    directory = tmp_path_factory.mktemp("parallel")
    torch.manual_seed(0)
    model = Timed(schema_of())
    with cluster.job("timed", shards=2) as job:
        job.fit(model, pa.Table.from_pylist(make_rows(200)), batch_size=50)
        job.export(directory / "model")
        write_parquet(directory / "items.parquet", item=range(12))
        yield job, model, directory
    cluster.delete_job("timed")


#: The model has not seen the items from 12 on.
REQUESTS = make_rows(40, seed=1, items=16)


def without_unknown_items(row):
    return only(row, [at for at in present(row)[-LENGTH:] if row["history"][at] < 12])


def inputs_of(row):
    return {name: value for name, value in row.items() if name not in ("user", "liked")}


@torch.no_grad()
def vectors_of(trained, rows):
    job, model, _ = trained
    [batch] = job.loader(pa.Table.from_pylist(rows), train=False, shuffle=False, batch_size=1000)
    return {side: vectors.numpy() for side, vectors in model(batch).items()}


def scores_of(trained, rows):
    vectors = vectors_of(trained, list(map(without_unknown_items, rows)))
    return pytest.approx((vectors["user"] * vectors["item"]).sum(1), abs=1e-4)


def best_items(trained):
    """Returns the three best items of each request that has a known item, by its user."""
    rows = [row for row in map(without_unknown_items, REQUESTS) if row["history"]]
    items = vectors_of(trained, [rows[0] | {"item": item} for item in range(12)])["item"]
    best = np.argsort(-vectors_of(trained, rows)["user"] @ items.T)[:, :3].tolist()
    return {row["user"]: own for row, own in zip(rows, best, strict=True)}


def test_an_export_scores_like_the_model(trained, tmp_path):
    path = trained[2] / "model"
    model = downpour.load(path)
    kinds = {own.name: own.kind for own in model.inputs if own.kind != "key"}
    assert kinds == {"times": "times", "time": "time", "prices": "parallel_numbers"}
    frame = pa.Table.from_pylist(list(map(inputs_of, REQUESTS)))
    assert model.predict(frame)["score"].to_numpy() == scores_of(trained, REQUESTS)
    pq.write_table(frame, tmp_path / "rows.parquet")
    scores = tmp_path / "scores.parquet"
    run_psctl("predict", "--model", path, "--data", tmp_path / "rows.parquet", "--to", scores)
    assert pq.read_table(scores)["score"].to_numpy() == scores_of(trained, REQUESTS)


def test_unknown_items_take_their_values_with_them(trained, tmp_path):
    job, _, directory = trained
    model = downpour.load(directory / "model")
    frame = pa.Table.from_pylist(REQUESTS)
    expected = vectors_of(trained, list(map(without_unknown_items, REQUESTS)))["user"]
    found = model.predict(frame.drop_columns(["item", "liked"]), "user")["user"].to_pylist()
    np.testing.assert_allclose(found, expected, atol=1e-4)

    best = best_items(trained)
    recommender = downpour.Recommender(model, directory / "items.parquet")
    for row in REQUESTS:
        user = {name: value for name, value in inputs_of(row).items() if name != "item"}
        answer = recommender.recommend(user, k=3)
        if row["user"] in best:
            assert [item["id"] for item in answer["items"]] == best[row["user"]]
        else:
            assert answer["fallback"] == "popularity"

    pq.write_table(frame.drop_columns(["item", "liked"]), tmp_path / "users.parquet")
    flags = ["--users", tmp_path / "users.parquet", "--items", directory / "items.parquet"]
    flags += ["--top=3", "--to", tmp_path / "top.parquet"]
    run_psctl("recommend", "--model", directory / "model", *flags)
    top = pq.read_table(tmp_path / "top.parquet").to_pandas()
    assert {user: top[top["user"] == user]["item"].tolist() for user in best} == best

    rows = [row | {"item": best[row["user"]][0]} for row in REQUESTS if row["user"] in best]
    assert job.evaluate(pa.Table.from_pylist(rows), k=1, items=range(12))["hr@1"] == 1


def test_times_in_another_unit_are_refused(trained):
    job, model, directory = trained
    rows = [
        row | {"times": [time // 1000 for time in row["times"]], "time": row["time"] // 1000}
        for row in REQUESTS
    ]
    frame = pa.Table.from_pylist(rows)
    for use in (downpour.load(directory / "model").predict, job.evaluate, partial(job.fit, model)):
        with pytest.raises(DataError, match=r"microseconds, but .* trained on nanoseconds"):
            use(frame)


def test_a_model_with_other_parallel_columns_is_refused(trained):
    job, _, _ = trained
    schema = schema_of()
    schema["parallel"][0]["unit"] = "ms"
    with pytest.raises(UsageError, match="in parallel column `times`, `unit` was unset"):
        list(job.loader(pa.Table.from_pylist(REQUESTS), schema))


def test_an_export_cannot_read_a_label_of_a_position(trained, tmp_path):
    job, model, _ = trained

    def leak(batch):
        return model(batch)["user"].sum(1) + batch["liked"].nan_to_num().sum(1)

    with pytest.raises(UsageError, match=r"labels\.liked is not a feature"):
        job.export(tmp_path / "model", predict=leak, outputs="values")


def test_the_server_keeps_times_exact_and_aligned(trained, tmp_path):
    directory = trained[2]
    flags = ["--model", directory / "model", "--catalog", directory / "items.parquet"]
    types = {"history": "INT64", "actions": "BYTES", "times": "INT64", "prices": "FP32"}
    types |= {"time": "INT64", "item": "INT64"}
    with serve(tmp_path / "log", *flags) as [address, *_]:

        def post(route, body):
            # Some Windows programs start a body with a byte order mark.
            return json.loads(call(address, route, json.dumps(body).encode("utf-8-sig")))

        def infer(columns):
            inputs = [
                {"name": name, "datatype": types[name], "shape": [len(data)], "data": data}
                for name, data in columns.items()
            ]
            return post("/v2/models/timed/infer", {"inputs": inputs})["outputs"][0]["data"]

        expected = scores_of(trained, REQUESTS)
        assert infer({name: [row[name] for row in REQUESTS] for name in types}) == expected
        # Alone, a list of one value arrives as a single value.
        rows = [post("/v1/models/timed:predict", {"instances": [row]}) for row in REQUESTS]
        assert [row["predictions"][0] for row in rows] == expected

        row = next(row for row in REQUESTS if len(present(row)) > LENGTH)
        user = {name: [row[name]] for name in types}
        candidates = [row | {"item": item} for item in range(5)]
        for _ in range(2):
            assert infer(user | {"item": list(range(5))}) == scores_of(trained, candidates)
        later = [row | {"time": row["time"] + delay} for delay in range(3)]
        assert infer(user | {"time": [own["time"] for own in later]}) == scores_of(trained, later)

        lists = dict.fromkeys(["history", "actions", "prices", "liked"], (1, 2))
        whole = row | lists | {"times": [START + 1, START + 4], "time": START + 6}
        inputs = []
        binary = b""
        for name in types:
            values = np.array([whole[name]], "<i8")
            size = {"binary_data_size": values.nbytes}
            inputs.append(dict(name=name, datatype="INT64", shape=values.shape, parameters=size))
            binary += values.tobytes()
        header = json.dumps({"inputs": inputs}).encode()
        length = {"Inference-Header-Content-Length": str(len(header))}
        answer = json.loads(call(address, "/v2/models/timed/infer", header + binary, **length))
        assert answer["outputs"][0]["data"] == scores_of(trained, [whole])

        for user_id, best in best_items(trained).items():
            request = inputs_of(REQUESTS[user_id])
            del request["item"]
            answer = post("/v2/models/timed/recommend", {"user": request, "k": 3})
            assert [item["id"] for item in answer["items"]] == best

        for change in ({"times": [[START]]}, {"time": [None]}):
            with pytest.raises(urllib.error.HTTPError, match="400"):
                infer(user | change)
        types["times"] = "FP64"
        with pytest.raises(urllib.error.HTTPError, match="400"):
            infer(user)


class Tally(nn.Module):
    """Adds the age, the action, the price and the label of each event to the row of its item."""

    def __init__(self, job):
        super().__init__()
        self.items = downpour.nn.Embedding("item", 4, init=downpour.init.Constant(0.0))
        self.unused = downpour.nn.Embedding("actions", 4)
        self.optimizer = job.optimizer(self, sparse=downpour.optim.SGD(lr=1.0))

    def add(self, loader, steps=None):
        with closing(iter(loader)) as batches:
            for batch in itertools.islice(batches, steps):
                ages = batch["time"][:, None] - batch["times"]
                actions = torch.where(batch["actions"] == PADDING, -1, batch["actions"])
                columns = [ages, actions, batch["prices"], batch["liked"].nan_to_num(-1)]
                values = torch.stack([column.float() for column in columns], 2)
                values[batch["history"] == PADDING] = 0
                self.optimizer.zero_grad()
                (-self.items(batch["history"]) * values).sum().backward()
                self.optimizer.step()


def assert_tallied(job, rows):
    expected = np.zeros((12, 4))
    for row in rows:
        for at in present(row)[-LENGTH:]:
            action, price, liked = (row[name][at] for name in ("actions", "prices", "liked"))
            age = row["time"] - row["times"][at]
            values = [age, action, price or 0, liked]
            expected[row["history"][at]] += [-1 if value is None else value for value in values]
    assert job.table("item").read(np.arange(12)).tolist() == expected.tolist()


def avro_schema():
    fields = [{"name": name, "type": "long"} for name in ("user", "item", "time")]
    for name in ("history", "actions", "times", "prices", "liked"):
        fields.append({"name": name, "type": {"type": "array", "items": ["null", "long"]}})
    return {"type": "record", "name": "Row", "fields": fields}


@pytest.fixture(
    params=[
        "folder",
        *(pytest.param(name, marks=pytest.mark.full) for name in ("delta", "json", "avro")),
    ]
)
def growing(request, tmp_path):
    """Yields a stream, and a function that appends rows to it. The last two are Kafka topics."""
    if request.param in ("folder", "delta"):

        def append(rows):
            table = pa.Table.from_pylist(rows)
            if request.param == "folder":
                pq.write_table(table, tmp_path / f"events/{uuid.uuid4()}.parquet")
            else:
                from deltalake import write_deltalake

                write_deltalake(tmp_path / "events", table, mode="append")

        (tmp_path / "events").mkdir()
        yield downpour.Stream(tmp_path / "events", follow=False), append
        return

    broker = request.getfixturevalue("broker")
    import fastavro
    from kafka_broker import Registry

    topic = uuid.uuid4().hex
    producer = broker.producer()

    def serialize(row):
        if request.param == "json":
            return json.dumps(row)
        payload = io.BytesIO()
        fastavro.schemaless_writer(payload, avro_schema(), row)
        return b"\0" + schema_id.to_bytes(4, "big") + payload.getvalue()

    def send(rows):
        for row in rows:
            producer.produce(topic, serialize(row), partition=row["user"] % 2)
        assert producer.flush(120) == 0

    with Registry() as registry:
        schema_id = registry.register(json.dumps(avro_schema()))
        url = registry.url if request.param == "avro" else None
        path = broker.create_topic(topic, 2)
        yield downpour.Stream(path, follow=False, schema_registry=url), send


def test_a_stream_stays_aligned_in_restores_and_warm_starts(cluster, growing, tmp_path):
    stream, append = growing
    rows = make_rows(900)
    append([*rows[:100], rows[100] | {"times": [START] * 9}, *rows[101:600]])
    del rows[100]
    name = f"tally-{uuid.uuid4().hex}"
    # The second run restores the checkpoint of the first. Both end within a task.
    for _ in range(2):
        with cluster.job(name, shards=2, checkpoints=tmp_path / "saved") as job:
            Tally(job).add(job.loader(stream, schema_of(), 50), steps=3)
            job.save()
        cluster.delete_job(name)
    with cluster.job(name, shards=2, warm_start=tmp_path / "saved" / name) as job:
        tally = Tally(job)
        tally.add(job.loader(stream, schema_of(), 64))
        assert_tallied(job, rows[:599])
        append(rows[599:])
        tally.add(job.loader(stream, schema_of(), 64))
        assert_tallied(job, rows)
    cluster.delete_job(name)


def plain_user(job, model, row):
    """Computes the user's vector of `Timed` from the stored rows, without the unknown items."""
    known = stored(job, "item")
    row = only(row, [at for at in present(row)[-LENGTH:] if row["history"][at] in known])
    vector = np.zeros(4)
    for at, item in enumerate(row["history"]):
        factor = math.cos(row["time"] - row["times"][at]) + (row["prices"][at] or 0) / 4
        if row["actions"][at] is not None:
            factor += job.table("actions").read([row["actions"][at]])[0]
        vector += job.table("item").read([item])[0] * factor * model.positions[at].detach().numpy()
    return vector


@pytest.mark.full
def test_a_follower_skips_evicted_items_with_their_values(tmp_path):
    location = tmp_path / "saved"
    catalog = write_parquet(tmp_path / "items.parquet", item=range(16))

    def check(job, model):
        follower.catch_up()
        known = sorted(stored(job, "item"))
        best = []
        for row in REQUESTS:
            scores = job.table("item").read(known) @ plain_user(job, model, row)
            user = {name: value for name, value in inputs_of(row).items() if name != "item"}
            body = json.dumps({"user": user, "k": 16}).encode()
            answer = json.loads(call(follower.address, f"/v2/models/{JOB}/recommend", body))
            if not scores.any():
                assert answer["fallback"] == "popularity"
                continue
            served = {item["id"]: item["score"] for item in answer["items"]}
            assert [served[item] for item in known] == pytest.approx(scores, abs=1e-4)
            best.append(row | {"item": known[scores.argmax()]})
        assert job.evaluate(pa.Table.from_pylist(best), k=1, items=known)["hr@1"] == 1

    torch.manual_seed(0)
    with Cluster(tmp_path) as cluster:
        job = cluster.job(location)
        model = Timed(schema_of())
        job.fit(model, pa.Table.from_pylist(make_rows(200)), batch_size=50, epochs=1)
        first = job.export(tmp_path / "first")["checkpoint"]
        follower = Follower(tmp_path, location, f"--catalog={catalog}")
        cluster.callback(follower.kill)
        wait_until(lambda: is_ready(follower.address))
        check(job, model)

        job.fit(model, pa.Table.from_pylist(make_rows(200, 2, items=16)), batch_size=50, epochs=1)
        job.save()
        check(job, model)

        cluster.psctl("table", "set", JOB, "item", "--max-rows=12", "--yes")
        wait_until(lambda: len(stored(job, "item")) <= 12)
        job.save()
        check(job, model)

        cluster.restore(location, first)
        job = cluster.job(location)
        model = Timed(schema_of())
        job.attach(model)
        assert sorted(stored(job, "item")) == list(range(12))
        check(job, model)

        cluster.leave()
        job = cluster.job(location, fresh=True, warm_start=location / JOB)
        model = Timed(schema_of())
        job.fit(model, pa.Table.from_pylist(make_rows(50, 3, items=14)), batch_size=50, epochs=1)
        job.export(tmp_path / "second")
        follower.obey("promote")
        check(job, model)


def train_as_rank(cluster, name, path):
    model = wrap(Timed(schema_of()), "ddp")
    job = cluster.job(name)
    optimizer = job.optimizer(model, dense=torch.optim.SGD(model.parameters(), lr=0.1))
    rows = []
    for batch in job.loader(path, schema_of(), 32):
        rows += unpack([batch])
        optimizer.zero_grad()
        vectors = model(batch)
        (vectors["user"] * vectors["item"]).mean().backward()
        optimizer.step()
    return rows


@pytest.mark.full
def test_the_ranks_of_a_process_group_get_aligned_columns(cluster, tmp_path):
    rows = make_rows(301)
    pq.write_table(pa.Table.from_pylist(rows), tmp_path / "rows.parquet")
    with closing(Ranks(2, cluster.address, tmp_path)) as ranks:
        first, second = ranks.run(train_as_rank, "columns-in-ranks", tmp_path / "rows.parquet")
    assert abs(len(first) - len(second)) == 1
    assert ordered(first + second) == ordered(list(map(padded, rows)))
