"""Data that grows."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import datetime, timezone
from typing import Literal

from downpour import _native
from downpour._base import _check


@dataclass(frozen=True, kw_only=True, repr=False)
class _Options:
    """The checked arguments of a `Stream`, as the native module takes them."""

    start: str
    follow: bool
    properties: dict[str, str]
    schema_registry: str | None
    skip_rewrites: bool
    max_delay: str
    max_malformed: float
    window: str
    max_log_loss: float | None
    min_auc: float | None


class Stream:
    """A Kafka topic, a Delta table or a folder that `Job.loader` trains on as it grows.

    The job keeps its position, also in its checkpoints, and trains each record exactly once. Each
    batch is scored before it is trained (docs/guides/online-learning.md).

    Args:
        path: "kafka://BROKERS/TOPIC", or a Delta table or folder (docs/reference/streams.md).
        start: Where a model begins that has not read this stream before: "earliest", "latest" or
            a `datetime`.
        follow: Whether to wait for new records. With `False`, an iteration trains those that have
            arrived since the last one, and ends.
        properties: librdkafka's properties, such as "security.protocol".
        schema_registry: The URL of the Confluent schema registry that describes a topic's values.
        skip_rewrites: Whether to skip the Delta commits and the files that rewrite earlier rows.
            Otherwise they raise a `DataError`.
        max_delay: How long new records collect before they are trained.
        max_malformed: The share of recent records that may be malformed and skipped, from 0 to 1.
            A higher share raises a `DataError`. It also limits the records on which training fails
            (docs/reference/loader.md#records-that-fail).
        window: The time over which the scores are averaged. A window has at least 1,000 samples.
        max_log_loss: If set, model servers get a checkpoint only after the next window has stayed
            below this log loss. A window stays open until it has 100 samples of each class. A miss
            within chance withholds checkpoints until two good windows follow, and a larger one
            until an operator decides (docs/reference/online-learning.md#the-quality-limit).
        min_auc: The same limit for the AUC.

    Raises:
        ValueError: An argument is out of range.

    Examples:
        >>> import pathlib, shutil
        >>> pathlib.Path("arriving").mkdir()
        >>> _ = shutil.copy("clicks.csv", "arriving/monday.csv")
        >>> job = cluster.job("daily")
        >>> optimizer = job.optimizer(Net())
        >>> loader = job.loader(downpour.Stream("arriving", follow=False), schema)
        >>> [len(batch) for batch in loader]
        [4]
        >>> [len(batch) for batch in loader]
        []
    """

    def __init__(
        self,
        path: _check.Path,
        *,
        start: Literal["earliest", "latest"] | datetime = "earliest",
        follow: bool = True,
        properties: Mapping[str, str | int | bool] | None = None,
        schema_registry: str | None = None,
        skip_rewrites: bool = False,
        max_delay: str = "500ms",
        max_malformed: float = 0.01,
        window: str = "5m",
        max_log_loss: float | None = None,
        min_auc: float | None = None,
    ) -> None:
        self.path = _check.path("path", path)
        self.follow = bool(follow)
        self.has_limit = max_log_loss is not None or min_auc is not None
        if not isinstance(start, datetime) and start not in ("earliest", "latest"):
            raise ValueError(f"start must be 'earliest', 'latest' or a datetime, got {start!r}")
        if schema_registry is not None:
            _check.instance("schema_registry", schema_registry, str)
        self._options = _Options(
            start=_utc_text(start) if isinstance(start, datetime) else start,
            follow=bool(follow),
            properties={name: _property(value) for name, value in (properties or {}).items()},
            schema_registry=schema_registry,
            skip_rewrites=bool(skip_rewrites),
            max_delay=_check.instance("max_delay", max_delay, str, "a time such as '500ms'"),
            max_malformed=_check.number("max_malformed", max_malformed, 0, 1),
            window=_check.instance("window", window, str, "a time such as '5m'"),
            max_log_loss=max_log_loss and _check.number("max_log_loss", max_log_loss, 0),
            min_auc=min_auc and _check.number("min_auc", min_auc, 0, 1),
        )

    def __repr__(self) -> str:
        # The options may contain passwords.
        return f"<downpour.Stream {self.path!r}>"

    def open(self, job: _native.Job) -> _native.Paths:
        return _native.stream_paths(job, self.path, asdict(self._options))


def _utc_text(time: datetime) -> str:
    # The engine has no times before 1970.
    utc = datetime.fromtimestamp(max(0, round(time.timestamp(), 3)), timezone.utc)
    return utc.strftime("%Y-%m-%dT%H:%M:%S.%fZ")


def _property(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def as_stream(data: object) -> Stream | None:
    """Returns the stream that `data` is or names, if any."""
    # tidy: not a location: a topic
    if isinstance(data, str) and data.startswith("kafka://"):
        return Stream(data)
    return data if isinstance(data, Stream) else None
