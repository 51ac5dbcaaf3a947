"""Adapters to other systems, imported as `downpour.spark`, `downpour.ray` and `downpour.mlflow`."""
