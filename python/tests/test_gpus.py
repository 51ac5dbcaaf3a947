"""The GPU of each worker, `Job.fit` with a device, and exports from a device."""

import json
import os
import pickle
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import stub_library
import torch
from support import DEVICE, SCHEMA, Net, train, write_clicks
from test_launchers import PSCTL_LOCAL, TORCHRUN
from test_models import MODELS, data  # noqa: F401
from torch import nn

import downpour
from downpour import _launch, _native


@pytest.fixture
def clicks(tmp_path):
    return write_clicks(tmp_path / "clicks.parquet", 100)


@pytest.mark.parametrize(
    ("variables", "local_rank", "gpu", "is_shared"),
    [
        ("", (0, 1), 0, False),
        ("JOB_COMPLETION_INDEX=3 DOWNPOUR_WORKERS=4", (0, 1), 0, False),
        ("RANK=2 LOCAL_RANK=0 LOCAL_WORLD_SIZE=2", (0, 2), 0, False),
        ("LOCAL_RANK=1 LOCAL_WORLD_SIZE=2 SLURM_LOCALID=0", (1, 2), 1, False),
        ("LOCAL_RANK=2 LOCAL_WORLD_SIZE=4 SLURM_GPUS_PER_TASK=2", (2, 4), 0, True),
        ("LOCAL_RANK=3 DOWNPOUR_OWN_GPUS=1", (3, 4), 1, False),
        ("DOWNPOUR_LOCAL_WORKER=1 DOWNPOUR_LOCAL_WORKERS=2 LOCAL_RANK=0", (1, 2), 1, False),
        ("OMPI_COMM_WORLD_LOCAL_RANK=1 OMPI_COMM_WORLD_LOCAL_SIZE=2", (1, 2), 1, False),
        ("MV2_COMM_WORLD_LOCAL_RANK=1 MV2_COMM_WORLD_LOCAL_SIZE=2", (1, 2), 1, False),
        ("MPI_LOCALRANKID=2 MPI_LOCALNRANKS=3", (2, 3), 0, True),
        ("SLURM_LOCALID=1 SLURM_NODEID=2 SLURM_STEP_TASKS_PER_NODE=2(x3),4", (1, 2), 1, False),
        ("SLURM_LOCALID=2 SLURM_NODEID=3 SLURM_STEP_TASKS_PER_NODE=2(x3),4", (2, 4), 0, True),
        ("SLURM_LOCALID=2 SLURM_STEP_TASKS_PER_NODE=4 SLURM_GPUS_PER_TASK=2", (2, 4), 0, False),
    ],
)
def test_workers_take_two_gpus_in_turn(monkeypatch, variables, local_rank, gpu, is_shared):
    for variable in variables.split():
        monkeypatch.setenv(*variable.split("="))
    assert _native.local_rank() == local_rank
    own, warning = _native.own_gpu(2)
    assert (own, warning is not None) == (gpu, is_shared)


def test_spark_and_ray_count_the_workers_of_each_host():
    code = "__import__('downpour')._native.local_rank()"
    call = _launch.Call(pickle.dumps, eval, (code, {}), 4, "127.0.0.1:1", threads=1, restarts=0)
    outcome = _launch.Supervisor().run(call, 2, {}, ["a", "b", "a", "a"])
    assert _launch.results([outcome]) == [(1, 3)]


def test_ray_reserves_a_gpu_for_each_worker_if_it_can(caplog):
    assert [downpour.ray._share_of_gpus(2, total) for total in (0, 2, 8)] == [0, 1, 1]
    assert not caplog.text
    assert downpour.ray._share_of_gpus(6, 1) == 0.1666
    assert "up to 6 workers share one" in caplog.text


WORKER = """
import json, os, sys
import stub_cuda, torch, downpour

if os.environ["LOCAL_RANK"] == "1":
    # This starts CUDA, but uses no GPU yet.
    torch.cuda.get_device_name()
schema = {"dim": 2, "key": [{"column": "item"}], "label": [{"column": "click"}]}
rows = {"item": list(range(64)), "click": [0, 1] * 32}
model = downpour.models.DeepFM(schema, hidden=[2]).cuda()
with downpour.connect() as cluster:
    job = cluster.job(f"job-{downpour.worker_index()}", shards=1, worker=0, workers=1)
    job.fit(model, rows, batch_size=16, epochs=1, validation=rows, device="cuda")
    shares = any("shares cuda:" in warning for warning in job.warnings)
    report = [model.number_weights.device.index, stub_cuda.state.contexts, shares]
    with open(f"{os.environ['LOCAL_RANK']}.json", "w") as file:
        json.dump(report, file)
"""


@pytest.mark.parametrize(
    ("launcher", "workers"),
    [
        (PSCTL_LOCAL, 2),
        pytest.param(TORCHRUN, 2, marks=pytest.mark.full),
        pytest.param(
            ["psctl", "run", "--workers=4", "--", sys.executable], 4, marks=pytest.mark.full
        ),
    ],
    ids=["psctl local", "torchrun", "psctl run"],
)
def test_each_worker_touches_only_its_own_gpu(tmp_path, launcher, workers):
    if reason := stub_library.unmet_requirement():
        pytest.skip(reason)
    (tmp_path / "worker.py").write_text(WORKER)
    paths = [str(Path(__file__).parent), os.environ.get("PYTHONPATH", "")]
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(paths), "DOWNPOUR_SECRET": "s" * 32}
    subprocess.run([*launcher, "worker.py"], cwd=tmp_path, env=environment, check=True)
    for rank in range(workers):
        gpu = rank % 2
        assert json.loads((tmp_path / f"{rank}.json").read_text()) == [gpu, 1 << gpu, rank >= 2]


@pytest.mark.cuda
def test_a_model_on_the_first_workers_gpu_gets_a_warning(job, stub, monkeypatch):
    monkeypatch.setenv("LOCAL_RANK", "1")
    job.optimizer(Net().to("cuda:0"))
    assert "first worker's GPU, and not on cuda:1" in job.warnings[0]


@pytest.mark.device
def test_a_missing_gpu_is_an_error(job, clicks):
    missing = f"cuda:{torch.cuda.device_count()}"
    with pytest.raises(downpour.UsageError, match=f"device is {missing}, but"):
        job.fit(Net(), clicks, SCHEMA, device=missing)
    with pytest.raises(downpour.UsageError, match=f"device is {missing}, but"):
        job.loader(clicks, SCHEMA, device=missing)
    job.fit(model := Net().cpu(), clicks, SCHEMA, device="auto")
    assert model.bag.rows.is_cuda == torch.cuda.is_available()


@pytest.mark.cuda
@pytest.mark.parametrize("owner", ["servers", "workers"])
@pytest.mark.parametrize("has_trained", [False, True])
def test_fit_moves_a_model_with_its_optimizer(cluster, job, clicks, owner, has_trained):
    def fit(job, device):
        torch.manual_seed(0)
        model = Net(norm=True).cpu()
        dense = downpour.optim.SGD(0.1)
        if owner == "workers":
            dense = torch.optim.Adagrad(model.mlp[2:].parameters(), 0.1)
            model.mlp[:2].requires_grad_(False)
        optimizer = job.optimizer(model, downpour.optim.SGD(0.1), dense)
        if has_trained:
            train(model, optimizer)
        job.fit(model, clicks, SCHEMA, batch_size=20, pipeline_depth=1, device=device)
        assert {parameter.device.type for parameter in model.parameters()} == {device.type}
        return job.evaluate(clicks)["logloss"]

    with cluster.job(f"{job.name}-on-the-cpu", shards=4) as reference:
        assert fit(job, DEVICE) == pytest.approx(fit(reference, torch.device("cpu")), abs=1e-4)


class Sliced(nn.Module):
    """It computes its IDs, and names its device in each of the usual ways."""

    def __init__(self):
        super().__init__()
        init = downpour.init.Normal(std=1.0)
        self.items = downpour.nn.Embedding("item", 4, padding_idx=0, init=init)
        self.top = nn.Linear(4, 1)
        self.factors = torch.arange(4.0, device=DEVICE)
        self.to(DEVICE)

    def forward(self, history):
        rows = self.items(history.to(DEVICE)[:, :5].clamp(max=50)).sum(1).to(str(DEVICE))
        rows = rows * self.factors + torch.ones(4, device=str(DEVICE))
        return self.top(rows.cuda() if DEVICE.type == "cuda" else rows)[:, 0]


@pytest.mark.cuda
def test_an_export_from_a_gpu_pads_short_lists(job, tmp_path):
    lists = [[3, 4, 5], [7, 8, 9, 1, 2, 6], [5]]
    history = torch.tensor([items + [0] * (6 - len(items)) for items in lists], device=DEVICE)
    model = Sliced()
    optimizer = job.optimizer(model)
    model(history).sum().backward()
    optimizer.step()
    addresses = [parameter.data_ptr() for parameter in model.parameters()]
    job.export(tmp_path, (history,), outputs="logits")
    assert [parameter.data_ptr() for parameter in model.parameters()] == addresses
    [scores] = downpour.load(tmp_path).predict(pa.table({"history": lists})).columns
    assert scores.to_pylist() == pytest.approx(model(history).sigmoid().tolist(), abs=1e-4)


@pytest.mark.cuda
def test_an_export_keeps_the_hooks_of_gradient_accumulators(job, clicks, tmp_path):
    model = Net()
    job.fit(model, clicks, SCHEMA)
    # DistributedDataParallel holds these nodes.
    node = torch.autograd.graph.get_gradient_edge(model.mlp[0].weight).node
    job.export(tmp_path / "model")
    assert torch.autograd.graph.get_gradient_edge(model.mlp[0].weight).node is node


@pytest.fixture
def default_device():
    torch.set_default_device(DEVICE)
    yield
    torch.set_default_device(None)


@pytest.mark.cuda
@pytest.mark.usefixtures("default_device")
@pytest.mark.parametrize(
    "name",
    [name if name == "TwoTower" else pytest.param(name, marks=pytest.mark.full) for name in MODELS],
)
def test_a_default_device_suits_every_stage(cluster, data, tmp_path, name):  # noqa: F811
    with cluster.job(f"default-device-{name}", shards=2, checkpoints=tmp_path / "saved") as job:
        model = MODELS[name]()
        job.fit(model, data, batch_size=50, epochs=1, validation=data, dense=torch.optim.RAdam)
        model.load_state_dict(model.state_dict())
        job.restore(job.save())
        assert job.evaluate(data, k=2 if name in ("TwoTower", "SASRec") else None)["samples"] == 300
        job.export(tmp_path / "model")
        with torch.no_grad():
            [batch] = job.loader(data, train=False, device=DEVICE)
            results = model.eval()(batch)
    cluster.delete_job(job.name)
    if isinstance(results, dict):
        expected = (results["user"] * results["item"]).sum(1)
    else:
        expected = results.reshape(300, -1)[:, 0].sigmoid()
    scores = downpour.load(tmp_path / "model").predict(pq.read_table(data)).column(0).to_pylist()
    assert scores == pytest.approx(expected.tolist(), abs=1e-3)
