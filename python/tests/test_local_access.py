"""A local cluster is private to its user, and leaves no model behind."""

import json
import os
import re
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from clusters import Counter, counts

import downpour

NOBODY = 65534
#: Prints what each port responds to an HTTP request. It imports its modules while it still may.
PROBE = f"""
import json, os, socket, sys
import encodings.idna

if sys.argv[1] == "other":
    os.setuid({NOBODY})
responses = []
for port in sys.argv[2:]:
    with socket.create_connection(("127.0.0.1", int(port)), timeout=60) as connection:
        try:
            connection.sendall(b"GET /metrics HTTP/1.1\\r\\nHost: 127.0.0.1\\r\\n\\r\\n")
            responses.append(connection.recv(4096).decode("latin-1"))
        except ConnectionError:
            responses.append("")
print(json.dumps(responses))
"""


def listening_ports(cluster):
    """Returns the ports of the processes of a local cluster."""
    ports = set()
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):
            addresses = re.findall(r"127\.0\.0\.1:(\d+)", path.read_text(errors="replace"))
            if cluster.address.split(":")[1] in addresses:
                ports.update(map(int, addresses))
    return ports


@pytest.mark.skipif(sys.platform != "linux", reason="finds the ports through /proc")
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_every_port_refuses_another_user(cluster):
    ports = listening_ports(cluster)
    assert len(ports) == 5 and urlsplit(cluster.dashboard).port in ports

    def responses(user):
        command = [sys.executable, "-c", PROBE, user, *map(str, ports)]
        return json.loads(subprocess.run(command, capture_output=True, check=True).stdout)

    refusal = "admits only the user who has started it"
    own = responses("own")
    assert sum(response.startswith("HTTP") for response in own) == 3
    assert not any(refusal in response for response in own)
    other = responses("other")
    assert other.count("") == 3 and sum(refusal in response for response in other) == 2


def test_best_model_ends_with_its_local_cluster(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    caplog.set_level("INFO", "downpour")
    schema = {"dim": 2, "key": [{"column": "t", "raw": True}]}
    with downpour.connect() as cluster, cluster.job("private", shards=1) as job:
        counter = Counter(job)
        validation = downpour.Validation(
            lambda: {"steps": counts(job, [1])[0]}, monitor="steps:min", keep_best=True
        )
        for batch in job.loader({"t": [1]}, schema, epochs=2, validation=validation):
            counter.push(batch["t"])
        assert counts(job, [1]) == [1]
        [folder] = map(Path, re.findall(r"saving the best model in file://(.*);", caplog.text))
        assert list(folder.rglob("*.safetensors"))
        assert folder.stat().st_mode & 0o077 == 0
    assert not folder.exists()
    assert not list(tmp_path.iterdir())
