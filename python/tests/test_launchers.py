"""Workers under `psctl local` and torchrun, and the worker processes of Spark and Ray."""

import json
import os
import pickle
import signal
import subprocess
import sys
import textwrap

import pytest

import downpour
from downpour import _launch

HEADER = """
import json, os, signal, sys, time
from pathlib import Path
import torch, downpour
from torch import distributed as dist, nn

rank = downpour.worker_index()

def report(**values):
    Path(f"{rank}.json").write_text(json.dumps(values))

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.02)
"""

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node=2"]
TORCHRUN += ["--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
PSCTL_LOCAL = ["psctl", "local", "--coordinators=1", "--workers=2", "--", sys.executable]


def launch(launcher, script, directory, succeeds=True, **environment):
    """Runs a script, and returns the workers' reports, or stderr if it is expected to fail."""
    (directory / "worker.py").write_text(HEADER + textwrap.dedent(script))
    environment = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", **environment}
    command = [*launcher, "worker.py"]
    with subprocess.Popen(
        command, cwd=directory, env=environment, stderr=subprocess.PIPE, text=True
    ) as process:
        try:
            _, errors = process.communicate(timeout=240)
        finally:
            process.terminate()
    assert (process.returncode == 0) == succeeds, errors
    reports = [json.loads(path.read_text()) for path in sorted(directory.glob("?.json"))]
    return reports if succeeds else errors


def assert_stopped(address):
    with pytest.raises(downpour.ClusterTimeoutError):
        downpour.connect(address, timeout=0.1)


TRAIN_OWN_ROW = """
    with downpour.connect() as cluster:
        job = cluster.job("shared", shards=4)
        model = downpour.nn.Embedding("item", 1, init=downpour.init.Constant(0.0))
        optimizer = job.optimizer(model, sparse=downpour.optim.SGD(lr=1.0))
        (-model(torch.tensor([rank, 100])).sum()).backward()
        optimizer.step()
        job.refresh()
        Path(f"pushed-{rank}").touch()
        wait_for(f"pushed-{1 - rank}")
        rows = job.table("item").read([0, 1, 100]).ravel().tolist()
        report(rows=rows, worker=job.worker, workers=downpour.worker_count())
"""
SHARED = [{"rows": [1, 1, 2], "worker": worker, "workers": 2} for worker in range(2)]


def test_workers_of_psctl_local_train_one_model_over_tls(tmp_path):
    launcher = [*PSCTL_LOCAL[:2], "--tls", *PSCTL_LOCAL[2:]]
    assert launch(launcher, TRAIN_OWN_ROW, tmp_path) == SHARED


def test_open_connections_share_one_tls_identity(cluster, tmp_path):
    with pytest.raises(downpour.UsageError, match="has an open connection with tls_dir=None"):
        downpour.connect(cluster.address, tls_dir=tmp_path)


@pytest.mark.full
def test_ranks_of_torchrun_train_one_model(tmp_path):
    assert launch(TORCHRUN, TRAIN_OWN_ROW, tmp_path) == SHARED


@pytest.mark.full
def test_torchrun_uses_the_given_cluster(cluster, tmp_path):
    reports = launch(TORCHRUN, TRAIN_OWN_ROW, tmp_path, DOWNPOUR_COORDINATORS=cluster.address)
    assert reports == SHARED
    cluster.delete_job("shared")


def test_rank_0_keeps_each_cluster_until_the_others_are_done(tmp_path):
    script = """
        with downpour.connect() as first:
            if rank == 0:
                Path("closing").touch()
            else:
                wait_for("closing")
                first.job("late", shards=1)
        second = downpour.connect()
        report(addresses=[first.address, second.address], jobs=second.jobs())
        if rank == 1:
            os._exit(0)
    """
    zero, one = launch(TORCHRUN, script, tmp_path)
    assert zero == one
    assert zero["jobs"] == []
    for address in zero["addresses"]:
        assert_stopped(address)


@pytest.mark.full
@pytest.mark.parametrize("victim", [0, 1])
def test_restarted_ranks_share_a_new_cluster(tmp_path, victim):
    script = f"""
        with downpour.connect() as cluster:
            if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and rank == {victim}:
                Path("old").write_text(cluster.address)
                os.kill(os.getpid(), signal.SIGKILL)
            elif os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
                report(address=cluster.address, jobs=cluster.jobs())
    """
    zero, one = launch([*TORCHRUN, "--max-restarts=1"], script, tmp_path)
    assert zero == one
    assert_stopped((tmp_path / "old").read_text())


@pytest.mark.full
def test_rank_0_does_not_wait_for_the_others_after_an_error(tmp_path):
    script = """
        with downpour.connect():
            if rank == 0:
                raise KeyError("the first failure")
            wait_for("nothing")
    """
    assert "the first failure" in launch(TORCHRUN, script, tmp_path, succeeds=False)


@pytest.mark.full
def test_a_rank_that_does_not_connect_is_named(tmp_path):
    script = "rank == 0 and downpour.connect(timeout=1)"
    errors = launch(TORCHRUN, script, tmp_path, succeeds=False)
    assert "ranks [1] did not call downpour.connect()" in errors


@pytest.mark.full
@pytest.mark.parametrize(
    ("launcher", "wrap"),
    # Three ranks are more than the ramp would let start.
    [(TORCHRUN, "first"), ([*TORCHRUN, "--nproc-per-node=3"], "last"), (PSCTL_LOCAL, "first")],
)
def test_ddp_keeps_dense_weights_equal_while_rows_train(tmp_path, launcher, wrap):
    script = """
        def train(wrap_first):
            torch.manual_seed(rank)
            model = nn.Sequential(downpour.nn.EmbeddingBag("item", 4), nn.Linear(4, 1))
            if wrap_first:
                dist.init_process_group("gloo")
                model = nn.parallel.DistributedDataParallel(model)
            with downpour.connect() as cluster:
                job = cluster.job(f"ddp-{wrap_first}", shards=4)
                if not wrap_first:
                    dist.init_process_group("gloo")
                    model = nn.parallel.DistributedDataParallel(model)
                optimizer = job.optimizer(model, dense=torch.optim.Adam(model.parameters(), 0.01))
                weights = model.module[1].weight
                start, rows = weights.tolist(), job.table("item").read(range(4))
                dist.barrier()
                for _ in range(5):
                    loss = (model(torch.tensor([[2 * rank, 2 * rank + 1]])) - rank - 1) ** 2
                    optimizer.zero_grad()
                    loss.sum().backward()
                    optimizer.step()
                job.refresh()
                dist.barrier()
                moved = (job.table("item").read(range(4)) != rows).all(axis=1).tolist()
            dist.destroy_process_group()
            report(start=start, end=weights.tolist(), moved=moved)

        train(os.environ["WRAP"] == "first")
    """
    zero, *others = launch(launcher, script, tmp_path, WRAP=wrap)
    assert others and all(other == zero for other in others)
    assert zero["end"] != zero["start"]
    assert zero["moved"] == [True] * 4


@pytest.mark.parametrize(
    "variables",
    [
        "DOWNPOUR_WORKERS=2",
        "RANK=0 WORLD_SIZE=2 LOCAL_WORLD_SIZE=2 MASTER_ADDR=127.0.0.1 MASTER_PORT=1",
        "RANK=0 WORLD_SIZE=4 LOCAL_WORLD_SIZE=2 TORCHELASTIC_USE_AGENT_STORE=True",
        "JOB_COMPLETION_INDEX=1",
        "OMPI_COMM_WORLD_SIZE=2",
        "SLURM_STEP_NUM_TASKS=2",
    ],
)
def test_workers_that_cannot_share_a_cluster_need_an_address(monkeypatch, variables):
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    with pytest.raises(downpour.UsageError, match="DOWNPOUR_COORDINATORS is not set"):
        downpour.connect()


def test_a_driver_imports_neither_torch_nor_its_launcher():
    script = "import sys, downpour.ray, downpour.spark; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"torch", "pyspark", "ray"} & set(modules)


def supervise(code):
    """Runs Python code as worker 2 of 3."""
    args = (f"import os, sys; {code}", {})
    call = _launch.Call(pickle.dumps, exec, args, 3, "127.0.0.1:1", threads=5, restarts=1)
    return _launch.Supervisor().run(call, 2, {})


@pytest.mark.parametrize(
    ("code", "kind", "message"),
    [
        ("raise KeyError(os.environ['OMP_NUM_THREADS'])", KeyError, "5"),
        ("raise KeyError(lambda: 'cannot be pickled')", downpour.DownpourError, "KeyError"),
        ("sys.exit(3)", downpour.DownpourError, "worker 2 exited with status 3"),
        ("os._exit(0)", downpour.DownpourError, "exited with status 0"),
        ("import atexit; atexit.register(os._exit, 1)", downpour.DownpourError, "status 1"),
        (f"os.kill(os.getpid(), {signal.SIGKILL})", downpour.DownpourError, "9 .* 1 restarts"),
    ],
)
def test_a_worker_without_a_clean_result_has_failed(code, kind, message):
    outcome = supervise(code)
    assert outcome.kind == "failed"
    with pytest.raises(kind, match=message):
        outcome.raise_failure()


def test_a_run_fails_only_if_every_worker_was_evicted():
    evicted = supervise("sys.exit(76)")
    assert _launch.results([supervise("sys.exit()"), evicted]) == [None, None]
    with pytest.raises(downpour.EvictedError, match="every worker"):
        _launch.results([evicted])
