"""Goes on from what the release of each stored format has written (see stored_models.py)."""

import hashlib
import json
import tarfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import numpy as np
import pandas as pd
import pytest
import stored_models
import torch
from clusters import JOB, Cluster, Process, new_address, run_psctl, wait_until
from safetensors import safe_open
from safetensors.numpy import load_file, save_file
from stored_models import (
    EXPORTED,
    MODELS,
    RELEASES,
    ROWS,
    STEPS,
    VERSIONS,
    attach,
    open_job,
    results,
    scores,
    train,
)
from test_serve import call

import downpour
from downpour._native import FORMAT


class Stored:
    """A copy of the fixtures of one format."""

    def __init__(self, version, directory):
        self.directory = directory
        self.checkpoints = directory / "checkpoints"
        path = RELEASES / f"format-{version}/models.tar.xz"
        with tarfile.open(path) as archive:
            archive.extractall(directory, filter="data")
        self.facts = json.loads((directory / "facts.json").read_text())

    def files(self):
        paths = self.checkpoints.rglob("*")
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def state_dict(self, name):
        """Returns a saved state dict, whose entries name this copy of its checkpoint."""
        state = torch.load(self.directory / f"{name}.pt")
        for key in (key for key in state if key.endswith("downpour_state")):
            stamp = json.loads(bytes(state[key].tolist()))
            _, _, rest = stamp["checkpoint"]["uri"].partition("/checkpoints")
            stamp["checkpoint"]["uri"] = self.checkpoints.as_uri() + rest
            state[key] = torch.tensor(list(json.dumps(stamp).encode()), dtype=torch.uint8)
        return state


@pytest.fixture(params=VERSIONS)
def version(request):
    return request.param


@pytest.fixture
def stored(cluster, version, tmp_path):
    before = set(cluster.jobs())
    yield Stored(version, tmp_path / "stored")
    for name in set(cluster.jobs()) - before:
        cluster.delete_job(name)


def assert_close(actual, expected):
    np.testing.assert_allclose(actual, expected, rtol=0, atol=1e-5)


def read_manifest(path):
    return json.loads(path.read_text())["manifest"]


def write_manifest(path, manifest):
    text = json.dumps(manifest).encode()
    path.write_bytes(b'{"crc32":"%08x","manifest":%s}' % (zlib.crc32(text), text))


def newest_manifest(location, name):
    return max((location / name).glob("*/manifest.json"))


def contents(location, name):
    """Reads the newest checkpoint without Downpour: the floats of each row and dense variable."""
    newest = newest_manifest(location, name)
    found = {}
    for checkpoint in [*read_manifest(newest)["chain"], newest.parent.name]:
        directory = location / name / checkpoint
        for entry in read_manifest(directory / "manifest.json")["files"]:
            tensors = load_file(directory / entry["object"]) if entry["bytes"] else {}
            for column, values in tensors.items():
                keys = tensors.get(column.rpartition("/")[0] + "/keys")
                if values.dtype == np.float32 and keys is not None:
                    found |= {(column, key): row for key, row in zip(keys, values, strict=True)}
                elif values.dtype == np.float32 and len(values):
                    found[column, None] = values
    return found


def scheduled_steps(location, name):
    """Returns the steps that the schedules of the newest checkpoint have behind them."""
    [path] = newest_manifest(location, name).parent.glob("shard-00000.*")
    with safe_open(path, "numpy") as file:
        return json.loads(file.metadata()["downpour"])["state"]["progress"]["steps"]


def assert_each_record_once(stored, name, prices):
    assert sorted(stored.facts[name]["prices"] + prices) == (np.arange(ROWS) / 16).tolist()


@pytest.mark.parametrize("name", EXPORTED)
def test_exports_and_checkpoints_give_the_old_scores(stored, name):
    before = stored.files()
    expected = stored.facts[name]["scores"]
    assert read_manifest(newest_manifest(stored.checkpoints, name))["chain"]
    assert_close(scores(stored.directory / "exports" / name, stored.directory), expected)
    for channel in ("live", "canary"):
        export = stored.directory / channel
        flags = [f"--from={stored.checkpoints}", f"--to={export}", f"--channel={channel}"]
        run_psctl("export", name, *flags)
        assert_close(scores(export, stored.directory), expected)
    assert stored.files() == before


@pytest.mark.parametrize("version", [1])
@pytest.mark.parametrize("name", ["wide-deep", "mf-bpr"])
def test_a_model_that_no_worker_trains_still_scores(stored, name):
    run_psctl("export", name, "--from", stored.checkpoints, "--to", stored.directory / "new")
    for export in ("new", f"exports/{name}"):
        actual = scores(stored.directory / export, stored.directory)
        assert_close(actual, stored.facts[name]["scores"])


@pytest.mark.parametrize("name", sorted(MODELS.keys() - {"history"}))
def test_a_job_resumes_with_its_state_and_position(cluster, stored, name):
    files = stored.files()
    old = contents(stored.checkpoints, name)
    model = MODELS[name]()
    with open_job(cluster, name, stored.directory) as job:
        optimizer = attach(job, model)
        assert_close(results(model, stored.directory), stored.facts[name]["results"])
        assert job.progress == len(stored.facts[name]["prices"])
        assert files.items() <= stored.files().items()

        job.save(stored.directory / "copy")
        new = contents(stored.directory / "copy", name)
        assert scheduled_steps(stored.directory / "copy", name) == STEPS[1]
        assert any("adagrad_sum" in column for column, _ in old)
        for (column, key), values in old.items():
            kept = new[column, key]
            if kept.shape != values.shape:
                # Only the weights and moments of new inputs are between the old ones.
                kept, values = kept[kept != 0], values[values != 0]
            elif column.endswith("/parts/values"):
                kept, values = np.sort(kept), np.sort(values)
            assert kept.tobytes() == values.tobytes(), column

        assert_each_record_once(stored, name, train(job, model, optimizer, stored.directory))
        trained = results(model, stored.directory)
    cluster.delete_job(name)
    with open_job(cluster, name, stored.directory) as job:
        job.attach(again := MODELS[name]())
        assert_close(results(again, stored.directory), trained)


@pytest.mark.parametrize("name", EXPORTED)
def test_a_model_server_follows_a_job_through_the_upgrade(cluster, stored, version, name):
    address = new_address()
    flags = [f"--follow={stored.checkpoints}", f"--job={name}", f"--listen={address}"]
    flags += [f"--scratch-dir={stored.directory / 'scratch'}", "--poll-ms=50"]
    rows = pd.read_parquet(stored.directory / "events.parquet")[["user", "item", "price", "age"]]
    body = b'{"instances": %s}' % rows.to_json(orient="records").encode()

    def serves(expected):
        with suppress(OSError):
            served = json.loads(call(address, f"/v1/models/{name}:predict", body))["predictions"]
            return np.allclose(np.ravel(served), expected, rtol=0, atol=1e-5)

    with ExitStack() as stack:
        stack.callback(Process(stored.directory / "log", "downpour-serve", *flags).kill)
        wait_until(lambda: serves(stored.facts[name]["scores"]))
        # Only these need another network, whose conversion takes seconds.
        if version == 1:
            job = stack.enter_context(open_job(cluster, name, stored.directory))
            model = MODELS[name]()
            train(job, model, attach(job, model), stored.directory)
            job.export(stored.directory / "new")
            expected = scores(stored.directory / "new", stored.directory)
            assert not np.allclose(expected, stored.facts[name]["scores"], atol=1e-4)
            wait_until(lambda: serves(expected))


@pytest.mark.parametrize("name", EXPORTED)
@pytest.mark.parametrize("is_attached", [False, True])
def test_a_saved_state_dict_loads(cluster, stored, name, is_attached):
    model = MODELS[name]()
    with open_job(cluster, "other", stored.directory) as job:
        optimizer = attach(job, model) if is_attached else None
        model.load_state_dict(stored.state_dict(name))
        optimizer = optimizer or attach(job, model)
        assert_close(results(model, stored.directory), stored.facts[name]["results"])
        assert_each_record_once(stored, name, train(job, model, optimizer, stored.directory))


@pytest.mark.parametrize("version", [1])
@pytest.mark.parametrize("name", ["ranker", "own"])
def test_a_saved_state_dict_needs_no_location(cluster, stored, name):
    model = MODELS[name]()
    model.load_state_dict(stored.state_dict(name))
    with downpour.connect() as local, local.job("other") as job:
        attach(job, model)
        assert_close(results(model, stored.directory), stored.facts[name]["results"])


@pytest.mark.parametrize("name", EXPORTED)
@pytest.mark.parametrize("source", ["checkpoints", "exports"])
def test_a_warm_start_gives_the_old_results(cluster, stored, name, source):
    model = MODELS[name]()
    for buffer in model.buffers() if name == "own" else ():
        buffer.zero_()
    with cluster.job("next", warm_start=stored.directory / source / name) as job:
        attach(job, model)
        assert_close(results(model, stored.directory), stored.facts[name]["results"])


@pytest.mark.parametrize("version", [1, 3])
def test_an_old_ranker_keeps_its_results_with_another_feature(cluster, stored):
    schema = MODELS["mmoe"]().schema.to_dict()
    schema["key"].insert(0, {"column": "item", "name": "again", "table": "again"})
    model = downpour.models.MMoE(schema, experts=2, hidden=(8,), tower=(4,))
    source = stored.checkpoints / "mmoe"
    with cluster.job(
        "next", warm_start=source, warm_start_variables=["model/*", "user", "item"]
    ) as job:
        attach(job, model)
        assert_close(results(model, stored.directory), stored.facts["mmoe"]["results"])


def warm_started(cluster, source, model, **options):
    for buffer in model.buffers():
        buffer.zero_()
    with cluster.job("next", warm_start=source, fresh=True, **options) as job:
        attach(job, model)
    return model


def strip_export(export, *, has_tables, kept=lambda name: True):
    """Makes an export what its release writes with `weights_only`, for a part of the model."""
    features = json.loads((export / "features.json").read_text())
    features.pop("onnx", None)
    path = export / "dense.safetensors"
    save_file({name: own for name, own in load_file(path).items() if kept(name)}, path)
    content = path.read_bytes()
    features["files"][path.name] = {"bytes": len(content), "crc32": zlib.crc32(content)}
    features["tables"] = features["tables"] if has_tables else {}
    (export / "features.json").write_text(json.dumps(features))
    return export


@pytest.mark.parametrize("source", ["tables", "no tables", "--weights-only", "--channel=live"])
def test_every_export_keeps_the_values_of_buffers(cluster, stored, source):
    export = stored.directory / "exports/own"
    if source.startswith("--"):
        export = stored.directory / "new"
        run_psctl("export", "own", "--from", stored.checkpoints, "--to", export, source)
    else:
        strip_export(export, has_tables=source == "tables")
    model, expected = warm_started(cluster, export, MODELS["own"]()), MODELS["own"]()
    assert model.order.equal(expected.order) and model.mask.equal(expected.mask)


@pytest.mark.parametrize("version", [1, 3])
def test_format_3_has_not_marked_the_old_buffers_that_it_exported(cluster, stored):
    export = stored.directory / "new"
    run_psctl("export", "own", "--from", stored.checkpoints, "--to", export)
    features = json.loads((export / "features.json").read_text()) | {"format": 3}
    (export / "features.json").write_text(json.dumps(features))
    model = warm_started(cluster, strip_export(export, has_tables=True), MODELS["own"]())
    assert model.order.tolist() == [3, 1, 0, 2]
    # Only the shape of the mask tells the layouts apart.
    strip_export(export, has_tables=True, kept=lambda name: "mask" not in name)
    with pytest.raises(downpour.UsageError, match=r"version 1 or later.*'!model/order/parts'"):
        warm_started(cluster, export, MODELS["own"]())


@pytest.mark.parametrize("version", [1, 2])
def test_only_a_buffer_with_two_readings_is_refused(cluster, stored):
    export = stored.directory / "exports/own"
    strip_export(export, has_tables=True, kept=lambda name: "mask" not in name)
    assert warm_started(cluster, export, MODELS["own"]()).order.tolist() == [3, 1, 0, 2]
    features = json.loads((export / "features.json").read_text())
    (export / "features.json").write_text(json.dumps(features | {"tables": {}}))
    with pytest.raises(downpour.UsageError, match=r"version 1 or later.*'!model/order/parts'"):
        warm_started(cluster, export, MODELS["own"]())
    excluded = ["!model/order/parts"]
    model = warm_started(cluster, export, MODELS["own"](), warm_start_variables=excluded)
    assert model.gain.equal(MODELS["own"]().gain) and not model.order.any()


@pytest.mark.parametrize("version", [1])
def test_a_network_with_arguments_is_not_replaced_by_the_default(cluster, stored):
    stream = stored.directory / "stream"
    stream.mkdir()
    (stream / "0.parquet").write_bytes((stored.directory / "events.parquet").read_bytes())
    [old] = stored.checkpoints.glob("ranker/downpour-attachment-*")
    network = old.read_bytes().replace(b'"automatic":true', b'"automatic":false')
    name = f"sha256-{hashlib.sha256(network).hexdigest()}-{len(network)}"
    old.with_name(f"downpour-attachment-{name}").write_bytes(network)
    path = newest_manifest(stored.checkpoints, "ranker")
    manifest = read_manifest(path)
    write_manifest(path, manifest | {"labels": manifest["labels"] | {"graph": name}})
    for _ in ("resume", "restart"):
        model = MODELS["ranker"]()
        with open_job(cluster, "ranker", stored.directory) as job:
            train(job, model, attach(job, model), stored.directory)
            with pytest.raises(downpour.UsageError, match="export this model before"):
                job.fit(model, downpour.Stream(stream, follow=False), progress=False)
        cluster.delete_job("ranker")


def test_early_stopping_returns_to_the_old_best_model(cluster, stored):
    for path in stored.checkpoints.glob("best/*/manifest.json"):
        manifest = read_manifest(path)
        if best := manifest["task_queue"].get("validation", {}).get("best"):
            best["uri"] = stored.checkpoints.as_uri()
            write_manifest(path, manifest)
    model = MODELS["dlrm"]()
    with open_job(cluster, "best", stored.directory) as job:
        assert len(list(stored_models.train_with_validation(job, model, stored.directory))) == 10
        assert_close(results(model, stored.directory), stored.facts["best"]["results"])


def test_a_retriever_keeps_the_inputs_of_its_items(cluster, stored):
    events = pd.read_parquet(stored.directory / "events.parquet").fillna(3.0)
    model = MODELS["retriever"]()
    with open_job(cluster, "retriever", stored.directory) as job:
        attach(job, model)
        items, _ = model.item_set.sample(100)
    assert len(items) == events["item"].nunique()
    assert np.isin(items.numbers[:, 1].numpy(), events["age"].astype(np.float32)).all()


@pytest.mark.parametrize("version", [1])
def test_workers_that_resume_together_share_the_new_layers(cluster, stored):
    options = {"checkpoints": stored.checkpoints, "shards": 2, "fresh": False}
    models = [MODELS["ranker"](), MODELS["ranker"]()]
    with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
        jobs = [stack.enter_context(cluster.job("ranker", worker=i, **options)) for i in (0, 1)]
        list(pool.map(attach, jobs, models))
        for model in models:
            assert_close(results(model, stored.directory), stored.facts["ranker"]["results"])


@pytest.mark.parametrize("version", [1])
def test_layers_that_cannot_be_kept_lead_to_a_warm_start(cluster, stored):
    with open_job(cluster, "history", stored.directory) as job:
        with pytest.raises(downpour.UsageError, match=r"user\.mlp.*warm_start=.*/history"):
            attach(job, MODELS["history"]())
        job.save(stored.directory / "copy")
        rows = job.table("item").to_numpy()
    old = contents(stored.checkpoints, "history")
    new = contents(stored.directory / "copy", "history")
    assert old.keys() == new.keys() and all(np.array_equal(old[key], new[key]) for key in old)
    with cluster.job("next", warm_start=stored.checkpoints / "history") as job:
        attach(job, MODELS["history"]())
        assert np.array_equal(job.table("item").read(rows[0], integers="keys"), rows[1])


@pytest.mark.parametrize("version", [1])
def test_old_layers_are_not_evaluated_as_new_ones(cluster, stored):
    refused = pytest.raises(downpour.UsageError, match="earlier release; resume the job")
    for name in ("ranker", "own"):
        with cluster.open(name, checkpoint=stored.checkpoints) as job, refused:
            job.attach(MODELS[name]())


def test_a_prepared_folder_opens(stored):
    prepared = downpour.interactions.Prepared(stored.directory / "prepared")
    batches = downpour.Dataset(prepared.test, prepared.schema)
    assert [key for batch in batches for key in batch["item"].tolist()] == stored.facts["prepared"]


def test_a_coordinator_opens_its_directory_or_names_the_step(stored, version, tmp_path):
    address = new_address()
    flags = ["--id=1", f"--listen={address}", f"--data-dir={stored.directory / 'coordinator'}"]
    coordinator = Process(tmp_path / "log", "downpour-coordinator", *flags)
    try:
        if version > 1:
            described = ["job", "describe", JOB, "--coordinators", address, "-o", "json"]
            assert "model/unused" in run_psctl(*described).stdout
            return
        assert coordinator.child.wait(120) != 0
        assert coordinator.count("empty data directories, and restore each job")
    finally:
        coordinator.kill()
    with Cluster(tmp_path) as cluster:
        cluster.psctl("checkpoint", "restore", stored.checkpoints, "ranker")
        with open_job(cluster.connection, "ranker", stored.directory) as job:
            model = MODELS["ranker"]()
            prices = train(job, model, attach(job, model), stored.directory)
    assert_each_record_once(stored, "ranker", prices)


@pytest.mark.parametrize("version", VERSIONS[-1:])
def test_a_newer_checkpoint_is_refused_and_kept(cluster, stored):
    path = newest_manifest(stored.checkpoints, "ranker")
    write_manifest(path, read_manifest(path) | {"format": FORMAT + 1, "life": ["other", "type"]})
    before = stored.files()
    first = stored.facts["ranker"]["first_checkpoint"]
    for fresh in ({}, {"fresh": True}):
        refused = pytest.raises(downpour.DownpourError, match="newer release")
        with (
            refused as raised,
            cluster.job("ranker", checkpoints=stored.checkpoints, **fresh) as job,
        ):
            attach(job, MODELS["ranker"]())
            job.save()
        assert "damaged" not in str(raised.value)
    for command in (
        ["export", "ranker", "--from", stored.checkpoints, "--to", stored.directory / "new"],
        ["checkpoint", "list", stored.checkpoints],
        ["checkpoint", "delete", stored.checkpoints, "ranker", "--checkpoint", first, "--yes"],
        ["checkpoint", "delete", stored.checkpoints, "ranker", "--keep", "1", "--yes"],
    ):
        error = run_psctl(*command, check=False).stderr
        assert "newer release" in error and "damaged" not in error, command
    assert stored.files() == before


@pytest.mark.parametrize("version", VERSIONS[-1:])
def test_other_newer_files_are_refused_as_newer(stored):
    def make_newer(path):
        path.write_text(json.dumps(json.loads(path.read_text()) | {"format": FORMAT + 1}))

    newer = pytest.raises(downpour.DownpourError, match="newer release")
    make_newer(stored.directory / "exports/ranker/features.json")
    with newer:
        downpour.load(stored.directory / "exports/ranker")
    make_newer(stored.directory / "prepared/prepared.json")
    with newer:
        downpour.interactions.Prepared(stored.directory / "prepared")
    state = stored.state_dict("ranker")
    stamp = json.dumps({"format": FORMAT + 1}).encode()
    state["tables.downpour_state"] = torch.tensor(list(stamp), dtype=torch.uint8)
    with newer:
        MODELS["ranker"]().load_state_dict(state)
    for name, pattern in (("own", "downpour-channel-live*"), ("ranker", "downpour-writer-*")):
        make_newer(max((stored.checkpoints / name).glob(pattern)))
        flags = ["--from", stored.checkpoints, "--to", stored.directory / "new"]
        error = run_psctl("export", name, *flags, check=False).stderr
        assert "newer release" in error and "damaged" not in error
