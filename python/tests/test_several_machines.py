"""Spark and Ray bring their own servers to a cluster of several nodes."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import counting_run
import pytest
from clusters import new_address

import downpour

pytestmark = pytest.mark.full


def spark(patch, stack, directory):
    """A standalone cluster with two executors."""
    pyspark = pytest.importorskip("pyspark")
    home = Path(pyspark.__file__).parent
    patch.setenv("SPARK_HOME", str(home))
    patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    patch.setenv("PYSPARK_PYTHON", sys.executable)
    host, port = new_address().split(":")
    url = f"spark://{host}:{port}"
    for daemon in (
        f"master.Master -h {host} -p {port}",
        f"worker.Worker -c 2 -d {directory} {url}",
    ):
        command = [home / "bin/spark-class", *f"org.apache.spark.deploy.{daemon}".split()]
        stack.callback(stack.enter_context(subprocess.Popen(command)).terminate)
    builder = pyspark.sql.SparkSession.builder.master(url).config("spark.ui.enabled", "false")
    stack.enter_context(builder.config("spark.executor.cores", "1").getOrCreate())
    return 2


def ray(patch, stack, directory):
    patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    patch.setenv("RAY_raylet_start_wait_time_s", "120")
    # At Ray's default of 15, other tests would starve its workers.
    patch.setenv("RAY_worker_niceness", "0")
    ray = pytest.importorskip("ray")
    nodes = pytest.importorskip("ray.cluster_utils").Cluster()
    stack.callback(nodes.shutdown)
    for _ in range(3):
        nodes.add_node(num_cpus=1, include_dashboard=False, node_ip_address="127.0.0.1")
    stack.enter_context(ray.init(address=nodes.address))
    return 3


@pytest.mark.parametrize("launcher", [spark, ray])
def test_a_run_survives_a_kill_and_reports_a_failure(launcher, monkeypatch, tmp_path):
    def train():
        if downpour.worker_index() == 0 and not (tmp_path / "hurry").exists():
            (tmp_path / "hurry").touch()
            # Ray restarts an actor, whereas Spark would fail the stage.
            supervisor = int(Path(f"/proc/{os.getppid()}/stat").read_text().split()[3])
            os.kill(supervisor if is_ray else os.getpid(), signal.SIGKILL)
            signal.pause()
        counting_run.main(tmp_path)
        return os.environ["DOWNPOUR_REPLICAS"], "DOWNPOUR_TLS_DIR" in os.environ

    def fail():
        if downpour.worker_index() == 1:
            raise KeyError("the first failure")
        signal.pause()

    is_ray = launcher is ray
    run = getattr(downpour, launcher.__name__).run
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    with ExitStack() as stack:
        workers = launcher(monkeypatch, stack, tmp_path / "work")
        assert run(train, workers=workers) == [("2", True)] * workers
        with pytest.raises(KeyError, match="the first failure"):
            run(fail, workers=workers)
