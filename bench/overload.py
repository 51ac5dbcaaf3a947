#!/usr/bin/env python3
"""Measures what the model server answers in time at three times its capacity, on both routes.

    cargo xtask bench overload -o json

The server has one thread, and its capacity is the rate that three waiting clients get. Requests
then arrive at random, whatever the server does, and each client leaves after a second. When the
load falls to half of the capacity, the recovery lasts until the arrival of the last failed request.
"""

import asyncio
import json
import os
import random
import statistics
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

import pyarrow.parquet as pq
import script
import size

import downpour

ITEMS = 1000
TIMEOUT_S = 1
CORES = sorted(os.sched_getaffinity(0))
COLUMN = {"datatype": "INT64", "shape": [ITEMS], "data": list(range(ITEMS))}
BODIES = {
    "infer": {"inputs": [COLUMN | {"name": name} for name in ("c1", "c2")]},
    "recommend": {"user": {"c1": 1}},
}


async def post(url, body):
    """Returns whether the request has succeeded in time."""

    async def exchange():
        reader, writer = await asyncio.open_connection(url.hostname, url.port)
        try:
            writer.write(f"POST {url.path} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode())
            return (await reader.read()).split()[1] == b"200"
        finally:
            writer.close()

    try:
        return await asyncio.wait_for(exchange(), TIMEOUT_S)
    except asyncio.TimeoutError:
        return False


async def capacity(url, body, seconds=3):
    async def client():
        answered = 0
        while time.monotonic() < start + seconds:
            answered += await post(url, body)
        return answered

    start = time.monotonic()
    return sum(await asyncio.gather(*(client() for _ in range(3)))) / (time.monotonic() - start)


async def offer(url, body, rate, seconds):
    """Returns the request of each arrival time, without waiting for the answers."""
    start = time.monotonic()
    arrival = 0
    requests = {}
    while (arrival := arrival + random.expovariate(rate)) < seconds:
        await asyncio.sleep(start + arrival - time.monotonic())
        requests[arrival] = asyncio.create_task(post(url, body))
    return requests


async def measure(url, body):
    rate = await capacity(url, body)
    during = await offer(url, body, 3 * rate, 7)
    after = await offer(url, body, rate / 2, 2)
    # The first two seconds fill the queue.
    answered = sum([await request for arrival, request in during.items() if arrival > 2])
    failed = [arrival for arrival, request in after.items() if not await request]
    return {"capacity": rate, "share": answered / 5 / rate, "recovery_s": max(failed, default=0)}


def main():
    args = script.parser(__doc__, bin_dir=False).parse_args()
    report = {}
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        data = size.distinct(2, 0, ITEMS)
        pq.write_table(data.select(["c2"]), root / "items.parquet")
        with downpour.connect() as cluster, cluster.job("size") as job:
            job.fit(downpour.models.DeepFM(size.schema_of(2, 32), hidden=[512, 256]), data)
            job.export(root / "model")
        flags = [f"--model={root}/model", f"--catalog={root}/items.parquet", "--catalog-id=c2"]
        os.sched_setaffinity(0, CORES[-1:])
        with size.model_server(*flags, "--threads=1") as (_, url):
            os.sched_setaffinity(0, CORES[:1])
            for route, body in BODIES.items():
                request = urlsplit(f"{url}/{route}"), json.dumps(body)
                rounds = [asyncio.run(measure(*request)) for _ in range(3)]
                for name in rounds[0]:
                    report[f"{route}_{name}"] = statistics.median(one[name] for one in rounds)
    lines = (f"{key}: {script.show(value)}" for key, value in report.items())
    print(json.dumps(report) if args.output == "json" else "\n".join(lines))


if __name__ == "__main__":
    main()
