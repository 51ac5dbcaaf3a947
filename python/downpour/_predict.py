"""Scores frames with an exported model. This needs neither PyTorch nor a cluster."""

import json
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypedDict, TypeVar

from downpour import _native, _programs  # noqa: F401 (_programs locates ONNX Runtime)
from downpour._base import _check
from downpour._evaluation._report import Report
from downpour._importance import Importance, ImportanceReport
from downpour._recommend import _evaluate, _samples
from downpour._recommend._requests import Events, plain
from downpour._recommend._samples import RankerSamples
from downpour.data import _frames
from downpour.data._source import Data, Source
from downpour.errors import ModelError, UsageError

Frame = TypeVar("Frame")


class Input(NamedTuple):
    """A column that a model reads."""

    #: A dot in the name selects a field of a struct.
    name: str
    #: `key` (one value or a list), `number`, `numbers` (a list) or `weights` (of another column).
    #: A history may also have `times`, `parallel_numbers`, and the `time` of the prediction.
    kind: str
    #: The length of each list of `numbers`.
    length: int | None = None


class Output(NamedTuple):
    """A column that a model predicts."""

    name: str
    #: The number of floats per row.
    width: int
    #: Whether `Model.predict` returns it only on request.
    optional: bool


class Drift(TypedDict):
    """How one feature or score differs from its training data (docs/guides/drift.md)."""

    name: str
    psi: float | None
    psi_limit: float | None
    missing: float
    training_missing: float | None
    keys: int
    unseen_keys: int
    unseen: float | None
    unseen_limit: float | None
    drifted: bool


class DriftReport(TypedDict):
    """The result of `Model.drift`."""

    rows: int
    features: list[Drift]
    scores: list[Drift]
    alerts: list[str]


class Item(TypedDict, total=False):
    """A recommended item. It has `outputs` and `attributes` only if the request names some."""

    id: int | str
    score: float | None
    outputs: dict[str, float]
    attributes: dict[str, object]


class Recommendations(TypedDict, total=False):
    """The result of `Recommender.recommend`. It has a `ranker_version` only with a ranker."""

    model_version: str
    ranker_version: str
    items: list[Item]
    unknown: list[int | str]
    fallback: str | None


class Model:
    """One version of an exported model, from `downpour.load`.

    Threads and forked processes can share it. A pickle holds only its path and version.

    Attributes:
        path: The absolute path or the URL of the export.
        job: The name of the job that trained the model.
        version: The name of the checkpoint that was exported.
        inputs: The columns that a frame must have.
        outputs: The columns that the model predicts.
        classes: For each output of a multiclass label, the classes in the order of its values.

    Examples:
        >>> job = cluster.job("exported")
        >>> optimizer = job.optimizer(Net())
        >>> for batch in job.loader("clicks.csv", schema):
        ...     pass  # Train here.
        >>> summary = job.export("model")
        >>> model = downpour.load("model")
        >>> offers = {"user": ["ada", "eve"], "item": ["book", "pen"], "price": [4.5, 1.5]}
        >>> model.predict(offers)["click"].shape
        (2,)
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        location = _check.location("path", path)
        self.path = location.directory() or location.uri()
        self.native = _native.Model(self.path)
        self._aliases = self.native.aliases()
        self.job = self.native.job()
        self.version = self.native.version()
        self.inputs = tuple(map(Input._make, self.native.inputs()))
        self.outputs = tuple(map(Output._make, self.native.outputs()))
        self.classes = {name: tuple(names) for name, names in self.native.classes().items()}

    def predict(self, frame: Frame, outputs: str | Sequence[str] | None = None) -> Frame:
        """Scores each row of a frame, on the calling thread and without holding the GIL.

        Args:
            frame: A pandas or Polars `DataFrame`, an Arrow `Table` or `RecordBatch`, or a
                dictionary of lists or arrays. It has the raw columns, as in the training data.
                Other columns are ignored. None, NaN and NA are missing values.
            outputs: The names of the outputs to return. Default: all that are not optional. A
                retriever's vector `user` or `item` alone needs only the columns of its side. Both
                are the vectors that `Recommender` uses.

        Returns:
            A frame of the same kind with one float32 column per output, and with the index of a
            pandas frame. A binary label gives a probability. A wide output gives an array per row,
            such as the probabilities of the `classes` of a multiclass label.

        Raises:
            DataError: A column is absent, or a value is invalid, such as an ID that has lost digits
                in a float column. Rows are counted from 1.
        """
        names = [output.name for output in self.outputs]
        if outputs is None:
            outputs = [output.name for output in self.outputs if not output.optional]
        wanted = [outputs] if isinstance(outputs, str) else list(outputs)
        for name in (name for name in wanted if name not in names):
            raise UsageError(f"the model has no output {name!r}; it has {', '.join(names)}")
        indices = [names.index(name) for name in wanted]
        columns = {}
        flat = self.native.predict(self._stream(frame, indices), indices)
        for index, values in zip(indices, flat, strict=True):
            name, width, _ = self.outputs[index]
            columns[name] = values if width == 1 else values.reshape(-1, width)
        result: Frame = _frames.like(frame, columns)
        return result

    def drift(self, frame: object) -> DriftReport:
        """Compares a frame with the training data. `frame` and errors are as in `predict`.

        Returns:
            `rows`, the lists `features` and `scores`, and `alerts`, which has a sentence for each
            entry that has drifted. docs/guides/drift.md describes the entries.
        """
        report: DriftReport = json.loads(self.native.drift(self._stream(frame)))
        return report

    def importance(
        self,
        frame: object,
        label: str | None = None,
        *,
        metric: str | None = None,
        repeats: int = 5,
        seed: int = 0,
    ) -> ImportanceReport:
        """Measures how much worse a metric becomes when each input column is shuffled in turn.

        It scores the frame `repeats` times for each column, so pass a sample of large data
        (docs/reference/evaluation.md#importance). Source: Breiman, "Random Forests", 2001.

        Args:
            frame: As in `predict`, with the label's column too. Use rows that were not trained on.
            label: The label to score. Default: the first.
            metric: "logloss" (default) or "auc" for a binary or a multiclass label. A regression
                has "rmse", and a ranking objective has "ndcg@10".
            repeats: The number of shuffles of each column, at least 2.
            seed: The seed of the shuffles.

        Returns:
            The `label`, the `metric`, its `baseline` without a shuffle, the number of `rows` that
            count, and `features`, with the most important first. Each has a `name`, the `columns`
            that were shuffled together, the mean `importance`, and its `std` over the shuffles.

        Raises:
            DataError: A column is absent, a value is invalid, or the metric is undefined.
            UsageError: The model predicts no label, as is the case for a retriever.

        Examples:
            >>> job = cluster.job("explained")
            >>> history = job.fit(Net(), "clicks.csv", schema)
            >>> summary = job.export("explained")
            >>> rows = {"user": ["ada", "alan"], "item": ["book", "pen"], "price": [4.5, 1.5]}
            >>> report = downpour.load("explained").importance(rows | {"click": [1, 0]})
            >>> report["metric"], report["rows"]
            ('logloss', 2)
        """
        repeats = _check.integer("repeats", repeats, 2)
        seed = _check.integer("seed", seed, 0, 2**64 - 1)
        return Importance(self.native, label, metric).measure(frame, repeats, seed)

    def _stream(self, frame: object, outputs: Sequence[int] = ()) -> object:
        present = _frames.column_names(frame, "frame")
        names = _frames.spellings(self.native.columns_for(outputs), self._aliases, present)
        return _frames.select(frame, names).__arrow_c_stream__()

    def __reduce__(self) -> tuple[Callable[[str, str], "Model"], tuple[str, str]]:
        return _reload, (self.path, self.version)

    def __repr__(self) -> str:
        return f"<downpour.Model {self.job!r}, version {self.version}>"


class Recommender:
    """Recommends the items of a catalog, as the model server does (docs/guides/recommend.md).

    Args:
        model: A retrieval model or a ranking model, from `downpour.load`.
        catalog: Files or a frame with one row per item. It has the models' columns that describe
            an item, and any other attributes. It is read once.
        id: The column of IDs. Default: the one that is named like `item_id`, `item` or `id`.
        ranker: A model that orders the items that `model` has retrieved.

    Attributes:
        unseen: For each of the items' features, the share of its keys that `model` has not seen.

    Raises:
        DataError: The catalog cannot be read.
        ModelError: The catalog does not fit a model, or the model knows none of its items.

    Examples:
        >>> job = cluster.job("recommended")
        >>> history = job.fit(Net(), "clicks.csv", schema)
        >>> summary = job.export("ranker")
        >>> items = {"item": ["book", "pen"], "price": [4.5, 1.5]}
        >>> recommender = downpour.Recommender(downpour.load("ranker"), items)
        >>> found = recommender.recommend({"user": "ada"}, filter="price < 2")
        >>> [item["id"] for item in found["items"]]
        ['pen']
    """

    def __init__(
        self, model: Model, catalog: Data, *, id: str | None = None, ranker: Model | None = None
    ) -> None:
        expected = "a result of downpour.load"
        _check.instance("model", model, Model, expected)
        second = (
            None if ranker is None else _check.instance("ranker", ranker, Model, expected).native
        )
        source = Source("catalog", catalog)
        self._ranker = None if ranker is None else ranker.job
        self._models = [model.native, *([] if second is None else [second])]
        self.native = _native.Recommender(model.native, second, source.paths, id)
        self.unseen = dict(self.native.unseen())

    def recommend(
        self, user: Mapping[str, object] | None = None, k: int | None = None, **request: object
    ) -> Recommendations:
        """Returns the best items, on the calling thread and without holding the GIL.

        Args:
            user: A value or `None` for each of the models' columns that the catalog lacks.
            k: The number of items. Default: 10, or all `candidates`.
            **request: Other fields of the server's request: `filter`, `exclude`, `candidates`,
                `similar_to`, `retrieve`, `output` and `attributes`. To order by a weighted sum of
                a ranker's outputs, pass `output={"click": 1, "buy": 3}`.

        Returns:
            The server's response: `items` with each one's `id` and `score`, the `unknown`
            candidates, and the `fallback` that a user without any usable input got.

        Raises:
            DataError: A field is invalid.
        """
        fields = plain(dict(user=user, k=k, ranker=self._ranker, **request))
        response: Recommendations = json.loads(self.native.recommend(json.dumps(fields)))
        return response

    def evaluate(
        self,
        data: Data,
        k: int | Sequence[int] = 10,
        *,
        exclude: Data | None = None,
        **request: object,
    ) -> Report:
        """Scores the lists that `recommend` returns, with the metrics of a retriever.

        Each row of `data` is a request and the item that its user then chose. Rows of one user
        with equal values are one request. All rows are held in memory.

        Args:
            data: Files or a frame with the catalog's column of IDs and the users' columns. If it
                has the first label of `model`, only rows in which that is above 0 count.
            k: The cutoffs of `recall@k`, `ndcg@k` and `hr@k`.
            exclude: Data with the items that users have already seen, such as the training data.
                Those and the items of a row's history are then neither recommended nor counted.
                Default: nothing is left out, not even a history.
            **request: The fields `filter`, `retrieve` and `output`, as for `recommend`.

        Returns:
            The metrics of the final lists. With a ranker, `retriever` has those of `model` alone.
            Unless there is a `filter`, `popularity` has those of the most popular items, if the
            model or the catalog knows them. If either is better, the report has `warnings`.
            `absent_targets` counts the events whose item the catalog lacks, which are misses.

        Raises:
            DataError: A column is absent, a value is invalid, or no row counts.
        """
        given = k if isinstance(k, Sequence) else [k]
        cutoffs = [_check.integer("k", cutoff, 1) for cutoff in given]
        if not cutoffs:
            raise ValueError("k must have at least one cutoff")
        for name in request.keys() - {"filter", "retrieve", "output"}:
            raise TypeError(f"evaluate has no argument {name!r}")
        events = Events(self.native, self._models, data, exclude)
        fields = {name: plain(value) for name, value in request.items() if value is not None}
        return _evaluate.evaluate(self.native, events, cutoffs, self._ranker, fields)

    def write_samples(
        self,
        data: Data,
        to: _check.Path,
        *,
        exclude: Data | None = None,
        keep: Sequence[str] = (),
        retrieve: int = 200,
        negatives: int = 31,
        seed: int = 0,
    ) -> RankerSamples:
        """Writes the samples from which a ranker learns to order the items that `model` retrieves.

        An event whose item is retrieved becomes a list of that item and some of the others. Each
        row has the user's columns, all of the catalog's, `retrieval_rank` (from 1),
        `retrieval_score`, the `list`, and the label `chosen` (docs/guides/recommend.md).

        Args:
            data: Events, as for `evaluate`. `model` must not have trained on them, since it ranks
                those better than any that it will meet.
            to: A new local directory, which appears only when it is complete.
            exclude: As for `evaluate`. Leave out what requests will leave out.
            keep: Further columns of `data` for the ranker, which requests must then send.
            retrieve: The number of retrieved items. Use that of the requests.
            negatives: The most other items in a list. They are drawn uniformly.
            seed: The seed of those draws.

        Returns:
            The files `train` and `validation`, a `schema` for a ranker, the number of `lists`, and
            that of the events that the retriever has `missed`.

        Raises:
            DataError: A column is absent, a value is invalid, or too few events get a list.
            UsageError: `to` exists.
        """
        directory = _check.location("to", to).directory()
        if directory is None or os.path.lexists(directory):
            raise UsageError(f"to must be a new local directory, got {os.fspath(to)!r}")
        retrieve = _check.integer("retrieve", retrieve, 2)
        negatives = _check.integer("negatives", negatives, 1)
        keep = [keep] if isinstance(keep, str) else list(keep)
        events = Events(self.native, self._models[:1], data, exclude, keep)
        seed = _check.integer("seed", seed)
        return _samples.write(events, Path(directory), keep, retrieve, negatives, seed)


def load(path: str | os.PathLike[str]) -> Model:
    """Loads the model that `psctl export` or `Job.export` wrote to a directory or a bucket.

    Tables are memory-mapped, so processes on one machine share them. The export must not be changed
    in place while it is loaded. If the tables do not fit in memory, each process caches up to
    256 MiB of frequent rows, or a quarter of the bytes in `DOWNPOUR_ROW_MEMORY`.

    Raises:
        ModelError: The export is absent or damaged, or it cannot score raw columns.
    """
    return Model(path)


def _reload(path: str, version: str) -> Model:
    model = load(path)
    if model.version != version:
        raise ModelError(
            f"{path} now has version {model.version}, but version {version} was pickled; "
            "call downpour.load again"
        )
    return model


def assist_export(path: _check.Path, timeout: float = 900.0) -> int:
    """Writes parts of the export that another process makes, and waits until it is complete.

    Call it on the other workers of a job, or in Spark or Ray tasks, while one process runs
    `job.export(path)` or `psctl export`. It needs neither a cluster nor PyTorch, but must be able
    to read the checkpoint (docs/guides/export.md#large-models).

    Args:
        path: The export's directory or bucket URI, which all processes must share.
        timeout: How long to wait while nothing changes at `path`, in seconds.

    Returns:
        The number of parts that this call has written. A small model has none to share.

    Raises:
        CheckpointError: The time is up, or a file cannot be read or written.

    Examples:
        >>> job = cluster.job("assisted")
        >>> optimizer = job.optimizer(downpour.nn.Embedding("item", 1))
        >>> if job.is_chief:
        ...     summary = job.export("assisted", weights_only=True)
        >>> downpour.assist_export("assisted")
        0
    """
    uri = _check.location("path", path).uri()
    return _native.assist_export(uri, _check.number("timeout", timeout, 0))
