"""The recommendations of a group of model servers, against those of one server."""

import json
import signal
import threading
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from clusters import run_psctl
from support import write_parquet
from test_serve import call, eventually, serve
from test_serve_group import SERVERS, Group

import downpour
from downpour.models import DeepFM, SASRec, TwoTower
from downpour.optim import Adagrad

#: Every slice has a block of 1,024 items, and the first one has a short second block.
ITEMS = 4500
SEEN = {"column": "seen", "table": "item", "max_len": 4, "keep": "last"}
POOLED = {"dim": 4, "key": [{"column": "item"}, SEEN | {"pool": "mean"}]}
ROUTE = "/v2/models/ctr/recommend"
#: No model knows the items from 4,000 on.
USER = {"seen": [5, 4400, 2100, 3300]}
REQUESTS = [
    {"user": USER, "k": 50, "attributes": ["size"]},
    {"user": {"seen": [7]}, "k": ITEMS},
    {"user": USER, "k": 30, "filter": "size < 3", "exclude": list(range(0, ITEMS, 3))},
    {"user": USER, "candidates": [9, 1500, 2500, 3500, 4499, "none"], "filter": "size != 9"},
    {"user": USER, "candidates": []},
    {"similar_to": 3000, "k": 20},
    {"user": {"seen": [4400]}, "k": 20, "filter": "size > 2"},
    {"user": USER, "ranker": "ranker", "retrieve": 40},
]
BODY = json.dumps(REQUESTS).encode()


class Shop:
    """A retriever in training, with the exports of its first version and of a ranker."""

    def __init__(self, job: downpour.Job, model: TwoTower | SASRec, directory: Path) -> None:
        self.job = job
        self.model = model
        self.directory = directory
        self.optimizer = job.optimizer(model, Adagrad(0.1), Adagrad(0.1))
        job.export(directory / "retriever", self.epoch())

    def epoch(self) -> downpour.Batch:
        data = self.directory.parent / "orders.parquet"
        for batch in self.job.loader(data, self.model.schema, 1000, allow_unlearnable=True):
            self.optimizer.zero_grad()
            self.model.training_loss(batch).backward()
            self.optimizer.step()
        return batch

    def flags(self, catalog: Path, retriever: Path | None = None) -> list[str]:
        """Returns the flags of a server, which must follow `--name=ctr`."""
        models = [retriever or self.directory / "retriever", self.directory.parent / "ranker"]
        flags = [f"--model={model}" for model in models]
        return [*flags, "--name=ranker", f"--catalog={catalog}", "--attribute=size"]

    def lists(self, catalog: Path, retriever: Path | None = None, *flags: str) -> list[dict]:
        """Returns the responses of one server."""
        log = catalog.with_name("single.log")
        with serve(log, "--name=ctr", *self.flags(catalog, retriever), *flags) as [address]:
            return json.loads(call(address, ROUTE, BODY))


def write_catalog(path: Path, seed: int) -> Path:
    """Writes the items in an order and with sizes that depend on `seed`."""
    random = np.random.default_rng(seed)
    items = pd.DataFrame({"item": random.permutation(ITEMS), "size": random.integers(0, 10, ITEMS)})
    items.to_parquet(path.with_suffix(".new"), index=False)
    return path.with_suffix(".new").replace(path)


def ask(group: Group, member: int) -> list[dict] | str:
    """Returns the responses, or else the status and the error."""
    status, text = group.call(member, ROUTE, BODY)
    return json.loads(text) if status == 200 else f"{status} {text}"


def wait_for(group: Group, lists: list[dict], members: Iterable[int] = range(SERVERS)) -> None:
    for member in members:
        eventually(lambda own=member: group.is_ready(own) and ask(group, own) == lists)


@pytest.fixture(scope="module")
def folder(cluster: downpour.Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Has the orders, the ranker and the checkpoints of all jobs."""
    folder = tmp_path_factory.mktemp("split")
    random = np.random.default_rng(0)
    items = random.integers(0, 4000, 3000)
    common = [5, 7, 2100, 3300]
    seen = [[*common[: 1 + item % 4], (item + 1) % 4000] for item in items.tolist()]
    orders = write_parquet(folder / "orders.parquet", item=items, seen=seen, click=items % 2)
    with cluster.job("split-ranker", shards=2, checkpoints=folder / "checkpoints") as job:
        job.fit(DeepFM(POOLED | {"label": [{"column": "click"}]}, hidden=[8]), orders)
        job.export(folder / "ranker")
    yield folder
    cluster.delete_job("split-ranker")


@pytest.fixture(scope="module", params=["towers", pytest.param("sasrec", marks=pytest.mark.full)])
def shop(cluster: downpour.Cluster, folder: Path, request: pytest.FixtureRequest) -> Iterator[Shop]:
    name = f"split-{request.param}"
    if request.param == "towers":
        model = TwoTower(POOLED, ["item"], hidden=[8], output_dim=4)
    else:
        model = SASRec({"dim": 4, "key": [{"column": "item"}, SEEN | {"pool": "padded"}]}, layers=1)
    (folder / name).mkdir()
    with cluster.job(name, shards=5, checkpoints=folder / "checkpoints") as job:
        yield Shop(job, model, folder / name)
    cluster.delete_job(name)


def test_group_gives_the_lists_of_one_server_or_503(shop: Shop, tmp_path: Path) -> None:
    catalog = write_catalog(tmp_path / "items.parquet", 0)
    first = shop.lists(catalog)
    assert len(first[1]["items"]) == ITEMS and first[6]["fallback"] == "popularity"
    with Group(tmp_path, *shop.flags(catalog)) as group:
        group.start(0)
        eventually(lambda: group.is_ready(0))
        assert ask(group, 0).startswith("503")
        for member in range(1, SERVERS):
            group.start(member)
        wait_for(group, first)

        second = shop.lists(write_catalog(catalog, 1))
        assert second != first
        wait_for(group, second)
        group.stop(2, signal.SIGKILL)
        assert [ask(group, member) for member in (0, 1, 3)] == [second] * 3
        group.stop(1, signal.SIGKILL)
        error = ask(group, 0)
        assert error.startswith("503") and "no copy of slice 2" in error

        # The only holder of slice 2 has its rows, but the vectors of another catalog.
        group.start(2, *shop.flags(write_catalog(tmp_path / "other.parquet", 2)))
        eventually(lambda: f"server 2 ({group.addresses[2]}): it has catalog" in ask(group, 0))
        assert ask(group, 0).startswith("503")
        eventually(lambda: "give all servers the same --catalog" in ask(group, 2))
        assert not group.is_ready(2)


@pytest.mark.full
def test_a_row_cache_changes_no_list(shop: Shop, tmp_path: Path) -> None:
    catalog = write_catalog(tmp_path / "items.parquet", 0)
    assert shop.lists(catalog, None, "--row-memory=32000") == shop.lists(catalog)


@pytest.mark.full
def test_group_recommends_while_it_follows_a_job(shop: Shop, tmp_path: Path) -> None:
    catalog = write_catalog(tmp_path / "items.parquet", 0)
    location = f"file://{shop.directory.with_name('checkpoints')}"
    expected = [shop.lists(catalog)]
    answers = []
    done = threading.Event()

    def keep_asking() -> None:
        while not done.wait(0.05):
            answers.append(ask(group, 0))

    def advance(members: Iterable[int]) -> None:
        shop.epoch()
        version = shop.job.save()
        flags = [f"--from={location}", f"--checkpoint={version}", f"--to={tmp_path / version}"]
        run_psctl("export", shop.job.name, *flags)
        expected.append(shop.lists(catalog, tmp_path / version))
        wait_for(group, expected[-1], members)

    with (
        Group(tmp_path, *shop.flags(catalog), f"--follow={location}") as group,
        ThreadPoolExecutor(1) as pool,
    ):
        for member in range(SERVERS):
            group.start(member)
        wait_for(group, expected[0])
        asking = pool.submit(keep_asking)
        try:
            advance(range(SERVERS))
            group.processes[2].send_signal(signal.SIGSTOP)
            advance([0, 1, 3])
            group.processes[2].send_signal(signal.SIGCONT)
            wait_for(group, expected[-1])
            for member in (3, 2, 1):
                assert group.stop(member, signal.SIGTERM) == 0
                group.start(member)
                eventually(lambda own=member: group.is_ready(own))
            pinned = expected[1][0]["model_version"]
            run_psctl("model", "pin", location, shop.job.name, "--checkpoint", pinned)
            wait_for(group, expected[1])
        finally:
            done.set()
        asking.result()
    assert [answer for answer in answers if answer not in expected] == []
