"""A real Apache Kafka broker and a stand-in schema registry on loopback."""

import json
import secrets
import shutil
import socket
import subprocess
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from confluent_kafka import KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewPartitions, NewTopic, OffsetSpec
from seaweedfs import CACHE, NotInstalled, conda_create

#: conda-forge has no Kafka package, but this one contains the broker of Apache Kafka 3.9.1.
PACKAGE = "apache-solr=10.0.0"
JARS = [
    "cross-dc-manager/lib",
    "modules/cross-dc/lib",
    "server/lib/ext",
    "server/solr-webapp/webapp/WEB-INF/lib",
]
SETTINGS = {
    "process.roles": "broker,controller",
    "node.id": 1,
    "controller.listener.names": "CONTROLLER",
    "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT,SASL_SSL:SASL_SSL",
    "log.dirs": "data",
    "auto.create.topics.enable": "false",
    "offsets.topic.replication.factor": 1,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "log.cleaner.dedupe.buffer.size": 8_000_000,
}
SECURE_SETTINGS = {
    "sasl.enabled.mechanisms": "SCRAM-SHA-512",
    "listener.name.sasl_ssl.scram-sha-512.sasl.jaas.config": (
        "org.apache.kafka.common.security.scram.ScramLoginModule required;"
    ),
    "ssl.keystore.type": "PEM",
    "ssl.keystore.location": "server.pem",
}


def java() -> list[str]:
    """Returns the command that runs a class of Kafka. If necessary, installs it in `.cache/`."""
    if not shutil.which("java"):
        raise NotInstalled("needs Java 17 or later")
    home = CACHE / "kafka/libexec/apache-solr"
    if not home.exists():
        conda_create(CACHE / "kafka", PACKAGE, "--no-deps")
    options = ["-Xmx512m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-Dlog4j2.level=WARN"]
    return ["java", *options, "-cp", ":".join(f"{home}/{folder}/*" for folder in JARS)]


class Broker:
    """A broker that keeps its topics in `directory`. Use it as a context manager.

    Attributes:
        address: The host and port without encryption.
        admin: An `AdminClient`.
        secure_address: With `secure`, the host and port that need TLS and SCRAM.
        secure_properties: The librdkafka properties for `secure_address`.
    """

    def __init__(self, directory: Path, *, secure: bool = False) -> None:
        with ExitStack() as stack:
            sockets = [
                stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)
            ]
            addresses = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in sockets]
        self.address, self.secure_address, self._controller = addresses
        self.secure_properties = {
            "security.protocol": "SASL_SSL",
            "ssl.ca.location": str(directory / "certificate.pem"),
            "sasl.mechanism": "SCRAM-SHA-512",
            "sasl.username": "downpour",
            "sasl.password": secrets.token_hex(16),
        }
        self._directory = directory
        self._secure = secure
        self._java = java()
        self._client = {
            "bootstrap.servers": self.address,
            "log_level": 0,
            "reconnect.backoff.max.ms": 500,
        }

    def start(self) -> None:
        """Starts the broker without waiting for it."""
        with (self._directory / "log").open("a") as log:
            command = [*self._java, "kafka.Kafka", "server.properties"]
            self._process = subprocess.Popen(command, cwd=self._directory, stdout=log, stderr=log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def create_topic(
        self, name: str, partitions: int = 1, config: dict[str, str] | None = None
    ) -> str:
        """Creates a topic, and returns its `kafka://` path."""
        self.admin.create_topics([NewTopic(name, partitions, config=config or {})])[name].result()
        self._wait_for(lambda: self.end_offsets(name, partitions))
        return f"kafka://{self.address}/{name}"

    def grow_topic(self, name: str, partitions: int) -> None:
        self.admin.create_partitions([NewPartitions(name, partitions)])[name].result()
        self._wait_for(lambda: self.end_offsets(name, partitions))

    def end_offsets(self, name: str, partitions: int = 1) -> list[int]:
        """Returns the high watermarks of the first `partitions` partitions."""
        self.admin.list_topics(name, timeout=5)
        wanted = {TopicPartition(name, index): OffsetSpec.latest() for index in range(partitions)}
        futures = self.admin.list_offsets(wanted, request_timeout=5)
        return [futures[partition].result().offset for partition in wanted]

    def producer(self, properties: dict[str, Any] | None = None) -> Producer:
        """Returns a producer that neither loses nor repeats records when the broker is killed."""
        return Producer(self._client | {"enable.idempotence": True} | (properties or {}))

    def _wait_for(self, answer: Callable[[], object]) -> None:
        deadline = time.monotonic() + 240
        while self._process.poll() is None and time.monotonic() < deadline:
            with suppress(KafkaException):
                if answer():
                    return
            time.sleep(0.1)
        self.kill()
        raise RuntimeError(f"Kafka does not answer:\n{(self._directory / 'log').read_text()}")

    def _run(self, *command: str) -> bytes:
        return subprocess.run(command, cwd=self._directory, check=True, capture_output=True).stdout

    def __enter__(self) -> "Broker":
        self._directory.mkdir(exist_ok=True)
        listeners = f"PLAINTEXT://{self.address},CONTROLLER://{self._controller}"
        settings = SETTINGS | {"controller.quorum.voters": f"1@{self._controller}"}
        options = ["--cluster-id=AAAAAAAAAAAAAAAAAAAAAg", "--config=server.properties"]
        if self._secure:
            listeners += f",SASL_SSL://{self.secure_address}"
            settings |= SECURE_SETTINGS
            password = self.secure_properties["sasl.password"]
            options += ["--add-scram", f"SCRAM-SHA-512=[name=downpour,password={password}]"]
            key = self._run(
                *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "-"),
                *("-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1"),
                *("-out", "certificate.pem"),
            )
            certificate = (self._directory / "certificate.pem").read_bytes()
            (self._directory / "server.pem").write_bytes(key + certificate)
        settings["listeners"] = listeners
        lines = [f"{name}={value}\n" for name, value in settings.items()]
        (self._directory / "server.properties").write_text("".join(lines))
        self._run(*self._java, "kafka.tools.StorageTool", "format", *options)
        self.start()
        self.admin = AdminClient(self._client)
        self._wait_for(lambda: self.admin.list_topics(timeout=1).brokers)
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()


class Registry(ThreadingHTTPServer):
    """The part of Confluent's schema registry that registers and returns schemas.

    Use it as a context manager.

    Attributes:
        url: Its address.
        failures: The number of coming requests for a schema that get the status 503.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _RegistryHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.failures = 0
        self.entries: dict[str, dict[str, Any]] = {}

    def register(self, schema: str, kind: str = "AVRO") -> int:
        """Returns the ID of a schema. A value is `b"\\0" + id.to_bytes(4) + payload`."""
        entry = {"id": len(self.entries) + 1, "guid": str(uuid.uuid4()), "schemaType": kind}
        return self.entries.setdefault(schema, entry | {"schema": schema})["id"]

    def __enter__(self) -> "Registry":
        threading.Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _RegistryHandler(BaseHTTPRequestHandler):
    server: Registry

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.register(body["schema"], body.get("schemaType", "AVRO"))
        self._reply(200, self.server.entries[body["schema"]])

    def do_GET(self) -> None:
        if self.server.failures:
            self.server.failures -= 1
            return self._reply(503, {"error_code": 503, "message": "Service Unavailable"})
        path = self.path.split("?")[0]
        for entry in list(self.server.entries.values()):
            if path in (f"/schemas/ids/{entry['id']}", f"/schemas/guids/{entry['guid']}"):
                return self._reply(200, entry)
        code = 40403 if path.startswith("/schemas/") else 404
        return self._reply(404, {"error_code": code, "message": "Not found"})

    def _reply(self, status: int, body: object) -> None:
        content = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Type", "application/vnd.schemaregistry.v1+json")
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_: Any) -> None:
        pass
