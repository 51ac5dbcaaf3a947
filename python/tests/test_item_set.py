"""Compares the item set, and what reads it, with counts in pandas."""

import copy
import json
import subprocess

import numpy as np
import pandas as pd
import pytest
import torch
from clusters import Cluster, Follower, doomed, wait_until
from support import in_two_workers, psctl, stored
from test_serve import call, serve

import downpour
from downpour._evaluation import _retrieval
from downpour._training.tables import _item_set
from downpour.models import SASRec, TwoTower

IDS = {"columns": ["user", "item"], "raw": True}
PAIRS = {"dim": 8, "user": "user", "key": [IDS]}
TAGS = {"column": "tags", "raw": True, "pool": "mean"}
SHOP = PAIRS | {"key": [IDS, TAGS], "number": [{"column": "price"}]}
LIST = {"column": "seen", "table": "item", "pool": "padded", "max_len": 4, "keep": "last"}
LISTS = {"dim": 8, "user": "user", "key": [LIST]}
COUNTS = "item.item_set.counts"


def sales(rows=600, seed=0):
    """Each user buys in one of four groups. Prices and tags change from row to row."""
    random = np.random.default_rng(seed)
    users = random.integers(20, size=rows)
    items = users % 4 * 10 + random.integers(random.integers(1, 11, rows))
    tags = [random.integers(-3, 3, row % 4) * (2**61 + 1) for row in range(rows)]
    return pd.DataFrame({"user": users, "item": items, "tags": tags}).assign(
        price=random.random(rows, np.float32)
    )


def shop(schema=SHOP):
    return TwoTower(schema, ["item", "tags", "price"], hidden=[], output_dim=8)


def counts(job):
    keys, rows = job.table(COUNTS).to_numpy()
    return dict(zip(keys.tolist(), rows[:, 1].tolist(), strict=True))


def assert_describes(job, model, frame):
    assert counts(job) == frame["item"].value_counts().to_dict()
    latest = frame.drop_duplicates("item", keep="last").sort_values("item")
    batch, rate = model.item_set.sample(1000)
    assert (batch["item"].tolist(), rate) == (latest["item"].tolist(), 1)
    assert batch.numbers[:, 0].tolist() == latest.price.tolist()
    assert batch.bags("tags").input.tolist() == np.concatenate(latest.tags.tolist()).tolist()


def write_days(folder, frame, first=0):
    folder.mkdir(exist_ok=True)
    for day, rows in enumerate(np.array_split(range(len(frame)), 3), first):
        frame.iloc[rows].to_parquet(folder / f"{day}.parquet", row_group_size=50)
    return folder


@pytest.mark.parametrize("mode", ["async", "sync", "stream"])
def test_workers_share_counts_and_the_latest_rows(cluster, job, tmp_path, monkeypatch, mode):
    # Converting the network in two threads at once is not supported by PyTorch.
    monkeypatch.setattr("downpour._export._stored._convert_and_store", lambda model: None)
    job.consistency = "sync" if mode == "sync" else "async"
    write_days(tmp_path, sales(2000))

    def work(job, barrier):
        model = shop()
        job.optimizer(model)
        data = downpour.Stream(tmp_path, follow=False) if mode == "stream" else tmp_path
        barrier.wait()
        job.fit(model, data, batch_size=100)
        job.fit(model, sales(20, seed=1))
        return model

    model, _ = in_two_workers(cluster, job, work)
    assert_describes(job, model, pd.concat([sales(2000), sales(20, seed=1)]))


def test_own_loop_counts_each_trained_batch_once(job):
    model = shop()
    optimizer = job.optimizer(model)
    for index, batch in enumerate(downpour.Dataset(sales(), SHOP, 100, shuffle=True)):
        model(batch)
        model.training_loss(batch).backward()
        if index % 2:
            optimizer.step()
    job.evaluate(sales(seed=1), SHOP)
    job.attach(model)
    assert_describes(job, model, sales())


def test_items_go_wherever_the_model_goes(cluster, tmp_path):
    job = cluster.job("items", checkpoints=tmp_path, shards=2)
    model = shop()
    job.fit(model, sales())
    state = copy.deepcopy(model.state_dict())
    scores = iter([0.9, 0.1])
    validation = downpour.Validation(lambda: {"auc": next(scores)}, keep_best=True)
    newer = sales(seed=1).eval("item = item + 7")
    job.fit(model, newer, validation=validation)
    assert_describes(job, model, sales())
    job.fit(model, newer, seed=1)
    model.load_state_dict(state)
    assert_describes(job, model, sales())
    with cluster.job("warm-items", warm_start=job.name, shards=2) as warm:
        warm.fit(model := shop(), newer[:20])
        assert_describes(warm, model, pd.concat([sales(), newer[:20]]))
    logarithmic = SHOP | {"number": [{"column": "price", "transform": "log"}]}
    with cluster.job("warm-items", warm_start=job.name, fresh=True, shards=2) as warm:
        warm.fit(shop(logarithmic), newer[:20])
        assert sum(counts(warm).values()) == 620
        assert "other features are unknown" in str(warm.evaluate(newer[:20])["warnings"])
    job.close()
    cluster.delete_job("items")
    cluster.delete_job("warm-items")


def test_a_file_that_is_overwritten_is_later_data(job, tmp_path):
    model = shop()
    for seed in range(2):
        sales(100, seed).to_parquet(tmp_path / "day.parquet")
        job.fit(model, tmp_path)
    assert_describes(job, model, pd.concat([sales(100, 0), sales(100, 1)]))


def test_old_counts_fade(job, monkeypatch):
    monkeypatch.setattr(_item_set, "_WINDOW_MIN", 200)
    monkeypatch.setattr(_item_set, "_READ_STEPS", 1)
    model = TwoTower(PAIRS, "item")
    frame = {"user": np.arange(2600) % 5, "item": np.repeat([1, 2], [2000, 600])}
    job.fit(model, frame, batch_size=100, shuffle=False)
    old, new = model.item_set.shares(torch.tensor([1, 2]))
    assert old < 0.1 and old + new == pytest.approx(1)


def test_items_leave_with_their_rows(cluster, job):
    job.fit(model := shop(), sales())
    psctl(cluster, "table", "set", job.name, "item", "--max-rows=12", "--yes")
    wait_until(lambda: len(stored(job, "item")) <= 12)
    assert stored(job, COUNTS) == stored(job, "item")
    assert model.item_set.sample(100)[0]["item"].tolist() == stored(job, "item")


def test_a_frozen_table_with_a_budget_gets_no_new_items(cluster, job):
    job.fit(model := shop(), sales())
    psctl(cluster, "table", "set", job.name, "item", "--max-rows=1000", "--yes")
    psctl(cluster, "job", "set", job.name, "--tables", "--freeze")
    job.fit(model, newer := sales(seed=1).eval("item = item + 7"))
    assert_describes(job, model, pd.concat([sales(), newer[newer["item"].isin(sales()["item"])]]))


def test_negatives_do_not_keep_an_item_alive(cluster, job):
    job.optimizer(model := TwoTower(PAIRS, "item"))
    psctl(cluster, "table", "set", job.name, "item", "--expire-after=1run")
    psctl(cluster, "job", "set", job.name, "--tables", "--freeze")
    psctl(cluster, "job", "set", job.name, "--variable=item", "--unfreeze")
    for day in range(4):
        job.fit(model, {"user": [1, 2], "item": [day, 100]})
        wait_until(lambda day=day: stored(job, COUNTS) == [day, 100])
    assert 0 not in stored(job, "item")


def test_a_list_that_does_not_fit_is_reported(job, caplog):
    frame = sales(50).assign(tags=[list(range(40))] * 50)
    job.fit(shop(), frame)
    assert "set `max_len`" in caplog.text
    assert "without some keys" in str(job.evaluate(frame[:5])["warnings"])
    assert "without some keys" not in str(job.evaluate(frame[:5], items=frame).get("warnings"))


def test_plain_ids_and_pairs_equal_data(job, monkeypatch):
    train = sales(100)
    test = sales(30, seed=1).eval("user = user + 2")
    job.fit(shop(), train)
    report = job.evaluate(test, k=5, exclude=train)
    catalog = pd.concat([train, test]).drop(columns="user").sort_values("item", kind="stable")
    catalog = catalog[catalog["item"].isin(train["item"])]
    pairs = list(zip(train.user, train["item"].astype(str), strict=True))
    monkeypatch.setattr(_retrieval, "_ENTRIES_MAX", 20)
    for items, exclude in [(catalog, pairs), (catalog["item"], train[["user", "item"]].to_numpy())]:
        assert job.evaluate(test, k=5, items=items, exclude=exclude, batch_size=7) == report
    order = train["item"].value_counts().sort_index().sort_values(ascending=False, kind="stable")
    recalls = []
    for user, rows in test.groupby("user"):
        seen = set(train["item"][train.user == user])
        if wanted := set(rows["item"]) - seen:
            recalls.append(len(wanted & set(order.drop(list(seen)).index[:5])) / len(wanted))
    assert report["popularity"]["recall@5"] == pytest.approx(np.mean(recalls))
    assert report["unknown_users"] == len(set(test.user) - set(train.user)) > 0
    assert "other features in `items`" in str(job.evaluate(test, items=train)["warnings"])
    assert "none of the users" in str(job.evaluate(test, exclude=[(99, 99)])["warnings"])
    for options, message in [
        ({"items": [1, 999]}, "features of 1 items are unknown"),
        ({"items": catalog[["item", "price"]]}, "lacks the item's inputs"),
        ({"exclude": [1, 2, 3]}, "pairs"),
        ({"exclude": catalog}, "no column 'user'"),
    ]:
        with pytest.raises(ValueError, match=message):
            job.evaluate(test, **options)


@pytest.mark.parametrize("separator", [None, "|"])
def test_a_list_is_split_before_its_last_item(separator):
    lists = [[], [1], [1, 2], [1, 2, 3, 4, 5, 6, 7]]
    column = [separator.join(map(str, own)) for own in lists] if separator else lists
    schema = SASRec({"dim": 4, "key": [LIST | {"raw": True, "separator": separator}]}).schema
    [batch] = downpour.Dataset({"seen": column}, schema)
    assert batch["item"].tolist() == [downpour.PADDING, 1, 2, 7]
    assert batch["seen"].clamp(min=0).tolist() == [[0] * 4, [0] * 4, [1, 0, 0, 0], [3, 4, 5, 6]]
    with pytest.raises(ValueError, match="same table"):
        downpour.Schema({"dim": 4, "key": [LIST, {"column": "film", "last_of": "seen"}]})


def test_every_command_gives_the_same_lists(job, tmp_path):
    random = np.random.default_rng(0)
    lists = [random.permutation(30)[: 2 + user % 6].tolist() for user in range(40)]
    job.fit(SASRec(LISTS, layers=1), {"user": range(40), "seen": lists}, batch_size=8)
    assert not job.export(tmp_path / "model")["warnings"]
    unseen = 32 - len({item for own in lists for item in own[-5:]})
    # Item 99 is unknown, and so is everything about the last user.
    lists += [[3, 99, 4], [3, 4], [99]]
    users = pd.DataFrame({"user": range(len(lists)), "seen": lists})
    outdated = users.assign(seen=[own[:1] for own in lists])
    pd.concat([outdated, users]).to_parquet(tmp_path / "users.parquet")
    pd.DataFrame({"item": range(32)}).to_parquet(catalog := tmp_path / "items.parquet")
    requests = [{"user": {"seen": own}, "exclude": own} for own in lists]
    with serve(tmp_path / "log", f"--model={tmp_path}/model", f"--catalog={catalog}") as addresses:
        body = json.dumps(requests).encode()
        answers = json.loads(call(addresses[-1], f"/v2/models/{job.name}/recommend", body))
    assert f"not seen {unseen} of the catalog's 32" in (tmp_path / "log").read_text()
    served = [[item["id"] for item in answer["items"]] for answer in answers]
    assert answers[-3] == answers[-2] and answers[-1]["fallback"] == "popularity"

    flags = ["--model=model", "--data=users.parquet", f"--items={catalog}", "--to=top.parquet"]
    subprocess.run(["psctl", "recommend", *flags], cwd=tmp_path, check=True)
    assert pd.read_parquet(tmp_path / "top.parquet")["item"].tolist() == np.ravel(served).tolist()

    # An item has the same rank in the evaluation if it is a hit at that cutoff, and not before.
    for place in range(10):
        test = users.assign(
            seen=[[*own, top[place]] for own, top in zip(lists, served, strict=True)]
        )
        report = job.evaluate(test, k=[place or 1, place + 1], items=catalog, exclude=users)
        assert (report.get(f"hr@{place}", 0), report[f"hr@{place + 1}"]) == (0, 1)

    leaky = users.assign(seen=[[*own, own[-1]] for own in lists])
    report = job.evaluate(leaky)
    assert report["seen_targets"] == len(lists) and "answer away" in str(report["warnings"])
    with pytest.raises(downpour.UsageError, match="has the column 'item'"):
        job.evaluate(users.assign(item=1))
    assert job.evaluate(test.assign(item=[own[-1] for own in test["seen"]])) == job.evaluate(test)
    model = downpour.load(tmp_path / "model")
    assert downpour.Recommender(model, catalog).unseen == {"item": unseen / 32}
    with pytest.raises(downpour.ModelError, match="seen none of its 2 keys"):
        downpour.Recommender(model, {"item": ["007", "008"]})


def test_numbers_make_a_new_user_known(job, tmp_path):
    job.fit(TwoTower(SHOP, ["item", "tags"]), sales())
    job.export(tmp_path, rows="int8", min_count=2)
    recommender = downpour.Recommender(downpour.load(tmp_path), sales()[["item", "tags"]])
    assert recommender.recommend({"user": 99, "price": 0.0})["fallback"] is None
    popular = [item["id"] for item in recommender.recommend({"user": 99, "price": None})["items"]]
    frequencies = sales()["item"].value_counts()
    assert frequencies[popular].tolist() == frequencies[:10].tolist()


def test_a_followed_stream_survives_a_kill_and_bad_data(tmp_path):
    def most_popular():
        try:
            body = b'{"user": {"user": 99}}'
            answer = json.loads(call(follower.address, f"/v2/models/{job.name}/recommend", body))
        except OSError:
            return None
        return answer["items"][0]["id"]

    def learn(frame, day, **limit):
        stream = downpour.Stream(write_days(folder, frame, day), follow=False, **limit)
        job.fit(model, stream, batch_size=200, validation=sales(50))
        job.save()
        return cluster.describe()["stream"]

    folder = write_days(tmp_path / "days", sales(3000))
    sales().drop(columns="user").to_parquet(catalog := tmp_path / "items.parquet")
    with Cluster(tmp_path) as cluster:
        job = cluster.job(tmp_path / "saved")
        optimizer = job.optimizer(model := shop())
        stream = downpour.Stream(folder, follow=False)
        with doomed(job.loader(stream, SHOP, 200, pipeline_depth=1)) as batches:
            model.training_loss(next(batches)).backward()
            optimizer.step()
            job.save()
            cluster.lose_shards(cluster.servers)
        cluster.leave()
        job = cluster.job(tmp_path / "saved")
        job.fit(model := shop(), stream, batch_size=200)
        assert_describes(job, model, sales(3000))
        job.save()
        follower = Follower(tmp_path, tmp_path / "saved", f"--catalog={catalog}")
        cluster.callback(follower.kill)
        wait_until(lambda: most_popular() == sales(3000)["item"].mode()[0])
        hit = sales(2000, seed=1).replace({"item": dict.fromkeys(range(10), 5)})
        assert not learn(hit, 3, min_auc=0.7).get("breach")
        wait_until(lambda: most_popular() == 5)
        noise = sales(2000, seed=2).assign(user=sales(2000, seed=3).user)
        assert learn(noise, 6, min_auc=0.7)["breach"]


def test_a_schema_can_be_inferred_without_a_label():
    schema = downpour.Schema.infer({"user": list("abab"), "item": list("xyyx")}, label=[])
    assert (len(schema.features), schema.labels) == (2, ())
