"""Training as a rank of a process group (docs/reference/process-groups.md)."""
