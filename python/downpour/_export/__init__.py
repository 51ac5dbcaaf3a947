"""Exports a job's model from a new checkpoint."""

import json
import logging
import os
import tempfile
from contextlib import closing
from pathlib import Path
from typing import TYPE_CHECKING, Any

from tqdm.auto import tqdm

from downpour import _check, _native
from downpour._export import _graph
from downpour._worker import Worker
from downpour.errors import CheckpointError, DownpourError, UsageError

if TYPE_CHECKING:
    from downpour._job import Job

_log = logging.getLogger("downpour")

#: The coordinators' limit on the length of a label.
_LABEL_BYTES_MAX = 448 << 10


def export(
    job: "Job", worker: Worker, path: str, given: tuple[Any, ...], options: dict[str, Any]
) -> dict[str, Any]:
    """`given` holds the `example`, `predict` and `outputs` of `Job.export`, `options` the rest."""
    destination = _check.location("path", path)
    directory = destination.directory()
    if directory and _is_in_use(directory):
        raise ValueError(f"path must be empty or not exist, but {path!r} is in use")
    if job.checkpoints is None and not worker.session.is_on_this_machine:
        raise UsageError(
            "an export is made from a checkpoint; pass a location that the servers can write to "
            "as `checkpoints` to cluster.job()"
        )
    if worker.model is not None and not worker.model.step.is_open:
        job.refresh()
    network, notes = _network(worker, given)
    # The system's temporary directory may be too small for a checkpoint.
    parents = Path(directory).parents if directory else ()
    parent = next((folder for folder in parents if folder.exists()), tempfile.gettempdir())
    with closing(_native.Scratch(str(parent))) as scratch:
        graph = None if network is None else json.dumps(network, separators=(",", ":"))
        if graph is not None:
            _store(worker, graph)
        location = job.checkpoints or _native.Location(f"{scratch.path}/checkpoints").uri()
        source = {
            "location": location,
            "job": worker.session.native.name(),
            "checkpoint": job.save(location),
        }
        target = {"path": directory or destination.uri(), "graph": graph}
        with closing(_Progress()) as progress:
            try:
                result = _native.export(options | source | target, progress)
            except CheckpointError as error:
                raise CheckpointError(f"cannot export job {job.name!r}: {error}") from None
    exported: dict[str, Any] = json.loads(result)
    for warning in exported["warnings"]:
        _log.warning("%s", warning)
    return exported if network is None else exported | {"predictions": notes}


class _Progress:
    """Logs each stage of an export, and draws its bar on a terminal or in a notebook."""

    def __init__(self) -> None:
        self._stage: str | None = None
        self._bar: Any = None

    def __call__(self, stage: str, done: int, total: int, unit: str) -> None:
        if stage != self._stage:
            self.close()
            _log.info("export: %s %d of %d %s", stage, done, total, unit)
            self._stage = stage
            self._bar = tqdm(
                desc=f"export: {stage}",
                total=total,
                unit="B" if unit == "bytes" else f" {unit}",
                unit_scale=unit == "bytes",
                leave=False,
                disable=None,
            )
        self._bar.update(done - self._bar.n)

    def close(self) -> None:
        if self._bar is not None:
            self._bar.close()


def _is_in_use(path: str) -> bool:
    # What a killed export left behind must not block the next one.
    _native.Scratch.sweep(path)
    return os.path.exists(path) and (not os.path.isdir(path) or bool(os.listdir(path)))


def _network(
    worker: Worker, given: tuple[Any, ...]
) -> tuple[dict[str, Any] | None, dict[str, str]]:
    """Converts the model. A failure is only a warning if the caller did not ask for a network."""
    is_requested = any(value is not None for value in given)
    if worker.model is None and not is_requested:
        return None, {}
    model = worker.require_model()
    earlier = model.exported or (None, None, None)
    example, predict, outputs = (
        given
        if given[0] is not None
        else (old if new is None else new for new, old in zip(given, earlier, strict=True))
    )
    if example is None and model.batch is not None:
        example = model.as_input(model.batch)
    try:
        if example is None:
            raise UsageError("`example` is required, because no loader has trained this model")
        built = _graph.build(model, example, predict, outputs)
    except Exception as error:
        if is_requested or model.exported:
            raise
        _log.warning(
            "the model's network is not exported (%s); pass `example`, and `predict` unless the "
            "model takes a Batch",
            error,
        )
        return None, {}
    model.exported = (example, predict, outputs) if is_requested else model.exported
    return built


def _store(worker: Worker, network: str) -> None:
    """Stores the network with the job, or else removes an earlier one, which would be outdated."""
    model = worker.require_model()
    cause = None
    local = [*model.module.parameters(), *model.module.buffers()] if not model.shares_dense else []
    if any(id(tensor) not in model.table_of and tensor.numel() for tensor in local):
        cause = "its dense weights are not on the servers"
    elif len(network) > _LABEL_BYTES_MAX:
        cause = f"it takes {len(network)} bytes, and the limit is {_LABEL_BYTES_MAX}"
    try:
        worker.session.native.store_graph("" if cause else network)
    except DownpourError as error:
        cause = str(error)
        worker.session.native.store_graph("")
    if cause:
        _log.warning(
            "the network is not stored with the job, because %s; this export is complete, but "
            "`psctl export` cannot use later checkpoints, and `downpour-serve --follow` needs "
            "--model and updates only the weights that are on the servers",
            cause,
        )
