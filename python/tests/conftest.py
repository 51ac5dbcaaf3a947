"""Fixtures for tests against a real cluster."""

import itertools
import os
from collections.abc import Iterator

import pytest
import torch

import downpour
from downpour._keys import default_encoding

_numbers = itertools.count()


@pytest.fixture(scope="session", autouse=True)
def _one_thread() -> None:
    # Tests share a few cores with the servers and with their own child processes.
    torch.set_num_threads(1)
    os.environ["OMP_NUM_THREADS"] = "1"
    for name in ("DOWNPOUR_COORDINATORS", "DOWNPOUR_WORKER", "DOWNPOUR_WORKERS", "RANK"):
        os.environ.pop(name, None)


@pytest.fixture(scope="session")
def cluster(_one_thread: None) -> Iterator[downpour.Cluster]:
    with downpour.connect() as cluster:
        yield cluster


@pytest.fixture
def job(cluster: downpour.Cluster) -> Iterator[downpour.Job]:
    """A new job. It has few shards, which is faster with unoptimized servers."""
    torch.manual_seed(0)
    name = f"test-{next(_numbers)}"
    with cluster.job(name, shards=4) as job:
        yield job
    default_encoding.of_last_job = None
    if name in cluster.jobs():
        cluster.delete_job(name)
