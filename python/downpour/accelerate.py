"""The adapter for Accelerate (docs/guides/trainers.md)."""

from downpour.integrations.accelerate import Accelerator

__all__ = ["Accelerator"]
