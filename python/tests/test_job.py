"""Jobs: checkpoints, warm starts, tables, consistency modes and their exceptions."""

import numpy as np
import pytest
import torch
from support import (
    DIM,
    IDS,
    Net,
    batches,
    difference,
    in_two_workers,
    loss_of,
    psctl,
    stored,
    train,
    twin,
)

import downpour
from downpour.optim import SGD, Adagrad, Adam

PROBE = torch.arange(IDS + 2).view(-1, 2)


def predictions(job):
    model = Net(norm=True).eval()
    job.attach(model)
    return model(PROBE)


def test_a_checkpoint_has_rows_weights_batch_norm_and_optimizer_state(cluster, tmp_path):
    rules, reference = (Adagrad(0.1), Adam(0.01, eps=1e-3)), None
    for seed in range(2):
        with cluster.job("saved", shards=2, checkpoints=tmp_path) as job:
            model = Net(norm=True)
            optimizer = job.optimizer(model, *rules)
            if reference is None:
                reference = twin(job, model)
                sparse = torch.optim.Adagrad(reference.bag.parameters(), 0.1)
                dense = torch.optim.Adam(reference.mlp.parameters(), 0.01, eps=1e-3)
            train(model, optimizer, batches(4, seed))
            for batch in batches(4, seed):
                sparse.zero_grad()
                train(reference, dense, [batch])
                sparse.step()
            # This counter is not shared, and BatchNorm with a momentum does not use it.
            reference.mlp[1].num_batches_tracked = model.mlp[1].num_batches_tracked.clone()
            assert difference(job, model, reference) < 1e-5
        cluster.delete_job("saved")
    with cluster.job("saved", shards=2, checkpoints=tmp_path, fresh=True) as job:
        job.optimizer(Net())
        assert stored(job) == []
    cluster.delete_job("saved")


def test_a_trained_model_can_be_opened_exported_and_used_for_a_warm_start(cluster, job, tmp_path):
    model = Net(norm=True)
    optimizer = job.optimizer(model)
    train(model, optimizer)
    name, saved = job.save(tmp_path / "checkpoints"), model.eval()(PROBE)
    train(model.train(), optimizer)
    job.export(tmp_path / "export", weights_only=True)
    latest, jobs = model.eval()(PROBE), cluster.jobs()
    assert not torch.equal(saved, latest)
    with cluster.open(job.name) as opened:
        assert torch.equal(predictions(opened), latest)
        with pytest.raises(downpour.UsageError, match=r"model/mlp\.0\.weight|mlp\.weight"):
            opened.attach(torch.nn.ModuleDict({"mlp": torch.nn.Linear(1, 1)}))
    with cluster.open(job.name, checkpoint=tmp_path / "checkpoints" / name) as opened:
        assert torch.equal(predictions(opened), saved)
    assert cluster.jobs() == jobs

    sources = [(job.name, latest), (tmp_path / "checkpoints", saved), (tmp_path / "export", latest)]
    for source, expected in sources:
        with cluster.job("warm", shards=2, warm_start=source) as warm:
            model = Net(norm=True)
            warm.optimizer(model)
            known = PROBE[torch.isin(PROBE, torch.tensor(stored(warm))).all(1)]
            assert len(known) > 10
            torch.testing.assert_close(model.eval()(known), expected[known[:, 0] // 2])
        cluster.delete_job("warm")


def test_a_warm_start_refuses_a_damaged_export(cluster, job, tmp_path):
    model = Net()
    train(model, job.optimizer(model))
    job.export(tmp_path / "export", weights_only=True)
    table = tmp_path / "export" / "table-1.safetensors"
    table.write_bytes(table.read_bytes()[:-4] + b"\x40" * 4)
    with pytest.raises(downpour.ModelError, match=r"table-1\.safetensors: the checksum"):
        cluster.job("warm", shards=2, warm_start=tmp_path / "export")
    assert "warm" not in cluster.jobs()


def test_rows_go_in_and_out_as_numpy_arrays(job):
    module = downpour.nn.Embedding("t", 2)
    optimizer, table = job.optimizer(module, Adagrad(1.0)), job.table("t")
    assert [array.shape for array in table.to_numpy()] == [(0,), (0, 2)]
    table.write([], np.empty((0, 2)))
    for _ in range(2):
        table.write([7, -1], np.array([[1, 3], [2, 4]], np.float64).T)
        module([7]).sum().backward()
        optimizer.step()
        # Adagrad moves a row by its full rate only if the write has reset the accumulator.
        assert [array.tolist() for array in table.to_numpy()] == [[-1, 7], [[3, 4], [0, 1]]]
    assert table.read([[7, 8, downpour.PADDING]]).shape == (1, 3, 2)
    assert stored(job) == [-1, 7]


def test_sync_equals_one_large_batch(cluster, job):
    job.consistency = "sync"
    rules = SGD(0.5), SGD(0.5)
    job.optimizer(first := Net(), *rules)
    reference = twin(job, first)

    def work(job, barrier):
        model = Net()
        optimizer = job.optimizer(model, *rules)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.8)
        for step, batch in enumerate(batches(6, job.worker)):
            optimizer.zero_grad()
            loss_of(model, batch).backward()
            if step == 0:
                # A worker takes part in rounds from its first lookup.
                barrier.wait()
            optimizer.step()
            scheduler.step()
        return model

    models = in_two_workers(cluster, job, work)
    optimizer = torch.optim.SGD(reference.parameters(), 0.5)
    for pair in zip(batches(6, 0), batches(6, 1), strict=True):
        optimizer.zero_grad()
        (sum(loss_of(reference, batch) for batch in pair) / 2).backward()
        optimizer.step()
        optimizer.param_groups[0]["lr"] *= 0.8
    assert max(difference(job, model, reference) for model in models) < 1e-5


@pytest.mark.parametrize("mode", ["async", "ssp(1)", "sync", "sync(1)", "hybrid"])
def test_workers_with_unequal_data_finish_in_every_mode(cluster, job, mode):
    job.consistency = mode

    def work(job, barrier):
        assert job.consistency == mode
        module = downpour.nn.Embedding("t", 1, init=downpour.init.Constant())
        optimizer = job.optimizer(module, SGD(1.0))
        barrier.wait()
        for _ in range(3 if job.is_chief else 6):
            module([job.worker]).sum().backward()
            optimizer.step()
        job.wait_for_workers(60) if job.is_chief else job.close()

    in_two_workers(cluster, job, work)
    rows = job.table("t").read([0, 1]).flatten().tolist()
    if mode.startswith("sync"):
        # A round applies the mean over its workers, and may drop a backup worker.
        assert -9 <= sum(rows) <= -6
    else:
        assert rows == [-3, -6]


def test_failures_have_their_own_exceptions(cluster, job, tmp_path):
    model = Net()
    optimizer = job.optimizer(model)
    with pytest.raises(downpour.NotFoundError, match="absent"):
        cluster.open("absent")
    with pytest.raises(downpour.DownpourError, match=tmp_path.name):
        cluster.open("absent", checkpoint=tmp_path)
    with pytest.raises(downpour.UsageError, match="seed"):
        cluster.job(job.name, seed=5)
    with pytest.raises(downpour.UsageError, match='"t"'):
        job.optimizer(downpour.nn.Embedding("t", DIM + 1))
    with pytest.raises(downpour.ClusterTimeoutError, match=r"127\.0\.0\.1:1"):
        downpour.connect("127.0.0.1:1", timeout=0.1)
    with pytest.raises(downpour.EvictedError), cluster.job(job.name, worker=1) as other:
        with pytest.raises(TimeoutError, match="worker-1"):
            job.wait_for_workers(0)
        evicted = Net()
        own = other.optimizer(evicted)
        psctl(cluster, "worker", "evict", "worker-1", "--job", job.name, "--yes")
        train(evicted, own, batches(10_000))
    train(model, optimizer)
    with pytest.raises(downpour.NotFoundError), job:
        psctl(cluster, "job", "delete", job.name, "--yes")
        train(model, optimizer, batches(10_000))
    with pytest.raises(downpour.ClosedError, match=job.name):
        model(PROBE)


def test_a_job_that_is_opened_again_continues_from_its_earlier_handle(cluster, tmp_path):
    """This is what happens when a notebook's cells run twice."""
    with downpour.connect() as earlier:
        first, model = earlier.job("again", checkpoints=tmp_path, shards=4), Net()
        train(model, first.optimizer(model))
        first.attach(model)
        second = cluster.job("again", checkpoints=tmp_path)
        assert first.closed and stored(second)
        assert earlier.jobs() == []
    second.table("t").write([1000], np.ones((1, 4)))
    assert cluster.job("again", checkpoints=tmp_path) is second
    with cluster.job("again", checkpoints=tmp_path, keep_checkpoints=5):
        assert second.closed
    cluster.delete_job("again")
    with cluster.open("again", checkpoint=tmp_path) as saved:
        assert 1000 in stored(saved)


def test_local_changes_of_shared_weights_are_errors(job):
    model = Net()
    optimizer = job.optimizer(model)
    model.mlp[0].weight.data.fill_(7)
    with pytest.raises(downpour.UsageError, match=r"mlp\.0\.weight was changed"):
        train(model, optimizer)
    with pytest.raises(downpour.UsageError, match="state dict has no rows"):
        model.load_state_dict(Net().state_dict())


def test_storage_admits_rounds_and_evicts_rows(job):
    storage = downpour.Storage(precision="bf16", admit_after=2, max_rows=20)
    model = downpour.nn.Embedding("t", DIM, storage=storage)
    optimizer = job.optimizer(model)

    def step(ids):
        optimizer.zero_grad()
        model(torch.tensor(ids)).sum().backward()
        optimizer.step()

    step([1, 2, 2])
    step([1, 3])
    keys, rows = job.table("t").to_numpy()
    assert keys.tolist() == [1]
    assert torch.equal(torch.tensor(rows).bfloat16().float(), torch.tensor(rows))
    for _ in range(2):
        step(list(range(100, 300)))
    assert 10 < len(stored(job)) <= 20
    with pytest.raises(downpour.UsageError, match="max_bytes"):
        downpour.Storage(max_bytes="a lot")


def test_storage_comes_from_a_schema():
    key = [{"columns": ["user", "item"]}]
    sections = [{"admit_after": 2}, {"names": "u*", "max_rows": 5}]
    module = downpour.nn.EmbeddingBagCollection.from_schema(
        {"dim": 2, "key": key, "table": sections}
    )
    found = {table.name: dict(table.storage) for table in module.definitions.values()}
    assert (found["user"]["max_rows"], found["item"]["max_rows"]) == ("5", "none")
    assert found["item"]["admit_after"] == "2"
    with pytest.raises(downpour.DownpourError, match="matches no table"):
        downpour.Schema({"dim": 2, "key": key, "table": [{"names": "site"}]})
