"""A retriever's vectors, from every way to score, against its recommendations."""

import json
import os
import subprocess
import tempfile
import urllib.error
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import seaweedfs
from pages import Block, blocks, run
from test_serve import call, eventually, serve

import downpour
from downpour.models import TwoTower

SEEN = {"column": "seen", "table": "item", "pool": "mean", "max_len": 4}
SCHEMA = {"dim": 4, "key": [{"column": "item"}, SEEN], "number": [{"column": "offer.price"}]}
CATALOG = pd.DataFrame({"item": range(120), "offer.price": np.arange(120) / 120})
#: The model does not know the item 999.
HISTORIES = [[1, 2], [1, 999, 2], [7]]


@pytest.fixture(scope="module")
def export(cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("vectors")
    orders = CATALOG.assign(seen=[[item, (item + 1) % 120] for item in CATALOG["item"]])
    with cluster.job("vectors", shards=2) as job:
        job.fit(TwoTower(SCHEMA, ["item", "offer.price"], hidden=[8], output_dim=4), orders)
        job.export(folder / "model")
    cluster.delete_job("vectors")
    return folder / "model"


def vectors(model, frame, side):
    return np.stack(model.predict(frame, outputs=side)[side])


def test_each_side_gives_the_vectors_of_recommend(export):
    model = downpour.load(export)
    users = vectors(model, {"seen": HISTORIES}, "user")
    items = vectors(model, CATALOG, "item")
    recommender = downpour.Recommender(model, CATALOG)
    for seen, user in zip(HISTORIES, users, strict=True):
        found = recommender.recommend({"seen": seen}, k=len(CATALOG))["items"]
        scores = [item["score"] for item in found]
        assert (items @ user)[[item["id"] for item in found]] == pytest.approx(scores, abs=1e-5)

    pairs = CATALOG[:3].assign(seen=HISTORIES)
    together = model.predict(pairs, outputs=["score", "user", "item"])
    assert np.stack(together["user"]) == pytest.approx(users, abs=1e-5)
    assert together["score"].to_numpy() == pytest.approx((users * items[:3]).sum(1), abs=1e-5)
    assert together["score"].tolist() == model.predict(pairs)["score"].tolist()
    with pytest.raises(downpour.DataError, match=r"offer\.price"):
        model.predict(CATALOG[["item"]], outputs="item")
    with pytest.raises(downpour.DataError, match="seen"):
        model.predict(CATALOG, outputs=["score", "item"])


def test_one_user_with_many_items_has_the_same_vectors(export, tmp_path):
    items = CATALOG[:50]
    shared = {"seen": HISTORIES[1:2], **items.to_dict("list")}
    types = {"seen": "INT64", "item": "INT64", "offer.price": "FP64"}
    inputs = [
        {"name": name, "datatype": types[name], "shape": [len(data)], "data": data}
        for name, data in shared.items()
    ]
    outputs = ["score", "user", "item"]
    expected = downpour.load(export).predict(
        items.assign(seen=HISTORIES[1:2] * 50), outputs=outputs
    )
    with serve(tmp_path / "log", f"--model={export}") as addresses:
        # The first request also checks the division of the network.
        for asked in [outputs, outputs, ["user", "item"], ["item"], ["score", "item"]]:
            request = {"inputs": inputs, "outputs": [{"name": name} for name in asked]}
            answer = call(addresses[-1], "/v2/models/vectors/infer", json.dumps(request).encode())
            for name, output in zip(asked, json.loads(answer)["outputs"], strict=True):
                assert output["data"] == pytest.approx(np.stack(expected[name]).ravel(), abs=1e-5)


def test_psctl_reads_and_reports_one_side(export, tmp_path):
    CATALOG.to_csv(tmp_path / "items.csv", index=False)
    command = ["psctl", "-o", "json", "predict", f"--model={export}", "--data=items.csv"]
    command += ["--outputs=item", "--to=vectors.parquet", "--fail-on-drift"]
    report = json.loads(subprocess.check_output(command, cwd=tmp_path))
    assert [feature["name"] for feature in report["features"]] == ["item", "offer.price"]
    written = np.stack(pd.read_parquet(tmp_path / "vectors.parquet")["item"])
    assert written == pytest.approx(vectors(downpour.load(export), CATALOG, "item"), abs=1e-5)


def test_the_server_needs_only_one_side(export, tmp_path):
    model = downpour.load(export)
    users = vectors(model, {"seen": HISTORIES}, "user")
    offers = [{"item": 1, "offer": {"price": 0.5}}, {"item": 2, "offer": None}]
    items = vectors(model, {"item": [1, 2], "offer.price": [0.5, None]}, "item")
    with serve(tmp_path / "log", f"--model={export}") as addresses:

        def post(path, **request):
            return json.loads(call(addresses[-1], path, json.dumps(request).encode()))

        def predict(output, rows):
            response = post("/v1/models/vectors:predict", signature_name=output, instances=rows)
            return np.array(response["predictions"])

        def infer(outputs, columns):
            inputs = [
                {"name": name, "datatype": "INT64", "shape": [len(data)], "data": data}
                for name, data in columns.items()
            ]
            outputs = [{"name": name} for name in outputs]
            response = post("/v2/models/vectors/infer", inputs=inputs, outputs=outputs)
            return np.reshape(response["outputs"][0]["data"], (-1, 4))

        rows = [{"seen": seen} for seen in HISTORIES]
        assert predict("user", rows) == pytest.approx(users, abs=1e-5)
        assert predict("item", offers) == pytest.approx(items, abs=1e-5)
        assert infer(["user"], {"seen": HISTORIES}) == pytest.approx(users, abs=1e-5)
        assert json.loads(call(addresses[-1], "/v2/models/vectors/drift"))["rows"] == 0
        one_user = {"seen": [HISTORIES[1]], "item": [1, 2], "offer.price": [0]}
        assert infer(["user", "score"], one_user) == pytest.approx(users[[1, 1]], abs=1e-5)
        pairs = [offer | row for offer, row in zip(offers, rows, strict=False)]
        assert predict("score", pairs) == pytest.approx((users[:2] * items).sum(1), abs=1e-5)
        many_items = {"seen": [HISTORIES[1]], "item": [0, 1, 2, 3], "offer.price": [0]}
        vectors_of = infer(["item"], many_items)
        assert infer(["score"], many_items)[0] == pytest.approx(vectors_of @ users[1], abs=1e-5)
        with pytest.raises(urllib.error.HTTPError, match="400"):
            predict("score", rows)


@pytest.fixture
def postgres(monkeypatch):
    """Points `psql` to a new database on a Unix socket, and yields the folder of its programs."""
    try:
        programs = seaweedfs.CACHE / "pgvector" / "bin"
        if not (programs / "postgres").exists():
            seaweedfs.conda_create(programs.parent, "pgvector=0.8.1", "postgresql=18")
    except seaweedfs.NotInstalled as error:
        pytest.skip(str(error))
    # PostgreSQL refuses to run as root, and pytest's folders admit no other user.
    user = "nobody" if os.geteuid() == 0 else None
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o777 if user else 0o700)
        data = f"--pgdata={folder}/data"
        initialize = [programs / "initdb", data, "--username=postgres", "--no-sync", "--auth=trust"]
        subprocess.run(initialize, check=True, user=user, cwd=folder)
        command = [programs / "postgres", "-D", f"{folder}/data", "-k", f"{folder}/data", "-h", ""]
        with subprocess.Popen(command, user=user, cwd=folder) as server:
            try:
                probe = [programs / "pg_isready", f"--host={folder}/data", "--username=postgres"]
                eventually(lambda: server.poll() is not None or subprocess.call(probe) == 0)
                assert server.poll() is None
                monkeypatch.setenv("PGHOST", f"{folder}/data")
                monkeypatch.setenv("PGUSER", "postgres")
                yield programs
            finally:
                server.terminate()


@pytest.mark.full
def test_pgvector_finds_what_recommend_finds(postgres, tmp_path, monkeypatch):
    page = "guides/vector-database.md"
    monkeypatch.setenv("POSTGRES_PROGRAMS", str(postgres))
    setup = Block(page, "", 1, "sh", 'PATH="$PATH:$POSTGRES_PROGRAMS"\n')
    scope = run([setup, *blocks(page)], tmp_path)
    top = pd.read_csv(tmp_path / "project/top.csv")
    found = pd.DataFrame(scope["found"]["items"])
    assert len(top) == 10
    assert top["item"].tolist() == found["id"].tolist()
    assert top["score"].tolist() == pytest.approx(found["score"].tolist(), abs=1e-4)
