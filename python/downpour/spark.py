"""Runs workers on Spark (docs/guides/launchers.md)."""

from downpour.integrations.spark import run

__all__ = ["run"]
