"""`Job.loader`, `Job.evaluate`, `Dataset` and their batches."""

import itertools
import json
import logging
import pickle
import re
import shutil
from contextlib import closing
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
from sklearn import metrics
from support import (
    DIM,
    SCHEMA,
    Net,
    difference,
    in_two_workers,
    loss_of,
    stored,
    train,
    twin,
    write_clicks,
    write_parquet,
)
from torch import nn
from torch.utils.data import DataLoader

import downpour
from downpour.optim import SGD, Adagrad, Adam

ROWS = list(range(800))


@pytest.fixture(scope="module")
def clicks(tmp_path_factory):
    return write_clicks(tmp_path_factory.mktemp("data") / "clicks.parquet")


def rows_of(batches):
    return [int(row) for batch in batches for row in batch.numbers[:, 0]]


def trained(model, optimizer, loader):
    """Yields each batch after its step."""
    for batch in loader:
        train(model, optimizer, [batch])
        yield batch


def test_every_row_is_trained_once_per_epoch(job, clicks):
    model = Net()
    optimizer = job.optimizer(model)
    loader, orders = job.loader(clicks, SCHEMA, 96), set()
    next(iter(loader))
    for epoch in range(3):
        batches = list(trained(model, optimizer, loader))
        assert sorted(rows_of(batches)) == ROWS
        assert {batch.epoch for batch in batches} == {epoch}
        orders.add(tuple(rows_of(batches)))
    assert len(orders) == 3
    # Neither another order nor another name of the same file changes the number of passes.
    for data, options in (
        (clicks.parent, {}),
        (clicks, {"seed": 1}),
        (clicks, {"shuffle": False, "epochs": 2}),
    ):
        rows = rows_of(trained(model, optimizer, job.loader(data, batch_size=400, **options)))
        assert sorted(rows) == sorted(ROWS * options.get("epochs", 1))
    assert rows == ROWS * 2


def test_a_loader_makes_one_pass_over_a_directory_that_has_changed(job, tmp_path):
    model = Net()
    optimizer, loader = job.optimizer(model), job.loader(tmp_path, SCHEMA)
    for day in (1, 2):
        write_clicks(tmp_path / f"{day}.parquet", 100, day)
        assert len(rows_of(trained(model, optimizer, loader))) == 100 * day


def test_a_loop_resumes_after_a_break_and_in_a_new_cluster(cluster, clicks, tmp_path, caplog):
    def run(cluster, steps):
        with cluster.job("resumed", shards=2, checkpoints=tmp_path, fresh=False) as job:
            model, seen = Net(), []
            optimizer = job.optimizer(model)
            loader = job.loader(clicks, SCHEMA, 100, shuffle=False)
            for _ in range(2):
                for index, batch in enumerate(trained(model, optimizer, loader)):
                    seen += rows_of([batch])
                    if index + 1 == steps:
                        break
                if steps is None:
                    break
            return seen

    assert run(cluster, 2) == ROWS[:400]
    cluster.delete_job("resumed")
    with downpour.connect() as another:
        assert run(another, None) == ROWS[400:]
        assert run(another, None) == []
    assert "has already done 1 epochs" in caplog.text


def test_a_finished_job_leaves_no_empty_progress_bar(cluster, clicks, capsys):
    for is_finished in (False, True):
        with cluster.job("finished", fresh=False) as job:
            job.fit(Net(), clicks, SCHEMA, epochs=1, progress=True)
        # A bar that stays ends its line, and an erased one does not. Spaces cover a longer line.
        assert (re.search(r"\] *\n", capsys.readouterr().err) is None) == is_finished
    cluster.delete_job("finished")


def test_a_resume_with_fewer_epochs_ends_after_those(cluster, job, tmp_path):
    data = tmp_path / "a.csv"
    data.write_text("t,row,click\n" + "".join(f"{row},{row},{row % 2}\n" for row in range(32)))
    model = Net()
    optimizer = job.optimizer(model)
    with closing(iter(job.loader(data, SCHEMA, 8, epochs=10))) as batches:
        train(model, optimizer, itertools.islice(batches, 6))
    with cluster.job(job.name, worker=1) as restarted:
        model = Net()
        optimizer = restarted.optimizer(model)
        # The first loop is behind the job, and the second one brings the total to 3.
        for options, samples in [({}, 48), ({"epochs": 2}, 96), ({"seed": 1}, 128)]:
            train(model, optimizer, restarted.loader(data, SCHEMA, 8, **options))
            assert restarted.progress == samples


@pytest.mark.parametrize("mode", ["async", "sync"])
def test_two_workers_share_each_epoch(cluster, job, clicks, mode):
    job.consistency = mode

    def work(job, barrier):
        model = Net()
        optimizer = job.optimizer(model)
        loader = job.loader(clicks, SCHEMA, 50)
        barrier.wait()
        batches = [batch for _ in range(2) for batch in trained(model, optimizer, loader)]
        return [(batch.epoch, row) for batch in batches for row in rows_of([batch])]

    first, second = in_two_workers(cluster, job, work)
    assert sorted(first + second) == [(epoch, row) for epoch in range(2) for row in ROWS]


def test_validation_stops_early_and_restores_the_best_model(cluster, clicks, tmp_path):
    scores, losses = iter([1.0, 3.0, 2.0, 2.5]), []

    def evaluate():
        losses.append(job.evaluate(clicks)["logloss"])
        return {"gain": torch.tensor(next(scores))}

    with cluster.job("stopped", shards=2, checkpoints=tmp_path / "checkpoints") as job:
        model = Net(norm=True)
        optimizer = job.optimizer(model)
        validation = downpour.Validation(evaluate, monitor="gain:max", patience=2)
        loader = job.loader(clicks, SCHEMA, 200, epochs=9, validation=validation, log_dir=tmp_path)
        assert len(rows_of(trained(model, optimizer, loader))) == 4 * len(ROWS)
        assert loader.stopped_early and loader.best["value"] == 3
        assert len(set(losses)) == 4 and job.evaluate(clicks)["logloss"] == losses[1]
        [everything] = downpour.Dataset(clicks, SCHEMA)
        assert loss_of(model.eval(), everything).item() == pytest.approx(losses[1], abs=1e-6)
        train(model.train(), optimizer)
    assert len((tmp_path / "evaluations.jsonl").read_text().splitlines()) >= 4
    cluster.delete_job("stopped")


def test_evaluate_matches_scikit_learn_and_changes_nothing(job, clicks):
    model = Net(norm=True)
    optimizer = job.optimizer(model, Adagrad(0.3), Adam(0.03))
    job.evaluate(clicks, SCHEMA)
    assert stored(job) == [] and model.training
    for _ in trained(model, optimizer, job.loader(clicks, SCHEMA, 100, epochs=2)):
        job.evaluate(clicks)
    report = job.evaluate(clicks, batch_size=300)
    model.eval()
    with torch.no_grad():
        scored = [
            (model(batch), batch.labels)
            for batch in job.loader(clicks, batch_size=300, train=False)
        ]
    logits, labels = (torch.cat(parts).double() for parts in zip(*scored, strict=True))
    assert report["samples"] == len(ROWS) and report["auc"] > 0.8
    assert report["auc"] == pytest.approx(metrics.roc_auc_score(labels, logits))
    assert report["logloss"] == pytest.approx(metrics.log_loss(labels, logits.sigmoid()))
    assert report["accuracy"] == pytest.approx(metrics.accuracy_score(labels, logits > 0))


def test_batches_have_missing_padded_and_weighted_values(job, tmp_path):
    path = write_parquet(
        tmp_path / "mixed.parquet",
        user=["ann", None, "bob"],
        seen=[[1, 2, 3], [], [4]],
        tags=[["a", "b"], None, ["a"]],
        strengths=[[2.0, 6.0], None, [1.0]],
        price=[1.5, None, 3.0],
        text=[[1.0, 2.0], None, [5.0, 6.0]],
        click=[1, 0, 1],
        stars=[4.0, None, 2.0],
        count=[1.0, 2.0, 3.0],
    )
    schema = {
        "dim": DIM,
        "weight": "count",
        "key": [
            {"column": "user"},
            {"column": "seen", "raw": True, "pool": "padded", "max_len": 2},
            {"column": "tags", "weights": "strengths", "pool": "mean"},
        ],
        "number": [{"column": "price", "default": -1}, {"column": "text"}],
        "label": [{"column": "click"}, {"column": "stars", "objective": "regression"}],
    }
    collection = downpour.nn.EmbeddingBagCollection.from_schema(schema)
    job.optimizer(nn.ModuleList([collection, downpour.nn.Embedding("seen", DIM)]))
    [loaded], [read] = job.loader(path, schema, shuffle=False), downpour.Dataset(path, schema)
    for batch in (loaded, read, pickle.loads(pickle.dumps(read)).to("cpu")):
        assert torch.equal(batch["user"], downpour.hash_ids("user", ["ann", None, "bob"]))
        assert batch["seen"].tolist() == [[1, 2], [downpour.PADDING] * 2, [4, downpour.PADDING]]
        assert [tensor.tolist() for tensor in batch.bags("tags")[1:]] == [[0, 2, 2], [2, 6, 1]]
        assert batch.numbers.tolist() == [[1.5, 1, 2], [-1, 0, 0], [3, 5, 6]]
        np.testing.assert_equal(batch.labels.numpy(), [[1, 4], [0, np.nan], [1, 2]])
        assert batch.weights.tolist() == [1, 2, 3]
        with pytest.raises(ValueError, match="bags"):
            batch["tags"]
    pooled, (a, b) = collection(loaded.sparse), job.table("tags").read(["a", "b"])
    np.testing.assert_allclose(pooled["tags"].detach(), [a / 4 + b * 3 / 4, a * 0, a], atol=1e-7)
    np.testing.assert_equal(pooled["user"].detach().numpy()[0], job.table("user").read("ann"))
    with pytest.raises(ValueError, match="hash_ids"):
        job.table("user").read([7])


def test_weights_of_a_map_reach_the_model(job, tmp_path):
    maps = pa.array([[("x", 9), ("a", 2), ("b", 3)], []], pa.map_(pa.string(), pa.float32()))
    path = write_parquet(tmp_path / "maps.parquet", m=maps)
    schema = {"dim": DIM, "key": [{"column": "m", "max_len": 2, "keep": "last"}]}
    collection = downpour.nn.EmbeddingBagCollection.from_schema(schema)
    job.optimizer(collection)
    full, empty = job.loader(path, schema, batch_size=1, shuffle=False)
    assert full.bags("m").per_sample_weights.tolist() == [2, 3]
    a, b = job.table("m").read(["a", "b"])
    np.testing.assert_allclose(collection(full.sparse)["m"].detach(), [2 * a + 3 * b], atol=1e-7)
    assert not collection(empty.sparse)["m"].any()


def test_everything_has_the_keys_of_encoding_2(job, tmp_path):
    path = write_parquet(tmp_path / "ids.parquet", t=["7.0"])
    schema, module = {"dim": DIM, "key": [{"column": "t"}]}, downpour.nn.Embedding("t", DIM)
    job.optimizer(module)
    with pytest.raises(downpour.DownpourError, match="encoding 1 is not supported"):
        job.loader(path, {**schema, "encoding": 1})
    with pytest.raises(ValueError, match="encoding 1 is not supported"):
        downpour.hash_ids("t", ["7.0"], encoding=1)
    list(job.loader(path, {**schema, "encoding": 2}))
    key = downpour.hash_ids("t", [7], encoding=2)
    dataset = pickle.loads(pickle.dumps(downpour.Dataset(path, schema)))
    for [batch] in (job.loader(path, schema, train=False), dataset):
        assert batch["t"] == key
    assert torch.equal(module(["7.0"]), module(key))


def test_rows_without_labels_can_be_predicted_and_a_schema_can_be_a_file(job, clicks, tmp_path):
    model = Net()
    train(model, job.optimizer(model), job.loader(clicks, SCHEMA))
    (tmp_path / "new.csv").write_text("t\n1\n2\n")
    (tmp_path / "schema.toml").write_text(f'dim = {DIM}\n[[key]]\ncolumn = "t"\nraw = true\n')
    new = tmp_path / "new.csv", tmp_path / "schema.toml"
    with pytest.raises(downpour.UsageError, match="different"):
        list(job.loader(*new, train=False))
    [batch] = job.loader(*new, train=False, check_schema=False)
    assert batch.ids().tolist() == [[1], [2]]
    assert torch.equal(model.eval()(batch), model(batch.ids()))


@pytest.mark.filterwarnings("ignore:This (DataLoader|process)")
@pytest.mark.parametrize("start", ["fork", pytest.param("spawn", marks=pytest.mark.full)])
def test_each_dataloader_worker_reads_its_own_share_without_a_connection(job, clicks, start):
    model = Net()
    optimizer = job.optimizer(model)
    dataset = pickle.loads(pickle.dumps(downpour.Dataset(clicks, SCHEMA, 128, shuffle=True)))
    loader = DataLoader(dataset, batch_size=None, num_workers=2, multiprocessing_context=start)
    assert sorted(rows_of(trained(model, optimizer, loader))) == ROWS


def test_a_dataset_is_shared_among_workers_and_shuffled_by_epoch(clicks, monkeypatch):
    monkeypatch.setenv("DOWNPOUR_WORKERS", "3")
    orders = [[], []]
    for worker in "012":
        monkeypatch.setenv("DOWNPOUR_WORKER", worker)
        dataset = downpour.Dataset(clicks, SCHEMA, shuffle=True)
        for epoch, order in enumerate(orders):
            dataset.set_epoch(epoch)
            order += rows_of(dataset)
    assert orders[0] != orders[1] and sorted(orders[0]) == sorted(orders[1]) == ROWS
    assert rows_of(downpour.Dataset(clicks, SCHEMA, shard=False)) == ROWS


def test_progress_bar_logging_and_metrics_file(job, clicks, tmp_path, capsys, caplog):
    caplog.set_level(logging.INFO, "downpour")
    model = Net()
    job.optimizer(model, Adagrad(0.1))
    optimizer = job.optimizer(model, Adagrad(0.2))
    for batch in job.loader(clicks, SCHEMA, 200, progress=True, log_dir=tmp_path):
        optimizer.zero_grad()
        loss_of(model, batch).backward()
        optimizer.step(loss=0.25)
    bar = capsys.readouterr().err
    assert all(part in bar for part in (job.name, "100%", "800/800", "loss=0.2500")), bar
    assert any(
        record.name == "downpour" and "changed" in record.message for record in caplog.records
    )
    assert json.loads((tmp_path / "metrics.jsonl").read_text().splitlines()[-1])["loss"] == 0.25
    train(model, optimizer, job.loader(clicks))
    assert capsys.readouterr().err == ""


def test_misuse_of_a_loader_is_reported(job, clicks, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    with pytest.raises(downpour.DataError, match=r"absent\.parquet"):
        list(job.loader(tmp_path / "absent.parquet", SCHEMA))
    (tmp_path / "bad.csv").write_text("t,row,click\n1,2,1\n1,two,0\n")
    with pytest.raises(downpour.DataError, match=r"bad\.csv"):
        list(job.loader(tmp_path / "bad.csv", SCHEMA, train=False))
    with pytest.raises(downpour.UsageError, match="called twice"):
        for batch in job.loader(clicks, SCHEMA):
            train(model, optimizer, [batch, batch])
    train(model, optimizer)


def test_evaluation_may_run_before_the_step_of_a_batch(job, clicks):
    model, rows = Net(), []
    optimizer = job.optimizer(model)
    for batch in job.loader(clicks, SCHEMA, 400):
        assert job.evaluate(clicks)["samples"] == len(ROWS)
        train(model, optimizer, [batch])
        rows += rows_of([batch])
    assert sorted(rows) == ROWS
    assert stored(job)


@pytest.mark.parametrize(
    ("rows", "norm", "drop_last", "sizes"),
    [(21, False, False, [20, 1]), (21, True, False, [20, 1]), (25, False, True, [20])],
)
def test_short_batches(job, tmp_path, rows, norm, drop_last, sizes):
    model, path = Net(norm), write_clicks(tmp_path / "short.parquet", rows)
    optimizer, loader = job.optimizer(model), job.loader(path, SCHEMA, 20, drop_last=drop_last)
    assert [len(batch) for batch in trained(model, optimizer, loader)] == sizes


def test_a_forward_pass_after_the_step_does_not_freeze_the_dense_weights(job, clicks):
    model = Net()
    optimizer = job.optimizer(model, SGD(0.5), SGD(0.5))
    reference = twin(job, model)
    plain = torch.optim.SGD(reference.parameters(), 0.5)
    for batch in trained(model, optimizer, job.loader(clicks, SCHEMA, 100)):
        model(batch)
        train(reference, plain, [batch])
    assert difference(job, model, reference) < 1e-5


def test_a_late_worker_skips_the_datasets_that_the_job_has_moved_on_from(cluster, job, tmp_path):
    first, second, third = (write_clicks(tmp_path / f"{n}.parquet", 100, n) for n in range(3))

    def rows_per_day(job, days):
        model = Net()
        optimizer = job.optimizer(model)
        return [len(rows_of(trained(model, optimizer, job.loader(day, SCHEMA)))) for day in days]

    assert rows_per_day(job, [first, second, first]) == [100, 100, 100]
    job.close()
    with cluster.job(job.name, worker=1) as late:
        assert rows_per_day(late, [first, second, first, third]) == [0, 0, 0, 100]


def test_leaving_the_loop_keeps_the_last_step(job, clicks):
    model = Net()
    optimizer, loader = job.optimizer(model), job.loader(clicks, SCHEMA, 10)
    before = model.mlp[0].weight.clone()
    train(model, optimizer, itertools.islice(loader, 1))
    assert not torch.equal(model.state_dict()["mlp.0.weight"], before)


def test_a_loader_that_keeps_the_best_model_refuses_an_outer_loop(job, clicks, tmp_path):
    model, validation = Net(), downpour.Validation(lambda: {"auc": 0.9}, patience=2)
    optimizer = job.optimizer(model)
    loader = job.loader(clicks, SCHEMA, validation=validation, log_dir=tmp_path)
    train(model, optimizer, loader)
    with pytest.raises(ValueError, match="epochs"):
        train(model, optimizer, loader)


def test_loader_and_dataset_keep_their_delta_version(job, tmp_path):
    table = shutil.copytree(
        Path(__file__).parents[2] / "crates/data/tests/cases/delta", tmp_path / "t"
    )
    schema = {"dim": DIM, "key": [{"column": "item", "table": "t"}], "label": [{"column": "label"}]}
    job.optimizer(Net())

    def readers():
        return job.loader(table, schema, train=False), downpour.Dataset(table, schema)

    def rows(pair):
        return [sum(len(batch) for batch in reader) for reader in pair]

    old = readers()
    assert rows(old) == [108, 108]
    first_commit = (table / "_delta_log" / f"{0:020}.json").read_text().splitlines()
    [add] = [line for line in first_commit if "add" in json.loads(line)]
    (table / "_delta_log" / f"{3:020}.json").write_text(add)
    assert rows(old) == [108, 108]
    assert rows(readers()) == [228, 228]
