"""A headless Chromium, and the helpers for other programs that answer over HTTP."""

import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

# Requests to loopback must not go through a proxy.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def needs(program: str, package: str) -> pytest.MarkDecorator:
    reason = f"needs {program} (Debian: {package})"
    return pytest.mark.skipif(not shutil.which(program), reason=reason)


def call(url: str, body: Any = None, method: str | None = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    with OPENER.open(urllib.request.Request(url, data, method=method), timeout=120) as response:
        return json.load(response)


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 120
    while time.monotonic() < deadline:
        with suppress(OSError):
            if result := condition():
                return result
        time.sleep(0.2)
    pytest.fail(f"timed out waiting for {what}")


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextmanager
def running(*command: Any, **options: Any) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


class Browser:
    """A WebDriver session."""

    def __init__(self, url: str) -> None:
        self.url = url

    def open(self, url: str) -> None:
        call(f"{self.url}/url", {"url": url})

    def evaluate(self, expression: str) -> Any:
        script = {"script": f"return {expression}", "args": []}
        return call(f"{self.url}/execute/sync", script)["value"]

    def wait_for(self, text: str) -> None:
        wait_for(repr(text), lambda: text in self.evaluate("document.body.innerText"))

    def click(self, text: str) -> None:
        found = call(f"{self.url}/element", {"using": "link text", "value": text})["value"]
        call(f"{self.url}/element/{next(iter(found.values()))}/click", {})

    def emulate(self, command: str, **params: Any) -> None:
        call(f"{self.url}/goog/cdp/execute", {"cmd": f"Emulation.{command}", "params": params})

    def errors(self) -> list[Any]:
        """Returns failed requests, script errors and violations of the security policy."""
        return call(f"{self.url}/se/log", {"type": "browser"})["value"]


@contextmanager
def chromium(tmp_path: Path) -> Iterator[Browser]:
    flags = ["headless", "disable-gpu", "disable-quic", "no-first-run", "disable-sync"]
    flags += ["disable-background-networking", "disable-component-update", "no-proxy-server"]
    flags += [f"user-data-dir={tmp_path}/chromium", "window-size=1400,1000"]
    flags += ["no-sandbox"] if os.geteuid() == 0 else []
    port = free_port()
    driver = f"http://127.0.0.1:{port}"
    with running("chromedriver", f"--port={port}"):
        wait_for("chromedriver", lambda: call(f"{driver}/status"))
        options = {"capabilities": {"alwaysMatch": {"goog:chromeOptions": {"args": flags}}}}
        session = f"{driver}/session/" + call(f"{driver}/session", options)["value"]["sessionId"]
        try:
            yield Browser(session)
        finally:
            call(session, method="DELETE")
