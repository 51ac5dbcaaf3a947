"""The number of threads changes no batch and no result.

A process sizes its pools once, so each worker is this file, run as a script.
"""

import json
import os
import subprocess
import sys
import zlib
from collections import Counter
from pathlib import Path

import numpy as np
import pytest
import torch
from clusters import Cluster
from support import write_parquet

import downpour

STEPS = 8
BATCH_SIZE = 4096
TABLES = ("a", "b", "c", "d", "e", "f")
#: Smaller steps would stay on one thread and one connection.
SCHEMA = {"dim": 16, "key": [{"columns": list(TABLES)}], "label": [{"column": "click"}]}


def work(address, name, data, depth):
    """Prints each step's checksums, and waits for a line after the third step."""
    schema = downpour.Schema(SCHEMA)
    tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
    with downpour.connect(address) as cluster:
        job = cluster.job(name, shards=16, replicas=2, seed=1, timeout=90)
        optimizer = job.optimizer(tables, downpour.optim.Adagrad(0.1))
        loader = job.loader(data, schema, BATCH_SIZE, pipeline_depth=int(depth))
        for step, batch in enumerate(loader):
            pooled = tables(batch.sparse).values()
            optimizer.zero_grad()
            (pooled - batch.labels[:, None]).square().mean().backward()
            optimizer.step()
            sums = [zlib.crc32(values.detach().numpy()) for values in (batch.labels, pooled)]
            print(json.dumps(sums), flush=True)
            if step == 2:
                input()


def thread_names(pid):
    return Counter(path.read_text().strip() for path in Path(f"/proc/{pid}/task").glob("*/comm"))


def train(cluster, data, cores, depth, midway):
    """Returns the checksums of all steps. `midway` gets the worker's process ID."""
    command = [sys.executable, __file__, cluster.address, f"cores-{cores}", data, str(depth)]
    environment = {**os.environ, "DOWNPOUR_CORES": str(cores)}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env=environment, **pipes) as worker:
        try:
            lines = [worker.stdout.readline() for _ in range(3)]
            midway(worker.pid)
            worker.stdin.write("\n")
            worker.stdin.close()
            lines += worker.stdout.readlines()
            assert worker.wait() == 0
        finally:
            worker.kill()
    return [json.loads(line) for line in lines]


@pytest.mark.skipif(sys.platform != "linux", reason="reads the names of threads from /proc")
def test_many_threads_and_a_failover_change_no_bit(tmp_path):
    random = np.random.default_rng(0)
    rows = STEPS * BATCH_SIZE
    columns = {name: random.integers(0, 8000, rows) for name in TABLES}
    data = write_parquet(tmp_path / "in.parquet", 3000, click=random.random(rows), **columns)
    with Cluster(tmp_path, servers=2, data_threads=8) as cluster:

        def expect_no_pools(pid):
            names = thread_names(pid)
            assert not names["downpour-decode"] + names["downpour-copy"]

        def restart_a_server(pid):
            names = thread_names(pid)
            assert (names["downpour-decode"], names["downpour-copy"]) == (7, 7)
            assert names["downpour-networ"] >= 4
            # Each server has four lanes, with one connection for pulls and one for pushes.
            links = [str(path.resolve()) for path in Path(f"/proc/{pid}/fd").iterdir()]
            assert sum("socket:" in link for link in links) >= 16
            cluster.servers[0].kill()
            cluster.servers[0].start()

        expected = train(cluster, data, 2, 1, expect_no_pools)
        assert len(expected) == STEPS
        assert train(cluster, data, 16, 3, restart_a_server) == expected


def test_an_invalid_number_of_cores_is_refused(cluster, monkeypatch):
    monkeypatch.setenv("DOWNPOUR_CORES", "500m")
    with pytest.raises(downpour.UsageError, match='DOWNPOUR_CORES is "500m"; set it to a whole'):
        downpour.connect(cluster.address)


if __name__ == "__main__":
    torch.set_num_threads(1)
    work(*sys.argv[1:])
