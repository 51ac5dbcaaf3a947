"""Exports a job's model from a new checkpoint."""

import json
import logging
import os
import tempfile
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import NoReturn, TypedDict

from tqdm.auto import tqdm

from downpour import _native
from downpour._base import _check
from downpour._export import _stored
from downpour._training._model import ExportArguments
from downpour._training._worker import Worker
from downpour.data import _signature
from downpour.errors import CheckpointError, UsageError

_log = logging.getLogger("downpour")


@dataclass(frozen=True, kw_only=True)
class Options:
    """The checked arguments of `Job.export` that the native module takes."""

    rows: str
    unseen: str
    min_count: int
    data: tuple[str, ...] | None
    sampled: bool
    weights_only: bool
    checkpoint: str | None
    register: str | None
    alias: str | None


class _Table(TypedDict):
    name: str
    file: str | None
    rows: int


class _Signature(TypedDict):
    outputs: dict[str, dict[str, str | bool | None]]
    objectives: dict[str, str]
    sides: dict[str, str]
    ids: dict[str, str]


class Exported(TypedDict, total=False):
    """The result of `Job.export`. Only `registered` and `predictions` may be absent."""

    job: str
    checkpoint: str
    directory: str | None
    registered: dict[str, str | None]
    tables: list[_Table]
    parts: int
    rows: int
    dropped_rows: int
    bytes: int
    features: bool
    signature: _Signature
    scores_raw_rows: bool
    check_difference: float | None
    profile_rows: int
    prediction_change: list[float] | None
    warnings: list[str]
    predictions: dict[str, str]


def export(
    worker: Worker,
    path: str,
    given: ExportArguments,
    options: Options,
    refresh: Callable[[], None],
    save: Callable[[str], str],
) -> Exported:
    """Exports the model. `refresh` and `save` are the methods of `Job`."""
    session = worker.session
    _check_arguments(given)
    destination = _check.location("path", path)
    directory = destination.directory()
    if directory and os.path.exists(directory) and not _native.is_free_for_export(directory):
        raise ValueError(f"path must be empty or not exist, but {path!r} is in use")
    if session.checkpoints is None and options.checkpoint:
        raise ValueError("checkpoint needs the job's location; pass `checkpoints` to cluster.job()")
    if session.checkpoints is None and not session.is_on_this_machine:
        raise UsageError(
            "an export is made from a checkpoint; pass a location that the servers can write to "
            "as `checkpoints` to cluster.job()"
        )
    if worker.model is not None and not worker.model.step.is_open:
        refresh()
    graph = None
    notes: dict[str, str] = {}
    saving: AbstractContextManager[None] = nullcontext()
    if options.weights_only:
        _check_weights_only(given, options)
    elif _stored.has_example(worker.model) or given.has_any:
        model = worker.require_model()
        graph, notes = _stored.convert(model, given)
        with model.network.checking():
            _stored.store(model, graph)
        # The conversion has just compared the network with the model.
        saving = model.network.suspended()
    # The system's temporary directory may be too small for a checkpoint.
    parents = Path(directory).parents if directory else ()
    parent = next((folder for folder in parents if folder.exists()), tempfile.gettempdir())
    with closing(_native.Scratch(str(parent))) as scratch:
        location = session.checkpoints or _native.Location(f"{scratch.path}/checkpoints").uri()
        with saving:
            checkpoint = options.checkpoint or save(location)
        source = {
            "location": location,
            "job": worker.session.native.name(),
            "checkpoint": checkpoint,
            "is_named": options.checkpoint is not None,
        }
        target = {"path": directory or destination.uri(), "graph": graph}
        with closing(_Progress()) as progress:
            try:
                result = _native.export(asdict(options) | source | target, progress)
            except CheckpointError as error:
                raise CheckpointError(f"cannot export job {session.name!r}: {error}") from None
    exported: Exported = json.loads(result)
    if graph is None and worker.model is not None and not options.weights_only:
        exported["warnings"].append(
            "the export has the network that the job stored earlier, because no loader has trained "
            f"this model; if it has changed, {_stored.EXAMPLE_HINT}"
        )
    signature = exported["signature"]
    _signature.adopt_sides(session.native, signature["sides"], signature["ids"])
    for warning in exported["warnings"]:
        _log.warning("%s", warning)
    return exported if graph is None else exported | {"predictions": notes}


class _Progress:
    """Logs each stage of an export, and draws its bar on a terminal or in a notebook."""

    def __init__(self) -> None:
        self._stage: str | None = None
        self._bar: tqdm[NoReturn] | None = None

    def __call__(self, stage: str, done: int, total: int, unit: str) -> None:
        if self._bar is None or stage != self._stage:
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


def _check_arguments(given: ExportArguments) -> None:
    if given.hashed is not None and not isinstance(given.hashed, Mapping):
        raise TypeError("hashed must be a dictionary from columns to their tables or to None")
    for table in (given.hashed or {}).values():
        if table is not None:
            _check.instance("each table of hashed", table, str)
    if _check.optional_fraction("negative_sampling_rate", given.negative_sampling_rate) == 0:
        raise ValueError("negative_sampling_rate must be above 0")


def _check_weights_only(given: ExportArguments, options: Options) -> None:
    names = (*given._fields, "data", "register", "min_count")
    values = (*given, options.data, options.register, options.min_count or None)
    for name, value in zip(names, values, strict=True):
        if value is not None:
            raise ValueError(f"{name} needs the network, which weights_only=True leaves out")
