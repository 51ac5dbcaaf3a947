"""The storage settings of an embedding table."""

from dataclasses import asdict, dataclass

from downpour import _native


@dataclass(frozen=True, kw_only=True)
class Storage:
    """How a table stores its rows, which IDs get one, and when rows are removed.

    Pass it to a module of `downpour.nn`. The settings may differ from run to run. A module without
    `storage` keeps the table's current settings. See docs/guides/big-models.md.

    Attributes:
        precision: "f32" (the default) or "bf16", which halves the memory of the weights and the
            optimizer state. Updates are computed in `float32` and rounded stochastically.
        admit_after: The number of the step with this ID at which it gets a row, 1 (the default) to
            255. Until then, the ID has its initial value and its gradients are dropped.
        admission_bytes: The memory for counting IDs without a row, in bytes or as text such as
            "1GiB". Default: 256 MiB, or an eighth of the budget if that is less.
        expire_after: Removes rows that were not updated for a time, such as "30d", "12h" or "90s",
            or in a number of finished runs of `Job.loader`, such as "7runs".
        max_rows: The budget in rows.
        max_bytes: The budget for one replica of the table, in bytes or as text such as "20GiB".
        eviction: Which rows make room under a budget or at a server's memory limit: "lru" (the
            default with a budget) or "lfu".

    Raises:
        UsageError: A setting is invalid.

    Examples:
        >>> storage = downpour.Storage(precision="bf16", admit_after=3, max_bytes="20GiB")
        >>> users = downpour.nn.Embedding("user", 32, storage=storage)
    """

    precision: str | None = None
    admit_after: int | None = None
    admission_bytes: int | str | None = None
    expire_after: str | None = None
    max_rows: int | None = None
    max_bytes: int | str | None = None
    eviction: str | None = None

    def __post_init__(self) -> None:
        _native.check_table(("table", 1, ("constant", 0.0, 0.0), self.definition()))

    def definition(self) -> tuple[tuple[str, str], ...]:
        return tuple(
            (name, str(value)) for name, value in asdict(self).items() if value is not None
        )
