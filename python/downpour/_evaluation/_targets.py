"""Refuses evaluation data whose targets a schema with `last_of` would not read."""

from itertools import islice

import torch

from downpour._training._loader import Loader
from downpour.data._dataset import Dataset
from downpour.data._schema import Schema
from downpour.data._source import Source
from downpour.errors import DataError, UsageError

#: The number of rows in which a column is compared with the ends of the lists.
_ROWS = 4096


def require_read(loader: Loader) -> None:
    """Fails if the data has a target's own column, and that is not the last item of each list."""
    schema, source = loader.schema, loader.source
    sections = [key for key in schema.to_dict().get("key", ()) if key.get("last_of")]
    if not sections or not isinstance(source, Source):
        return
    unread = set(schema.native.all_columns()) - set(schema.native.columns())
    present = unread.intersection(schema.native.columns_in(source.paths))
    for section in sections:
        columns = section["columns"]
        for column in present.intersection([columns] if isinstance(columns, str) else columns):
            if not _repeats_lists(source, schema, section.get("name") or column):
                raise UsageError(
                    f"the data has the column {column!r}, but the schema takes each target from "
                    f"the end of the list {section['last_of']!r}, so it would score other items; "
                    "append the column's items to the lists, or drop the column if they end with "
                    "their targets"
                )


def _repeats_lists(source: Source, schema: Schema, feature: str) -> bool:
    own = schema.to_dict()
    for section in own["key"]:
        section.pop("last_of", None)
    try:
        keys = [
            [batch[feature] for batch in islice(Dataset(source.paths, one, _ROWS, shard=False), 1)]
            for one in (schema, Schema(own))
        ]
    except DataError:
        # Without `last_of`, a schema may need further columns, such as the time of the row.
        return False
    return all(map(torch.equal, *keys))
