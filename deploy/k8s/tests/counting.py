"""The pods of the scenarios `python` and `chart`, which count records from a folder to the served scores.

`counting.py train` follows the folder, and adds 1 to a key's row for each of its records.
`counting.py ask` fills the folder and calls the model servers. On SIGINT, it prints its counts.
"""

import http.client
import json
import os
import random
import signal
import ssl
import sys
import threading
import time
import urllib.request
from collections import Counter
from pathlib import Path

EVENTS = Path("/results/events")
ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
KEYS = list(range(1000))
FILE_RECORDS = 500
CATCH_UP_S = 300


def train():
    import torch

    import downpour

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.counts = downpour.nn.Embedding("key", 1, init=downpour.init.Constant(0.0))

        def forward(self, batch):
            return self.counts(batch["key"])[:, 0]

    schema = {"dim": 1, "key": [{"column": "key", "raw": True}]}
    options = {"checkpoints": "file:///checkpoints", "checkpoint_every": "5s", "shards": 8, "timeout": 300}
    with downpour.connect(timeout=3600) as cluster, cluster.job("clicks", **options) as job:
        model = Model()
        optimizer = job.optimizer(model, sparse=downpour.optim.SGD(lr=1.0))
        for step, batch in enumerate(job.loader(downpour.Stream(EVENTS), schema, 100, progress=False)):
            optimizer.zero_grad()
            (-model(batch).sum()).backward()
            optimizer.step()
            if job.is_chief and step == 0:
                job.export("/tmp/model")


def ready_servers():
    """Returns the addresses behind the Service, so that the test needs no kube-proxy."""
    namespace = (ACCOUNT / "namespace").read_text()
    request = urllib.request.Request(
        f"https://kubernetes.default.svc/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        "?labelSelector=kubernetes.io/service-name=downpour-serve",
        headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"},
    )
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt")) as response:
        endpoints = [endpoint for item in json.load(response)["items"] for endpoint in item["endpoints"] or []]
    return [endpoint["addresses"][0] + ":8080" for endpoint in endpoints if endpoint["conditions"]["ready"]]


def scores(server, token):
    body = {"inputs": [{"name": "key", "datatype": "INT64", "shape": [len(KEYS)], "data": KEYS}]}
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    request = urllib.request.Request(f"http://{server}/v2/models/clicks/infer", json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=30) as response:
        return json.load(response)["outputs"][0]["data"]


def add_file():
    keys = random.choices(KEYS, k=FILE_RECORDS)
    (EVENTS / ".new").write_text("".join(f'{{"key": {key}}}\n' for key in keys))
    (EVENTS / ".new").rename(EVENTS / f"{time.time_ns()}.jsonl")
    return keys


def ask():
    is_over = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: is_over.set())
    token = os.environ["TOKEN"]
    written = Counter()
    requests = 0
    failures = 0
    while not is_over.is_set():
        written.update(add_file())
        servers = ready_servers()
        for _ in range(10):
            time.sleep(0.1)
            # Once a server has been ready, a Service without one is a failure.
            if servers or requests:
                requests += 1
                try:
                    scores(random.choice(servers), token)
                except (OSError, IndexError, http.client.HTTPException) as error:
                    print(f"a request to one of {servers} failed: {error}", file=sys.stderr)
                    failures += 1
    for _ in range(CATCH_UP_S):
        answers = [scores(server, token) for server in ready_servers()]
        surplus = [score - written[key] for answer in answers for key, score in enumerate(answer)]
        if surplus and not any(surplus):
            break
        time.sleep(1)
    counts = {
        "records": written.total(),
        "records_lost": -sum(count for count in surplus if count < 0),
        "records_repeated": sum(count for count in surplus if count > 0),
        "requests": requests,
        "requests_failed": failures,
    }
    print(json.dumps(counts))
    sys.exit(bool(failures or not surplus or any(surplus)))


if __name__ == "__main__":
    EVENTS.mkdir(exist_ok=True)
    {"train": train, "ask": ask}[sys.argv[1]]()
