"""The exceptions of Downpour. An invalid argument raises a `TypeError` or a `ValueError`."""

#: The exit status of a program that ends with an `EvictedError`.
EVICTED_STATUS = 76


class DownpourError(Exception):
    """The base class of all other exceptions in this module."""


class UsageError(DownpourError, ValueError):
    """An argument or a call is invalid, or does not match what the job already has."""


class ClosedError(UsageError):
    """The job or the connection has been closed."""


class ForkError(DownpourError, RuntimeError):
    """A connection, or a model that depends on one, was used in another process than its own."""


class DataError(DownpourError, ValueError):
    """The data is missing, does not match the schema, or has nothing to learn from."""


class NonFiniteError(DownpourError, FloatingPointError):
    """The loss or a gradient is NaN or infinite. Nothing of that step was pushed."""


class CheckpointError(DownpourError):
    """A checkpoint cannot be read or exported."""


class ModelError(DownpourError):
    """An exported model cannot be loaded or run."""


class ClusterError(DownpourError):
    """A request to the cluster failed."""


class ClusterTimeoutError(ClusterError, TimeoutError):
    """The cluster did not respond in time. The request may still take effect."""


class NotFoundError(ClusterError):
    """The job does not exist, or was deleted."""


class EvictedError(ClusterError):
    """This worker was removed from the job, by an operator or for non-finite gradients."""


class RolledBackError(ClusterError):
    """The job lost its shards and returned to a checkpoint. Open it again to resume from there."""
