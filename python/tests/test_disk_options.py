"""The options that give the servers of a local cluster or a run their memory and their disk."""

import json
import os
import shutil

import pytest
from clusters import run_psctl, wait_until
from support import psctl

import downpour

GIB = 1 << 30


@pytest.fixture(autouse=True)
def no_cluster(monkeypatch):
    monkeypatch.delenv("DOWNPOUR_COORDINATORS", raising=False)


def list_servers(cluster):
    return json.loads(psctl(cluster, "node", "list", "-o", "json"))


def test_local_servers_divide_the_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("DOWNPOUR_DISK", str(tmp_path / "rows"))
    with downpour.connect(servers=2) as cluster:
        wait_until(lambda: all(server["disk"] for server in list_servers(cluster)), 30)
        servers = list_servers(cluster)
        assert "HIT RATE" in psctl(cluster, "top", "--once")
    memory_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    assert len(servers) == 2
    for server in servers:
        assert 0 < server["memory_limit"] <= memory_bytes / 4
        assert 0 < server["disk"]["limit_bytes"] < shutil.disk_usage(tmp_path).free * 0.6


@pytest.mark.parametrize("command", ["local --coordinators=1 --servers=1 --workers=1", "run"])
def test_launchers_pass_the_limits_to_their_server(command, tmp_path):
    options = [f"--disk={tmp_path}", "--disk-limit=1GiB", "--server-memory=256MiB"]
    script = "cat /proc/[0-9]*/cmdline | tr -c '[:print:]' ' '"
    result = run_psctl(*command.split(), *options, "--", "sh", "-c", script)
    assert "each server has 256.00 MiB of memory, and 1.00 GiB in" in result.stderr
    assert f"--memory-limit={256 << 20} --disk={tmp_path} --disk-limit={GIB}" in result.stdout


def test_invalid_limits_are_refused(tmp_path):
    (tmp_path / "file").touch()
    for options, message in [
        ({"disk_limit": "1GiB"}, "but no disk"),
        ({"disk": tmp_path, "disk_limit": "large"}, "disk_limit must be a size"),
        ({"server_memory": 1000}, "server_memory must be a size"),
        ({"disk": tmp_path / "file"}, "cannot use the disk"),
    ]:
        with pytest.raises(downpour.UsageError, match=message):
            downpour.connect(**options)
    assert run_psctl("local", "--disk-limit=1GiB", check=False).returncode == 2


def test_disk_for_a_running_cluster_is_a_warning(cluster, tmp_path, caplog):
    with downpour.connect(cluster.address, disk=tmp_path):
        assert "do not apply to the cluster" in caplog.text
