"""Scores frames with an exported model. This needs neither PyTorch nor a cluster."""

import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple, TypedDict, TypeVar

from downpour import _native, _programs  # noqa: F401 (_programs locates ONNX Runtime)
from downpour._base import _check
from downpour._evaluation import _exports
from downpour._evaluation._comparison import Comparison
from downpour._evaluation._report import Report
from downpour._evaluation._slices import Names
from downpour._explanation import Explanation
from downpour._importance import Groups, Importance, ImportanceReport
from downpour._recommend import _samples
from downpour._recommend._requests import Events, plain
from downpour._recommend._samples import RankerSamples
from downpour.data import _frames
from downpour.data._source import Data, Source
from downpour.errors import DataError, ModelError, UsageError

_log = logging.getLogger("downpour")

Frame = TypeVar("Frame")
_Result = TypeVar("_Result", Report, Comparison)

_LOADED = "a result of downpour.load"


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

    def explain(self, row: object, output: str | None = None) -> Explanation:
        """Shows what the model makes of each input of one row, which it scores once for each.

        Args:
            row: A dictionary or a pandas `Series` with one value for each column, or a frame with
                one row. A `Series` of numbers may have turned its integers into floats.
            output: The score to explain. Default: the first. For a multiclass label, that is the
                probability of the most probable class.

        Returns:
            The `score`, and the `inputs`. Each has its `name`, `kind` and `value`, and the `change`
            of the score if it is missing. A feature has its number of `keys`, and of those whose
            row was `found`. A number has its `range` in training, and whether it `is_outside`.

        Raises:
            DataError: A column is absent, a value is invalid, or the model lacks that score.
        """
        output = None if output is None else _check.instance("output", output, str)
        frame = _frames.of_row(row)
        table = _frames.to_table(frame, self._names_in(frame), "row")
        if len(table) != 1:
            raise DataError(
                f"row must be one row, got {len(table):,}; select one, as in frame[7:8]"
            )
        fields, in_training = self.native.explain(table.__arrow_c_stream__(), output)
        return Explanation(json.loads(fields), in_training)

    def evaluate(
        self,
        data: Data,
        *,
        k: int | Sequence[int] | None = None,
        slices: Names = None,
        unseen: Names = None,
        sampled: bool = False,
        batch_size: int | None = None,
    ) -> Report:
        """Scores the model on all of `data`, as `Job.evaluate` does, on all cores.

        The arguments and the report are those of `Job.evaluate`. It covers the labels after which
        an output is named. For a retriever, use `Recommender.evaluate`.

        Raises:
            DataError: A column is absent, a value is invalid, or no row meets the schema's `where`.
            UsageError: The model predicts no label, or an argument does not fit it or the data.

        Examples:
            >>> job = cluster.job("evaluated")
            >>> history = job.fit(Net(), "clicks.csv", schema)
            >>> summary = job.export("evaluated")
            >>> report = downpour.load("evaluated").evaluate("clicks.csv", slices="item")
            >>> report["samples"], report["slices"][0]["value"]
            (4, 'book')
        """
        fields = self._evaluate(None, data, k, (slices, unseen), sampled, None, batch_size)
        return _logged(Report(fields))

    def compare(
        self,
        baseline: "Model",
        data: Data,
        *,
        by: str | None = None,
        k: int | Sequence[int] | None = None,
        slices: Names = None,
        unseen: Names = None,
        sampled: bool = False,
        batch_size: int | None = None,
    ) -> Comparison:
        """Scores this model and `baseline` on the same rows, with an interval for each difference.

        This model's schema decides which rows count and how much, and which IDs are `unseen`
        (docs/reference/evaluation.md#comparisons). The other arguments are those of `evaluate`.

        Args:
            baseline: A model that predicts at least one of the same labels, from any columns.
            by: The column whose values are independent of each other. Default: the schema's `user`,
                or else a key column that is named like `user_id`, or else the `group`. Without any,
                the rows count as independent, and the intervals are too narrow if they are not.

        Raises:
            UsageError: The models have no label in common, or define one differently.
        """
        other = _check.instance("baseline", baseline, Model, _LOADED).native
        fields = self._evaluate(other, data, k, (slices, unseen), sampled, by, batch_size)
        return _logged(Comparison(fields))

    def _evaluate(
        self,
        baseline: _native.Model | None,
        data: Data,
        k: int | Sequence[int] | None,
        slicing: tuple[Names, Names],
        sampled: bool,
        by: str | None,
        batch_size: int | None,
    ) -> dict[str, object]:
        models = [self.native] if baseline is None else [self.native, baseline]
        read = self.native.schema().columns()
        required = [column.name for column in self.inputs if column.name in read]
        _source, options = _exports.prepare(
            data, models, required, k, slicing, sampled=sampled, by=by, batch_size=batch_size
        )
        fields: dict[str, object] = json.loads(
            _native.evaluate_labels(self.native, baseline, options)
        )
        return fields

    def importance(
        self,
        frame: object,
        label: str | None = None,
        *,
        metric: str | None = None,
        groups: Groups | None = None,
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
            groups: Lists of columns by name, such as `{"place": ["city", "zip"]}`. Each is shuffled
                as one, so that its columns cannot stand in for each other. They may overlap.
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
        if not isinstance(groups, Mapping | None):
            raise TypeError(f"groups must be a dictionary of lists, got {type(groups).__name__}")
        return Importance(self.native, label, metric).measure(frame, groups or {}, repeats, seed)

    def _stream(self, frame: object, outputs: Sequence[int] = ()) -> object:
        return _frames.select(frame, self._names_in(frame, outputs)).__arrow_c_stream__()

    def _names_in(self, frame: object, outputs: Sequence[int] = ()) -> list[str]:
        present = _frames.column_names(frame, "frame")
        return _frames.spellings(self.native.columns_for(outputs), self._aliases, present)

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
        _check.instance("model", model, Model, _LOADED)
        second = (
            None if ranker is None else _check.instance("ranker", ranker, Model, _LOADED).native
        )
        source = Source("catalog", catalog)
        self._ranker = None if ranker is None else ranker.job
        self.native_models = [model.native, *([] if second is None else [second])]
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
        slices: Names = None,
        unseen: Names = None,
        **request: object,
    ) -> Report:
        """Scores the lists that `recommend` returns, with the metrics of a retriever.

        Each row of `data` is a request and the item that its user then chose. Rows of one user
        with equal values are one request. All rows are held in memory.

        Args:
            data: Files or a frame with the catalog's column of IDs and the users' columns. If it
                has the first label of `model`, only rows in which that is above 0 count.
            k: The cutoffs of the metrics, such as `recall@k` and `catalog_coverage@k`.
            exclude: Data with the items that users have already seen, such as the training data.
                Those and the items of a row's history are then neither recommended nor counted.
                Default: nothing is left out, not even a history.
            slices: As for `Job.evaluate`.
            unseen: As for `Job.evaluate`, with the tables of `model`.
            **request: The fields `filter`, `retrieve` and `output`, as for `recommend`.

        Returns:
            The metrics of the final lists. With a ranker, `retriever` has those of `model` alone.
            Unless there is a `filter`, `popularity` has those of the most popular items, if the
            model or the catalog knows them. If either is better, the report has `warnings`.
            `absent_targets` counts the events whose item the catalog lacks, which are misses.

        Raises:
            DataError: A column is absent, a value is invalid, or no row counts.
        """
        return Report(self._evaluate(None, data, k, exclude, (slices, unseen), None, request))

    def compare(
        self,
        baseline: "Recommender",
        data: Data,
        k: int | Sequence[int] = 10,
        *,
        by: str | None = None,
        exclude: Data | None = None,
        slices: Names = None,
        unseen: Names = None,
        **request: object,
    ) -> Comparison:
        """Scores these lists and those of `baseline`, with an interval for each difference.

        Both get the same requests, and must have the same catalog. If only one has a ranker,
        `retrieve` and `output` apply to that. `by` is as in `Model.compare`, and the other
        arguments are those of `evaluate`.
        """
        _check.instance("baseline", baseline, Recommender, "a downpour.Recommender")
        return Comparison(self._evaluate(baseline, data, k, exclude, (slices, unseen), by, request))

    def _evaluate(
        self,
        baseline: "Recommender | None",
        data: Data,
        k: int | Sequence[int],
        exclude: Data | None,
        slicing: tuple[Names, Names],
        by: str | None,
        request: Mapping[str, object],
    ) -> dict[str, object]:
        for name in request.keys() - {"filter", "retrieve", "output"}:
            raise TypeError(f"an evaluation has no argument {name!r}")
        fields = {name: plain(value) for name, value in request.items() if value is not None}
        models = self.native_models + ([] if baseline is None else baseline.native_models)
        item = [self.native.id_column()]
        _source, options = _exports.prepare(data, models, item, k, slicing, by=by)
        seen = None if exclude is None else _exports.open_data("exclude", exclude, models, item)
        other = None if baseline is None else baseline.native
        paths = None if seen is None else seen.paths
        result: dict[str, object] = json.loads(
            _native.evaluate_lists(self.native, other, options, paths, fields)
        )
        return result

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
        events = Events(self.native, self.native_models[0], data, exclude, keep)
        seed = _check.integer("seed", seed)
        return _samples.write(events, Path(directory), retrieve, negatives, seed)


def load(path: str | os.PathLike[str]) -> Model:
    """Loads the model that `psctl export` or `Job.export` wrote to a directory or a bucket.

    Tables are memory-mapped, so processes on one machine share them. The export must not be changed
    in place while it is loaded. If the tables do not fit in memory, each process caches up to
    256 MiB of frequent rows, or a quarter of the bytes in `DOWNPOUR_ROW_MEMORY`.

    Raises:
        ModelError: The export is absent or damaged, or it cannot score raw columns.
    """
    return Model(path)


def _logged(result: _Result) -> _Result:
    for message in result.get("warnings", ()):
        _log.warning("%s", message)
    return result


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
