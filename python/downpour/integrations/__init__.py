"""Adapters to other systems, each imported from the top level, as in `downpour.spark`."""
