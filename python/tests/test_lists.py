"""A schema's `group` keeps the rows of a list together, and `job.fit` has losses for lists."""

import gzip
import itertools
import json
import subprocess
import sys
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import torch.nn.functional as F
from clusters import JOB, Cluster, Counter, wait_until
from ranks import Ranks, wrap
from support import in_two_workers, psctl

import downpour
from downpour._fit import _list_losses
from downpour._training.ranks import _dispatch

SCHEMA = {
    "dim": 2,
    "group": "request",
    "key": [{"column": "key", "table": "t", "raw": True}],
    "label": [{"column": "click"}],
}


def requests(count, longest=30):
    """Returns lists of random lengths. The key of a row is its number, from 1."""
    request = np.arange(count).repeat(np.random.default_rng(0).integers(1, longest + 1, count))
    key = np.arange(1, len(request) + 1)
    return pd.DataFrame({"request": request, "key": key, "click": key % 2})


def lists_in(batches, size):
    """Returns the keys of each list, in the order of the batches."""
    found = []
    for batch in batches:
        assert len(batch) <= size
        lengths = batch.groups.unique_consecutive(return_counts=True)[1]
        found += [keys.tolist() for keys in batch["key"].split(lengths.tolist())]
    return found


def lists_of(log):
    return log.groupby("request", sort=False).key.agg(list).tolist()


def read(job, data, schema=SCHEMA, size=256, **options):
    return lists_in(job.loader(data, schema, size, **options), size)


@pytest.fixture
def counter(job):
    return Counter(job)


def write(log, path):
    if path.suffix == ".parquet":
        log.to_parquet(path, row_group_size=700)
    elif path.suffix == ".jsonl":
        log.to_json(path, orient="records", lines=True)
    elif path.suffix == ".gz":
        path.write_bytes(gzip.compress(log.to_csv(index=False).encode()))
    elif path.suffix == ".avro":
        import fastavro

        fields = [{"name": name, "type": "long"} for name in log]
        fields.append({"name": "unused", "type": "string"})
        schema = {"type": "record", "name": "Row", "fields": fields}
        rows = log.assign(unused="x" * 40).to_dict("records")
        with path.open("wb") as file:
            # A block is larger than a split, so some splits have no record.
            fastavro.writer(file, schema, rows, sync_interval=100_000)
    elif path.suffix == ".tfrecord":
        from tfrecord import TFRecordWriter

        with closing(TFRecordWriter(str(path))) as writer:
            for row in log.to_dict("records"):
                writer.write({name: (value, "int") for name, value in row.items()})
    else:
        log.to_csv(path, index=False)
    return path


@pytest.fixture(params=["disk", pytest.param("bucket", marks=pytest.mark.full)])
def publish(request):
    """Returns a function that gives the path from which a test reads a local folder."""
    return request.getfixturevalue("store").upload if request.param == "bucket" else str


FULL_SUFFIXES = [pytest.param(suffix, marks=pytest.mark.full) for suffix in ("avro", "tfrecord")]


@pytest.mark.parametrize("suffix", ["parquet", "csv", "jsonl", "csv.gz", *FULL_SUFFIXES])
def test_lists_stay_whole_across_splits_and_files(job, counter, tmp_path, publish, suffix):
    log = requests(1200)
    assert log.request[9000] == log.request[8999], "a list must span the files"
    write(log[:9000], tmp_path / f"a.{suffix}")
    write(log[9000:], tmp_path / f"b.{suffix}")
    path = publish(tmp_path)
    shuffled = read(job, path)
    assert shuffled != lists_of(log)
    assert sorted(shuffled) == lists_of(log)
    assert read(job, path, train=False) == lists_of(log)


@pytest.mark.full
def test_lists_of_a_changing_delta_table_stay_whole(job, counter, tmp_path, publish):
    import deltalake

    log = requests(1500).assign(day=lambda log: log.request % 3)
    small = {"writer_properties": deltalake.WriterProperties(max_row_group_size=700)}
    first = log[log.request < 900]
    deltalake.write_deltalake(tmp_path, first, partition_by="day", **small)
    table = deltalake.DeltaTable(tmp_path)
    table.delete("key % 7 = 0", **small)
    expected = lists_of(first[first.key % 7 != 0])
    path = publish(tmp_path)
    assert sorted(read(job, path)) == expected
    assert sorted(read(job, path, train=False)) == expected
    stream = downpour.Stream(path, follow=False)
    assert sorted(read(job, stream)) == expected

    later = log[log.request >= 900]
    deltalake.write_deltalake(table, later, mode="append", **small)
    table.optimize.compact()
    publish(tmp_path)
    assert sorted(read(job, stream)) == lists_of(later)


def test_batches_of_a_frame_are_nearly_full(job, counter):
    sizes = [len(batch) for batch in job.loader(requests(1200), SCHEMA, 256)]
    assert sum(size <= 256 - 30 for size in sizes) <= 1


def test_a_list_may_be_longer_than_a_split(tmp_path):
    log = requests(40, longest=200)
    log.to_parquet(tmp_path / "log.parquet", row_group_size=7)
    for shuffle in (False, True):
        dataset = downpour.Dataset(tmp_path, SCHEMA, 200, shuffle=shuffle)
        assert sorted(lists_in(dataset, 200)) == lists_of(log)


def test_the_shares_of_a_dataset_have_whole_lists(tmp_path, monkeypatch):
    log = requests(400)
    path = write(log, tmp_path / "log.parquet")
    monkeypatch.setenv("DOWNPOUR_WORKERS", "3")
    found = []
    for index in range(3):
        monkeypatch.setenv("DOWNPOUR_WORKER", str(index))
        found += lists_in(downpour.Dataset(path, SCHEMA, 64, shuffle=True), 64)
    assert sorted(found) == lists_of(log)


@pytest.mark.parametrize("is_stream", [False, True])
def test_rows_that_a_filter_removes_divide_no_list(job, counter, tmp_path, is_stream):
    log = requests(1200)
    is_other = (log.key % 3 == 0) | log.request.between(200, 500)
    write(log.assign(request=log.request.mask(is_other, -1)), tmp_path / "log.parquet")
    data = downpour.Stream(tmp_path, follow=False) if is_stream else tmp_path
    assert sorted(read(job, data, SCHEMA | {"where": "request >= 0"})) == lists_of(log[~is_other])


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_bad_record_takes_its_list_with_it(job, counter, tmp_path, caplog, is_stream):
    log = pd.DataFrame({"request": np.arange(20_000) // 10, "key": np.arange(1, 20_001)})
    lines = [f"{request},{key},{key % 2}\n" for request, key in log.to_numpy()]
    lines[1005] = "100,1006,maybe\n"
    lines[2000] = "200,2001,maybe\n"
    lines[3005] = "300,3006\n"
    # These records may belong to either of two lists.
    lines[4000] = ",4001,1\n"
    lines[5009] = "500\n"
    lines[-1] = "1999\n"
    # The first record of the second split is malformed too.
    text = "request,key,click\n" + "".join(lines)
    second = text.count("\n", 0, len(text) // -(-len(text) // 2**16) - 1)
    lines[second] = lines[second].replace(",", ";")
    (tmp_path / "log.csv").write_text("request,key,click\n" + "".join(lines))
    neighbors = log.request[second - 1 : second + 2]
    bad = {100, 200, 300, 399, 400, 500, 501, 1999, *neighbors}

    data = downpour.Stream(tmp_path, follow=False) if is_stream else tmp_path
    options = {} if is_stream else {"max_malformed": 0.01}
    assert sorted(read(job, data, **options)) == lists_of(log[~log.request.isin(bad)])
    assert "The rest of its list is skipped too" in caplog.text


@pytest.mark.parametrize("kind", ["training", "evaluation", "stream"])
def test_scattered_and_long_lists_are_reported(cluster, tmp_path, kind):
    log = requests(100)
    for name, frame, size, message in [
        ("scattered", log.sample(frac=1, random_state=0), 256, "list is scattered"),
        ("long", log, 16, "more than 16 rows, so no batch can hold it; raise the batch size"),
    ]:
        (tmp_path / name).mkdir()
        path = write(frame, tmp_path / name / "log.parquet")
        data = downpour.Stream(path.parent, follow=False) if kind == "stream" else path
        with cluster.job(f"{name}-{kind}", shards=1) as own:
            Counter(own)
            with pytest.raises(downpour.DataError, match=message):
                read(own, data, size=size, train=kind != "evaluation")


@pytest.mark.parametrize(
    "suffix", ["parquet", pytest.param("csv", marks=pytest.mark.full), *FULL_SUFFIXES]
)
@pytest.mark.parametrize("is_stream", [False, True])
def test_a_resumed_run_goes_on_between_two_lists(job, counter, tmp_path, is_stream, suffix):
    log = requests(1500)
    write(log, tmp_path / f"log.{suffix}")
    data = downpour.Stream(tmp_path, follow=False) if is_stream else tmp_path
    found = []
    for size, steps in [(256, 3), (100, 5), (256, None)]:
        with closing(iter(job.loader(data, SCHEMA, size))) as batches:
            for batch in itertools.islice(batches, steps):
                counter.push(batch["key"])
                found += lists_in([batch], size)
    assert sorted(found) == lists_of(log)


@pytest.mark.full
def test_the_tasks_of_a_topic_end_between_lists(job, counter, broker):
    log = requests(1500)
    name = uuid.uuid4().hex
    stream = downpour.Stream(broker.create_topic(name, 2), follow=False)
    producer = broker.producer({})
    for row in log.to_dict("records"):
        producer.produce(name, json.dumps(row), partition=row["request"] % 2)
    assert producer.flush(120) == 0
    assert sorted(read(job, stream)) == lists_of(log)


def topic_of_lists(broker, **options):
    """Returns a stream, and a function that writes a row to it for each of some requests."""
    name = uuid.uuid4().hex
    stream = downpour.Stream(broker.create_topic(name, 1), **options)
    producer = broker.producer({})
    keys = itertools.count(1)

    def produce(*requests):
        for request, key in zip(requests, keys, strict=False):
            producer.produce(name, json.dumps({"request": request, "key": key, "click": key % 2}))
        assert producer.flush(120) == 0

    return stream, produce


#: The filter leaves out the messages of request 0.
FILTERED = SCHEMA | {"where": "request > 0"}


@pytest.mark.full
@pytest.mark.parametrize("filtered", [0, 1, 300])
def test_a_list_waits_while_its_producer_pauses(job, counter, broker, filtered):
    stream, produce = topic_of_lists(broker, max_delay="20ms")
    produce(1, 1, 2, *[0] * filtered)
    with closing(iter(job.loader(stream, FILTERED, 256))) as batches:
        assert lists_in([next(batches)], 256) == [[1, 2]]
        produce(2, 3)
        assert lists_in([next(batches)], 256) == [[3, 4 + filtered]]


@pytest.mark.full
@pytest.mark.parametrize("filtered", [0, 300])
def test_the_rest_of_a_trained_list_is_refused(job, counter, broker, filtered):
    stream, produce = topic_of_lists(broker, follow=False)
    produce(1, 1, 2, *[0] * filtered)
    assert sorted(read(job, stream, FILTERED)) == [[1, 2], [3]]
    produce(*[0] * filtered, 2, 3)
    with pytest.raises(downpour.DataError, match="with a list whose earlier rows were trained"):
        read(job, stream, FILTERED)


@pytest.mark.full
def test_a_job_that_starts_within_a_list_leaves_it_out(job, counter, broker):
    stream, produce = topic_of_lists(broker, follow=False, start="latest")
    produce(1, 1, 2)
    assert read(job, stream) == []
    produce(2, 3, 3)
    assert read(job, stream) == [[5, 6]]


UNGROUPED = {name: value for name, value in SCHEMA.items() if name != "group"}


def begin_stream(job, counter, folder):
    """Trains two batches of a new stream of lists, and returns its rows and the stream."""
    log = requests(200)
    folder.mkdir()
    write(log, folder / "a.parquet")
    stream = downpour.Stream(folder, follow=False)
    with closing(iter(job.loader(stream, SCHEMA, 256))) as batches:
        for batch in itertools.islice(batches, 2):
            counter.push(batch["key"])
    return log, stream


def test_lists_may_change_only_at_the_end_of_a_stream(cluster, job, counter, tmp_path):
    log, stream = begin_stream(job, counter, tmp_path / "log")
    for schema in [UNGROUPED, SCHEMA | {"where": "key > 5"}]:
        with pytest.raises(downpour.UsageError, match="has changed while the job has untrained"):
            list(job.loader(stream, schema, 256))
    job.save(tmp_path / "saved")
    with cluster.job("other-lists", shards=1, warm_start=tmp_path / "saved") as other:
        Counter(other)
        with pytest.raises(downpour.UsageError, match="was in the middle of this stream"):
            list(other.loader(stream, UNGROUPED, 256))
        untrained = {*log.key} - {*job.table("t").to_numpy()[0]}
        assert sorted(itertools.chain(*read(other, stream))) == sorted(untrained)

    for batch in job.loader(stream, SCHEMA, 256):
        counter.push(batch["key"])
    write(log.assign(key=log.key + len(log)), tmp_path / "log/b.parquet")
    for batch in job.loader(stream, UNGROUPED, 256):
        counter.push(batch["key"])
    keys, rows = job.table("t").to_numpy()
    assert len(keys) == 2 * len(log)
    assert (rows == 1).all()


@pytest.mark.parametrize("way", ["leave", "warm start"])
def test_other_data_does_not_hide_a_change_of_lists(cluster, job, counter, tmp_path, way):
    log, stream = begin_stream(job, counter, tmp_path / "log")
    psctl(cluster, "stream", "leave", job.name)
    for batch in job.loader(log.assign(key=log.key + len(log)), UNGROUPED, 256):
        counter.push(batch["key"])

    if way == "warm start":
        job.save(tmp_path / "saved")
        with cluster.job("after-other-data", shards=2, warm_start=tmp_path / "saved") as other:
            own = Counter(other)
            for batch in other.loader(log[:100], UNGROUPED, 256):
                own.push(batch["key"])
            with pytest.raises(downpour.UsageError, match="was in the middle of this stream"):
                list(other.loader(stream, UNGROUPED, 256))
        return
    for _ in range(2):
        with pytest.raises(downpour.UsageError, match="has changed while the job has untrained"):
            list(job.loader(stream, UNGROUPED, 256))
    for batch in job.loader(stream, SCHEMA, 256):
        counter.push(batch["key"])
    keys, rows = job.table("t").to_numpy()
    assert len(keys) == 2 * len(log)
    assert (rows == 1).all()


@pytest.mark.parametrize("is_stream", [False, True])
def test_a_failing_record_takes_its_list_with_it(job, tmp_path, is_stream):
    log = pd.DataFrame({"request": np.arange(400) // 20, "key": np.arange(1, 401)})
    write(log.assign(click=log.key % 2), tmp_path / "log.parquet")
    data = downpour.Stream(tmp_path, follow=False) if is_stream else tmp_path
    model = Counter(job)

    def loss(batch):
        assert {len(keys) for keys in lists_in([batch], 100)} == {20}
        if 150 in batch["key"]:
            raise ZeroDivisionError
        return model.unused.sum() - model.table(batch["key"]).sum() * 100 / len(batch)

    for _ in range(5):
        try:
            job.fit(model, data, SCHEMA, loss=loss, batch_size=100)
            break
        except ZeroDivisionError:
            continue
    keys, rows = job.table("t").to_numpy()
    assert sorted(keys[rows[:, 0] != 0]) == log.key[log.request != 7].tolist()
    assert rows[rows[:, 0] != 0] == pytest.approx(1, abs=0.01)


@pytest.mark.full
def test_a_shared_evaluation_gives_each_worker_whole_lists(cluster, job, tmp_path):
    log = requests(5000)
    path = write(log, tmp_path / "log.parquet")

    def evaluate(job, barrier):
        model = Counter(job)
        found = []
        calls = itertools.count()

        def predict(batch):
            # The threads of a process take turns with their first batch, which is recorded.
            if next(calls) == 1:
                barrier.wait()
            found.extend(lists_in([batch], 4096))
            return model(batch["key"])

        barrier.wait()
        job.evaluate(path, SCHEMA, predict=predict, outputs="logits", shared="lists")
        return found

    first, second = in_two_workers(cluster, job, evaluate)
    assert sorted(first + second) == lists_of(log)


def fit_as_rank(cluster, name):
    model = wrap(Ranker(), "ddp")
    found = []

    def record(module, args):
        if module.training and torch.is_grad_enabled():
            found.append(args[0].groups.unique_consecutive(return_counts=True)[1].tolist())

    model.register_forward_pre_hook(record)
    job = cluster.job(name)
    job.optimizer(model, dense=torch.optim.SGD(model.parameters(), lr=0.1))
    job.fit(model, searches(36, 0), search_schema("listwise"), batch_size=45)
    return found


@pytest.mark.full
def test_the_ranks_of_a_process_group_get_whole_lists(cluster, tmp_path):
    with closing(Ranks(2, cluster.address, tmp_path)) as ranks:
        first, second = ranks.run(fit_as_rank, "lists-in-ranks")
    assert len(first) == len(second)
    assert [length for batch in first + second for length in batch] == [10] * 36


def test_a_batch_is_divided_among_ranks_between_lists():
    groups = np.arange(5).repeat([4, 1, 9, 3, 3])
    assert _dispatch._between_lists([0, 7, 14, 20], groups, 1) == [0, 5, 14, 20]
    assert _dispatch._between_lists([0, 3, 5], groups[:5], 2) == [0, 5]


def test_invalid_settings_are_refused(job, counter):
    label = {"column": "click", "objective": "listwise"}
    with pytest.raises(downpour.UsageError, match='`group = "request"`'):
        downpour.Schema({"label": [label]})
    with pytest.raises(downpour.UsageError, match="learns an order and no probabilities"):
        downpour.Schema(SCHEMA | {"label": [label | {"negative_sampling_rate": 0.5}]})
    with pytest.raises(ValueError, match="drop_last"):
        job.loader(requests(10), SCHEMA, drop_last=True)


def work(address, data, worker):
    """Trains as one of the workers of the next test, and fails on a list that is not whole."""
    whole = {keys[0]: keys for keys in lists_of(pd.read_parquet(data))}
    with (
        downpour.connect(address) as cluster,
        cluster.job(JOB, shards=2, worker=int(worker)) as job,
    ):
        counter = Counter(job)
        for step, batch in enumerate(job.loader(data, SCHEMA, 64)):
            assert all(whole[keys[0]] == keys for keys in lists_in([batch], 64))
            counter.push(batch["key"])
            if step == 2:
                # All workers stop within a task, until the test has killed one.
                Path(data).with_name(f"began-{worker}").touch()
                wait_until(Path(data).with_name("killed").exists, 300)


@pytest.mark.full
def test_four_workers_and_a_kill_apply_each_list_once(tmp_path):
    log = requests(1500)
    path = write(log, tmp_path / "log.parquet")
    with Cluster(tmp_path, 2, (), ["--session-timeout-ms=5000"]) as cluster, ExitStack() as stack:
        command = [sys.executable, __file__, cluster.address, str(path)]
        workers = [subprocess.Popen([*command, str(index)]) for index in range(4)]
        stack.callback(lambda: [worker.kill() for worker in workers])
        wait_until(lambda: len(list(tmp_path.glob("began-*"))) == 4, 300)
        workers[0].kill()
        (tmp_path / "killed").touch()
        assert [worker.wait(300) for worker in workers[1:]] == [0, 0, 0]
        with cluster.connection.open(JOB) as job:
            keys, rows = job.table("t").to_numpy()
    assert sorted(keys) == log.key.tolist()
    assert (rows == 1).all()


def plain_loss(objective, scores, grades, weights):
    """Returns the loss of one list."""
    if objective == "listwise":
        shares = grades / grades.sum() if grades.sum() > 0 else grades
        return -(weights * shares * scores.log_softmax(0)).sum()
    better, worse = (grades[:, None] > grades).nonzero().T
    losses = -weights[better] * F.logsigmoid(scores[better] - scores[worse])
    return losses.sum() / max(len(losses), 1)


@pytest.mark.parametrize("objective", ["pairwise", "listwise"])
def test_losses_equal_those_of_single_lists(objective):
    torch.manual_seed(0)
    groups = torch.arange(40).repeat_interleave(torch.randint(1, 7, [40]))
    scores = (30 * torch.randn(len(groups))).requires_grad_()
    grades = torch.randint(3, [len(groups)]) / 4
    weights = torch.rand(len(groups))
    is_known = (torch.rand(len(groups)) < 0.8) & (groups != 3)
    loss = _list_losses.row_losses(objective, scores, grades, is_known, groups) @ weights
    lists = [is_known & (groups == group) for group in range(40)]
    losses = [plain_loss(objective, scores[own], grades[own], weights[own]) for own in lists]
    expected = torch.stack(losses).mean()
    torch.testing.assert_close(loss, expected)
    torch.testing.assert_close(*(torch.autograd.grad(own, scores) for own in (loss, expected)))


def searches(count, seed):
    """Returns lists of 10 results with grades from 0 to 3, whose level depends on the query."""
    random = np.random.default_rng(seed)
    item = random.integers(1, 51, 10 * count)
    match = random.normal(size=len(item))
    level = random.normal(size=count).repeat(10)
    utility = np.sin(item) + match + level + 0.5 * random.normal(size=len(item))
    request = np.arange(len(item)) // 10
    grade = np.digitize(utility, [0.5, 1.5, 2.5])
    return pd.DataFrame({"request": request, "item": item, "match": match, "grade": grade})


def search_schema(objective, **settings):
    inputs = {"key": [{"column": "item", "raw": True}], "number": [{"column": "match"}]}
    label = {"column": "grade", "objective": objective}
    return {"dim": 1, "group": "request", "label": [label], **inputs, **settings}


class Ranker(torch.nn.Module):
    def __init__(self, items=None):
        super().__init__()
        zeros = downpour.init.Constant(0.0)
        self.items = downpour.nn.Embedding("item", 1, init=zeros) if items is None else items
        self.slope = torch.nn.Parameter(torch.zeros(()))

    def score(self, item, match):
        return self.items(item)[..., 0] + self.slope * match

    def forward(self, batch):
        return self.score(batch["item"], batch.numbers[:, 0])


def matrices(log):
    columns = (log.item, log.match.astype("float32"), log.grade.astype("float32"))
    return [torch.tensor(column.to_numpy()).view(-1, 10) for column in columns]


@pytest.mark.parametrize(
    "objective", [pytest.param("pairwise", marks=pytest.mark.full), "listwise"]
)
def test_fit_ranks_as_well_as_plain_pytorch(job, tmp_path, caplog, objective):
    train = searches(1500, 0)
    test = searches(500, 1)
    model = Ranker()
    job.optimizer(model, sparse=downpour.optim.SGD(lr=0.5), dense=downpour.optim.SGD(lr=0.5))
    job.fit(model, train, search_schema(objective), batch_size=256, epochs=3)
    report = job.evaluate(test)

    plain = Ranker(torch.nn.Embedding.from_pretrained(torch.zeros(51, 1), freeze=False))
    optimizer = torch.optim.SGD(plain.parameters(), lr=0.5)
    item, match, grade = matrices(train)
    for _ in range(3):
        for lists in torch.randperm(1500, generator=torch.Generator().manual_seed(0)).split(25):
            pairs = zip(plain.score(item[lists], match[lists]), grade[lists], strict=True)
            losses = [plain_loss(objective, *pair, torch.ones(10)) for pair in pairs]
            optimizer.zero_grad()
            torch.stack(losses).mean().backward()
            optimizer.step()
    item, match, grade = matrices(test)
    expected = downpour.metrics.ndcg(plain.score(item, match).detach(), grade)
    assert report["ndcg@10"] == pytest.approx(expected, abs=0.01)
    assert expected > downpour.metrics.ndcg(match, grade) + 0.02
    assert (report["rmse"], report["logloss"]) == (None, None)
    assert not [record for record in caplog.records if record.levelname == "WARNING"]

    job.export(tmp_path / "model")
    served = downpour.load(tmp_path / "model").predict(test[["item", "match"]])["grade"]
    with torch.no_grad():
        scores = model.score(item, match).flatten()
    assert np.asarray(served) == pytest.approx(scores.numpy(), abs=1e-4)


def test_a_list_weighs_the_same_in_every_batch(job):
    """A batch with one long list and one with eight short lists pull in opposite directions."""
    request = [0] * 16 + [1 + row // 2 for row in range(16)]
    log = pd.DataFrame({"request": request, "item": 1, "match": [0.0, 1.0] * 16})
    log["grade"] = (log.match == (log.request == 0)).astype(int)
    model = Ranker()
    rule = downpour.optim.SGD(lr=1e-3)
    job.optimizer(model, sparse=rule, dense=rule)
    job.fit(model, log, search_schema("listwise"), batch_size=16, shuffle=False)
    job.refresh()
    # Each list has a gradient of 0.5, and a batch has 4.5 lists on average.
    assert model.slope.item() == pytest.approx(1e-3 * 0.5 * (1 - 8) / 4.5, rel=0.01)


def test_a_ready_model_stops_on_the_ndcg_of_lists(job):
    schema = search_schema("listwise", weight="weight", dim=4)
    train = searches(300, 0).assign(weight=lambda log: log.request % 3)
    validation = searches(100, 1).assign(weight=1)
    model = downpour.models.DCNv2(schema)
    history = job.fit(model, train, validation=validation, epochs=2, batch_size=128)
    assert history["best"]["metric"] == "ndcg@10"
    assert job.signature.outputs["grade"].kind == "values"
    with pytest.raises(ValueError, match="only order"):
        job.evaluate(validation, outputs={"grade": "logits"})


@pytest.mark.parametrize("order", [1, -1])
def test_several_labels_stop_on_their_mean_ndcg(job, order):
    labels = [{"column": "grade", "objective": "listwise"}, {"column": "click"}][::order]
    log = searches(60, 0).assign(click=lambda log: log.grade > 0)
    model = downpour.models.DCNv2(search_schema("listwise", dim=4, label=labels))
    history = job.fit(model, log, validation=log, epochs=1, batch_size=128)
    scores = history["validation"][0]["labels"]
    assert history["best"]["metric"] == "mean.ndcg@10"
    mean = (scores["grade"]["ndcg@10"] + scores["click"]["ndcg@10"]) / 2
    assert history["best"]["value"] == pytest.approx(mean)


def test_the_batch_size_of_fit_covers_all_of_its_reads(cluster, job):
    log = searches(420, 0).assign(request=0)
    schema = search_schema("listwise")
    history = job.fit(Ranker(), log, schema, validation=log, epochs=1, batch_size=4200)
    assert history["validation"][0]["samples"] == 4200
    # A worker that finds no work left reads one batch, as the example for an export.
    with cluster.job(job.name, worker=1) as late:
        assert not late.fit(Ranker(), log, schema, batch_size=4200)["train"]


@pytest.mark.full
def test_three_workers_count_each_ranked_list_once(cluster, job, tmp_path):
    log = searches(300, 0)
    path = write(log, tmp_path / "log.parquet")
    barrier = threading.Barrier(3, timeout=300)

    def rank(job):
        model = Ranker()
        history = job.fit(model, path, search_schema("listwise"), validation=path, epochs=2)
        barrier.wait()
        report = job.evaluate(path, shared=True)
        barrier.wait()
        item, match, grade = matrices(log)
        with torch.no_grad():
            scores = model.score(item, match)
        ranked = grade.gather(1, scores.argsort(1, descending=True))
        discounts = 1 / torch.arange(2, 12).log2()
        ratios = ranked @ discounts / (grade.sort(1, descending=True).values @ discounts)
        assert report["ndcg@10"] == pytest.approx(ratios.nanmean().item(), abs=1e-6)
        for result in [report, *history["validation"]]:
            assert result["samples"] == len(log)
            assert result["coverage"]["ndcg@10"]["covered"] == grade.any(1).sum()
        return report["ndcg@10"]

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        others = [stack.enter_context(cluster.job(job.name, worker=index)) for index in (1, 2)]
        assert len(set(pool.map(rank, [job, *others]))) == 1


def test_clicks_of_lists_have_an_auc_and_no_calibration(job):
    log = searches(200, 0)
    log["grade"] = (log.grade > 0).astype(int)
    with pytest.warns(RuntimeWarning, match="batches of whole lists differ in size"):
        job.fit(Ranker(), log, search_schema("pairwise"), batch_size=128, compile="eager")
    report = job.evaluate(log)
    assert report["auc"] > 0.6
    assert report["calibration"] is None


def test_a_ranked_stream_refuses_a_quality_limit(job, tmp_path):
    (tmp_path / "log").mkdir()
    write(searches(20, 0), tmp_path / "log/a.parquet")
    stream = downpour.Stream(tmp_path / "log", follow=False, min_auc=0.6)
    with pytest.raises(ValueError, match="put a binary label first"):
        job.fit(Ranker(), stream, search_schema("listwise"))


def test_a_negative_grade_is_an_error(job):
    log = searches(20, 0).assign(grade=lambda log: log.grade - 1)
    with pytest.raises(downpour.DataError, match="negative"):
        job.fit(Ranker(), log, search_schema("listwise"))


if __name__ == "__main__":
    work(*sys.argv[1:])
