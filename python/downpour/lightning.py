"""The adapter for Lightning (docs/guides/trainers.md)."""

from downpour.integrations.lightning import Strategy

__all__ = ["Strategy"]
