"""Stores a model's network with its job, and keeps the two equal.

docs/reference/scoring.md#the-stored-network has the rules.
"""

import json
import logging
from collections.abc import Iterable, Iterator
from itertools import chain, islice

from downpour import _native
from downpour._base import _signals
from downpour._export import _comparison, _graph, _response
from downpour._export._comparison import StoredNetwork
from downpour._export._modes import evaluating
from downpour._training import _migration
from downpour._training._model import AttachedModel, ExportArguments
from downpour.data._batch import Batch
from downpour.errors import ClusterError, DownpourError, UsageError

_log = logging.getLogger("downpour")

EXAMPLE_HINT = "pass `example` to job.export, and `predict` unless the model takes a Batch"


def has_example(model: AttachedModel | None) -> bool:
    return model is not None and (model.batch is not None or model.exported is not None)


def _completed(model: AttachedModel, given: ExportArguments) -> ExportArguments:
    """Fills in the arguments of the last export, or else a batch of the last training loader."""
    earlier = model.exported or ExportArguments()
    if given.example is None:
        pairs = zip(given, earlier, strict=True)
        given = ExportArguments._make(old if new is None else new for new, old in pairs)
    if given.example is not None:
        return given
    if model.batch is None:
        raise UsageError("`example` is required, because no loader has trained this model")
    return given._replace(example=model.as_input(model.batch))


def _map_features(example: Batch) -> list[str]:
    """Returns the features whose weights come from a map or a vector, and make a difference."""
    names = [feature.name for feature in example.features if not feature.weighted]
    weights = {name: example.bags(name).per_sample_weights for name in names}
    return [name for name, own in weights.items() if own is not None and own.ne(1).any()]


def convert(model: AttachedModel, given: ExportArguments) -> tuple[str, dict[str, str]]:
    """Returns the model's network as JSON, and a sentence on each of its predictions."""
    arguments = _completed(model, given)
    try:
        with model.running_alone(), model.network.suspended():
            network, notes = _graph.build(model, arguments)
    except Exception as error:
        if given.has_any or model.exported or isinstance(error, (DownpourError, ImportError)):
            raise
        raise UsageError(
            f"the model cannot be converted with a batch of its loader ({error}); {EXAMPLE_HINT}"
        ) from error
    if given.has_any:
        model.exported = arguments
    if isinstance(given.example, Batch) and (maps := _map_features(given.example)):
        # No loader may have seen the data.
        _native.add_map_features(model.native, maps)
    automatic = (
        isinstance(arguments.example, Batch) and not arguments._replace(example=None).has_any
    )
    return json.dumps(network | {"automatic": automatic}), notes


def store(model: AttachedModel, network: str) -> None:
    """Stores the network with the job, or else removes an earlier one, which would be outdated."""
    try:
        model.native.store_graph(network)
    except DownpourError as error:
        model.network.may_convert = False
        model.native.withdraw_graph()
        _log.warning(
            "the network is not stored with the job, because %s; only job.export can export the "
            "model, and `downpour-serve --follow` needs --model",
            error,
        )
    else:
        model.network.may_convert = True
        model.network.stored_name = model.native.graph_name()


def _convert_and_store(model: AttachedModel) -> None:
    try:
        network, _ = convert(model, ExportArguments())
    except ClusterError:
        # This says nothing about the model.
        raise
    except Exception as error:
        # Training does not need the network, but an earlier one may not fit the new weights.
        model.network.may_convert = False
        model.native.withdraw_graph()
        _log.warning(
            "the job has no network for `downpour-serve --follow` and `psctl export`, and a server "
            "that has an earlier one stays at its version: %s",
            error,
        )
    else:
        store(model, network)


def _read(model: AttachedModel) -> StoredNetwork | None:
    text = model.native.graph()
    stored: StoredNetwork | None = None if text is None else json.loads(text)
    return stored


def verify(model: AttachedModel) -> None:
    """Compares the stored network with the model, and replaces or withdraws one that differs."""
    name = model.native.graph_name()
    if name is None:
        return
    if (stored := _read(model)) is not None:
        if _matches(model, stored, is_own=name == model.network.stored_name):
            return
        # This process may not live to store the new one.
        model.native.withdraw_graph()
    difference = f"the model computes something else than the network of job {model.name!r}"
    # A worker that has been told to stop needs its time for the last checkpoint.
    if model.network.may_convert and not _signals.is_terminated():
        model.network.warn_once(
            f"{difference}, so it is converted again; if training changes a number of the model, "
            "keep that in a buffer, which needs no conversion"
        )
        _convert_and_store(model)
        if model.network.may_convert:
            model.session.saves.note_update()
    elif stored is not None:
        _log.warning(
            "%s, so model servers keep their version until job.export or job.fit on a stream "
            "stores the new one",
            difference,
        )


def _matches(model: AttachedModel, stored: StoredNetwork, is_own: bool) -> bool:
    arguments = None
    if is_own:
        arguments = _completed(model, ExportArguments())
    elif stored.get("automatic") and model.batch is not None:
        arguments = ExportArguments(model.as_input(model.batch))
    model.network.may_convert = arguments is not None or model.exported is not None
    with model.running_alone(), evaluating(model) as copies:
        matches = None
        if arguments is not None:
            matches = _comparison.matches(model, copies, stored, arguments)
        if matches is None:
            matches = _response.matches(model, copies, stored.get("response"))
    if matches is None and model.network.have_attributes_changed():
        return False
    if matches is None:
        model.network.warn_once(
            f"job {model.name!r} keeps the network of an earlier job.export, which this worker "
            "cannot compare with its model; if the model has changed since, export it again"
        )
    return matches is not False


def storing_network(model: AttachedModel, batches: Iterable[Batch]) -> Iterator[Batch]:
    """Yields the batches of a stream, and stores the network as soon as the model has an example.

    A stream has no end at which to export, and a server that follows the job needs the network.
    """
    remaining = iter(batches)
    stored = _read(model) if model.exported is None else None
    if stored is None:
        had_arguments = model.exported is None and _migration.needs_export(model.session)
    else:
        had_arguments = not stored.get("automatic")
    if had_arguments:
        first = list(islice(remaining, 1))
        # Once that network is withdrawn, a restart would store one with other results.
        if first and not (stored and _matches(model, stored, is_own=False)):
            raise UsageError(
                "the model computes something else than the network that an earlier job.export has "
                "stored, which had arguments; export this model before it trains on the stream"
            )
        yield from chain(first, remaining)
        return
    if not has_example(model):
        with model.network.suspended():
            yield from islice(remaining, 1)
    if has_example(model):
        with model.network.checking():
            _convert_and_store(model)
    yield from remaining
