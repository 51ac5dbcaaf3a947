"""The dashboard in Chromium, and the alerts and Grafana queries on a real Prometheus."""

import http.server
import json
import os
import re
import shutil
import signal
import subprocess
import threading
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from browsers import OPENER, Browser, call, free_port, needs, running, wait_for
from support import PROGRAMS, rust_programs

import downpour

ROOT = Path(__file__).resolve().parents[2]
RULES = ROOT / "deploy/prometheus/cluster-alerts.yaml"
ALERTS = re.findall(r"alert: (\w+)", RULES.read_text())


@contextmanager
def frozen(*pids: int) -> Iterator[None]:
    """Makes processes unresponsive. `psctl local` would stop the cluster if one of them died."""
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)


class Cluster:
    """Three coordinators and three servers."""

    def __init__(self, addresses: dict[str, Any]) -> None:
        self.dashboard, self.directory = addresses["dashboard"], Path(addresses["dir"])
        self.coordinators, self.servers = addresses["coordinators"], addresses["servers"]
        self.flag = "--coordinators=" + ",".join(one["address"] for one in self.coordinators)

    def psctl(self, *args: str) -> int:
        return subprocess.run([PROGRAMS / "psctl", *args, self.flag]).returncode

    @contextmanager
    def training(self) -> Iterator[subprocess.Popen]:
        data = ROOT / "data/datasets/adult"
        command = [rust_programs() / "downpour-worker", "train", self.flag, "--job=team/adult"]
        command += ["--model=lr", "--epochs=100000", "--set", "job.replicas=2", "job.shards=6"]
        command += [f"--schema={data}.toml", f"--train={data}/train.parquet"]
        command += ["--set", f"data.validation={data}/test.parquet", "job.checkpoint_every=5s"]
        command += [f"--checkpoints=file://{self.directory}/saved"]
        with running(*command) as worker:
            yield worker

    @contextmanager
    def streaming(self) -> Iterator[subprocess.Popen]:
        data = ROOT / "data/datasets/adult"
        folder = self.directory / "stream"
        folder.mkdir()
        shutil.copy(data / "test.parquet", folder)
        command = [rust_programs() / "downpour-worker", "train", self.flag, "--job=team/stream"]
        command += ["--model=lr", f"--schema={data}.toml", f"--train={folder}"]
        with running(*command, "--set=stream.window=1s") as worker:
            yield worker

    def job(self) -> dict[str, Any]:
        return next(iter(call(f"{self.dashboard}api/state")["jobs"]), {})


@pytest.fixture
def local(tmp_path: Path) -> Iterator[Cluster]:
    command = [
        PROGRAMS / "psctl",
        "local",
        "--servers=3",
        f"--dir={tmp_path}/cluster",
        "-o",
        "json",
    ]
    with running(*command, stdout=subprocess.PIPE, text=True) as psctl:
        text = ""
        while not text.endswith("\n}\n"):
            text += psctl.stdout.readline() or pytest.fail("psctl local has exited")
        yield Cluster(json.loads(text))


@contextmanager
def behind_prefix(target: str) -> Iterator[str]:
    """Serves `target` under a path prefix, as a reverse proxy does, and nothing outside of it."""

    class Proxy(http.server.BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            if not self.path.startswith("/some/prefix/"):
                return self.send_error(404)
            with OPENER.open(target + self.path.removeprefix("/some/prefix/")) as response:
                self.send_response(response.status)
                for name, value in response.headers.items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(response.read())

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Proxy) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/some/prefix/"
        finally:
            server.shutdown()


def test_local_cluster_has_a_dashboard(cluster: downpour.Cluster, job: downpour.Job) -> None:
    url = f"{cluster.dashboard}api/state"
    wait_for("the job", lambda: job.name in [one["name"] for one in call(url)["jobs"]])


def test_every_alert_has_a_unit_test_and_a_runbook() -> None:
    fired = re.findall(r"alertname: (\w+)\n", RULES.with_suffix(".test.yaml").read_text())
    page = (ROOT / "docs/operations/alerts.md").read_text()
    assert set(ALERTS) == set(fired) == set(re.findall(r"^### (Downpour\w+)$", page, re.M))


@pytest.mark.full
@needs("promtool", "prometheus")
def test_alert_rules_pass_their_unit_tests() -> None:
    subprocess.run(["promtool", "test", "rules", RULES.with_suffix(".test.yaml")], check=True)


@pytest.mark.full
@needs("chromedriver", "chromium-driver")
def test_pages_follow_training_behind_a_prefix(local: Cluster, browser: Browser) -> None:
    with behind_prefix(local.dashboard) as url:
        browser.open(url)
        browser.wait_for("There are no jobs")
        with local.training():
            curves = "document.querySelectorAll('figure:has(.tip)').length"
            wait_for("data in all charts", lambda: browser.evaluate(curves) == 8)
            browser.click("team/adult")
            for text in ["auc at step", "training", "complete", "6 healthy"]:
                browser.wait_for(text)
        browser.emulate(
            "setDeviceMetricsOverride", width=360, height=700, deviceScaleFactor=1, mobile=False
        )
        for tab, text in [
            ("Overview", "3 of 3"),
            ("Jobs", "team/adult"),
            ("Servers", "follower"),
            ("Shards", "6 rows"),
            ("Workers", "Workers"),
            ("Events", "ps-2 registered"),
        ]:
            browser.click(tab)
            browser.wait_for(text)
            assert browser.evaluate("document.documentElement.scrollWidth") <= 360, tab
        backgrounds = set()
        for scheme in ["light", "dark"]:
            features = [{"name": "prefers-color-scheme", "value": scheme}]
            browser.emulate("setEmulatedMedia", features=features)
            backgrounds.add(browser.evaluate("getComputedStyle(document.body).backgroundColor"))
        assert len(backgrounds) == 2
        assert browser.errors() == []


@pytest.mark.full
@needs("chromedriver", "chromium-driver")
def test_open_page_reports_failures_and_recovery(local: Cluster, browser: Browser) -> None:
    def wait_until_healthy() -> None:
        status = "document.getElementById('status').innerText"
        wait_for("a healthy cluster", lambda: "healthy" in browser.evaluate(status))

    browser.open(local.dashboard)
    with local.training():
        browser.wait_for("6 healthy")
        with frozen(*(server["pid"] for server in local.servers)):
            for index in range(3):
                browser.wait_for(f"Node ps-{index} is dead.")
            browser.wait_for("6 of 6 shards are lost.")
        wait_until_healthy()
    with frozen(*(coordinator["pid"] for coordinator in local.coordinators[1:])):
        browser.wait_for("There is no leader.")
    wait_until_healthy()
    with frozen(local.coordinators[0]["pid"]):
        browser.wait_for("The connection to the coordinator is lost")
    wait_until_healthy()


@pytest.mark.full
@needs("prometheus", "prometheus")
def test_every_query_returns_data_from_prometheus(local: Cluster, tmp_path: Path) -> None:
    targets = [process["http"] for process in local.coordinators + local.servers]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [{"job_name": "downpour", "static_configs": [{"targets": targets}]}],
    }
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{free_port()}"

    def has_data(query: str) -> bool:
        url = f"http://{address}/api/v1/query?" + urllib.parse.urlencode({"query": query})
        return any(one["value"][1] != "NaN" for one in call(url)["data"]["result"])

    def rules() -> list[dict[str, Any]]:
        groups = call(f"http://{address}/api/v1/rules")["data"]["groups"]
        return [rule for group in groups for rule in group["rules"]]

    def active() -> set[str]:
        return {rule["name"] for rule in rules() if rule["alerts"]}

    def has_failed_a_checkpoint() -> bool:
        options = ["--barrier", "--within=2s", f"--to=file://{tmp_path}/other"]
        assert local.psctl("checkpoint", "create", "team/adult", *options)
        return has_data("downpour_coordinator_checkpoint_failed_timestamp_seconds")

    panels = json.loads((ROOT / "deploy/grafana/cluster.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", [])]
    queries = [
        query.replace("$namespace", ".*").replace("$__rate_interval", "1m") for query in queries
    ]
    queries += sorted(set(re.findall(r"\bdownpour_\w+", RULES.read_text())))
    flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data"]
    prometheus = running("prometheus", f"--web.listen-address={address}", *flags)
    with prometheus, local.training() as worker:
        wait_for("a validation", lambda: local.job().get("validation"))
        wait_for("a checkpoint", lambda: local.job()["checkpoints"])
        assert local.psctl("checkpoint", "schedule", "team/adult", "--off") == 0
        # One metric exists only after a checkpoint has failed.
        with frozen(worker.pid):
            wait_for("a failed checkpoint", has_failed_a_checkpoint)
        with local.streaming():
            for query in queries:
                wait_for(f"data from {query}", lambda query=query: has_data(query))
        with frozen(*(server["pid"] for server in local.servers)):
            expected = {"DownpourShardsLost", "DownpourServerDead", "DownpourUnderReplicated"}
            wait_for("the alerts", lambda: expected <= active())
        assert {rule["name"]: rule["health"] for rule in rules()} == dict.fromkeys(ALERTS, "ok")
