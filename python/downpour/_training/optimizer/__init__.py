"""The optimizer of a job, with its parameter groups and schedulers."""
