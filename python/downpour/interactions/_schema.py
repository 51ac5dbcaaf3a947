"""The schema of the prepared files."""

from downpour.data._schema import TARGET_LAG, Schema
from downpour.interactions._database import Database, first, has_dates, types
from downpour.interactions._settings import Settings

_DIMS = {"pairs": 128, "sequences": 64, "clicks": 16}


def schema_of(database: Database, settings: Settings, has_lags: bool) -> Schema:
    is_sequence = settings.task == "sequences"
    keys: list[dict[str, object]] = [{"columns": ["item"] if is_sequence else ["user", "item"]}]
    if settings.history:
        pool = "padded" if is_sequence or settings.lists else "mean"
        window = {"pool": pool, "max_len": settings.history, "keep": "last"}
        keys.append({"column": "history", "table": "item", **window})
    parallel = []
    for own in settings.lists:
        section = {"column": own.name, "along": "history"}
        if own.kind == "key":
            keys.append({**section})
        elif own.kind == "time":
            unit = {"unit": "us"} if has_dates(database) else {}
            parallel.append({**section, "kind": "time", "now": "time", **unit})
        else:
            parallel.append({**section, "kind": own.kind})
    if has_lags:
        parallel.append({"column": TARGET_LAG, "along": "history", "kind": "label"})
    # Histories start empty and grow with time, which training would report as drift.
    unchecked = [{"name": key["column"], "check": False} for key in keys[1:]]

    stored = types(database, "events")
    for side in (side for side in ("user", "item") if settings.features(side)):
        stored |= types(database, f"{side}_rows")
    numbers = []
    labels: list[dict[str, object]] = [{"column": own.name} for own in settings.label_columns]
    for own in [*settings.own, *settings.features("user"), *settings.features("item")]:
        if own.kind == "key":
            pooling = {"pool": "mean"} if stored[own.value].endswith("[]") else {}
            keys.append({"column": own.name, **pooling})
        elif own.kind == "number":
            numbers.append({"column": own.name})
        else:
            query = f"select 1 from events where {own.value} not between 0 and 1"
            objective = {"objective": "regression"} if first(database, query) else {}
            labels.append({"column": own.name, "optional": True, **objective})
    inputs = {"key": keys, "number": numbers, "parallel": parallel, "column": unchecked}
    return Schema({"dim": _DIMS[settings.task], "user": "user", **inputs, "label": labels})
