"""Runs Azurite, the emulator of Azure Blob Storage, which npm installs into `.cache/`."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from clusters import new_address
from seaweedfs import CACHE, NotInstalled

PREFIX = CACHE / "azurite"
PACKAGES = ["azurite@3.35.0", "@azure/storage-blob@12.27.0"]
KEY = "A" * 44
CREATE_CONTAINER = """
const { ContainerClient, StorageSharedKeyCredential } = require("@azure/storage-blob");
const [url, key] = process.argv.slice(1);
new ContainerClient(url, new StorageSharedKeyCredential("team", key)).create();
"""


@contextmanager
def start(directory: Path) -> Iterator[dict[str, str]]:
    """Serves the container `data`. Yields the variables with which Downpour connects to it."""
    program = PREFIX / "node_modules/.bin/azurite-blob"
    if not shutil.which("npm"):
        raise NotInstalled("needs npm to install Azurite")
    if not program.exists():
        subprocess.run(["npm", "install", "--silent", f"--prefix={PREFIX}", *PACKAGES], check=True)
    host, port = new_address().split(":")
    url = f"http://{host}:{port}/team"
    flags = f"--blobHost {host} --blobPort {port} --inMemoryPersistence --disableTelemetry --silent"
    command = [
        "env",
        f"AZURITE_ACCOUNTS=team:{KEY}",
        program,
        *flags.split(),
        "--skipApiVersionCheck",
    ]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE) as server:
        try:
            next(line for line in server.stdout if b"listens" in line)
            subprocess.run(
                ["node", "-e", CREATE_CONTAINER, f"{url}/data", KEY], cwd=PREFIX, check=True
            )
            yield {
                "AZURE_STORAGE_ACCOUNT_NAME": "team",
                "AZURE_STORAGE_ACCOUNT_KEY": KEY,
                "AZURE_STORAGE_ENDPOINT": url,
                "AZURE_ALLOW_HTTP": "true",
            }
        finally:
            server.kill()
