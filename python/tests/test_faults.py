"""Training on Census-Income while servers, coordinators and workers are killed.

Each worker is this file, run as a script. It reports every step and then waits for permission to
take the next one, so faults happen at known points of the training.
"""

import json
import os
import selectors
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import downpour

pytestmark = [pytest.mark.full, pytest.mark.timeout(1800)]

CENSUS = Path(__file__).resolve().parents[2] / "data" / "datasets" / "census-income"
TRAIN, SCHEMA = CENSUS / "train.parquet", f"{CENSUS}.toml"
EPOCHS = 2
SAMPLES = EPOCHS * 199_523


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        schema = downpour.Schema(SCHEMA)
        self.tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
        width = self.tables.output_dim + len(schema.numbers)
        self.mlp = nn.Sequential(nn.Linear(width, 32), nn.ReLU(), nn.Linear(32, 1))

    def forward(self, batch):
        return self.mlp(torch.cat([self.tables(batch.sparse).values(), batch.numbers], 1))[:, 0]


def work(name, source):
    torch.manual_seed(0)
    model = Model()
    with downpour.connect(timeout=120) as cluster:
        job = cluster.job(name, replicas=2, shards=12, timeout=120)
        optimizer = job.optimizer(model)
        if source == "loader":
            epochs = [job.loader(TRAIN, SCHEMA, 512, epochs=EPOCHS)]
        else:
            dataset = downpour.Dataset(TRAIN, SCHEMA, 512, shuffle=True)
            epochs = [torch.utils.data.DataLoader(dataset, batch_size=None)] * EPOCHS
        print(0, flush=True)
        input()
        for epoch in epochs:
            for batch in epoch:
                loss = F.binary_cross_entropy_with_logits(model(batch), batch.labels)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                print(len(batch), flush=True)
                input()


class Processes(ExitStack):
    """Three coordinators and three servers. `psctl local` would stop when one of them dies."""

    def __init__(self, directory):
        super().__init__()
        self.directory, self.nodes = directory, {}
        with ExitStack() as reserved:
            sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(6)]
            self.free = [f"127.0.0.1:{reserved.enter_context(s).getsockname()[1]}" for s in sockets]
        self.address = ",".join(self.free[:3])

    def start_cluster(self):
        peers = ",".join(f"{n + 1}={address}" for n, address in enumerate(self.free[:3]))
        for n, address in enumerate(self.free[:3]):
            options = [f"--id={n + 1}", f"--peers={peers}", f"--data-dir={self.directory}/{n}"]
            self.nodes[address] = self.start(
                ["downpour-coordinator", "--cluster=faults", f"--listen={address}", *options]
            )
        for n, address in enumerate(self.free[3:]):
            options = [f"--name=ps-{n}", f"--listen={address}", f"--coordinators={self.address}"]
            self.nodes[f"ps-{n}"] = self.start(["downpour-ps", *options])

    def start(self, command, **options):
        process = self.enter_context(subprocess.Popen(command, **options))
        self.callback(process.kill)
        return process

    def psctl(self, *arguments):
        command = ["psctl", *arguments, f"--coordinators={self.address}", "-o", "json"]
        return json.loads(subprocess.check_output(command, timeout=120))

    def kill_server(self, workers):
        [job] = [job["name"] for job in self.psctl("job", "list") if job["sessions"]]
        self.nodes[self.psctl("shard", "list", "--job", job)[0]["primary"]].kill()

    def kill_leader(self, workers):
        [leader] = [one for one in self.psctl("coordinator", "list") if one["leader"]]
        self.nodes[leader["address"]].kill()

    def train(self, name, source, count, faults=()):
        """Returns the test AUC, the samples trained, and the exit statuses of the workers.

        `faults` holds pairs of a fraction of the training and a function to call at that point.
        """
        faults, workers, trained = list(faults), [], 0
        for index in range(count):
            environment = {**os.environ, "DOWNPOUR_COORDINATORS": self.address}
            environment |= {"DOWNPOUR_WORKER": str(index), "DOWNPOUR_WORKERS": str(count)}
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
            command = [sys.executable, __file__, name, source]
            workers.append(self.start(command, env=environment, **pipes))
        with selectors.DefaultSelector() as selector:
            for worker in workers:
                assert worker.stdout.readline() == b"0\n"
                selector.register(worker.stdout, selectors.EVENT_READ, worker)
            for worker in workers:
                allow_step(worker)
            while selector.get_map():
                ready = selector.select(timeout=180)
                assert ready, f"training has stalled after {trained} samples"
                for key, _ in ready:
                    if line := key.data.stdout.readline():
                        trained += int(line)
                        allow_step(key.data)
                    else:
                        selector.unregister(key.fileobj)
                if faults and trained >= faults[0][0] * SAMPLES:
                    assert trained < 0.8 * SAMPLES
                    assert all(worker.poll() is None for worker in workers[:2])
                    faults.pop(0)[1](workers)
        assert not faults
        with downpour.connect(self.address) as cluster:
            job = cluster.open(name)
            job.attach(Model())
            auc = job.evaluate(CENSUS / "test.parquet", SCHEMA)["auc"]
        print(f"{name}: AUC {auc:.4f} after {trained} samples")
        return auc, trained, [worker.wait() for worker in workers]


def allow_step(worker):
    with suppress(BrokenPipeError):
        worker.stdin.write(b"\n")


@pytest.fixture
def processes(tmp_path):
    with Processes(tmp_path) as processes:
        processes.start_cluster()
        yield processes


def killed(processes):
    return sum(node.poll() == -signal.SIGKILL for node in processes.nodes.values())


def test_loader_survives_a_server_the_leader_and_a_worker(processes):
    expected, trained, statuses = processes.train("undisturbed", "loader", 3)
    assert (trained, statuses) == (SAMPLES, [0, 0, 0])
    assert expected > 0.945
    faults = [
        (0.2, processes.kill_server),
        (0.4, processes.kill_leader),
        (0.6, lambda workers: workers[2].kill()),
    ]
    auc, trained, statuses = processes.train("disturbed", "loader", 3, faults)
    assert (killed(processes), statuses) == (2, [0, 0, -signal.SIGKILL])
    assert trained >= SAMPLES
    assert auc == pytest.approx(expected, abs=0.003)


def test_dataloader_survives_a_server(processes):
    expected, _, _ = processes.train("undisturbed", "dataloader", 1)
    assert expected > 0.945
    faults = [(0.4, processes.kill_server)]
    auc, trained, statuses = processes.train("disturbed", "dataloader", 1, faults)
    assert (killed(processes), trained, statuses) == (1, SAMPLES, [0])
    # One worker is deterministic, so a lost or repeated push would change the result.
    assert auc == expected


def test_evicted_and_stopped_workers_leave_their_data(processes):
    faults = [
        (0.1, lambda _: processes.psctl("worker", "evict", "worker-2", "--yes")),
        (0.6, lambda workers: workers[1].terminate()),
    ]
    auc, trained, statuses = processes.train("shrinking", "loader", 3, faults)
    assert statuses == [0, 143, 76]
    assert trained >= SAMPLES
    assert auc > 0.945


if __name__ == "__main__":
    work(*sys.argv[1:])
