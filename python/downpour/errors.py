"""The exceptions of Downpour. An invalid argument raises a `TypeError` or a `ValueError`."""

#: The exit status of a program that ends with an `EvictedError`.
EVICTED_STATUS = 76


class DownpourError(Exception):
    """The base class of all other exceptions in this module.

    Examples:
        >>> try:
        ...     cluster.open("no-such-job")
        ... except downpour.DownpourError as error:
        ...     print(type(error).__name__)
        NotFoundError
    """


class UsageError(DownpourError, ValueError):
    """An argument or a call is invalid, or does not match what the job already has.

    Examples:
        >>> downpour.Storage(precision="f8")
        Traceback (most recent call last):
        downpour.errors.UsageError: ...
    """


class ClosedError(UsageError):
    """The job or the connection has been closed.

    Examples:
        >>> job = cluster.job("closed")
        >>> job.close()
        >>> job.table("item")
        Traceback (most recent call last):
        downpour.errors.ClosedError: job 'closed' is closed; ...
    """


class ForkError(DownpourError, RuntimeError):
    """A connection, or a model that depends on one, was used in another process than its own.

    Examples:
        >>> import multiprocessing
        >>> def child():
        ...     try:
        ...         cluster.jobs()
        ...     except downpour.ForkError:
        ...         raise SystemExit(3)
        >>> process = multiprocessing.get_context("fork").Process(target=child)
        >>> process.start()
        >>> process.join()
        >>> process.exitcode
        3
    """


class DataError(DownpourError, ValueError):
    """The data is missing, does not match the schema, or has nothing to learn from.

    Examples:
        >>> list(downpour.Dataset("missing.csv", schema))
        Traceback (most recent call last):
        downpour.errors.DataError: ...missing.csv...
    """


class NonFiniteError(DownpourError, FloatingPointError):
    """The loss or a gradient is NaN or infinite. Nothing of that step was pushed.

    Examples:
        >>> items = downpour.nn.Embedding("item", 2)
        >>> optimizer = cluster.job("diverged").optimizer(items)
        >>> (items(["pen"]).sum() * float("nan")).backward()
        >>> optimizer.step()
        Traceback (most recent call last):
        downpour.errors.NonFiniteError: ...
    """


class CheckpointError(DownpourError):
    """A checkpoint cannot be read or exported.

    Examples:
        >>> job = cluster.job("unexported")
        >>> optimizer = job.optimizer(downpour.nn.Embedding("item", 2))
        >>> job.export("rows", min_count=5, data="missing.csv")
        Traceback (most recent call last):
        downpour.errors.CheckpointError: cannot export job 'unexported': ...
    """


class ModelError(DownpourError):
    """An exported model cannot be loaded or run.

    Examples:
        >>> downpour.load("no-such-export")
        Traceback (most recent call last):
        downpour.errors.ModelError: ...
    """


class ClusterError(DownpourError):
    """A request to the cluster failed.

    Examples:
        >>> try:
        ...     cluster.delete_job("no-such-job")
        ... except downpour.ClusterError as error:
        ...     print(type(error).__name__)
        NotFoundError
    """


class ClusterTimeoutError(ClusterError, TimeoutError):
    """The cluster did not respond in time. The request may still take effect.

    Examples:
        >>> downpour.connect("127.0.0.1:1", timeout=0.1)
        Traceback (most recent call last):
        downpour.errors.ClusterTimeoutError: ...
    """


class NotFoundError(ClusterError):
    """The job does not exist, or was deleted.

    Examples:
        >>> cluster.open("no-such-job")
        Traceback (most recent call last):
        downpour.errors.NotFoundError: ...
    """


class EvictedError(ClusterError):
    """This worker was removed from the job, by an operator or for non-finite gradients.

    Examples:
        >>> job = cluster.job("evictable")
        >>> optimizer = job.optimizer(Net())
        >>> try:
        ...     for batch in job.loader("clicks.csv", schema):
        ...         pass  # Train here.
        ... except downpour.EvictedError:
        ...     print("The other workers take over this one's data.")
    """


class RolledBackError(ClusterError):
    """The job lost its shards and returned to a checkpoint. Open it again to resume from there.

    Examples:
        >>> while True:
        ...     try:
        ...         with cluster.job("resilient", checkpoints="checkpoints") as job:
        ...             optimizer = job.optimizer(Net())
        ...             for batch in job.loader("clicks.csv", schema):
        ...                 pass  # Train here.
        ...         break
        ...     except downpour.RolledBackError:
        ...         print("Resuming from the checkpoint.")
    """
