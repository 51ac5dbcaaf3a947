"""Schemas, IDs, batches and their readers. Import the public names from `downpour` itself.

This file imports nothing, because `downpour.load` uses the package without PyTorch.
"""
