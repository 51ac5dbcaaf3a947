"""Exports a job's model through `psctl export`."""

import json
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import TYPE_CHECKING, Any

from downpour import _onnx
from downpour._programs import LAUNCHER
from downpour.errors import CheckpointError, UsageError

if TYPE_CHECKING:
    from downpour._job import Job


def export(job: "Job", directory: str, example: Any) -> None:
    if "://" in directory:
        raise ValueError(f"directory must be on a local file system, got {directory!r}")
    if os.path.exists(directory) and (not os.path.isdir(directory) or os.listdir(directory)):
        raise ValueError(f"directory must be empty or not exist, but {directory!r} is in use")
    if job.checkpoints is None and not job._cluster._is_on_this_machine():
        raise UsageError(
            "an export is made from a checkpoint; pass a location that the servers can write to "
            "as `checkpoints` to cluster.job()"
        )
    if example is not None:
        _onnx.require_packages()
        job._attached()
    parent = os.path.dirname(os.path.abspath(directory))
    os.makedirs(parent, exist_ok=True)
    # The files appear together, so a failure leaves nothing that looks like a model.
    with tempfile.TemporaryDirectory(prefix=".downpour-export-", dir=parent) as scratch:
        location = job.checkpoints or f"file://{scratch}/checkpoints"
        files = os.path.join(scratch, "files")
        if job._model is not None and not job._model.in_step:
            job.refresh()
        arguments = [job._native.name(), "--from", location, "--checkpoint", job.save(location)]
        command = [*LAUNCHER, "psctl", "export", *arguments, "--to", files]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode != 0:
            raise CheckpointError(f"cannot export job {job.name!r}: {result.stderr.strip()}")
        if example is not None:
            graph = _onnx.export(job._attached(), example, os.path.join(files, "dense.onnx"))
            features = Path(files, "features.json")
            described = {**json.loads(features.read_bytes()), "onnx": graph}
            features.write_text(json.dumps(described, indent=2) + "\n")
        os.makedirs(directory, exist_ok=True)
        for name in os.listdir(files):
            shutil.move(os.path.join(files, name), directory)
