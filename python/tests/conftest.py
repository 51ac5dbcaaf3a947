"""Fixtures for tests against a real cluster."""

import functools
import gc
import itertools
import os
import sys
import uuid
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import browsers
import devices
import mlflow_server
import pytest
import seaweedfs
import torch

import downpour

_numbers = itertools.count()

#: The files that take long for the number of their tests.
_SLOW_FILES = {
    "test_attachments.py",
    "test_dependent_lookups.py",
    "test_devices.py",
    "test_differential.py",
    "test_examples.py",
    "test_export.py",
    "test_export_isolation.py",
    "test_export_models.py",
    "test_guides.py",
    "test_item_set.py",
    "test_large_networks.py",
    "test_launchers.py",
    "test_models.py",
    "test_monitoring.py",
    "test_online.py",
    "test_ownership.py",
    "test_process_groups.py",
    "test_readme.py",
    "test_recommend.py",
    "test_reshard.py",
    "test_run.py",
    "test_serve.py",
    "test_signature.py",
    "test_stateful.py",
    "test_streams.py",
    "test_upgrade.py",
}


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if devices.NAME == "cpu":
        # test_devices.py runs these in another process.
        on_cuda = [item for item in items if item.get_closest_marker("cuda")]
        config.hook.pytest_deselected(items=on_cuda)
        items[:] = [item for item in items if not item.get_closest_marker("cuda")]
    # Long files start first in a parallel run, so that its processes end at the same time.
    if "PYTEST_XDIST_WORKER" in os.environ:
        sizes = Counter(item.path for item in items)
        items.sort(key=lambda item: (item.path.name not in _SLOW_FILES, -sizes[item.path]))


def pytest_collection_finish() -> None:
    # Otherwise each full garbage collection walks the objects of the imported libraries.
    gc.freeze()
    # A conversion to ONNX makes millions of objects, and imports further libraries.
    gc.set_threshold(50_000)


@pytest.fixture(autouse=True)
def _reuse_onnx_registry() -> None:
    """Keeps PyTorch's table of ONNX operators, which it would parse again for every export."""
    # An import would slow down the runs that export nothing.
    module = sys.modules.get("torch.onnx._internal.exporter._registration")
    if module is not None and not hasattr(module.ONNXRegistry.from_torchlib, "cache_info"):
        build = functools.cache(module.ONNXRegistry.from_torchlib)
        module.ONNXRegistry.from_torchlib = staticmethod(build)


@pytest.fixture(scope="session", autouse=True)
def _one_thread() -> None:
    # Tests share a few cores with the servers and with their own child processes.
    torch.set_num_threads(1)
    os.environ["OMP_NUM_THREADS"] = "1"
    for name in ("DOWNPOUR_COORDINATORS", "DOWNPOUR_WORKER", "DOWNPOUR_WORKERS", "RANK"):
        os.environ.pop(name, None)
    for name in [name for name in os.environ if name.startswith("MLFLOW_")]:
        del os.environ[name]


@pytest.fixture(autouse=True)
def _no_hazards_or_races() -> Iterator[None]:
    yield
    if devices.stub is not None and (fault := devices.stub.take_faults()):
        pytest.fail(fault)


@pytest.fixture
def stub() -> ModuleType:
    """The module `stub_cuda`, for a test that has the marker `cuda`."""
    if devices.stub is None:
        pytest.skip("only the CUDA stub counts the calls of the runtime")
    return devices.stub


@pytest.fixture(scope="session")
def cluster(_one_thread: None) -> Iterator[downpour.Cluster]:
    with downpour.connect() as cluster:
        yield cluster


@pytest.fixture
def job(cluster: downpour.Cluster) -> Iterator[downpour.Job]:
    """A new job. It has few shards, which is faster with unoptimized servers.

    A test may give it further models, which continue the job.
    """
    torch.manual_seed(0)
    name = f"test-{next(_numbers)}"
    with cluster.job(name, shards=4, fresh=False) as job:
        yield job
    if name in cluster.jobs():
        cluster.delete_job(name)


@pytest.fixture
def browser(tmp_path: Path) -> Iterator[browsers.Browser]:
    with browsers.chromium(tmp_path) as browser:
        yield browser


@pytest.fixture(scope="session")
def mlflow_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"
    pytest.importorskip("mlflow")
    with mlflow_server.start(tmp_path_factory.mktemp("mlflow")) as url:
        yield url


@pytest.fixture
def experiment(mlflow_url: str, monkeypatch: pytest.MonkeyPatch) -> mlflow_server.Experiment:
    """Turns on tracking for the jobs that the test opens afterward."""
    name = f"experiment {uuid.uuid4()}"
    monkeypatch.setenv("MLFLOW_TRACKING_URI", mlflow_url)
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", name)
    return mlflow_server.Experiment(mlflow_url, name)


@pytest.fixture(scope="module")
def store(tmp_path_factory):
    try:
        server = seaweedfs.SeaweedFS(tmp_path_factory.mktemp("store"))
    except seaweedfs.NotInstalled as error:
        pytest.skip(str(error))
    with server, pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("AWS_")]:
            patch.delenv(name)
        for name, value in server.environment.items():
            patch.setenv(name, value)
        yield server


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    kafka_broker = pytest.importorskip("kafka_broker")
    try:
        broker = kafka_broker.Broker(tmp_path_factory.mktemp("kafka"), secure=True)
    except kafka_broker.NotInstalled as error:
        pytest.skip(str(error))
    with broker:
        yield broker
