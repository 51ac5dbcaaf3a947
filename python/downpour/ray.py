"""Runs workers under Ray actors (docs/guides/launchers.md)."""

import logging
import math
import os
import socket
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, TypeVar

from downpour import _launch
from downpour._base import _check
from downpour.errors import UsageError

if TYPE_CHECKING:
    from ray import ObjectRef
    from ray.actor import ActorHandle
    from ray.util.placement_group import PlacementGroup

__all__ = ["run"]

_log = logging.getLogger("downpour")

_Result = TypeVar("_Result")

_PLACEMENT_TIMEOUT_S = 60


def run(
    function: Callable[..., _Result],
    args: Sequence[object] = (),
    *,
    workers: int,
    coordinators: str | Sequence[str] | None = None,
    threads: int | None = None,
    restarts: int = 5,
    gpus: float | None = None,
) -> list[_Result | None]:
    """Calls `function(*args)` once per worker on Ray's nodes, and returns the results.

    It calls `ray.init()` unless that has been done. Each worker is a process of its own, in which
    `downpour.connect()`, `worker_index()` and `worker_count()` need no arguments. The function
    cannot use Ray's objects or actors. The driver does not import PyTorch.

    Args:
        function: The training function. It is pickled with `args`, and so is its result.
        args: The positional arguments of the function.
        workers: The number of workers.
        coordinators: The cluster's address. Default: `DOWNPOUR_COORDINATORS`, and without it a
            cluster on the workers' machines that ends with this call.
        threads: PyTorch's threads per worker, and the CPUs that Ray reserves for it. Default: 1.
        restarts: How often each worker is restarted after a signal has killed it, and how often
            its actor is restarted, for example after the loss of a node.
        gpus: The GPUs that Ray reserves for each worker. Default: one, if Ray has any. With more
            workers than GPUs, they share those, and a warning says so.

    Returns:
        The results in the order of the workers, with `None` for a worker that was evicted.

    Raises:
        UsageError: Ray has too few resources.
        DownpourError: A worker exited or was killed too often.
        Exception: The first exception of a worker, with that worker's traceback as its cause. The
            other workers are stopped.
    """
    import ray
    from ray import cloudpickle
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    threads = 1 if threads is None else threads
    call = _launch.Call(cloudpickle.dumps, function, args, workers, coordinators, threads, restarts)
    gpus = None if gpus is None else _check.number("gpus", gpus, 0)
    if not ray.is_initialized():
        ray.init()
    if gpus is None:
        gpus = _share_of_gpus(call.workers, ray.cluster_resources().get("GPU", 0))
    environment = _launch.OWN_GPUS if gpus else {}
    names = [node["NodeManagerHostname"] for node in ray.nodes() if node["Alive"]]
    with call.cluster(is_local=names == [socket.gethostname()]), ExitStack() as cleanup:
        group = _reserve(call.workers, {"CPU": call.threads, "GPU": gpus}, cleanup)
        # The second thread of an actor serves `stop` during `run`.
        supervisor = ray.remote(
            num_cpus=call.threads,
            num_gpus=gpus,
            max_concurrency=2,
            max_restarts=call.restarts,
            max_task_retries=call.restarts,
        )(_Actor)
        running: dict[ObjectRef, ActorHandle] = {}
        cleanup.callback(_stop, running)
        places = _places(group)
        hosts = [host for _, host in places]
        shared = ray.put(call)
        for worker, (bundle, _) in enumerate(places):
            strategy = PlacementGroupSchedulingStrategy(group, bundle)
            actor = supervisor.options(scheduling_strategy=strategy).remote()
            running[actor.run.remote(shared, worker, environment, hosts)] = actor
        outcomes = []
        while running:
            [done], _ = ray.wait(list(running))
            outcome: _launch.Outcome = ray.get(done)
            ray.kill(running.pop(done))
            # The nodes of a run's own cluster stop each other.
            if outcome.kind == "failed" and call.address:
                outcome.raise_failure()
            outcomes.append(outcome)
    return _launch.results(sorted(outcomes))


def _share_of_gpus(workers: int, total: float) -> float:
    """Returns the GPUs of each worker, if Ray has `total` of them."""
    if total < 1:
        return 0
    sharers = math.ceil(workers / int(total))
    if sharers > 1:
        _log.warning(
            "workers is %d, but Ray has only %d GPUs, so up to %d workers share one and its "
            "memory; ask for fewer, or pass gpus=0 to train on CPUs",
            workers,
            total,
            sharers,
        )
    # Ray counts in units of 0.0001, and a part that is rounded up would not fit.
    return 10_000 // sharers / 10_000


class _Actor(_launch.Supervisor):
    """A supervisor that Ray may restart, in a process of its own."""

    def __init__(self) -> None:
        import ray

        super().__init__()
        if ray.get_runtime_context().was_current_actor_reconstructed:
            os.environ.update(_launch.RESTARTED)


def _reserve(workers: int, needs: dict[str, float], cleanup: ExitStack) -> "PlacementGroup":
    """Returns a placement group for all workers. Without one, actors would wait forever."""
    import ray

    needs = {name: amount for name, amount in needs.items() if amount}
    total = ray.cluster_resources()
    for name, amount in needs.items():
        if workers * amount > total.get(name, 0):
            raise UsageError(
                f"workers is {workers} with {amount:g} {name}s each, but Ray has only "
                f"{total.get(name, 0):g} {name}s; ask for fewer, or add nodes"
            )
    group = ray.util.placement_group([needs] * workers, "SPREAD")
    cleanup.callback(ray.util.remove_placement_group, group)
    if not group.wait(_PLACEMENT_TIMEOUT_S):
        raise UsageError(
            f"Ray could not reserve {needs} for each of {workers} workers within "
            f"{_PLACEMENT_TIMEOUT_S} s; `ray status` shows what is in use"
        )
    return group


def _places(group: "PlacementGroup") -> list[tuple[int, str]]:
    """Returns each worker's bundle and host. The first ones, which coordinate, are apart."""
    import ray

    hosts = {node["NodeID"]: node["NodeManagerAddress"] for node in ray.nodes()}
    taken: Counter[str] = Counter()
    places = []
    for bundle, node in ray.util.placement_group_table(group)["bundles_to_node_id"].items():
        taken[node] += 1
        places.append((taken[node], bundle, hosts[node]))
    return [(bundle, host) for _, bundle, host in sorted(places)]


def _stop(running: "dict[ObjectRef, ActorHandle]") -> None:
    """Lets the workers hand their data back first, because `ray.kill` sends them no SIGTERM."""
    import ray

    try:
        for actor in running.values():
            actor.stop.remote()
        if running:
            ray.wait(list(running), num_returns=len(running), timeout=_launch.NODE_STOP_S + 5)
    finally:
        for actor in running.values():
            ray.kill(actor)
