"""Turns a log of (user, item, time) into training and test data (docs/guides/interaction-logs.md).

DuckDB does the work, and spills to disk. Install it with `pip install duckdb`.
"""

from downpour.interactions._prepared import Prepared, prepare
from downpour.interactions._settings import Table

__all__ = ["Prepared", "Table", "prepare"]
