"""Decides what a model's results mean, and scores them on data and on streams."""
