"""`downpour.spark.run` and `downpour.ray.run`, against real Spark and Ray with two slots each.

The workers' functions are nested, so that they are pickled by value like those of a script.
"""

import os
import signal
import sys
import time
from pathlib import Path

import pytest
from support import start_spark

import downpour

pytestmark = pytest.mark.full

DATA = Path(__file__).resolve().parents[2] / "data" / "datasets"


def spark(patch):
    return start_spark(patch).stop


def ray(patch):
    # Without this variable, Ray listens on the machine's outer address.
    patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")
    patch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    # On a busy machine, Ray's own processes take longer to start than it allows by default.
    patch.setenv("RAY_raylet_start_wait_time_s", "120")
    ray = pytest.importorskip("ray")
    options = {"num_cpus": 2, "include_dashboard": False, "object_store_memory": 100 << 20}
    for attempts_left in (2, 1, 0):
        try:
            ray.init("local", **options)
            return ray.shutdown
        except Exception:
            ray.shutdown()
            if not attempts_left:
                raise


@pytest.fixture(scope="module", params=[spark, ray])
def run(request):
    with pytest.MonkeyPatch.context() as patch:
        stop = request.param(patch)
        yield getattr(downpour, request.param.__name__).run
        stop()


def wait_until_gone(process):
    deadline = time.monotonic() + 60
    while True:
        try:
            if ") Z " in Path(f"/proc/{process}/stat").read_text():
                return
        except OSError:
            return
        assert time.monotonic() < deadline, f"process {process} is still running"
        time.sleep(0.05)


def test_workers_train_one_model_on_a_local_cluster(run):
    def train(data):
        import torch

        schema = downpour.Schema(f"{data}.toml")
        tables = downpour.nn.EmbeddingBagCollection.from_schema(schema)
        model = torch.nn.ModuleList([tables, torch.nn.Linear(tables.output_dim, 1)])

        def predict(batch):
            return model[1](tables(batch.sparse).values()).squeeze(1)

        # The connection is closed when the process exits.
        cluster = downpour.connect()
        job = cluster.job("adult", shards=4)
        optimizer = job.optimizer(model, dense=downpour.optim.Adam(lr=0.01))
        for batch in job.loader(f"{data}/train.parquet", schema, 512):
            loss = torch.nn.functional.binary_cross_entropy_with_logits(
                predict(batch), batch.labels
            )
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        auc = job.evaluate(f"{data}/test.parquet", schema, predict)["auc"]
        return job.worker, cluster.address, auc

    zero, one = run(train, [str(DATA / "adult")], workers=2)
    assert (zero[0], one[0]) == (0, 1)
    assert zero[1:] == one[1:]
    assert zero[2] > 0.88
    with pytest.raises(downpour.ClusterTimeoutError):
        downpour.connect(zero[1], timeout=0.1)


def test_workers_get_the_address_and_the_thread_count(run):
    def settings():
        return [os.environ[name] for name in ("DOWNPOUR_COORDINATORS", "OMP_NUM_THREADS")]

    assert run(settings, workers=1, coordinators=["a:1", "b:2"], threads=2) == [["a:1,b:2", "2"]]


def test_too_few_slots_fail_before_anything_runs(run):
    with pytest.raises(downpour.UsageError, match=r"workers is 3.* only 2"):
        run(print, workers=3, coordinators="unused:1")


def test_a_killed_worker_restarts_while_the_others_continue(run, tmp_path):
    def work():
        starts = tmp_path / str(downpour.worker_index())
        with starts.open("a") as file:
            file.write(".")
        if starts.name == "0" and starts.read_text() != "...":
            os.kill(os.getpid(), signal.SIGKILL)
        return starts.read_text()

    assert run(work, workers=2, coordinators="unused:1", restarts=2) == ["...", "."]


def test_an_exception_is_raised_and_the_others_get_sigterm(run, tmp_path):
    class Diverged(Exception):
        pass

    def work():
        if downpour.worker_index() == 0:
            signal.signal(signal.SIGTERM, lambda *_: sys.exit((tmp_path / "stopped").touch()))
            (tmp_path / "new").write_text(str(os.getpid()))
            (tmp_path / "new").rename(tmp_path / "process")
            time.sleep(600)
        while not (tmp_path / "process").exists():
            time.sleep(0.02)
        with (tmp_path / "failures").open("a") as file:
            file.write(".")
        raise Diverged("at step 7")

    with pytest.raises(Diverged, match="at step 7") as caught:
        run(work, workers=2, coordinators="unused:1")
    cause = str(caught.value.__cause__)
    assert cause.startswith("worker 1 failed")
    assert 'raise Diverged("at step 7")' in cause
    wait_until_gone((tmp_path / "process").read_text())
    assert (tmp_path / "stopped").exists()
    assert (tmp_path / "failures").read_text() == "."


def test_a_worker_ends_when_its_task_is_killed(run, tmp_path):
    def work():
        # This worker has to be killed.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        (tmp_path / "process").write_text(str(os.getpid()))
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(600)

    with pytest.raises(Exception, match=r"barrier|actor died"):
        run(work, workers=1, coordinators="unused:1", restarts=0)
    wait_until_gone((tmp_path / "process").read_text())
