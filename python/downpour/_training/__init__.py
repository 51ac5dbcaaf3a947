"""A worker's part in a job: its session, its attached model, the step and the loaders."""
