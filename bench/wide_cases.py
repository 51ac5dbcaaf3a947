"""The cases of wide.py, and their inputs."""

import http.client
import itertools
import json
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import cache, cached_property, partial
from operator import eq
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import onnxruntime
import pandas as pd
import polars as pl
import pyarrow as pa
import torch
import torch.nn.functional as F
import tritonclient.grpc as triton
from safetensors.numpy import load_file, save_file
from sklearn.metrics import log_loss, roc_auc_score
from torch import Tensor, nn
from torch.utils.data import DataLoader
from wide_twins import KEYS, LENGTH, MODELS, NUMBERS, RANKER, TEXTS, Lookup, Rows, Twin

import downpour as dp

pa.set_cpu_count(1)
Run = Callable[[], Any]
BCE = F.binary_cross_entropy_with_logits
LOG = "log.parquet"


class Pair(NamedTuple):
    product: Run
    peer: Run
    agree: Callable[[Any, Any], object] | None = None
    #: Whether this process only sends requests, so that its own time does not count.
    is_client: bool = False


def near(tolerance: float) -> Callable[[Any, Any], bool]:
    return lambda a, b: np.abs(np.ravel(a) - np.ravel(b)).max() <= tolerance


def program(name: str, *words: str) -> Run:
    command = [Path(sys.executable).with_name(name), *words]
    return partial(subprocess.run, command, check=True, capture_output=True)


class World:
    """The generated log, a local cluster, and the trained models that several cases share."""

    def __init__(self, is_large: bool, seed: int, stack: ExitStack) -> None:
        self.stack = stack
        self.random = np.random.default_rng(seed)
        self.is_large = is_large
        self.rows, self.items = rows, items = (500_000, 100_000) if is_large else (30_000, 5_000)
        self.name = map("n{}".format, itertools.count()).__next__
        self.trained = cache(self.train)
        torch.manual_seed(seed)
        ids = {name: self.ids(3 * 4**i, rows) for i, name in enumerate(TEXTS[1:])}
        ids["user"] = self.random.integers(0, rows // 10, rows)
        numbers = self.random.lognormal(0, 1, (4, rows)).round(3)
        item = self.ids(items, rows)
        ends = self.random.integers(1, LENGTH + 1, rows).cumsum()
        odds = np.exp(np.sin(item) + np.sin(ids["c1"]) + np.log(numbers[0] + 0.1) - 1)
        click = self.random.random(rows) < odds / (1 + odds)
        numbers[1, self.random.random(rows) < 0.2] = np.nan
        seen = pa.LargeListArray.from_arrays(np.append(0, ends), self.ids(items, ends[-1]))
        columns = ids | dict(zip(NUMBERS, numbers, strict=True), item=item, seen=pl.Series(seen))
        columns |= {"click": 1 * click, "buy": click * (item % 2), "time": np.arange(rows)}
        texts = [pl.format(f"{name}-{{}}", name).alias(name) for name in TEXTS]
        self.frame = pl.DataFrame(columns, nan_to_null=True).with_columns(texts)
        self.flat = self.frame.select(*KEYS, *NUMBERS, "click")
        self.frame.write_parquet(LOG, compression="snappy")

    def ids(self, count: int, size: Any) -> Any:
        return (count * self.random.random(size) ** 3).astype(np.int64) + 1

    @cached_property
    def cluster(self) -> dp.Cluster:
        return self.stack.enter_context(dp.connect())

    def train(self, kind: str) -> tuple[dp.Job, Twin]:
        """Trains and exports a model, and gives its weights to a twin."""
        job = self.cluster.job(kind)
        twin = Twin(kind, self.frame, self.items)
        job.fit(model := MODELS[kind](), LOG, progress=False)
        job.export(kind)
        dense = dict([*model.named_parameters(), *model.named_buffers()])
        twin.model.eval().load_state_dict(dense, strict=False)
        ids = {"item": np.arange(self.items + 1)} | {n: w.categories for n, w in twin.words.items()}
        parts = [job.table(name).read(dp.hash_ids(name, own)) for name, own in ids.items()]
        twin.weight.requires_grad_(False).copy_(torch.from_numpy(np.concatenate(parts)))
        return job, twin

    @cached_property
    def server(self) -> str:
        with socket.create_server(("127.0.0.1", 0)) as free:
            address = free.getsockname()
        words = ["--model=DeepFM", f"--listen=127.0.0.1:{address[1]}", "--log-level=error"]
        process = subprocess.Popen([Path(sys.executable).with_name("downpour-serve"), *words])
        self.stack.callback(self.stack.enter_context(process).terminate)
        for _ in range(600):
            with socket.socket() as probe:
                if not probe.connect_ex(address):
                    break
            time.sleep(0.1)
        return f"127.0.0.1:{address[1]}"


def start(world: World, kind: str) -> Pair:
    if kind == "psctl":
        return Pair(program("psctl", "--version"), program("python", "-c", ""))
    script = "import torch; {}; m(torch.arange(9)).sum().backward(); o.step()"
    ours = "import downpour as d; m = d.nn.Embedding('t', 8); o = d.connect().job('j').optimizer(m)"
    theirs = "m = torch.nn.Embedding(9, 8); o = torch.optim.Adagrad(m.parameters())"
    return Pair(*(program("python", "-c", script.format(own)) for own in (ours, theirs)))


def train(model: nn.Module, batches: Any, loss_of: Any, optimizer: Any = None) -> float:
    """Returns the mean loss. Without an optimizer, it has the defaults of `Job.optimizer`."""
    tables = {own.weight for own in model.modules() if isinstance(own, Lookup | nn.Embedding)}
    dense = [own for own in model.parameters() if own not in tables]
    losses = []
    optimizers = [optimizer or torch.optim.Adagrad([*tables], 0.05)]
    optimizers += [torch.optim.Adam(dense, fused=True)] if dense and not optimizer else []
    for batch in batches:
        (loss := loss_of(batch)).backward()
        for own in optimizers:
            own.step()
            own.zero_grad()
        losses.append(loss.item())
    return float(np.mean(losses))


def fit(world: World, kind: str, size: int) -> Pair:
    steps = (60 if size < 1024 else 20) * (4 if world.is_large else 1)
    world.frame[: size * steps // (2 if kind == "SASRec" else 1)].write_parquet("fit.parquet")

    def product() -> float:
        job = world.cluster.job("case", fresh=True)
        history = job.fit(MODELS[kind](), "fit.parquet", batch_size=size, progress=False)
        return history["train"][0]["loss"]

    def peer() -> float:
        twin = Twin(kind, frame := pl.read_parquet("fit.parquet"), world.items)
        model = twin.model
        batches = twin.encode(frame).batches(size, shuffle=True)
        loss = getattr(model, "training_loss", lambda b: BCE(model(b), b["y"]) * b["y"][0].numel())
        return train(model, batches, loss)

    # A retriever's first step in a job has no negatives yet, which lowers the mean loss.
    return Pair(product, peer, lambda a, b: abs(a / b - 1) < 0.15)


def loop(world: World, kind: str) -> Pair:
    """Runs a loop of the user's own, with one converted module for each of 8 columns of raw IDs."""
    data = torch.tensor(world.ids(world.items, (100, 2048 if world.is_large else 256, 8)))

    def run(is_ours: bool) -> float:
        torch.manual_seed(0)
        model = nn.ModuleList(nn.Embedding(world.items + 1, 24, sparse=True) for _ in range(8))
        model.append(nn.Sequential(nn.Linear(8 * 24, 64), nn.ReLU(), nn.Linear(64, 1)))
        job = world.cluster.job("case", fresh=True) if is_ours else None
        optimizer = job and job.optimizer(dp.convert(model))
        batches = DataLoader(data, None)
        if job and kind == "prefetch":
            batches = job.prefetch(batches, lambda ids: dict(zip("01234567", ids.T, strict=True)))

        def loss(ids: Tensor) -> Tensor:
            rows = torch.cat([table(own) for table, own in zip(model, ids.T, strict=False)], 1)
            return BCE(model[-1](rows)[:, 0], (ids[:, 0] % 2).float())

        return train(model, batches, loss, optimizer)

    return Pair(partial(run, True), partial(run, False), near(0.01))


def read(world: World, kind: str) -> Pair:
    """Reads, hashes, shuffles and batches. `Dataset` has the readers of `Job.loader`."""
    data = {"pandas": world.flat.to_pandas(), "polars": world.flat}.get(kind, f"flat.{kind}")
    if isinstance(data, str):
        getattr(world.flat, f"write_{kind}")(data)

    def peer() -> Iterable[Rows]:
        frame = getattr(pl, f"read_{kind}", pl.DataFrame)(data)
        ids = frame.select(pl.col(KEYS).hash().reinterpret(signed=True)).to_torch()
        return Rows(ids=ids, y=frame["click"].to_torch()).add_numbers(frame).batches(1024, True)

    reads = partial(dp.Dataset, data, RANKER, shuffle=True), peer
    return Pair(*(lambda own=own: sum(b.labels.sum().item() for b in own()) for own in reads), eq)


def inspect(world: World, kind: str) -> Pair:
    getattr(world.flat, f"write_{kind}")(path := f"flat.{kind}")
    script = f"import duckdb; duckdb.execute('set threads=1; summarize \"{path}\"').fetchall()"
    return Pair(program("psctl", "data", "inspect", path), program("python", "-c", script))


def prepare(world: World, task: Any) -> Pair:
    def peer() -> str:
        log = pl.read_parquet(LOG, columns=["user", "item", "time"]).drop_nulls()
        log = log.sort("user", "time").unique(["user", "item"], keep="first", maintain_order=True)
        place = pl.int_range(pl.len()).over("user")
        total = pl.len().over("user")
        log = log.with_columns(at=place, part=(place - total + 3).clip(0) * (total >= 3))
        (items := log["item"].value_counts(sort=True)).write_parquet("items.parquet")
        if task == "pairs":
            earlier = [pl.when(pl.col.at >= n).then(pl.col.item.shift(n)) for n in range(10, 0, -1)]
            log = log.with_columns(history=pl.concat_list(earlier).list.drop_nulls())
        else:
            drawn = items["item"].sample(4 * len(log), with_replacement=True)
            others = pl.concat([log] * 4).with_columns(drawn).join(log, ["user", "item"], "anti")
            log = pl.concat([log.with_columns(click=1), others.with_columns(click=0)])
        for (part,), own in log.drop("at").sort("time").group_by("part"):
            own.drop("part").write_parquet(f"part{part}.parquet", compression="snappy")
        return "part0.parquet"

    def agree(*paths: Path) -> bool:
        return np.isclose(*(pl.read_parquet(path)["time"].sum() for path in paths), rtol=0.01)

    return Pair(lambda: dp.interactions.prepare(LOG, world.name(), task).train, peer, agree)


def score(world: World, kind: str) -> Pair:
    (job, twin) = world.trained("DeepFM")
    model = dp.load("DeepFM")

    def peer() -> Any:
        log = pl.read_parquet(LOG, columns=world.flat.columns)
        y = log["click"]
        p = twin.score(log)
        if kind == "psctl":
            log.select("user", "item", click=p).write_csv("peer.csv")
            return p
        ranks = log.select("user", y=y, p=p).with_columns(pl.col.p.rank().over("user") * pl.col.y)
        users = ranks.group_by("user").agg(pl.len(), pl.sum("y", "p")).drop("user")
        n, ones, wins = users.filter(pl.col.y > 0, pl.col.y < pl.col.len).to_numpy().T
        user_auc = np.average((wins - ones * (ones + 1) / 2) / (ones * (n - ones)), weights=n)
        return roc_auc_score(y, p), log_loss(y, p), user_auc

    if kind == "evaluate":
        names = ("auc", "logloss", "user_auc")
        return Pair(lambda: [*map(job.evaluate(LOG).get, names)], peer, near(1e-3))
    if kind == "frame":
        return Pair(lambda: model.predict(world.flat), lambda: twin.score(world.flat), near(1e-4))
    words = f"predict --model DeepFM --data {LOG} --keep user,item --to p.csv --force --threads 1"
    ours = program("psctl", *words.split())
    return Pair(ours, peer, lambda _, p: near(1e-4)(pl.read_csv("p.csv")["click"], p))


def retrieve(world: World, kind: str) -> Pair:
    """Finds the 10 best items that a user has not seen, for up to 4,000 users."""
    (job, twin) = world.trained("TwoTower")
    pairs = world.frame.select("user", "item")
    test = pairs.unique("user", maintain_order=True)[:4000]
    items = np.arange(1, world.items + 1)
    test.write_parquet("users.pq")
    pairs.join(test, ["user", "item"], "anti").write_parquet("seen.pq")
    pl.DataFrame({"item": items}).write_parquet("items.pq")

    def peer() -> Any:
        seen = test[["user"]].with_row_index().join(pl.read_parquet("seen.pq"), "user")
        vectors = F.normalize(twin.weight[items]).T
        found = []
        for part, users in enumerate(twin.weight[twin.encode(test)["user"]].split(128)):
            scores = users @ vectors
            own = seen.filter(pl.col.index // 128 == part)
            scores[own["index"].to_torch().long() % 128, own["item"].to_torch() - 1] = -torch.inf
            found.append(scores.topk(10).indices + 1)
        return torch.cat(found).numpy()

    def agree(report: Any, best: Any) -> bool:
        if kind == "psctl":
            return (
                pl.read_parquet("t.pq")["item"].cast(int) == pl.Series(best.ravel())
            ).mean() > 0.99
        return near(1e-3)(report["recall@10"], (best == test[["item"]].to_numpy()).any(1).mean())

    words = "--model TwoTower --users users.pq --items items.pq --exclude seen.pq --to t.pq --force"
    ours = program("psctl", "recommend", *words.split(), "--threads=1")
    evaluate = partial(job.evaluate, "users.pq", items="items.pq", exclude="seen.pq")
    return Pair(ours if kind == "psctl" else evaluate, peer, agree)


def table(world: World, kind: str) -> Pair:
    """Moves a table with 64-bit IDs. The peer has arrays, and a hash index from pandas."""
    keys = world.random.integers(2**32, 2**63, 2 * world.rows)
    rows = world.random.random((len(keys), 32), "f")
    job = world.cluster.job("case", fresh=True)
    job.optimizer(dp.nn.Embedding("t", 32))
    (own := job.table("t")).write(keys, rows)
    index = pd.Index(keys)
    wanted = world.random.permutation(keys)
    save_file(state := {"keys": keys, "rows": rows, "sums": np.ones_like(rows)}, "state")
    pl.DataFrame({"id": keys, "v": rows}).write_parquet("t.pq", compression="snappy")
    words = f"table import case t --from t.pq --keys --coordinators {world.cluster.address}"

    def store(keys: Any, *arrays: Any) -> object:
        return pd.Index(keys).is_unique, [np.array(array) for array in arrays]

    def save(*names: str) -> None:
        save_file({name: state[name] for name in names}, path := world.name())
        with open(path) as file:
            os.fsync(file)

    restore = partial(job.restore, job.save("saved"), "saved") if kind == "restore" else None
    return {
        "write": Pair(lambda: own.write(keys, rows), lambda: store(*state.values())),
        "read": Pair(lambda: own.read(wanted), lambda: rows[index.get_indexer(wanted)], near(0)),
        "to_numpy": Pair(lambda: own.to_numpy()[1], lambda: rows[keys.argsort()], near(0)),
        "import": Pair(program("psctl", *words.split()), lambda: store(*pl.read_parquet("t.pq"))),
        "save": Pair(lambda: job.save(world.name()), lambda: save(*state)),
        "restore": Pair(restore, lambda: store(load_file("state")["keys"])),
        "export": Pair(
            lambda: job.export(world.name(), weights_only=True), lambda: save("keys", "rows")
        ),
    }[kind]


def serve(world: World, protocol: str, size: int) -> Pair:
    """Counts only the server. The peer is a floor: ONNX Runtime on rows that are looked up."""
    (_, twin) = world.trained("DeepFM")
    frame = world.flat[: int(500 / size**0.5) * size]
    parts = [*frame.drop("click").iter_slices(size)]
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession("DeepFM/dense.onnx", options)
    feeds = []
    for rows in twin.encode(frame).batches(size):
        tensors = twin.model.tables(rows).values(), rows["x"], rows["missing"]
        feeds.append(
            {i.name: t.numpy() for i, t in zip(session.get_inputs(), tensors, strict=True)}
        )
    types = {pl.String: "BYTES", pl.Int64: "INT64", pl.Float64: "FP64"}
    client = world.stack.enter_context(triton.InferenceServerClient(world.server))
    connection = http.client.HTTPConnection(world.server)

    def ask(part: pl.DataFrame) -> Any:
        if protocol == "grpc":
            inputs = [triton.InferInput(own.name, [size], types[own.dtype]) for own in part]
            inputs = [own.set_data_from_numpy(part[own.name()].to_numpy()) for own in inputs]
            return client.infer("DeepFM", inputs).as_numpy("click")
        body = json.dumps({"instances": part.to_dicts()}).encode()
        connection.request("POST", "/v1/models/DeepFM:predict", body)
        return json.load(connection.getresponse())["predictions"]

    def peer() -> Any:
        return 1 / (1 + np.exp(-np.array([session.run(None, own) for own in feeds])))

    return Pair(lambda: [*map(ask, parts)], peer, near(1e-4), is_client=True)


_VARIANTS: dict[Callable[..., Pair], list[Any]] = {
    start: [["script", "psctl"]],
    fit: [MODELS, [128, 1024]],
    loop: [["plain", "prefetch"]],
    read: [["csv", "ndjson", "parquet", "avro", "pandas", "polars"]],
    inspect: [["parquet"]],
    prepare: [["pairs", "clicks"]],
    score: [["evaluate", "frame", "psctl"]],
    retrieve: [["evaluate", "psctl"]],
    table: [["write", "read", "to_numpy", "import", "save", "restore", "export"]],
    serve: [["json", "grpc"], [1, 100, 1000]],
}
CASES: dict[str, Callable[[World], Pair]] = {
    "/".join(map(str, [case.__name__, *own])): lambda world, case=case, own=own: case(world, *own)
    for case, choices in _VARIANTS.items()
    for own in itertools.product(*choices)
}
