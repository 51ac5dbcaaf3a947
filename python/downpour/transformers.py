"""The adapter for the Transformers Trainer (docs/guides/trainers.md)."""

from downpour.integrations.transformers import Trainer

__all__ = ["Trainer"]
