"""The client of the scenario `group`. It keeps its connections open, and never repeats a request.

`steady_client.py SERVICE` expects the scores of `COUNTS`. On SIGINT, it prints what it has seen.
"""

import http.client
import json
import os
import random
import signal
import socket
import ssl
import sys
import threading
import time
import urllib.request
from pathlib import Path

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
# The records of each key. None has zero, which is the score of a missing row.
COUNTS = [1 + key % 5 for key in range(300)]
REQUEST = {"inputs": [{"name": "key", "datatype": "INT64", "shape": [len(COUNTS)], "data": list(range(len(COUNTS)))}]}
CONNECTIONS = 4
# The name of the Service in the certificate.
HOST = "models.test"


def connect(address, authority):
    """Opens a connection to `address`, and verifies the certificate against the PEM text `authority`."""
    host, _, port = address.rpartition(":")
    connection = http.client.HTTPConnection(HOST)
    stream = socket.create_connection((host, int(port)), timeout=30)
    connection.sock = ssl.create_default_context(cadata=authority).wrap_socket(stream, server_hostname=HOST)
    return connection


def infer(connection, token):
    """Returns the version and the scores."""
    connection.request("POST", "/v2/models/clicks/infer", json.dumps(REQUEST), {"Authorization": f"Bearer {token}"})
    response = connection.getresponse()
    body = response.read()
    if response.status != 200:
        raise http.client.HTTPException(f"status {response.status}: {body.decode()}")
    answer = json.loads(body)
    return answer["model_version"], answer["outputs"][0]["data"]


def ready_pods(service):
    """Returns the name and the address of each pod behind a Service, so that the test needs no kube-proxy."""
    namespace = (ACCOUNT / "namespace").read_text()
    request = urllib.request.Request(
        f"https://kubernetes.default.svc/apis/discovery.k8s.io/v1/namespaces/{namespace}/endpointslices"
        f"?labelSelector=kubernetes.io/service-name={service}",
        headers={"Authorization": f"Bearer {(ACCOUNT / 'token').read_text()}"},
    )
    with urllib.request.urlopen(request, context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt")) as response:
        endpoints = [endpoint for item in json.load(response)["items"] for endpoint in item["endpoints"] or []]
    ready = [endpoint for endpoint in endpoints if endpoint["conditions"]["ready"]]
    return [(endpoint["targetRef"]["name"], endpoint["addresses"][0] + ":8080") for endpoint in ready]


def main(service):
    is_over = threading.Event()
    signal.signal(signal.SIGINT, lambda *_: is_over.set())
    counts = {"requests": 0, "requests_failed": 0, "answers_wrong": 0}
    connections = {}
    owners = set()
    versions = set()
    while not is_over.is_set():
        # Like kube-proxy, the client learns of a change with a delay.
        pods = ready_pods(service)
        for slot in 3 * list(range(CONNECTIONS)):
            time.sleep(0.1)
            counts["requests"] += 1
            pod, connection = connections.pop(slot, (None, None))
            try:
                if not connection:
                    pod, address = random.choice(pods)
                    connection = connect(address, os.environ["AUTHORITY"])
                version, scores = infer(connection, os.environ["TOKEN"])
            except (OSError, IndexError, http.client.HTTPException) as error:
                print(f"{time.strftime('%H:%M:%S')} a request to {pod} failed: {error!r}", file=sys.stderr)
                counts["requests_failed"] += 1
                continue
            if scores != COUNTS:
                print(f"{time.strftime('%H:%M:%S')} {pod} gave wrong scores of {version}", file=sys.stderr)
                counts["answers_wrong"] += 1
            owners.add(pod.rpartition("-")[0])
            versions.add(version)
            # A response with `Connection: close` has closed the socket.
            if connection.sock:
                connections[slot] = pod, connection
    print(json.dumps(counts | {"answered_by": sorted(owners), "versions": len(versions)}))
    sys.exit(bool(counts["requests_failed"] or counts["answers_wrong"]))


if __name__ == "__main__":
    main(sys.argv[1])
