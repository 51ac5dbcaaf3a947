"""Runs workers on Ray (docs/guides/launchers.md)."""

from downpour.integrations.ray import run

__all__ = ["run"]
