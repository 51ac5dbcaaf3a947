"""A real S3 server on loopback."""

import os
import secrets
import shutil
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

from pyarrow import fs

PACKAGE = "seaweedfs=4.18"
CACHE = Path(__file__).resolve().parents[2] / ".cache"
#: Each server has an HTTP port and a gRPC port.
PORTS = [
    f"{service}.port{kind}"
    for service in ("s3", "master", "volume", "filer")
    for kind in ("", ".grpc")
]


class NotInstalled(Exception):
    """A server is not installed, and there is no program that could install it."""


def install(program: str = "weed", package: str = PACKAGE) -> str:
    """Returns the path of `program`. If necessary, installs it from conda-forge into `.cache/`."""
    prefix = CACHE / package.split("=")[0]
    if found := shutil.which(program, path=prefix / "bin") or shutil.which(program):
        return found
    conda_create(prefix, package)
    return str(prefix / "bin" / program)


def conda_create(prefix: Path, package: str, *options: str) -> None:
    conda = next(filter(None, map(shutil.which, ["micromamba", "mamba", "conda"])), None)
    if not conda:
        raise NotInstalled(f"needs micromamba or conda to install {package}")
    channel = ["--override-channels", "--channel=conda-forge"]
    command = [conda, "create", "--yes", "--quiet", f"--prefix={prefix}", *channel, package]
    subprocess.run([*command, *options], check=True, stdout=subprocess.DEVNULL)


class SeaweedFS:
    """A server that keeps its objects in `directory` and has the bucket `data`.

    Attributes:
        environment: The variables with which Downpour connects to it.
        port: The port of the S3 API.
    """

    def __init__(self, directory: Path) -> None:
        with ExitStack() as stack:
            sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in PORTS]
            ports = [listener.getsockname()[1] for listener in sockets]
        self._directory = directory
        self._command = [
            install(),
            # `weed mini` would also start an admin server that listens on every address.
            *("server", "-s3", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=256"),
            # By default, it refuses writes to a disk that is 99% full, however large the disk is.
            *("-volume.max=32", "-volume.minFreeSpace=100MiB"),
            f"-dir={directory}",
            *(f"-{name}={port}" for name, port in zip(PORTS, ports, strict=True)),
            *("-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"),
        ]
        self.port, self._ports = ports[0], ports
        self.environment = {
            "AWS_ENDPOINT": f"http://127.0.0.1:{self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_REGION": "us-east-1",
            "AWS_ACCESS_KEY_ID": "downpour",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
        }
        # Otherwise the AWS library in pyarrow asks the cloud's metadata service for a region.
        os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
        self._client = fs.S3FileSystem(
            endpoint_override=self.environment["AWS_ENDPOINT"],
            region=self.environment["AWS_REGION"],
            access_key=self.environment["AWS_ACCESS_KEY_ID"],
            secret_key=self.environment["AWS_SECRET_ACCESS_KEY"],
            allow_bucket_creation=True,
        )

    def start(self) -> None:
        """Starts the server without waiting for it."""
        with (self._directory / "log").open("a") as log:
            environment = os.environ | self.environment
            self._process = subprocess.Popen(self._command, env=environment, stdout=log, stderr=log)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        # A killed server leaves its Unix sockets behind.
        for port in self._ports:
            for path in Path("/tmp").glob(f"seaweedfs-*-{port}.sock"):
                path.unlink()

    def upload(self, local: Path) -> str:
        """Copies a file or a directory into the bucket, and returns its URL."""

        def copy(path: Path) -> None:
            key = f"data/{path.relative_to(local.parent)}"
            with self._client.open_output_stream(key, None) as out, path.open("rb") as file:
                shutil.copyfileobj(file, out)

        with ThreadPoolExecutor(16) as pool:
            list(pool.map(copy, filter(Path.is_file, [local, *local.rglob("*")])))
        return f"s3://data/{local.name}"

    def read(self, key: str) -> bytes:
        with self._client.open_input_stream(key) as stream:
            return stream.read()

    def __enter__(self) -> "SeaweedFS":
        self._directory.mkdir(exist_ok=True)
        self.start()
        deadline = time.monotonic() + 120
        while True:
            try:
                self._client.create_dir("data")
                # A new server stalls one of its first writes while it waits for more volumes.
                for _ in range(3):
                    with self._client.open_output_stream("data/ready") as stream:
                        stream.write(bytes(4096))
                self._client.delete_file("data/ready")
                return self
            except OSError as error:
                if self._process.poll() is not None or time.monotonic() > deadline:
                    self.kill()
                    log = (self._directory / "log").read_text()
                    raise RuntimeError(f"SeaweedFS did not start:\n{log}") from error
                time.sleep(0.1)

    def __exit__(self, *_: object) -> None:
        self.kill()
