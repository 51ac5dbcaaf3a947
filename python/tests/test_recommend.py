"""Recommendations of the server and of `Recommender`, against NumPy and SQLite."""

import json
import re
import shutil
import sqlite3
import ssl
import subprocess
import threading
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace
from uuid import UUID

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
import torch
from clusters import run_psctl
from hypothesis import given, settings
from hypothesis import strategies as st
from pages import blocks, run
from test_serve import call, certificate, eventually, serve
from torch import nn

import downpour
from downpour.nn import Embedding
from downpour.optim import SGD

ITEMS = 1200
random = np.random.default_rng(0)
#: Small integers have exact products, and many ties.
ROWS = {
    name: random.integers(-2, 3, (count, 3)).astype(np.float32)
    for name, count in [("user", 8), ("item", ITEMS), ("brand", 4)]
}
EXAMPLE = (torch.tensor([1, 2, 3]), torch.tensor([9, 5, 7]), torch.tensor([0, 3, 1]))


class Towers(nn.Module):
    def __init__(self):
        super().__init__()
        for name, rows in ROWS.items():
            self.add_module(name, Embedding.from_pretrained(name, rows, freeze=False))
        self.mix = nn.Parameter(torch.eye(3))

    def forward(self, user, item, brand):
        return {"user": self.user(user), "item": (self.item(item) + self.brand(brand)) @ self.mix}


class Ranker(Towers):
    def forward(self, user, item, brand):
        vectors = super().forward(user, item, brand)
        return (vectors["user"] - vectors["item"]).square().sum(1)


def catalog(seed, share=0.95):
    random = np.random.default_rng(seed)
    items = np.flatnonzero(random.random(ITEMS) < share)
    return pd.DataFrame(
        {
            "item": random.permutation(items) if seed % 2 else items,
            "brand": np.where(random.random(len(items)) < 0.9, items % 4, 0),
            "price": random.choice([0.5, 1, 2.5, np.nan], len(items)),
            "color": random.choice(["red", "dark blue", None], len(items)),
            "popularity": random.integers(0, 50, len(items)),
        }
    )


def vectors(items):
    return ROWS["item"][items["item"]] + ROWS["brand"][items["brand"]]


def best(items, scores, k):
    order = np.argsort(-scores, kind="stable")[:k]
    return list(zip(items["item"].to_numpy()[order].tolist(), scores[order].tolist(), strict=True))


def pairs(response):
    return [(item["id"], item["score"]) for item in response["items"]]


@pytest.fixture(scope="module")
def trained(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("recommend")
    for name, model in [("ranker", Ranker()), ("towers", Towers())]:
        job = cluster.job(name, shards=2, checkpoints=folder / "checkpoints")
        optimizer = job.optimizer(model, SGD(0.05), SGD(0.01))
        job.export(folder / name, EXAMPLE)
    models = [f"--model={folder / name}" for name in ("towers", "ranker")]
    yield SimpleNamespace(folder=folder, job=job, model=model, optimizer=optimizer, flags=models)
    cluster.delete_job("towers")
    cluster.delete_job("ranker")


class Shop:
    """A server's catalog and its route."""

    def __init__(self, folder):
        self.path = folder / "items.parquet"
        self.flags = [f"--catalog={self.path}", "--poll-ms=20", "--attribute=color"]
        self.address = None
        self.write(catalog(0))

    def write(self, items):
        self.items = items
        items.to_parquet(self.path.with_suffix(".new"), index=False)
        self.path.with_suffix(".new").replace(self.path)

    def metric(self, name):
        metrics = call(self.address, "/metrics")
        return float(re.search(rf"^downpour_serve_{re.escape(name)} (.+)", metrics, re.M)[1])

    def update(self, items, counter="catalog_updates_total"):
        before = self.metric(counter)
        self.write(items)
        eventually(lambda: self.metric(counter) > before)

    def post(self, body, model="towers"):
        route = f"/v2/models/{model}/recommend"
        return json.loads(call(self.address, route, json.dumps(body).encode()))

    def ask(self, model="towers", **request):
        return self.post({"user": {"user": 1}, **request}, model)


@pytest.fixture(scope="module")
def shop(trained):
    shop = Shop(trained.folder)
    with serve(trained.folder / "log", *trained.flags, *shop.flags) as [shop.address]:
        yield shop


comparisons = st.one_of(
    st.builds(
        "{} {} {}".format,
        st.sampled_from(["price", "brand", "item"]),
        st.sampled_from(["=", "!=", "<", "<=", ">", ">="]),
        st.sampled_from([0.5, 1, 2, 1100]),
    ),
    st.sampled_from(["color = 'red'", "color not in ('dark blue', 'x')", "color is null"]),
    st.sampled_from(["price is not null", "price between 1 and 2.5", "brand in (1, 3)"]),
)
conditions = st.recursive(
    comparisons,
    lambda parts: (
        st.builds("({} {} {})".format, parts, st.sampled_from(["and", "or"]), parts)
        | parts.map("not {}".format)
    ),
    max_leaves=5,
)
requests = st.fixed_dictionaries(
    {
        "user": st.fixed_dictionaries({"user": st.integers(0, 7)}),
        "k": st.sampled_from([1, 7, 100, 2000]),
        "filter": st.none() | conditions,
        "exclude": st.integers(2, 50).map(lambda step: list(range(0, ITEMS + 50, step))),
        "candidates": st.none() | st.lists(st.integers(-5, ITEMS)),
    }
)


@settings(max_examples=30, deadline=None, database=None)
@given(st.integers(0, 99), st.sampled_from([0.99, 0.9, 0.01, 0]), st.lists(requests, max_size=5))
def test_top_k_equals_a_brute_force_search(shop, seed, share, batch):
    # A server refuses an empty catalog, so the smallest has one item.
    shop.update(catalog(seed, share) if share else catalog(seed).head(1))
    with closing(sqlite3.connect(":memory:")) as database:
        shop.items.to_sql("items", database)
        for request, response in zip(batch, shop.post(batch), strict=True):
            query = f"select item from items where {request['filter'] or 1}"
            allowed = {item for (item,) in database.execute(query)} - set(request["exclude"])
            if (named := request["candidates"]) is not None:
                allowed &= set(named)
                known = set(shop.items["item"])
                assert response["unknown"] == [item for item in named if item not in known]
            items = shop.items[shop.items["item"].isin(allowed)]
            scores = vectors(items) @ ROWS["user"][request["user"]["user"]]
            assert pairs(response) == best(items, scores, request["k"])


def test_a_ranker_orders_retrieved_or_named_items(trained, shop):
    shop.update(catalog(1))
    retrieved = [item for item, _ in pairs(shop.ask(k=50))]
    items = shop.items[shop.items["item"].isin(retrieved)]
    expected = best(items, np.square(vectors(items) - ROWS["user"][1]).sum(1), 5)
    assert pairs(shop.ask(k=5, ranker="ranker", retrieve=50)) == expected
    named = shop.ask("ranker", k=5, candidates=[*map(str, retrieved), "none"])
    assert (pairs(named), named["unknown"]) == (expected, ["none"])
    towers, ranker = (downpour.load(trained.folder / name) for name in ("towers", "ranker"))
    local = downpour.Recommender(towers, shop.items, ranker=ranker)
    assert pairs(local.recommend({"user": np.int64(1)}, 5, retrieve=50)) == expected


class Attentive(nn.Module):
    def __init__(self, schema):
        super().__init__()
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
        self.seen = Embedding("seen", 4, init=downpour.init.Normal(std=1))
        self.attention = nn.MultiheadAttention(4, 2, batch_first=True)
        self.top = nn.Linear(self.tables.output_dim + 6, 1)

    def forward(self, batch):
        seen = self.seen(batch["seen"])
        interest = self.attention(seen, seen, seen)[0].mean(1)
        pooled = 100 * self.tables(batch.sparse).values()
        return self.top(torch.cat([pooled, interest, batch.numbers], 1))[:, 0]


def test_an_input_with_one_row_applies_to_all_rows(job, tmp_path):
    keys = [{"columns": ["user", "item"]}, {"column": "tags", "weights": "counts"}]
    schema = downpour.Schema(
        {
            "dim": 4,
            "key": [*keys, {"column": "seen", "pool": "padded", "max_len": 3}],
            "cross": [{"name": "pair", "columns": ["user", "item"]}],
            "number": [{"columns": ["age", "price"]}],
            "label": [{"column": "click"}],
        }
    )
    rows = {"user": ["a", "b", None], "item": ["x", "y", "z"], "seen": [["x", "y"], ["z"], []]}
    rows |= {"tags": [["p", "q"], [], ["q"]], "counts": [[1.0, 3.0], [], [2.0]]}
    rows |= {"age": [0.1, None, 0.3], "price": [0.5, 0.2, 0.9]}
    job.optimizer(Attentive(schema))
    [batch] = job.loader(pd.DataFrame(rows).assign(click=[0, 1, 0]), schema, train=False)
    job.export(tmp_path / "model", batch)

    def scores(columns):
        types = dict.fromkeys(["counts", "age", "price"], "FP64")
        inputs = [
            {"name": name, "datatype": types.get(name, "BYTES"), "shape": [len(data)], "data": data}
            for name, data in (rows | columns).items()
        ]
        response = call(address, "/v2/models/m/infer", json.dumps({"inputs": inputs}).encode())
        return json.loads(response)["outputs"][0]["data"]

    with serve(tmp_path / "log", f"--model={tmp_path}/model", "--name=m") as [address]:
        for names in ("user seen tags counts age", "seen", "user item", "age price seen", "item"):
            for row in range(3):
                once = {name: [rows[name][row]] for name in names.split()}
                repeated = {name: 3 * data for name, data in once.items()}
                assert scores(once) == pytest.approx(scores(repeated), abs=1e-6)
        with pytest.raises(urllib.error.HTTPError, match="400"):
            scores({"user": ["a", "b"]})
        first = {name: data[:1] for name, data in rows.items()}
        with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
            scores(first | {"user": ["a" * 10_000], "item": ["x"] * 10_000})
        assert "repeated for 10000 items" in json.load(refusal.value)["error"]


def test_similar_items_and_unknown_users(shop):
    shop.update(catalog(2))
    units = torch.nn.functional.normalize(torch.from_numpy(vectors(shop.items))).numpy()
    first = int(shop.items["item"][0])
    found = dict(pairs(shop.post({"similar_to": first, "k": 40})))
    assert first not in found
    assert list(found.values()) == pytest.approx(sorted(units[1:] @ units[0])[:-41:-1], abs=1e-6)
    red = shop.items[shop.items.color == "red"]
    popular = [(item, None) for item, _ in best(red, red.popularity.to_numpy(), 10)]
    for user in (99, None):
        response = shop.ask(user={"user": user}, filter="color = red")
        assert (pairs(response), response["fallback"]) == (popular, "popularity")
    assert shop.ask()["fallback"] is None


def test_lists_dates_and_text_files_are_attributes(trained, tmp_path):
    towers = downpour.load(trained.folder / "towers")
    items = pd.DataFrame({"item": [3, 1, 2, 3], "brand": 0, "tags": [[], ["a", "b"], ["b"], None]})
    items["day"] = pd.date_range("2026-01-01", periods=4, tz="UTC")
    items.drop(columns="tags").to_csv(tmp_path / "items.csv", index=False)
    for data, condition, expected in [
        (items, "tags = a and tags = b", [1]),
        (items, "tags != a", [2, 3]),
        (items, "tags is null", [3]),
        (items, "day >= 2026-01-03", [2, 3]),
        (tmp_path / "items.csv", "day >= 2026-01-03 and item < 10", ["2", "3"]),
    ]:
        found = downpour.Recommender(towers, data).recommend({"user": None}, filter=condition)
        assert ([item for item, _ in pairs(found)], found["fallback"]) == (
            expected,
            "catalog_order",
        )
    found = downpour.Recommender(towers, items).recommend({"user": 99}, attributes=["tags"])
    assert found["items"][0]["attributes"] == {"tags": ["a", "b"]}


def test_returned_ids_can_be_excluded(trained):
    towers = downpour.load(trained.folder / "towers")
    uuid = UUID(int=2**127)
    user = {"user": torch.tensor(1)}
    for ids, expected in [
        (pa.array([uuid.bytes], pa.uuid()), str(uuid)),
        (pa.array([b"a"], pa.large_binary()), "a"),
        (pa.array([b"a"], pa.binary(1)), "a"),
        ([7.0], 7),
    ]:
        items = pa.table({"sku": ids, "item": [1], "brand": [0]})
        recommender = downpour.Recommender(towers, items, id="sku")
        [(found, _)] = pairs(recommender.recommend(user))
        assert found == expected
        assert not pairs(recommender.recommend(user, exclude=[found]))


def test_literals_compare_by_the_type_of_the_column(trained):
    items = {"item": [1, 2], "brand": [1, 0], "stocked": [True, False], "sku": ["07", "7"]}
    recommender = downpour.Recommender(downpour.load(trained.folder / "towers"), items)
    for condition in ("stocked = 1", "stocked != 0", "brand != false", "brand = 1e0", "sku = '07'"):
        assert pairs(recommender.recommend({"user": None}, filter=condition)) == [(1, None)]


def test_a_column_on_the_wrong_side_is_refused(trained):
    towers = downpour.load(trained.folder / "towers")
    with pytest.raises(downpour.ModelError, match="describe users"):
        downpour.Recommender(towers, catalog(0).assign(user=1))
    with pytest.raises(downpour.ModelError, match=r'"brand".* add that to the catalog'):
        downpour.Recommender(towers, {"item": [1, 2]})


def test_bad_requests_and_catalogs_change_nothing(shop):
    shop.update(catalog(3))
    expected = shop.ask()
    for field, values in {
        "k": [0, -1, 1.5, "3", 10**6],
        "filter": ["price <", "size = 3", "price < cheap", "price != null", "(" * 99, 3],
        "exclude": [[1.5], [None], [""], 7],
        "candidates": [[[1]], [2**70]],
        "similar_to": ["none"],
        "user": [{}, {"user": 1, "item": 2}, {"user": [[1]]}, {"user": [1, 2]}, {"user": "x"}],
        "attributes": [["size"], ["price"]],
        "excluded": [[1]],
        "ranker": ["other ranker"],
    }.items():
        for value in values:
            with pytest.raises(urllib.error.HTTPError, match=r"40[04]") as refusal:
                shop.ask(**{field: value})
            assert field in json.load(refusal.value)["error"]
    with pytest.raises(urllib.error.HTTPError, match="400") as refusal:
        shop.ask("ranker", user={"user": [1] * 40_000})
    assert "shorten it" in json.load(refusal.value)["error"]
    shop.update(catalog(4).drop(columns="brand"), "catalog_errors_total")
    shop.update(catalog(4).assign(brand="no number"), "catalog_errors_total")
    shop.update(catalog(4).assign(item=None), "catalog_errors_total")
    assert shop.ask() == expected
    assert "color" in shop.ask(attributes=["color"])["items"][0]["attributes"]


def test_an_empty_or_unfinished_catalog_is_refused(trained, shop, tmp_path):
    shop.update(catalog(5))
    shop.update(catalog(5)[:0], "catalog_errors_total")
    assert shop.metric("catalog_items") == len(catalog(5))
    catalog(5).to_parquet(tmp_path / "part-0.parquet")
    (tmp_path / "_temporary").mkdir()
    with pytest.raises(downpour.DownpourError, match="is running or has failed"):
        downpour.Recommender(downpour.load(trained.folder / "towers"), tmp_path)


def test_vectors_follow_training_and_rollbacks(trained, tmp_path):
    shop = Shop(tmp_path)
    stop = threading.Event()

    def keep_asking():
        while not stop.wait(0.05):
            assert len(shop.ask(ranker="ranker")["items"]) == 10

    follow = f"--follow={trained.folder / 'checkpoints'}"
    with (
        serve(tmp_path / "log", *trained.flags, *shop.flags, follow) as [shop.address],
        ThreadPoolExecutor(1) as pool,
    ):
        first = shop.ask(k=100)
        asking = pool.submit(keep_asking)
        try:
            for step in range(3):
                batch = [torch.randint(len(rows), (64,)) for rows in ROWS.values()]
                trained.optimizer.zero_grad()
                trained.model(*batch)["item"].sin().sum().backward()
                trained.optimizer.step()
                version = trained.job.save()
                shop.update(catalog(step))
                eventually(lambda: shop.ask()["model_version"] == version)  # noqa: B023
                with torch.no_grad():
                    found = trained.model([1], shop.items["item"], shop.items["brand"])
                expected = best(shop.items, (found["item"] @ found["user"][0]).numpy(), 100)
                scores = [score for _, score in pairs(shop.ask(k=100))]
                assert scores == pytest.approx([score for _, score in expected], abs=1e-4)
            shop.update(catalog(0))
            pin = ["model", "pin", trained.folder / "checkpoints", "towers"]
            run_psctl(*pin, "--checkpoint", first["model_version"])
            eventually(lambda: shop.ask(k=100) == first)
            assert shop.metric('oldest_vector_age_seconds{model="towers"}') > 0
        finally:
            stop.set()
        asking.result()


def test_certificates_and_tokens_are_checked_and_reloaded(trained, tmp_path):
    old, new, client = (certificate(tmp_path, name) for name in ("old", "new", "client"))
    tokens = tmp_path / "tokens"
    tokens.write_text("first\n")
    flags = [f"--tls-cert={old[0]}", f"--tls-key={old[1]}", f"--tls-client-ca={client[0]}"]

    def status(trusted, identity, token, route="/v2/models/towers"):
        context = ssl.create_default_context(cafile=trusted[0])
        context.check_hostname = False
        if identity:
            context.load_cert_chain(*identity)
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        request = urllib.request.Request(f"https://{address}{route}", headers=headers)
        try:
            with urllib.request.build_opener(*handlers).open(request) as response:
                return response.status
        except OSError as error:
            return getattr(error, "code", "refused")

    with serve(tmp_path / "log", *trained.flags, *flags, f"--token-file={tokens}") as [address]:
        assert [status(old, client, token) for token in ("first", "second", None)] == [
            200,
            401,
            401,
        ]
        assert status(old, client, None, "/v2/health/ready") == 200
        assert status(old, None, "first") == status(old, new, "first") == "refused"
        tokens.write_text("")
        eventually(lambda: "stay in use" in (tmp_path / "log").read_text())
        assert status(old, client, None) == 401
        tokens.write_text("second\n")
        for source, target in zip(new, old, strict=True):
            shutil.copy(source, target)
        eventually(lambda: status(new, client, "second") == 200)
        assert status(new, client, "first") == 401


@pytest.mark.full
def test_responses_follow_the_openapi_description(shop, tmp_path):
    shop.update(catalog(0))
    description = json.loads(call(shop.address, "/openapi.json"))
    components = description["components"]
    # Random names would never reach a model.
    components["parameters"]["Model"]["schema"]["enum"] = ["towers", "ranker"]
    fields = components["schemas"]["RecommendRequest"]
    fields["required"] = ["user"]
    fields["properties"]["user"] = {"enum": [{"user": 1}, {"user": None}]}
    (tmp_path / "openapi.json").write_text(json.dumps(description))
    checks = "not_a_server_error,content_type_conformance,response_schema_conformance"
    command = ["schemathesis", "run", "openapi.json", f"--url=http://{shop.address}"]
    command += [f"--checks={checks},status_code_conformance,unsupported_method"]
    subprocess.run([*command, "--suppress-health-check=all"], check=True, cwd=tmp_path)
    assert shop.ask()["items"]


@pytest.mark.full
def test_the_guide_recommends_films(tmp_path):
    scope = run(blocks("guides/recommend.md"), tmp_path)
    assert len(scope["found"]["items"]) == 5
    assert "Return of the Jedi" in (tmp_path / "shell.log").read_text()
