#!/usr/bin/env python3
"""Compares the model server's top k with faiss, and measures how it ranks one user's candidates.

    cargo xtask bench recommend -o json

Every program has one core, and each ratio is the median of five rounds. The search finds the best
100 of 1 million items of 64 floats, which lie in clusters and differ in norm. The ranking scores
500 items with the user sent once, and is compared with the user repeated in every row.
Finally, the server follows a job that trains a tower over as many items, and the catalog grows.

Targets: 4 times the speed of faiss for one query, 2.5 times with a filter, and its speed for 64
queries. Sending the user once is 2 times as fast with a pooled history, and 8 times with
self-attention. A new item is returned within 2 s, and a follower's recall is at least 0.98.

Requires the `downpour` package with its `onnx` extra, and faiss.
"""

import http.client
import json
import os
import statistics
import sys
import time
from contextlib import contextmanager

import common
import faiss
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from torch import nn

import downpour

DIM = 64
K = 100
USERS = 64
CANDIDATES = 500
HISTORY = 50
USER_COLUMNS = [f"user_{index}" for index in range(20)]
ITEM_COLUMNS = [f"item_{index}" for index in range(6)]
EXAMPLE = (torch.tensor([1, 2, 3]), torch.tensor([7, 5, 9]))
CORES = sorted(os.sched_getaffinity(0))


class Towers(nn.Module):
    def __init__(self, users, items, *layers):
        super().__init__()
        self.user = downpour.nn.Embedding.from_pretrained("user", users, freeze=False)
        self.item = downpour.nn.Embedding.from_pretrained("item", items, freeze=False)
        self.tower = nn.Sequential(*layers)

    def forward(self, user, item):
        return {"user": self.user(user), "item": self.tower(self.item(item))}


class Ranker(nn.Module):
    def __init__(self, has_attention, dim=16):
        super().__init__()
        self.table = downpour.nn.Embedding("table", dim, init=downpour.init.Normal(std=1))
        self.attention = nn.MultiheadAttention(dim, 2, batch_first=True) if has_attention else None
        width = (len(USER_COLUMNS) + len(ITEM_COLUMNS) + 1) * dim
        hidden = [nn.Linear(width, 256), nn.ReLU(), nn.Linear(256, 64), nn.ReLU()]
        self.mlp = nn.Sequential(*hidden, nn.Linear(64, 1))

    def forward(self, columns):
        rows = [self.table(columns[name]) for name in USER_COLUMNS + ITEM_COLUMNS]
        history = self.table(columns["history"])
        if self.attention:
            history = self.attention(history, history, history, need_weights=False)[0]
        return self.mlp(torch.cat([*rows, history.mean(1)], 1))[:, 0]


@contextmanager
def serve(*flags):
    """Yields a function that posts to a route of the model, and returns the response's body."""

    def command(port):
        program = ["taskset", "-c", CORES[-1], common.PROGRAMS / "downpour-serve"]
        return [*program, f"--listen=127.0.0.1:{port}", "--threads=1", "--name=model", *flags]

    def request(port):
        common.fetch(port, "/v2/health/ready")

    with common.model_server(command, request, interval=0.1) as (_, port):
        connection = http.client.HTTPConnection("127.0.0.1", port)

        def post(route, body, headers=None):
            connection.request("POST", f"/v2/models/model/{route}", body, headers or {})
            response = connection.getresponse()
            return response.read() if response.status == 200 else sys.exit(response.read())

        yield post


def speedup(name, own, peer):
    def seconds(function):
        start = time.perf_counter()
        function()
        return time.perf_counter() - start

    rounds = np.array([(seconds(own), seconds(peer)) for _ in range(6)][1:])
    own_ms, peer_ms = 1000 * np.median(rounds, 0)
    common.print_progress(name, {"ms": own_ms, "compared_ms": peer_ms})
    return statistics.median(rounds[:, 1] / rounds[:, 0])


def search(directory, count):
    random = np.random.default_rng(0)
    topics = random.standard_normal((200, DIM), np.float32)

    def vectors(rows):
        noise = random.standard_normal((rows, DIM), np.float32)
        return (random.choice(topics, rows) + noise) * (0.2 + 0.8 * random.random((rows, 1), "f"))

    users = vectors(USERS)
    items = vectors(count)
    groups = random.integers(0, 10, count)
    pq.write_table(
        pa.table({"item": np.arange(count), "group": groups}), directory / "items.parquet"
    )
    with downpour.connect() as cluster:
        job = cluster.job("towers")
        job.optimizer(Towers(users, items))
        job.export(directory / "towers", EXAMPLE)
    faiss.omp_set_num_threads(1)
    index = faiss.IndexFlatIP(DIM)
    index.add(items)
    bitmap = np.packbits(groups == 0, bitorder="little")
    selector = faiss.SearchParameters(sel=faiss.IDSelectorBitmap(bitmap))
    flags = [f"--model={directory}/towers", f"--catalog={directory}/items.parquet"]
    with serve(*flags) as post:

        def own(condition=None, size=1):
            batch = [{"user": {"user": user}, "k": K, "filter": condition} for user in range(USERS)]
            bodies = [json.dumps(batch[start : start + size]) for start in range(0, USERS, size)]
            responses = [one for body in bodies for one in json.loads(post("recommend", body))]
            return [[item["id"] for item in response["items"]] for response in responses]

        def peer(params=None):
            return [index.search(user[None], K, params=params)[1][0] for user in users]

        pairs = zip(own() + own("group = 0"), peer() + peer(selector), strict=True)
        report = {
            "top_k_ratio": speedup("64 queries", own, peer),
            "filtered_ratio": speedup(
                "64 filtered", lambda: own("group = 0"), lambda: peer(selector)
            ),
            "recall": statistics.mean(len(set(found) & set(true)) / K for found, true in pairs),
        }
        # Otherwise faiss uses a matrix product only for far larger batches.
        faiss.cvar.distance_compute_blas_threshold = 1
        report["batch_ratio"] = speedup(
            "A batch of 64", lambda: own(size=USERS), lambda: index.search(users, K)
        )
    return report


def follow(directory, count):
    """Returns the lowest recall while the job trains, and the longest wait for a new item."""
    catalog = directory / "growing.parquet"
    checkpoints = directory / "checkpoints"
    batch = json.dumps([{"user": {"user": user}, "k": K} for user in range(USERS)])
    layers = nn.Linear(DIM, 128), nn.ReLU(), nn.Linear(128, DIM)
    model = Towers(0.1 * torch.randn(USERS, DIM), 0.1 * torch.randn(count, DIM), *layers)

    def write_catalog(size):
        pq.write_table(pa.table({"item": np.arange(size)}), directory / "next")
        (directory / "next").replace(catalog)

    def train():
        for _ in range(20):
            items = torch.randint(count, (256,))
            vectors = model(items % USERS, items)
            optimizer.zero_grad()
            logits = vectors["user"] @ vectors["item"].T
            nn.functional.cross_entropy(logits, torch.arange(len(items))).backward()
            optimizer.step()
        return job.save()

    write_catalog(count)
    answers = []
    waits = []
    with downpour.connect() as cluster:
        job = cluster.job("live", checkpoints=checkpoints, keep_checkpoints=100)
        optimizer = job.optimizer(model)
        job.export(directory / "live", EXAMPLE)
        flags = [f"--model={directory}/live", f"--catalog={catalog}", f"--follow={checkpoints}"]
        with serve(*flags, "--poll-ms=20") as post:
            for _ in range(12):
                version = train()
                # The first answer of a version has the oldest vectors.
                while (found := json.loads(post("recommend", batch)))[0][
                    "model_version"
                ] != version:
                    time.sleep(0.05)
                answers.append(found)
            for item in range(count, count + 5):
                train()
                write_catalog(item + 1)
                start = time.perf_counter()
                request = json.dumps({"user": {"user": 0}, "candidates": [item]})
                while json.loads(post("recommend", request))["unknown"]:
                    time.sleep(0.02)
                waits.append(time.perf_counter() - start)
    recalls = [exported_recall(checkpoints, found, count) for found in answers]
    print("Recall by checkpoint:", *np.round(recalls, 3), file=sys.stderr)
    return {"following_recall": min(recalls), "new_item_s": max(waits)}


def exported_recall(checkpoints, responses, count):
    """Compares the responses for all users with an export of their checkpoint."""
    version = responses[0]["model_version"]
    path = checkpoints.with_name(version)
    flags = [f"--to={path}", f"--from={checkpoints}", f"--checkpoint={version}"]
    common.run(common.PROGRAMS / "psctl", "export", "live", *flags)
    ids = np.arange(count)
    vectors = downpour.load(path).predict(
        {"user": ids % USERS, "item": ids}, outputs=["user", "item"]
    )
    best = torch.from_numpy(vectors["user"][:USERS] @ vectors["item"].T).topk(K).indices.tolist()
    found = [{item["id"] for item in response["items"]} for response in responses]
    return statistics.mean(len(own & set(true)) / K for own, true in zip(found, best, strict=True))


def binary_request(columns):
    """Returns the body and the headers of a request with binary tensors."""
    inputs = [
        {
            "name": name,
            "datatype": "INT64",
            "shape": ids.shape,
            "parameters": {"binary_data_size": ids.nbytes},
        }
        for name, ids in columns.items()
    ]
    header = json.dumps({"inputs": inputs}).encode()
    body = header + b"".join(ids.numpy().tobytes() for ids in columns.values())
    return body, {"Inference-Header-Content-Length": len(header)}


def rank(directory, has_attention):
    path = directory / ("attention" if has_attention else "pooled")
    shapes = dict.fromkeys(USER_COLUMNS + ITEM_COLUMNS, ()) | {"history": (HISTORY,)}
    columns = {name: torch.randint(100_000, (CANDIDATES, *shape)) for name, shape in shapes.items()}
    with downpour.connect() as cluster:
        job = cluster.job("ranker")
        model = Ranker(has_attention)
        optimizer = job.optimizer(model)
        model(columns).mean().backward()
        optimizer.step()
        job.export(path, {name: ids[:3] for name, ids in columns.items()})
    user = {name: ids[:1] for name, ids in columns.items() if name not in ITEM_COLUMNS}
    once = binary_request(columns | user)
    repeated = binary_request(
        columns | {name: ids.expand_as(columns[name]) for name, ids in user.items()}
    )
    with serve(f"--model={path}") as post:

        def scores(request):
            responses = [post("infer", *request) for _ in range(40)]
            return json.loads(responses[-1])["outputs"][0]["data"]

        np.testing.assert_allclose(scores(once), scores(repeated), rtol=0, atol=1e-5)
        return speedup("40 rankings", lambda: scores(once), lambda: scores(repeated))


def main():
    parser = common.parser(__doc__)
    parser.add_argument("--quick", action="store_true", help="100,000 items")
    args = parser.parse_args()
    torch.set_num_threads(1)
    count = 100_000 if args.quick else 1_000_000
    with common.sandbox() as directory:
        report = search(directory, count)
        report["rank_pooled_ratio"] = rank(directory, has_attention=False)
        report["rank_attention_ratio"] = rank(directory, has_attention=True)
        report |= follow(directory, count)
    common.print_report(report, args.output)


if __name__ == "__main__":
    main()
