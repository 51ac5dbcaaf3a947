"""The loader module that registered MLflow models name (docs/guides/mlflow.md)."""

from downpour.integrations.mlflow import _load_pyfunc

__all__ = ["_load_pyfunc"]
