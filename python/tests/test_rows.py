"""Deletes and inspects rows, and names them by IDs, keys and files."""

import datetime
import json
import subprocess

import pandas as pd
import pytest
import torch
from clusters import KEYS, Counter, counts, steps_in_groups
from support import in_two_workers, psctl, stored

import downpour
from downpour.models import TwoTower

RAW = {"dim": 2, "key": [{"column": "key", "table": "t", "raw": True}]}
HASHED = {"dim": 2, "key": [{"column": "key", "table": "t"}]}
LARGE = 3_609_194_402_293_569_455
GONE = list(KEYS[:3])
REST = list(KEYS[3:])


def train(job, ids, schema=HASHED):
    counter = Counter(job)
    for batch in job.loader(ids, schema):
        counter.push(torch.cat([batch[feature["column"]] for feature in schema["key"]]))
    return job.table("t")


def delete_from_outside(cluster, job, keys):
    with cluster.open(job.name) as other:
        return other.table("t").delete(keys)


def test_deletion_counts_rows_and_new_events_start_over(job):
    counter = Counter(job, rule=downpour.optim.Adagrad(lr=1.0))
    counter.push(times=2)
    table = job.table("t")
    table.write([99], [[5.0, 5.0]])
    assert table.delete([[1, 2, 2], [99, 1000, downpour.PADDING]]) == 3
    assert (table.delete([1]), table.delete([])) == (0, 0)
    assert stored(job) == list(KEYS[2:])
    counter.push([1, 99, 1000])
    # The optimizer's state has gone with the row.
    assert counts(job, [1, 99]) == counts(job, [1000]) * 2


@pytest.mark.parametrize("mode", ["async", "sync", "hybrid"])
@pytest.mark.parametrize("is_own", [True, False])
def test_held_push_does_not_restore_a_row(cluster, job, mode, is_own):
    job.consistency = mode
    counter = Counter(job)
    counter.push(KEYS[1:])
    counter.optimizer.zero_grad()
    (counter.unused.sum() - counter.table(torch.as_tensor(KEYS)).sum()).backward()
    found = job.table("t").delete(GONE) if is_own else delete_from_outside(cluster, job, GONE)
    counter.optimizer.step()
    assert (found, stored(job), counts(job, REST)) == (2, REST, [2.0] * len(REST))


@pytest.mark.parametrize(("look_ahead", "group"), [(0, 1), (0, 3), (2, 1), (1, 2)])
def test_batches_from_before_a_deletion_restore_no_row(cluster, job, look_ahead, group):
    counter = Counter(job)
    loader = job.loader({"key": list(KEYS) * 6}, RAW, len(KEYS), shuffle=False)
    loader.look_ahead = look_ahead

    def batches():
        for number, batch in enumerate(loader, 1):
            if number == 6:
                delete_from_outside(cluster, job, GONE)
            yield batch

    list(steps_in_groups(counter, batches(), look_ahead, group))
    assert (stored(job), counts(job, REST)) == (REST, [6.0] * len(REST))


def test_prefetched_batch_restores_no_row(cluster, job):
    counter = Counter(job)
    batches = job.prefetch([torch.as_tensor(KEYS)] * 3, lambda keys: {"t": keys})
    for number, keys in enumerate(batches, 1):
        if number == 3:
            delete_from_outside(cluster, job, GONE)
        counter.push(keys)
    assert (stored(job), counts(job, REST)) == (REST, [3.0] * len(REST))


def test_lone_worker_forgets_the_rows_that_it_replays(job):
    counter = Counter(job)
    seen = []
    for number, batch in enumerate(job.loader({"key": [1] * 12}, RAW, 1)):
        seen.append(counter(batch["key"]).item())
        counter.push(batch["key"])
        if number == 2:
            assert job.table("t").delete([1]) == 1
    # The batches that were fetched ahead still see the row.
    assert seen[:3] == [0, 1, 2]
    assert 0 in seen[3:]
    assert counts(job, [1]) == [seen[-1] + 1]
    assert seen[-1] < 9


def test_open_round_loses_the_deleted_rows(cluster, job):
    job.consistency = "sync"

    def work(own, barrier):
        counter = Counter(own)
        for step in range(2):
            counter.optimizer.zero_grad()
            (counter.unused.sum() - counter.table(torch.as_tensor(KEYS)).sum()).backward()
            # A worker takes part in rounds from its first lookup.
            barrier.wait()
            if step == 1 and own is job:
                delete_from_outside(cluster, job, GONE)
            counter.optimizer.step()

    in_two_workers(cluster, job, work)
    assert stored(job) == REST


def test_deleted_item_is_not_drawn_as_a_negative(cluster, job):
    schema = {"dim": 4, "user": "user", "key": [{"columns": ["user", "item"], "raw": True}]}
    model = TwoTower(schema, ["item"], hidden=[], output_dim=4)
    job.fit(model, {"user": list(range(40)), "item": list(range(8)) * 5}, batch_size=8)
    assert model.item_set.sample(100)[0]["item"].tolist() == list(range(8))
    psctl(cluster, "table", "delete", job.name, "item", "3", "--yes")
    job.fit(model, {"user": list(range(40)), "item": [0, 1] * 20}, batch_size=8)
    left = [0, 1, 2, 4, 5, 6, 7]
    assert model.item_set.sample(100)[0]["item"].tolist() == left
    assert stored(job, "item") == stored(job, "item.item_set.counts") == left


def test_drawn_item_does_not_restore_its_deleted_seller(job):
    schema = {"dim": 4, "key": [{"columns": ["user", "item", "seller"], "raw": True}]}
    model = TwoTower(schema, ["item", "seller"], hidden=[], output_dim=4)
    log = pd.DataFrame({"user": range(40), "item": [0, 1, 2, 3] * 10, "seller": [7, 8] * 20})
    job.fit(model, log, batch_size=8)
    assert job.table("seller").delete([7]) == 1
    job.fit(model, log[log["seller"] == 8], batch_size=8)
    assert (stored(job, "seller"), model.item_set.size()) == ([8], 4)


def test_ids_are_not_hashed_for_a_table_of_plain_integers(cluster, job, tmp_path):
    Counter(job).push(torch.tensor([7, 8]))
    (tmp_path / "ids.txt").write_text("9\n7\n")
    for ids in ({"ids": [9, 7]}, {"file": tmp_path / "ids.txt"}):
        with pytest.raises(downpour.errors.UsageError, match="has a row for the key 7"):
            job.table("t").delete(**ids, integers="ids")
    with pytest.raises(subprocess.CalledProcessError):
        psctl(cluster, "table", "delete", job.name, "t", "7", "--integers=ids", "--yes")
    assert stored(job) == [7, 8]


def test_hashes_are_refused_for_a_raw_table(job):
    with pytest.raises(ValueError, match="`raw`"):
        train(job, {"key": [7]}, RAW).delete(downpour.hash_ids("t", [7]))


def test_integers_of_a_hashed_table_need_their_kind(job):
    table = train(job, {"key": [7, LARGE, LARGE]})
    for call in (table.read, table.inspect, table.delete):
        for ids in ([7], [LARGE], downpour.hash_ids("t", [7]) + 0):
            with pytest.raises(ValueError, match='integers="ids"'):
                call(ids)
    keys = downpour.hash_ids("t", [7, LARGE])
    expected = [[1.0, 1.0], [2.0, 2.0]]
    assert table.read([7, LARGE], integers="ids").tolist() == expected
    assert table.read(["7", str(LARGE)]).tolist() == expected
    assert table.read(keys.tolist(), integers="keys").tolist() == expected
    assert table.read(keys[1:]).tolist() == expected[1:]
    with pytest.raises(ValueError, match="was hashed for 'other'"):
        table.delete(downpour.hash_ids("other", [7]))
    with pytest.raises(ValueError, match="is a result of hash_ids"):
        table.delete(keys, integers="ids")
    with pytest.raises(TypeError, match="must hold integers"):
        table.delete(["7"], integers="keys")
    assert table.delete([7], integers="ids") == 1
    assert stored(job) == keys[1:].tolist()


def test_ids_are_hashed_with_the_salt_of_their_feature(job):
    features = [{"column": name, "table": "t", "salt": name} for name in ("buyer", "seller")]
    table = train(job, {"buyer": ["ada"], "seller": ["ada"]}, {"dim": 2, "key": features})
    with pytest.raises(ValueError, match="hash their IDs differently"):
        table.delete(["ada"])
    with pytest.raises(downpour.errors.UsageError, match="no feature"):
        table.delete(["ada"], feature="broker")
    assert table.delete(["ada"], feature="seller") == 1
    assert stored(job) == downpour.hash_ids("buyer", ["ada"]).tolist()


def test_file_is_checked_before_any_row_is_deleted(job, tmp_path):
    table = train(job, {"key": ["ada", "alan", "7", "grace"]})
    (tmp_path / "ids.txt").write_text("ada\n7\n")
    pd.DataFrame({"who": ["alan"], "key": ["nobody"]}).to_parquet(tmp_path / "ids.parquet")
    with pytest.raises(downpour.errors.DataError, match=r"ids\.txt.*7 may be an ID"):
        table.delete(file=tmp_path / "ids.txt")
    with pytest.raises(TypeError, match="either"):
        table.delete(["ada"], file=tmp_path / "ids.txt")
    assert table.delete(file=tmp_path / "ids.parquet") == 0
    assert table.delete(file=tmp_path / "ids.txt", integers="ids") == 2
    assert table.delete(file=tmp_path / "ids.parquet", column="who") == 1
    assert stored(job) == downpour.hash_ids("t", ["grace"]).tolist()


def test_inspection_shows_what_the_table_keeps(job):
    storage = downpour.Storage(admit_after=2, expire_after="64m", max_rows=999, eviction="lfu")
    module = downpour.nn.Embedding("t", 4, init=downpour.init.Constant(0.0), storage=storage)
    optimizer = job.optimizer(module, sparse=downpour.optim.SGD(lr=1.0))
    for ids in (["ada", "alan"], ["ada"], ["ada"]):
        module(ids).sum().backward()
        optimizer.step()
    table = job.table("t")
    table.write(["grace"], [[3.0, 0.0, 4.0, 0.0]])
    ada, alan, grace, nobody = table.inspect(["ada", "alan", "grace", "nobody"])
    assert ada.key == downpour.hash_ids("t", ["ada"]).item()
    assert (ada.exists, ada.norm, ada.imported, ada.count) == (True, 4.0, False, 2)
    assert abs(datetime.datetime.now(datetime.timezone.utc) - ada.last_update).total_seconds() < 200
    assert (alan.exists, alan.norm, alan.last_update, alan.count) == (False, None, None, 1)
    assert (grace.norm, grace.imported, nobody.exists, nobody.count) == (5.0, True, False, 0)
    assert table.delete(["alan"]) == 0
    assert table.inspect(["alan"])[0].count == 0


def test_psctl_inspects_and_deletes_by_the_ids_of_the_log(cluster, job):
    train(job, {"key": ["ada", "-7", str(LARGE)]})

    def run(command, *arguments):
        return json.loads(psctl(cluster, "table", command, job.name, "t", *arguments, "-o", "json"))

    for arguments in (["inspect", str(LARGE)], ["delete", "-7", "--yes"], ["delete", "ada"]):
        with pytest.raises(subprocess.CalledProcessError) as refusal:
            run(*arguments)
        assert refusal.value.returncode == 2
    assert run("delete", "ada", "alan", "--dry-run")["rows"] == 1
    assert run("delete", "-7", "--integers=ids", "--yes")["rows"] == 1
    rows = run("inspect", "ada", "-7", str(LARGE), "--integers=ids")
    assert [row["exists"] for row in rows] == [True, False, True]
    assert [row["key"] for row in rows] == downpour.hash_ids("t", ["ada", -7, LARGE]).tolist()
    assert "1.4142" in psctl(cluster, "table", "inspect", job.name, "t", "ada")
