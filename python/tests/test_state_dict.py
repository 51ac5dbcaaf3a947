"""Loading a state dict gives exactly its model, or an error."""

import copy
import io
import pickle
import shutil

import pytest
import safetensors.torch
import torch
from clusters import run_psctl
from support import IDS, SCHEMA, Net, batches, in_two_workers, train, write_clicks

import downpour


@pytest.fixture
def saved(cluster, tmp_path):
    """A job with a checkpoint location that keeps one checkpoint."""
    yield cluster.job("saved", shards=2, checkpoints=tmp_path / "own", keep_checkpoints=1)
    cluster.delete_job("saved")


@torch.no_grad()
def scores(model):
    found = model.eval()(torch.arange(IDS)[:, None])
    model.train()
    return found.tolist()


def trained(job, **options):
    model = Net(norm=True)
    optimizer = job.optimizer(model, **options)
    train(model, optimizer)
    return model, optimizer


def kept(model):
    state = model.state_dict()
    try:
        return safetensors.torch.load(safetensors.torch.save(state))
    except downpour.UsageError:
        return copy.deepcopy(state)


def save_with_torch(value):
    torch.save(value, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=isinstance(value, dict))


@pytest.mark.parametrize("save", [save_with_torch, safetensors.torch.save, pickle.dumps])
def test_a_state_without_rows_cannot_be_written(job, tmp_path, save):
    model, _ = trained(job)
    state = model.state_dict()
    moved = {key: value.detach().cpu().clone() for key, value in state.items()}
    for unsaved in (state, copy.deepcopy(state), moved, copy.deepcopy(model).state_dict()):
        with pytest.raises(downpour.UsageError, match=r"no checkpoint has the rows.*job\.save"):
            save(unsaved)
    model.load_state_dict(moved)
    save(Net().state_dict())
    job.save(tmp_path)
    save(model.state_dict())


def test_a_temporary_checkpoint_does_not_count_as_saved(job, tmp_path):
    model = Net()
    clicks = write_clicks(tmp_path / "clicks.parquet", 40)
    job.fit(model, clicks, SCHEMA, validation=downpour.Validation(clicks, keep_best=True))
    job.export(tmp_path / "model", weights_only=True)
    with pytest.raises(downpour.UsageError, match="no checkpoint has the rows"):
        save_with_torch(model.state_dict())


def test_a_whole_model_is_written_only_if_its_job_is_saved(job, saved):
    model, _ = trained(job)
    for unsaved in (model, copy.deepcopy(model)):
        with pytest.raises(downpour.UsageError, match="no checkpoint has the rows"):
            save_with_torch(unsaved)
    model, _ = trained(saved)
    expected = scores(model)
    saved.attach(loaded := save_with_torch(model))
    assert scores(loaded) == expected


def test_a_pickled_parameter_loads():
    [loaded] = pickle.loads(pickle.dumps(list(downpour.nn.Embedding("t", 3).parameters())))
    assert type(loaded) is torch.nn.Parameter and loaded.shape == (0, 3)


def test_a_bare_embedding_loads_its_state_dict(saved):
    table = downpour.nn.Embedding("t", 1, init=downpour.init.Constant())
    optimizer = saved.optimizer(table, downpour.optim.SGD(1.0))
    states = []
    for _ in range(2):
        table(torch.tensor([7])).sum().backward()
        optimizer.step()
        states.append(kept(table))
    for index in (1, 0):
        table.load_state_dict(states[index])
        assert saved.table("t").read([7]).item() == -1 - index


def test_the_current_state_loads_without_a_checkpoint(cluster, job):
    model, optimizer = trained(job)
    expected = scores(model)
    model.load_state_dict(kept(model))
    assert scores(model) == expected
    train(model, optimizer)
    expected = scores(model)
    job.close()
    other = Net(norm=True)
    other.load_state_dict(kept(model))
    cluster.job(job.name).optimizer(other)
    assert scores(other) == expected


@pytest.mark.parametrize("change", ["step", "write", "other worker"])
def test_a_state_without_rows_is_refused_whole(cluster, job, change):
    model, optimizer = trained(job)
    state = kept(model)
    if change == "step":
        train(model, optimizer)
    else:
        writer = job if change == "write" else cluster.job(job.name, worker=1)
        writer.table("t").write([3], torch.ones(1, 4))
    expected = scores(model)
    with pytest.raises(downpour.UsageError, match=r"step 4.*has changed.*checkpoints="):
        model.load_state_dict(state)
    assert scores(model) == expected
    train(model, optimizer)


def test_another_job_refuses_a_state_without_rows(job, saved):
    model = trained(job)[0]
    other = Net(norm=True)
    other.load_state_dict(kept(model))
    with pytest.raises(downpour.UsageError, match="another model"):
        saved.optimizer(other)


@pytest.mark.parametrize("mode", ["async", "sync"])
def test_training_repeats_itself_from_an_earlier_state(cluster, saved, mode):
    saved.consistency = mode
    model, optimizer = trained(saved)
    optimizer.param_groups[0]["lr"] /= 2
    best = scores(model)
    state = kept(model)
    train(model, optimizer)
    later = scores(model)
    for _ in range(2):
        saved.save()
        model.load_state_dict(state)
        assert scores(model) == best
        with cluster.open("saved", checkpoint=saved.checkpoints) as resumed:
            resumed.attach(other := Net(norm=True))
            assert scores(other) == best
        train(model, optimizer)
        assert scores(model) == later


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_state_dict_keeps_the_checkpoint_that_was_opened(cluster, job, saved, is_closed):
    model, _ = trained(saved)
    expected = scores(model)
    saved.close()
    with cluster.open("saved", checkpoint=saved.checkpoints) as opened:
        opened.attach(model := Net(norm=True))
        state = None if is_closed else save_with_torch(model.state_dict())
    state = state or save_with_torch(model.state_dict())
    # Only a full checkpoint lets go of the earlier ones.
    with cluster.job("saved", checkpoints=saved.checkpoints, fresh=False) as again:
        trained(again)
    flags = ["--keep=1", "--yes"]
    run_psctl("checkpoint", "delete", saved.checkpoints, "saved", *flags, check=False)
    job.optimizer(loaded := Net(norm=True))
    loaded.load_state_dict(state)
    assert scores(loaded) == expected


@pytest.mark.parametrize("loads_first", [False, True])
def test_a_state_moves_into_another_job(job, saved, loads_first):
    model, optimizer = trained(saved)
    file = io.BytesIO()
    torch.save(torch.nn.Sequential(model).state_dict(), file)
    state = torch.load(io.BytesIO(file.getvalue()))
    other = Net(norm=True)
    if loads_first:
        torch.nn.Sequential(other).load_state_dict(state)
    other_optimizer = job.optimizer(other)
    torch.nn.Sequential(other).load_state_dict(state)
    train(model, optimizer)
    train(other, other_optimizer)
    assert scores(other) == scores(model)


def test_a_state_of_another_layout_changes_nothing(job, saved):
    def build(name="t", padding=1.0, outputs=1, bias=True):
        rows = torch.full((IDS, 4), padding)
        table = downpour.nn.Embedding.from_pretrained(name, rows, padding_idx=0)
        return torch.nn.Sequential(table, torch.nn.Linear(4, outputs, bias))

    saved.optimizer(model := build())
    state = kept(model)
    for other, message in [(build("u"), "table 'u'"), (build(padding=0.0), "padding row")]:
        other.load_state_dict(state)
        with pytest.raises(downpour.UsageError, match=message):
            job.optimizer(other)
    for owner, other in [(job, build(outputs=2)), (saved, build(bias=False))]:
        owner.attach(other) if owner is saved else owner.optimizer(other)
        owner.table("t").write([3], torch.zeros(1, 4))
        expected = scores(other)
        with pytest.raises(downpour.UsageError, match="in the model, but of shape"):
            other.load_state_dict(state)
        assert scores(other) == expected


def test_a_load_keeps_the_consistency_and_the_optimizer(job, saved):
    model, optimizer = trained(saved)
    job.consistency = "sync"
    other, other_optimizer = trained(job)
    other.load_state_dict(kept(model), assign=True)
    assert job.consistency == "sync"
    job.consistency = "async"
    train(model, optimizer)
    train(other, other_optimizer)
    assert scores(other) == scores(model)


def test_weights_of_workers_return_with_the_rows(saved):
    model, optimizer = trained(saved, dense=torch.optim.RAdam)
    expected = scores(model)
    state = kept(model)
    train(model, optimizer)
    model.load_state_dict(state)
    assert scores(model) == expected


def test_mixed_or_partial_states_change_nothing(saved):
    model, optimizer = trained(saved)
    shared = model.state_dict()
    part = kept(model.bag)
    dense = {key: value for key, value in kept(model).items() if key.startswith("mlp")}
    train(model, optimizer)
    expected = scores(model)
    for module, state, message in [
        (model, shared, "deepcopy"),
        (model.bag, part, "a part of"),
        (model, dense, "dense weights of an attached model alone"),
        (model, kept(Net(norm=True)), "no rows"),
        (model, kept(copy.deepcopy(model)), "no rows"),
        (model, {key: value / 2 for key, value in shared.items()}, "averaged"),
    ]:
        with pytest.raises(downpour.UsageError, match=message):
            module.load_state_dict(state, strict=False)
    assert scores(model) == expected


def test_a_bad_checkpoint_leaves_the_live_model(job, tmp_path):
    model, optimizer = trained(job)
    job.save(tmp_path / "once")
    state = kept(model)
    train(model, optimizer)
    expected = scores(model)
    file = next(tmp_path.rglob("*.safetensors"))
    file.write_bytes(file.read_bytes()[:-4] + b"oops")
    with pytest.raises(downpour.DownpourError, match=file.name):
        model.load_state_dict(state)
    shutil.rmtree(tmp_path / "once")
    with pytest.raises(downpour.UsageError, match="keep that location"):
        model.load_state_dict(state)
    assert scores(model) == expected
    train(model, optimizer)


def test_a_reader_never_changes_the_job(cluster, saved):
    model, optimizer = trained(saved)
    expected = scores(model)
    other = Net(norm=True)
    other.load_state_dict(kept(model))
    train(model, optimizer)
    with pytest.raises(downpour.UsageError, match="cannot change") as refusal:
        cluster.open("saved").attach(other)
    with cluster.open("saved", checkpoint=str(refusal.value).split("'")[-2]) as reader:
        reader.attach(other)
        assert scores(other) == expected


def test_two_workers_restore_together(cluster, job, tmp_path):
    expected = scores(trained(job)[0])
    name = job.save(tmp_path)

    def work(worker, barrier):
        model, optimizer = trained(worker)
        worker.restore(name, tmp_path)
        found = scores(model)
        barrier.wait()
        train(model, optimizer, batches(1))
        return found

    assert in_two_workers(cluster, job, work) == [expected, expected]


def test_of_two_workers_that_restore_different_checkpoints_one_fails(cluster, job, tmp_path):
    model, optimizer = trained(job)
    choices = [(job.save(tmp_path), scores(model))]
    train(model, optimizer)
    choices.append((job.save(tmp_path), scores(model)))

    def work(worker, barrier):
        model, _ = trained(worker)
        name, expected = choices.pop()
        barrier.wait()
        try:
            worker.restore(name, tmp_path)
        except downpour.UsageError as error:
            return "refused" if "restore it on all workers" in str(error) else str(error)
        return "restored" if scores(model) == expected else "another model"

    assert sorted(in_two_workers(cluster, job, work)) == ["refused", "restored"]


def epochs(loader):
    return [batch.epoch for batch in loader]


def test_a_loader_goes_on_from_a_restore(saved, tmp_path):
    model = Net()
    optimizer = saved.optimizer(model)
    loader = saved.loader(write_clicks(tmp_path / "clicks.parquet", 20), SCHEMA, 10)

    def train_epoch():
        seen = []
        for batch in loader:
            train(model, optimizer, [batch])
            seen.append(batch.epoch)
        return seen

    assert train_epoch() == [0, 0]
    name = saved.save(tmp_path / "first")
    assert train_epoch() + train_epoch() == [1, 1, 2, 2]
    saved.restore(name)
    assert train_epoch() + train_epoch() == [1, 1, 2, 2]


def test_a_restore_returns_the_batches_that_had_no_step(saved, tmp_path):
    saved.optimizer(Net())
    loader = saved.loader(write_clicks(tmp_path / "clicks.parquet", 20), SCHEMA, 10)
    assert epochs(loader) == [0, 0]
    name = saved.save(tmp_path / "first")
    assert epochs(loader) == [1, 1]
    saved.restore(name)
    assert epochs(loader) + epochs(loader) == [0, 0, 1, 1]


@pytest.mark.parametrize("has_state", [False, True])
def test_a_loader_resumes_at_an_epoch(cluster, job, tmp_path, has_state):
    clicks = write_clicks(tmp_path / "clicks.parquet", 20)
    job.optimizer(Net())
    loader = job.loader(clicks, SCHEMA, 10)
    loader.set_epoch(5)
    assert epochs(loader) + epochs(loader) == [0, 0, 1, 1]
    state = loader.state_dict()
    job.close()
    with cluster.job(job.name) as resumed:
        resumed.optimizer(Net())
        loader = resumed.loader(clicks, SCHEMA, 10)
        loader.load_state_dict(state) if has_state else loader.set_epoch(2)
        assert epochs(loader) + epochs(loader) == [2, 2, 3, 3]


def test_only_the_latest_state_dicts_keep_their_rows(saved, monkeypatch, caplog):
    monkeypatch.setattr("downpour._training._state_dict._KEPT_MAX", 2)
    model, optimizer = trained(saved)
    states = []
    for _ in range(8):
        states.append((kept(model), scores(model)))
        train(model, optimizer)
    assert caplog.text.count("latest 2 state dicts") == 1
    with pytest.raises(downpour.DownpourError):
        model.load_state_dict(states[0][0])
    for state, expected in states[-2:]:
        model.load_state_dict(state)
        assert scores(model) == expected


def test_default_retention_keeps_all_state_dicts(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("downpour._training._state_dict._KEPT_MAX", 1)
    with cluster.job("kept", shards=1, checkpoints=tmp_path) as job:
        model, optimizer = trained(job)
        first, expected = save_with_torch(model.state_dict()), scores(model)
        for _ in range(7):
            train(model, optimizer, batches(1))
            model.state_dict()
        model.load_state_dict(first)
        assert scores(model) == expected
    cluster.delete_job("kept")


def test_retention_spares_the_state_dict_of_a_closed_job(cluster, saved):
    model, _ = trained(saved)
    expected = scores(model)
    saved.close()
    state = kept(model)
    with cluster.job(
        saved.name, checkpoints=saved.checkpoints, keep_checkpoints=1, fresh=False
    ) as later:
        model, optimizer = trained(later)
        for _ in range(6):
            train(model, optimizer)
            later.save()
        model.load_state_dict(state)
        assert scores(model) == expected


def test_a_final_checkpoint_that_retention_may_delete_is_refused(saved, monkeypatch):
    def fail(*_):
        raise downpour.errors.CheckpointError("the location is out of reach")

    model, _ = trained(saved)
    saved.close()
    with monkeypatch.context() as patch, pytest.raises(downpour.UsageError, match="be saved"):
        patch.setattr("downpour._native.keep_checkpoint", fail)
        save_with_torch(model.state_dict())
    save_with_torch(model.state_dict())


def test_a_trainer_on_other_machines_keeps_its_best_checkpoint(saved, monkeypatch, tmp_path):
    monkeypatch.setattr("downpour._training._state_dict._KEPT_MAX", 2)
    saved._worker.session.is_on_this_machine = False
    model, optimizer = trained(saved)
    expected = scores(model)
    states = []
    for name in ["best", *["last"] * 7]:
        with saved.trainer_support.saving_to(tmp_path / name):
            states.append(kept(model))
        train(model, optimizer)
    model.load_state_dict(states[0])
    assert scores(model) == expected
