"""Runs workers as the tasks of a Spark barrier stage (docs/guides/launchers.md)."""

import base64
import pickle
import re
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from downpour import _launch
from downpour.errors import UsageError

if TYPE_CHECKING:
    from pyspark import SparkContext

__all__ = ["run"]

_Result = TypeVar("_Result")

# The executors of a new application register some seconds after its session has started.
_REGISTRATION_TIMEOUT_S = 30
# Only the text of a failed task's exception reaches the driver, so the outcome is encoded in it.
_MARKER = "downpour-outcome:"


def run(
    function: Callable[..., _Result],
    args: Sequence[object] = (),
    *,
    workers: int,
    coordinators: str | Sequence[str] | None = None,
    threads: int | None = None,
    restarts: int = 5,
) -> list[_Result | None]:
    """Calls `function(*args)` once per worker on Spark's executors, and returns the results.

    It uses the active Spark session, or creates one. Each worker is a process of its own, in which
    `downpour.connect()`, `worker_index()` and `worker_count()` need no arguments. The function
    cannot use Spark. The driver does not import PyTorch.

    Args:
        function: The training function. It is pickled with `args`, and so is its result.
        args: The positional arguments of the function.
        workers: The number of workers. Each takes one of Spark's task slots for the whole run.
        coordinators: The cluster's address. Default: `DOWNPOUR_COORDINATORS`, and without it a
            cluster on the workers' machines that ends with this call.
        threads: PyTorch's threads per worker. Default: `spark.task.cpus`.
        restarts: How often each worker is restarted after a signal has killed it.

    Returns:
        The results in the order of the workers, with `None` for a worker that was evicted.

    Raises:
        UsageError: Spark has too few slots.
        DownpourError: A worker exited or was killed too often.
        Exception: The first exception of a worker, with that worker's traceback as its cause. The
            other workers are stopped.
    """
    from pyspark import cloudpickle
    from pyspark.sql import SparkSession

    context = SparkSession.builder.getOrCreate().sparkContext
    if threads is None:
        threads = max(1, int(float(context.getConf().get("spark.task.cpus", "1"))))
    call = _launch.Call(cloudpickle.dumps, function, args, workers, coordinators, threads, restarts)
    with call.cluster(is_local=context.master.startswith("local")):
        _check_slots(context, call.workers)
        stage = context.parallelize(range(call.workers), call.workers).barrier()
        try:
            # A shuffle behind the stage would make Spark repeat it after a failure.
            outcomes = stage.mapPartitions(partial(_task, call)).collect()
        except Exception as error:
            found = re.search(_MARKER + r"([\w+/=]+)", str(error))
            if found is None:
                raise
            pickle.loads(base64.b64decode(found[1])).raise_failure()
    return _launch.results(outcomes)


def _check_slots(context: "SparkContext", workers: int) -> None:
    """Fails early, because Spark retries a stage that has too few slots for ten minutes."""
    # PySpark has no public way to count the slots.
    scala = context._jsc.sc()  # noqa: SLF001
    profile = scala.resourceProfileManager().defaultResourceProfile()
    deadline = time.monotonic() + _REGISTRATION_TIMEOUT_S
    while (slots := scala.maxNumConcurrentTasks(profile)) < workers:
        if scala.isLocal() or time.monotonic() > deadline:
            raise UsageError(
                f"workers is {workers}, but Spark can run only {slots} tasks at once; use fewer "
                "workers, more executor cores or a lower spark.task.cpus"
            )
        time.sleep(0.5)


def _task(call: _launch.Call, _: object) -> Iterator[_launch.Outcome]:
    from pyspark import BarrierTaskContext

    task = BarrierTaskContext.get()
    gpus = task.resources().get("gpu")
    environment = {}
    if gpus:
        environment = {"CUDA_VISIBLE_DEVICES": ",".join(gpus.addresses), **_launch.OWN_GPUS}
    hosts = [info.address.rpartition(":")[0] for info in task.getTaskInfos()]
    outcome = _launch.Supervisor().run(call, task.partitionId(), environment, hosts)
    # The nodes of a run's own cluster stop each other.
    if outcome.kind == "failed" and call.address:
        # Failing the task makes Spark stop the others.
        encoded = base64.b64encode(pickle.dumps(outcome)).decode()
        raise RuntimeError(f"worker {outcome.worker} {outcome.description}\n{_MARKER}{encoded}")
    yield outcome
