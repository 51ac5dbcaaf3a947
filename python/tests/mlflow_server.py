"""Starts a real MLflow server, and reads back what it has stored."""

import os
import socket
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def eventually(condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 300
    while not (value := condition()):
        assert time.monotonic() < deadline
        time.sleep(0.1)
    return value


@contextmanager
def start(directory: Path) -> Iterator[str]:
    """Yields the URL of a server that keeps its files in `directory`."""
    port, log = free_port(), directory / "log"
    command = [sys.executable, "-m", "mlflow", "server", f"--port={port}", "--workers=1"]
    command += [f"--backend-store-uri=sqlite:///{directory}/mlflow.db"]
    environment = os.environ | {"MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false"}
    url = f"http://127.0.0.1:{port}"

    def is_ready() -> bool:
        assert server.poll() is None, log.read_text()
        try:
            return urllib.request.urlopen(f"{url}/health").status == 200
        except OSError:
            return False

    with (
        log.open("w") as out,
        subprocess.Popen(command, cwd=directory, env=environment, stdout=out, stderr=out) as server,
    ):
        try:
            eventually(is_ready)
            yield url
        finally:
            server.terminate()


class Experiment:
    """A new experiment, which the environment selects."""

    def __init__(self, url: str, name: str) -> None:
        import mlflow

        self.url, self.name, self.client = url, name, mlflow.MlflowClient(url, url)

    def runs(self) -> list[Any]:
        """Returns all runs, oldest first, including deleted ones."""
        found = self.client.get_experiment_by_name(self.name)
        ids, every_stage = [found.experiment_id] if found else [], 3
        return self.client.search_runs(ids, "", every_stage, order_by=["start_time"]) if ids else []

    def run(self) -> Any:
        [run] = self.runs()
        return run

    def steps(self, metric: str) -> list[int]:
        """Returns the steps of a metric of the only run, in the order in which they were logged."""
        history = self.client.get_metric_history(self.run().info.run_id, metric)
        return [metric.step for metric in sorted(history, key=lambda metric: metric.timestamp)]
